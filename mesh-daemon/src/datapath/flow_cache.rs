//! Which cached actions a change of the maps invalidates. See docs/design/flow-cache.md.

use aya::maps::{Array, MapData, MapError};
use mesh_common::cache::{CacheVersions, Dependency};
use mesh_common::node::NodeConfig;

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

/// The dependencies that `change` outdates when it is applied to `tables`.
pub(super) fn outdated(change: &Change, tables: &Tables) -> Vec<Dependency> {
    match change {
        // The fast path reads `NODES` itself. No action is derived from the others, except where replies go, which conntrack updates
        // once a tick anyway.
        Change::Nodes(_) | Change::Vteps(_) | Change::Labels(_) | Change::Neighbours(_) => Vec::new(),
        // Read before the flow cache; and a packet of a sender that was not yet allowed left no action.
        Change::EspPeers(_) | Change::EspSenders(Edit::Put(..)) => Vec::new(),
        Change::EspSenders(Edit::Remove(_)) => vec![Dependency::NODE],
        Change::Backends(edit) => {
            tables.backends.get(edit.key()).map(|old| Dependency::task(old.mac)).into_iter().collect()
        }
        Change::Endpoints(edit) => vec![Dependency::task(edit.key().mac)],
        Change::TargetPorts(edit) => vec![Dependency::task(edit.key().mac)],
        Change::Slots(edit) => vec![Dependency::slots(*edit.key())],
        Change::Services(edit) => {
            let slots = tables.services.get(edit.key()).map(|old| Dependency::slots(old.ingress_slots().at));
            slots.into_iter().chain([Dependency::service(edit.key())]).collect()
        }
        Change::Networks(edit) => vec![Dependency::network(*edit.key())],
        Change::Links(edit) => vec![Dependency::link(*edit.key())],
        Change::Routes(_) => vec![Dependency::ROUTES],
        // Each new task moves this number, which no program reads.
        Change::Config(Edit::Put(key, new))
            if tables
                .config
                .get(key)
                .is_some_and(|old| NodeConfig { next_backend: new.next_backend, ..*old } == *new) =>
        {
            Vec::new()
        }
        Change::Config(_) | Change::Locals(_) | Change::Acl(_) => vec![Dependency::NODE],
    }
}
