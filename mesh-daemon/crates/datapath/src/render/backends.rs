//! Backends, and the slots of Maglev tables that lead to them.

use std::iter::Chain;
use std::ops::Range;

use mesh_common::endpoint::{Endpoint, EndpointKey};
use mesh_common::limits;
use mesh_common::node::NodeConfig;
use mesh_common::service::{Backend, backend_flag};

use crate::desired;
use crate::tables::{Patch, Tables};

pub(super) fn has_family(task: &desired::Endpoint, v4: bool) -> bool {
    task.addresses.iter().any(|ip| ip.is_ipv4() == v4)
}

pub(super) fn backend(value: &Endpoint, endpoint: &desired::Endpoint) -> Backend {
    Backend {
        addr6: value.addr6,
        addr4: value.addr4,
        node: value.node,
        ifindex: value.ifindex,
        mac: endpoint.mac,
        flags: if endpoint.draining { backend_flag::DRAINING } else { 0 },
        stats_id: 0,
        service: 0,
    }
}

/// Allocates backend numbers. The search continues the last one: service entries in the flow table refer to these numbers, so they
/// are reused as late as possible.
pub(super) struct BackendNumbers<'a> {
    before: &'a Tables,
    candidates: Chain<Range<u32>, Range<u32>>,
}

impl<'a> BackendNumbers<'a> {
    pub(super) fn of(before: &'a Tables) -> Self {
        let from = first_candidate(before);
        Self { before, candidates: (from..limits::BACKENDS).chain(1..from) }
    }

    /// The number that an endpoint has, or one that none has; 0 if there are no more.
    pub(super) fn number(&mut self, key: EndpointKey) -> u32 {
        let known = self.before.endpoints.get(&key).map(|value| value.backend).filter(|number| *number != 0);
        known.or_else(|| self.candidates.find(|number| !self.before.backends.contains_key(number))).unwrap_or(0)
    }
}

fn first_candidate(before: &Tables) -> u32 {
    before.config.get(&0).map_or(0, |config| config.next_backend).clamp(1, limits::BACKENDS - 1)
}

/// Notes where the search after this one begins: behind the last number that was given.
pub(super) fn note_next_number(before: &Tables, patch: &mut Patch) {
    let from = first_candidate(before);
    let given = patch.to.backends.keys().filter(|number| !before.backends.contains_key(number));
    // Counted from where the search began, around the end.
    let last = given.max_by_key(|number| number.wrapping_sub(from) % limits::BACKENDS);
    let next_backend = last.map_or(from, |number| if number + 1 < limits::BACKENDS { number + 1 } else { 1 });
    if let Some(config) = patch.to.config.get(&0).or(before.config.get(&0)) {
        patch.to.config.insert(0, NodeConfig { next_backend, ..*config });
        patch.from.config.clone_from(&before.config);
    }
}

/// Allocates slot ranges. Everything that is in use before counts as taken: it may be read until the change is done.
pub(super) struct SlotAllocator<'a> {
    before: &'a Tables,
    /// The free ranges. Most passes need none, so they are found at the first call.
    gaps: Option<Vec<Range<u32>>>,
}

impl<'a> SlotAllocator<'a> {
    pub(super) fn of(before: &'a Tables) -> Self {
        Self { before, gaps: None }
    }

    /// The first gap of this length.
    pub(super) fn take(&mut self, len: u32) -> Option<u32> {
        let gaps = self.gaps.get_or_insert_with(|| gaps(self.before));
        let gap = gaps.iter_mut().find(|gap| gap.len() >= len as usize)?;
        gap.start += len;
        Some(gap.start - len)
    }
}

fn gaps(tables: &Tables) -> Vec<Range<u32>> {
    let (mut gaps, mut end) = (Vec::new(), 0);
    for (first, run) in &tables.slots {
        gaps.extend((end < *first).then_some(end..*first));
        end = end.max(first + run.len() as u32);
    }
    gaps.push(end..limits::SLOTS);
    gaps
}
