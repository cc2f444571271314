//! Which cached actions a change of the maps invalidates. See docs/design/flow-cache.md.
//!
//! | Event | Effect |
//! |---|---|
//! | an entry expires | The next packet refreshes conntrack. |
//! | a task, link, service, network or route changes | The daemon raises its version, and the actions derived from it fail. |
//! | a Maglev slot gets another backend | The UDP flows of that slot are decided again. |
//! | an ACL, a ban, a local address or the node's settings change | All versions are raised. |
//! | the route or MTU to a node changes | Nothing: `NODES` is read for each packet. |
//! | conntrack replaces or removes a flow, or a new flow has its tuple | Its entries are removed. |
//!
//! `tests/datapath/flow_cache.rs` compares a node with the cache and one without under random traffic. `MESH_CACHE_SEEDS=400`
//! lengthens it.

use std::collections::BTreeSet;

use aya::maps::{Array, MapData, MapError};
use mesh_common::cache::{CacheVersions, Dependency};
use mesh_common::node::NodeConfig;
use mesh_common::service::{Slot, SlotRange};

use super::tables::{Change, Edit, Tables};

/// Raises versions in `CACHE_VERSIONS`. If the daemon and a starting trace do so at once, one may take effect only with the next tick.
pub(super) fn raise(
    map: &mut Array<MapData, CacheVersions>,
    dependencies: impl IntoIterator<Item = Dependency>,
) -> Result<(), MapError> {
    let mut versions = map.get(&0, 0)?;
    dependencies.into_iter().for_each(|dependency| versions.raise(dependency));
    map.set(0, versions, 0)
}

/// The dependencies that a series of changes outdates.
#[derive(Default)]
pub(super) struct Outdated {
    dependencies: BTreeSet<Dependency>,
    /// Start and length of slot ranges that have been added. Thousands of ports may share one.
    ranges: BTreeSet<(u32, u32)>,
}

impl Outdated {
    /// Adds those of `change`, before it is applied to `tables`.
    pub(super) fn add(&mut self, change: &Change, tables: &Tables) {
        let dependency = match change {
            // The fast path reads `NODES` itself. No action is derived from the others, except where replies go, which conntrack
            // updates once a tick anyway.
            Change::Nodes(_) | Change::Vteps(_) | Change::Labels(_) | Change::Neighbours(_) => None,
            // Nothing on `lo` is cached.
            Change::Ports(_) => None,
            // A flow works with either port, and changes it when its action expires.
            Change::SourcePorts(_) => None,
            // Read before the flow cache; and a packet of a sender that was not yet allowed left no action.
            Change::EspPeers(_) | Change::EspSenders(Edit::Put(..)) => None,
            // A denial leaves no action, and a changed rule has another number. A source leaves a rule only with its last task.
            Change::Rules(_) => None,
            Change::PortOwners(edit) => {
                let has_rule = matches!(edit, Edit::Put(_, owner) if owner.rule != 0);
                has_rule.then_some(Dependency::NODE)
            }
            Change::EspSenders(Edit::Remove(_)) => Some(Dependency::NODE),
            Change::Backends(edit) => tables.backends.get(edit.key()).map(|old| Dependency::task(old.mac)),
            Change::Endpoints(edit) => Some(Dependency::task(edit.key().mac)),
            Change::TargetPorts(edit) => Some(Dependency::task(edit.key().mac)),
            Change::Slots(edit) => {
                self.add_moved_slots(edit, tables);
                None
            }
            Change::Services(edit) => {
                if let Some(old) = tables.services.get(edit.key()) {
                    self.add_range(old.ingress_slots());
                }
                Some(Dependency::service(edit.key()))
            }
            Change::Networks(edit) => Some(Dependency::network(*edit.key())),
            Change::Links(edit) => Some(Dependency::link(*edit.key())),
            Change::Routes(_) | Change::ScopedRoutes(_) | Change::Gateways(_) => Some(Dependency::ROUTES),
            // Each new task moves this number, which no program reads.
            Change::Config(Edit::Put(key, new))
                if tables
                    .config
                    .get(key)
                    .is_some_and(|old| NodeConfig { next_backend: new.next_backend, ..*old } == *new) =>
            {
                None
            }
            Change::Config(_) | Change::Locals(_) | Change::Acl(_) => Some(Dependency::NODE),
        };
        self.dependencies.extend(dependency);
    }

    /// A packet for a slot's previous backend is never cached, so only the current one counts.
    fn add_moved_slots(&mut self, edit: &Edit<u32, Vec<Slot>>, tables: &Tables) {
        let new = if let Edit::Put(_, slots) = edit { slots.as_slice() } else { &[] };
        for (at, old) in tables.slots.get(edit.key()).into_iter().flatten().enumerate() {
            if new.get(at).is_none_or(|new| new.current != old.current) {
                self.dependencies.insert(Dependency::slot(edit.key() + at as u32));
            }
        }
    }

    fn add_range(&mut self, SlotRange { at, len }: SlotRange) {
        if self.ranges.insert((at, len)) {
            self.dependencies.extend((at..at + len.min(Dependency::SLOTS)).map(Dependency::slot));
        }
    }

    pub(super) fn into_dependencies(self) -> BTreeSet<Dependency> {
        self.dependencies
    }
}
