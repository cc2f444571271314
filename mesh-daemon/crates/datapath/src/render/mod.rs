//! Renders a desired state and the host's facts into the contents of the maps. Pure.
//!
//! The host's part and each group are rendered on their own, and merged. A `Renderer` skips the parts that have not changed since
//! its last pass, so a full render is its first pass.

use std::collections::BTreeMap;
use std::sync::Arc;

use self::host::Outline;
use self::merge::{ElementKey, Merger, Part};
use self::services::Allocators;
use self::surroundings::Surroundings;
use super::desired::{Desired, Group};
use super::facts::Facts;
use super::tables::{Patch, Tables};
pub use super::unresolved::Unresolved;

mod access;
mod acl;
mod backends;
mod esp;
mod group;
#[cfg(test)]
mod histories;
mod host;
mod host_ports;
mod merge;
mod port_addresses;
mod routes;
mod services;
mod stats;
mod surroundings;
#[cfg(test)]
mod tests;
mod tunnel_ways;

/// Remembers what each part was rendered from, and which elements it has.
#[derive(Default)]
pub(crate) struct Renderer {
    /// None before the first pass.
    around: Option<Surroundings>,
    host: Rendered,
    groups: BTreeMap<u128, (Arc<Group>, Rendered)>,
    merger: Merger,
}

#[derive(Default)]
struct Rendered {
    keys: Box<[ElementKey]>,
    waiting: Vec<Unresolved>,
}

/// The tables for a desired state that passed [`Desired::check`] or [`Desired::remove_invalid`], and what is missing in them.
/// Entries with dangling references are omitted.
///
/// `before` are the applied tables: nodes keep the numbers they have there, so that an entry that names one never means
/// another for a moment.
pub fn render(desired: &Desired, facts: &Facts, flow_sets: u32, before: &Tables) -> (Tables, Vec<Unresolved>) {
    let (patch, waiting) = Renderer::default().render(desired, facts, flow_sets, before);
    (patch.to, waiting)
}

impl Renderer {
    /// As [`render`], but only what may differ from the last pass. From the second pass on, `before` must have had the patch of the last.
    pub(crate) fn render(
        &mut self,
        desired: &Desired,
        facts: &Facts,
        flow_sets: u32,
        before: &Tables,
    ) -> (Patch, Vec<Unresolved>) {
        let (is_first, nothing) = (self.around.is_none(), Tables::default());
        let (around, former) = match self.around.take() {
            Some(same) if same.are_those_of(desired, facts) => (same, None),
            former => (Surroundings::of(desired, facts, before), former),
        };
        let outdated = self.take_outdated(desired, &around, former.as_ref());
        let fresh = Vec::from_iter(desired.groups.iter().filter(|(number, _)| !self.groups.contains_key(number)));
        let outline =
            |group: Option<_>| group.map(|group: &Arc<Group>| Outline::of(group, &around)).unwrap_or_default();
        let has_new_outline =
            |number| outline(outdated.get(number).map(|(group, _)| group)) != outline(desired.groups.get(number));
        let is_host_outdated = is_first
            || former.is_some()
            || outdated.keys().chain(fresh.iter().map(|(number, _)| *number)).any(has_new_outline);

        // In the first pass, the maps have what an earlier daemon has left, and no part has any of it.
        let merged = if is_first { &nothing } else { before };
        let withdrawn = Vec::from_iter(outdated.values().flat_map(|(_, rendered)| &rendered.keys));
        let mut allocators =
            if is_first { Allocators::for_all(before) } else { Allocators::for_some(before, &withdrawn) };
        for (number, (_, rendered)) in &outdated {
            self.merger.withdraw(Part::Group(*number), &rendered.keys);
        }
        if is_host_outdated {
            self.merger.withdraw(Part::Host, &self.host.keys);
            let (tables, waiting) = host::render(desired, &around, flow_sets, before);
            self.host = Rendered { keys: self.merger.add(Part::Host, tables, merged), waiting };
        }
        for (number, group) in fresh {
            let (tables, waiting) = group::render(group, &around, &mut allocators);
            let keys = self.merger.add(Part::Group(*number), tables, merged);
            self.groups.insert(*number, (Arc::clone(group), Rendered { keys, waiting }));
        }
        let mut patch = self.merger.finish(merged);
        if is_first {
            patch.from = before.clone();
        }
        backends::note_next_number(before, &mut patch);
        self.around = Some(around);
        let parts = [&self.host].into_iter().chain(self.groups.values().map(|(_, rendered)| rendered));
        (patch, parts.flat_map(|rendered| rendered.waiting.iter().cloned()).collect())
    }

    /// Takes out the groups that are gone or must be rendered again. One that waits may find room by now.
    fn take_outdated(
        &mut self,
        desired: &Desired,
        around: &Surroundings,
        former: Option<&Surroundings>,
    ) -> BTreeMap<u128, (Arc<Group>, Rendered)> {
        let is_outdated = |number: &u128, (group, rendered): &mut (Arc<Group>, Rendered)| {
            let Some(now) = desired.groups.get(number).filter(|now| *now == group) else { return true };
            // The next comparison is then one of pointers.
            *group = Arc::clone(now);
            !rendered.waiting.is_empty() || former.is_some_and(|former| !former.are_alike_for(around, group))
        };
        self.groups.extract_if(.., is_outdated).collect()
    }
}
