//! Renders one group: its endpoints, and then what refers to them.

use mesh_common::addr::Addr;
use mesh_common::endpoint::{Endpoint, EndpointKey, Link, Neighbour, NeighbourKey};

use super::backends::BackendNumbers;
use super::port_addresses::mark_ports;
use super::services::{self, Allocators};
use super::surroundings::Surroundings;
use super::{access, acl};
use crate::desired::{self, Group};
use crate::subnet::addr;
use crate::tables::Tables;
use crate::unresolved::Unresolved;

/// The tables, and what is missing in them.
pub(super) fn render(
    group: &Group,
    around: &Surroundings,
    allocators: &mut Allocators<'_>,
) -> (Tables, Vec<Unresolved>) {
    let (mut tables, mut waiting) = (Tables::default(), Vec::new());
    render_endpoints(group, around, &mut allocators.backends, &mut tables, &mut waiting);
    let owners = access::render(group, around, &mut tables);
    services::render(group, around, &owners, allocators, &mut tables, &mut waiting);
    for link in group.endpoints.iter().flat_map(|endpoint| &endpoint.link) {
        acl::render_link_egress(link, around, &mut allocators.acls, &mut tables);
    }
    let published = tables.services.keys().filter(|key| key.vni == 0).map(|key| u16::from_be_bytes(key.port));
    mark_ports(Vec::from_iter(published).into_iter(), &mut tables);
    (tables, waiting)
}

fn render_endpoints(
    group: &Group,
    around: &Surroundings,
    numbers: &mut BackendNumbers<'_>,
    tables: &mut Tables,
    waiting: &mut Vec<Unresolved>,
) {
    for endpoint in &group.endpoints {
        let Some((vni, node)) = around.vni(&endpoint.network).zip(around.number(&endpoint.node)) else { continue };
        let is_dialled = endpoint.service.is_some() || !endpoint.ports.is_empty();
        let key = EndpointKey::new(vni, endpoint.mac);
        let mut value = Endpoint {
            node,
            ifindex: 0,
            addr4: addr_of(endpoint, true).low4(),
            backend: if is_dialled { numbers.number(key) } else { 0 },
            addr6: addr_of(endpoint, false),
            ..Endpoint::ZERO
        };
        if let Some(link) = &endpoint.link {
            let Some(interface) = around.facts.interfaces.get(link) else {
                waiting.push(Unresolved::Link { link: link.clone(), network: endpoint.network.clone() });
                continue;
            };
            value.ifindex = interface.ifindex;
            tables.links.insert(interface.ifindex, link_of(endpoint, vni, interface.mtu));
        }
        tables.endpoints.insert(key, value);
        for ip in &endpoint.addresses {
            let key = NeighbourKey::new(vni, addr(*ip));
            tables.neighbours.insert(key, Neighbour { mac: endpoint.mac, pad: [0; 2] });
        }
    }
}

/// The endpoint's address of a family, or zero.
fn addr_of(endpoint: &desired::Endpoint, v4: bool) -> Addr {
    endpoint.addresses.iter().find(|ip| ip.is_ipv4() == v4).map_or(Addr::ZERO, |ip| addr(*ip))
}

fn link_of(endpoint: &desired::Endpoint, vni: u32, mtu: u32) -> Link {
    let (addr4, addr6) = (addr_of(endpoint, true), addr_of(endpoint, false));
    Link { vni, mac: endpoint.mac, addr4, addr6, mtu: mtu.try_into().unwrap_or(u16::MAX), ..Link::ZERO }
}
