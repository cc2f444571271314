//! Backends, and the slots of Maglev tables that lead to them.

use std::collections::BTreeMap;

use mesh_common::endpoint::Endpoint;
use mesh_common::limits;
use mesh_common::service::{Backend, Slot, backend_flag};

use crate::desired;
use crate::tables::Tables;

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

/// Allocates slot ranges.
pub(super) struct SlotAllocator {
    /// Allocated ranges: start and exclusive end.
    taken: BTreeMap<u32, u32>,
}

impl SlotAllocator {
    /// Everything that is in use before counts as taken: it may be read until the change is done.
    pub(super) fn of(before: &Tables) -> Self {
        let run = |(first, run): (&u32, &Vec<Slot>)| (*first, first + run.len() as u32);
        Self { taken: before.slots.iter().map(run).collect() }
    }

    /// The first gap of this length.
    pub(super) fn take(&mut self, len: u32) -> Option<u32> {
        let mut at = 0;
        for (first, end) in &self.taken {
            if first.saturating_sub(at) >= len {
                break;
            }
            at = at.max(*end);
        }
        let end = at.checked_add(len).filter(|end| *end <= limits::SLOTS)?;
        self.taken.insert(at, end);
        Some(at)
    }
}
