//! Renders a desired state and the host's facts into the contents of the maps. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use mesh_common::addr::{Addr, Mac};
use mesh_common::endpoint::{Endpoint, EndpointKey, Link, Neighbour, NeighbourKey};
use mesh_common::node::{Network, Node, NodeConfig, VtepKey, network_flag, node_flag, peer_flag};
use mesh_common::service::SourceKey;
use mesh_common::snat::FIRST_DYNAMIC_PORT;
use mesh_common::{ABI_VERSION, limits};

use super::desired;
use super::desired::{Desired, PairEncryption, PortRange, Scope};
use super::facts::Facts;
use super::gate::task_device;
use super::masquerade::{self, EPHEMERAL_PORTS};
use super::subnet::addr;
use super::tables::Tables;
pub use super::unresolved::Unresolved;

mod access;
mod acl;
mod backends;
mod esp;
mod host_ports;
mod port_addresses;
mod routes;
mod services;
mod stats;
mod tunnel_ways;

/// The tables for a desired state that passed [`Desired::check`] or [`Desired::remove_invalid`], and what is missing in them.
/// Entries with dangling references are omitted.
///
/// `before` are the applied tables: nodes keep the numbers they have there, so that an entry that names one never means
/// another for a moment.
pub fn render(desired: &Desired, facts: &Facts, flow_sets: u32, before: &Tables) -> (Tables, Vec<Unresolved>) {
    let mut tables = Tables::default();
    let mut waiting = Vec::new();
    let numbers = number_nodes(desired, before);
    render_nodes(desired, facts, &numbers, &mut tables, &mut waiting);
    tunnel_ways::render(desired, facts, &mut tables);
    render_endpoints(desired, facts, &numbers, before, &mut tables, &mut waiting);
    esp::render(desired, &mut tables, &mut waiting);
    let mut acls = acl::AclIds::of(before);
    let owners = access::render(desired, &numbers, &mut tables, &mut waiting);
    services::render(desired, facts, before, &owners, &mut acls, &mut tables, &mut waiting);
    acl::render_egress(&desired.node, facts, &mut acls, &mut tables);
    render_source_ports(desired, facts, &mut tables);
    routes::render(desired, facts, before, &mut tables, &mut waiting);
    let own = |v4| desired.node.own_address(v4).map_or(Addr::ZERO, addr);
    let (ports, shared_ports) = masquerade::ports(desired.node.masquerade_ports, facts);
    render_ports(ports, &mut tables);
    acl::render_firewall(&desired.node, &mut tables);
    let uplink = desired.node.uplinks.first().and_then(|name| facts.interfaces.get(name));
    let (uplink, uplink_mac) = uplink.map_or((0, Mac::ZERO), |it| (it.ifindex, it.mac));
    acl::render_own_macs(&desired.node, facts, uplink_mac, &mut tables);
    let flags = [
        (node_flag::SHARED_PORT, facts.vxlan_ports.contains(&desired.node.vxlan_port)),
        (node_flag::SOLE_UPLINK, desired.node.uplinks.len() == 1 && facts.members.contains_key(&uplink)),
        (node_flag::PEER_LINKS, tables.links.keys().all(|link| facts.outward_veths.contains_key(link))),
        (node_flag::ESP_PAIRS, desired.has_encrypted_pairs()),
        (
            node_flag::ESP_IN_UDP,
            desired.node.esp.udp_port.is_some() || desired.nodes.iter().any(|it| desired.node.esp_port(it).is_some()),
        ),
        (node_flag::EGRESS_RULES, desired.node.egress.iter().any(|rules| rules.links.is_none() && !rules.is_empty())),
        (node_flag::TSO_RECEIVES, desired.node.tunnel_tso),
        (node_flag::FIREWALL, !desired.node.ban.is_empty()),
    ];
    tables.config.insert(
        0,
        NodeConfig {
            vtep: addr(desired.node.vtep),
            vxlan_port: desired.node.vxlan_port.to_be_bytes(),
            flags: flags.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag)).sum(),
            version: ABI_VERSION,
            ingress_vni: desired.node.ingress_vni.unwrap_or(0),
            flow_mask: flow_sets - 1,
            next_backend: services::next_backend(before, &tables),
            uplink,
            snat4: own(true),
            snat6: own(false),
            snat_port_first: ports.first,
            ports: ports.count(),
            esp: facts.esp.filter(|device| Some(device.salt) == desired.node.salt).map_or(0, |device| device.ifindex),
            uplink_mac,
            shared_ports,
            task_device: facts.interfaces.get(task_device::NAME).map_or(0, |device| device.ifindex),
            pad: 0,
        },
    );
    (tables, waiting)
}

/// Of several published ports with one target, the first counts.
fn render_source_ports(desired: &Desired, facts: &Facts, tables: &mut Tables) {
    let entries = desired.node.source_ports.iter().flat_map(|task| {
        let links = task.links.iter().filter_map(|name| facts.interfaces.get(name));
        links.flat_map(|link| task.ports.iter().map(|ports| (link.ifindex, *ports)))
    });
    for (ifindex, (target, published)) in entries.take(limits::SOURCE_PORTS as usize) {
        tables.source_ports.entry(SourceKey::new(ifindex, target.to_be_bytes())).or_insert(published.to_be_bytes());
    }
}

/// The bitmap of the ports for which the programs of `lo` look at a packet.
fn render_ports(snat: PortRange, tables: &mut Tables) {
    let mut words = [0_u64; limits::PORT_WORDS as usize];
    let published = tables.services.keys().filter(|key| key.vni == 0).map(|key| u16::from_be_bytes(key.port));
    for port in published.chain(snat.first..=snat.last).chain(FIRST_DYNAMIC_PORT..=u16::MAX).map(u32::from) {
        words[(port / u64::BITS) as usize] |= 1 << (port % u64::BITS);
    }
    tables.ports = (0..).zip(words).filter(|(_, word)| *word != 0).collect();
}

/// A number for each node by name: the one it has, or the lowest that no node has.
fn number_nodes<'a>(desired: &'a Desired, before: &Tables) -> BTreeMap<&'a str, u32> {
    // Of another address of a node `vteps` has the number too.
    let is_its = |number: &u32, vtep| before.nodes.get(number).is_some_and(|node| node.vtep == vtep);
    let known = |vtep: IpAddr| {
        let vtep = addr(vtep);
        before.vteps.get(&VtepKey { addr: vtep }).copied().filter(|number| is_its(number, vtep))
    };
    let mut taken: BTreeSet<u32> = before.vteps.values().copied().collect();
    taken.insert(Endpoint::LOCAL);
    let mut free = (1..).filter(|number| !taken.contains(number));
    let mut numbers = BTreeMap::from([(desired.node.name.as_str(), Endpoint::LOCAL)]);
    for member in &desired.nodes {
        if let Some(number) = known(member.vtep).or_else(|| free.next()) {
            numbers.insert(member.name.as_str(), number);
        }
    }
    numbers
}

/// Ethernet's 1500 bytes less 50 of VXLAN over IPv4.
const INGRESS_MTU: u32 = 1450;

fn render_nodes(
    desired: &Desired,
    facts: &Facts,
    numbers: &BTreeMap<&str, u32>,
    tables: &mut Tables,
    waiting: &mut Vec<Unresolved>,
) {
    // As the kernel's VXLAN: firewalls expect these, and clouds keep some others for themselves.
    let ports = facts.ephemeral_ports.unwrap_or(EPHEMERAL_PORTS);
    let (source_port_first, source_ports) = (ports.first, ports.count() - 1);
    let uplink = desired.node.uplinks.first().and_then(|name| facts.interfaces.get(name));
    let plain_card = uplink.filter(|_| desired.node.tunnel_tso && facts.lacks_tunnel_tso).map(|card| card.ifindex);
    for member in &desired.nodes {
        let Some(number) = numbers.get(member.name.as_str()).copied() else { continue };
        tables.vteps.insert(VtepKey { addr: addr(member.vtep) }, number);
        let mut node = Node {
            vtep: addr(member.vtep),
            source: addr(desired.node.vtep),
            source_port_first,
            source_ports,
            flags: match member.encryption {
                PairEncryption::Off | PairEncryption::Probing => 0,
                PairEncryption::Sending => peer_flag::SENDS_ESP,
                PairEncryption::Required => peer_flag::SENDS_ESP | peer_flag::REQUIRES_ESP,
            },
            ..Node::ZERO
        };
        match facts.paths.get(&member.vtep) {
            Some(path) => {
                node.ifindex = path.ifindex;
                node.next_hop = path.next_hop;
                node.source_mac = path.source_mac;
                node.mtu = path.mtu;
                if Some(path.ifindex) == plain_card && !member.is_vxlan_only {
                    node.flags |= peer_flag::SENDS_PLAIN;
                }
            }
            None => waiting.push(Unresolved::Path { node: member.name.clone(), vtep: member.vtep }),
        }
        tables.nodes.insert(number, node);
    }
    render_addresses(desired, numbers, tables);
    if let Some(vni) = desired.node.ingress_vni {
        tables.networks.insert(vni, Network { mtu: INGRESS_MTU, flags: network_flag::INTERNAL });
    }
    for network in &desired.networks {
        let scope = match network.scope {
            Scope::Swarm => 0,
            Scope::Local => network_flag::LOCAL,
            Scope::Isolated => network_flag::LOCAL | network_flag::ISOLATED,
        };
        let flags = scope | if network.internal { network_flag::INTERNAL } else { 0 };
        tables.networks.insert(network.vni, Network { mtu: network.mtu, flags });
        for gateway in &network.gateways {
            let key = NeighbourKey::new(network.vni, addr(*gateway));
            tables.neighbours.insert(key, Neighbour { mac: Mac::ROUTER, pad: [0; 2] });
        }
    }
}

/// Maps node addresses to nodes, which identifies the ingress node of a packet forwarded to a previous backend.
/// Addresses that several nodes share or that do not fit are omitted; a rejection may then be lost.
fn render_addresses(desired: &Desired, numbers: &BTreeMap<&str, u32>, tables: &mut Tables) {
    let mut owners: BTreeMap<IpAddr, Vec<u32>> = BTreeMap::new();
    for member in &desired.nodes {
        let Some(number) = numbers.get(member.name.as_str()).copied() else { continue };
        for ip in &member.addresses {
            owners.entry(*ip).or_default().push(number);
        }
    }
    let room = (limits::NODES as usize).saturating_sub(tables.vteps.len());
    let known = owners.iter().filter_map(|(ip, nodes)| match nodes.as_slice() {
        [one] => Some((ip, *one)),
        _ => None,
    });
    for (ip, number) in known.take(room) {
        tables.vteps.entry(VtepKey { addr: addr(*ip) }).or_insert(number);
    }
}

fn render_endpoints(
    desired: &Desired,
    facts: &Facts,
    numbers: &BTreeMap<&str, u32>,
    before: &Tables,
    tables: &mut Tables,
    waiting: &mut Vec<Unresolved>,
) {
    let backends = services::number_backends(desired, before);
    let vnis: BTreeMap<_, _> = desired.networks.iter().map(|network| (network.name.as_str(), network.vni)).collect();
    for endpoint in &desired.endpoints {
        let of = (vnis.get(endpoint.network.as_str()), numbers.get(endpoint.node.as_str()));
        let (Some(vni), Some(node)) = (of.0.copied(), of.1.copied()) else { continue };
        let key = EndpointKey::new(vni, endpoint.mac);
        let mut value = Endpoint {
            node,
            ifindex: 0,
            addr4: addr_of(endpoint, true).low4(),
            backend: backends.get(&key).copied().unwrap_or(0),
            addr6: addr_of(endpoint, false),
            ..Endpoint::ZERO
        };
        if let Some(link) = &endpoint.link {
            let Some(interface) = facts.interfaces.get(link) else {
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

#[cfg(test)]
mod tests;
