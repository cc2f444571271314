//! Renders host-mode ports, which lead from this node to a single task.

use mesh_common::endpoint::EndpointKey;
use mesh_common::service::{MIN_SLOT_RANGE, Service, ServiceKey, Slot};

use super::super::facts::Facts;
use super::super::tables::Tables;
use super::acl::AclIds;
use super::backends::{SlotAllocator, backend, has_family};
use super::port_addresses::strong_host;
use crate::desired;
use crate::desired::{LocalNode, Port};
use crate::subnet::addr;

/// Ports of this node that lead to one task alone.
pub(super) struct HostPorts<'a> {
    pub(super) node: &'a LocalNode,
    pub(super) facts: &'a Facts,
    pub(super) endpoint: &'a desired::Endpoint,
    /// The task's endpoint.
    pub(super) key: EndpointKey,
    /// Of its service, if it has one.
    pub(super) stats_id: u16,
}

impl HostPorts<'_> {
    /// Renders the backend, its slots and its frontends; `None` if no slot range is free.
    pub(super) fn render(
        &self,
        before: &Tables,
        allocator: &mut SlotAllocator<'_>,
        acls: &mut AclIds<'_>,
        tables: &mut Tables,
    ) -> Option<()> {
        // A task whose interface is not there yet is no endpoint: its ports have no backend.
        let Some(value) = tables.endpoints.get(&self.key).copied() else { return Some(()) };
        tables.backends.entry(value.backend).or_insert_with(|| backend(&value, self.endpoint));
        for v4 in [true, false] {
            let keys = self.keys(v4);
            if keys.is_empty() || !has_family(self.endpoint, v4) {
                continue;
            }
            let slots = vec![Slot { current: value.backend, previous: 0 }; MIN_SLOT_RANGE as usize];
            let is_own = |old: &&Service| {
                before.slots.get(&old.slots_at) == Some(&slots) && !tables.slots.contains_key(&old.slots_at)
            };
            let kept = keys.iter().filter_map(|(key, _)| before.services.get(key)).find(is_own).map(|old| old.slots_at);
            let at = kept.or_else(|| allocator.take(MIN_SLOT_RANGE))?;
            tables.slots.insert(at, slots);
            let service = Service {
                slots_at: at,
                slots: MIN_SLOT_RANGE,
                stats_id: self.stats_id,
                identity: value.identity,
                ..Service::ZERO
            };
            for (key, port) in keys {
                let (acl, flags) = (acls.number(port, tables), strong_host(port, key.addr, self.facts, tables));
                tables.services.insert(key, Service { target_port: port.target.to_be_bytes(), acl, flags, ..service });
            }
        }
        Some(())
    }

    fn keys(&self, v4: bool) -> Vec<(ServiceKey, &Port)> {
        let keys = self.endpoint.ports.iter().flat_map(|port| {
            let addresses = port.addresses(self.node, self.facts).filter(move |ip| ip.is_ipv4() == v4);
            addresses.map(move |ip| {
                (ServiceKey::published(addr(ip), port.protocol.number(), port.published.to_be_bytes()), port)
            })
        });
        keys.collect()
    }
}
