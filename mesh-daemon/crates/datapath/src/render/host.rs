//! Renders all that belongs to no group: nodes, networks, routes, rules and the node's settings.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use mesh_base::access_rule::AccessRule;
use mesh_common::addr::{Addr, Mac};
use mesh_common::endpoint::{Neighbour, NeighbourKey};
use mesh_common::esp::is_encrypted;
use mesh_common::node::{Network, Node, NodeConfig, VtepKey, network_flag, node_flag, peer_flag};
use mesh_common::service::{AclKey, SourceKey};
use mesh_common::snat::FIRST_DYNAMIC_PORT;
use mesh_common::{ABI_VERSION, limits};

use super::port_addresses::mark_ports;
use super::surroundings::Surroundings;
use super::{access, acl, esp, routes, tunnel_ways};
use crate::desired::{Desired, Group, PairEncryption, Scope};
use crate::esp::has_encrypted_ports;
use crate::facts::Facts;
use crate::gate::task_device;
use crate::masquerade::{self, EPHEMERAL_PORTS};
use crate::subnet::addr;
use crate::tables::Tables;
use crate::unresolved::Unresolved;

/// All that the host's part reads of a group. Most changes of a group leave it as it is.
#[derive(Default, PartialEq)]
pub(super) struct Outline<'a> {
    links: Vec<&'a String>,
    owners: BTreeSet<(&'a str, Option<&'a AccessRule>)>,
    has_ports: bool,
    lone_addresses: BTreeSet<AclKey>,
    /// Each node with the encrypted networks in which it has a task.
    in_encrypted_networks: BTreeSet<(&'a str, &'a str)>,
    /// The nodes with a task of each service whose ports are encrypted.
    behind_encrypted_ports: Vec<BTreeSet<&'a str>>,
}

impl<'a> Outline<'a> {
    pub(super) fn of(group: &'a Group, around: &Surroundings) -> Self {
        let encrypted = group.endpoints.iter().filter(|task| around.vni(&task.network).is_some_and(is_encrypted));
        let nodes_of = |service: &String| {
            let tasks = group.endpoints.iter().filter(|task| task.service.as_ref() == Some(service));
            tasks.map(|task| task.node.as_str()).collect()
        };
        let services = group.services.iter().filter(|service| has_encrypted_ports(service, &around.node));
        Self {
            links: group.endpoints.iter().flat_map(|task| &task.link).collect(),
            owners: group.access.owners().collect(),
            has_ports: access::has_ports(group),
            lone_addresses: routes::lone_addresses(group, around).collect(),
            in_encrypted_networks: encrypted.map(|task| (task.node.as_str(), task.network.as_str())).collect(),
            behind_encrypted_ports: services.map(|service| nodes_of(&service.name)).collect(),
        }
    }
}

/// The tables, and what is missing in them. [`NodeConfig::next_backend`] is left to the caller.
pub(super) fn render(
    desired: &Desired,
    around: &Surroundings,
    flow_sets: u32,
    before: &Tables,
) -> (Tables, Vec<Unresolved>) {
    let (mut tables, mut waiting, facts) = (Tables::default(), Vec::new(), &around.facts);
    render_nodes(desired, facts, around, &mut tables, &mut waiting);
    tunnel_ways::render(desired, facts, &mut tables);
    esp::render(desired, &mut tables, &mut waiting);
    access::render_rules(desired, &mut tables, &mut waiting);
    access::render_shared_addresses(desired, &mut tables);
    acl::render_egress(&desired.node, &mut tables);
    render_source_ports(desired, facts, &mut tables);
    routes::render(desired, around, before, &mut tables, &mut waiting);
    let links = BTreeSet::from_iter(desired.links().filter_map(|link| Some(facts.interfaces.get(link)?.ifindex)));
    let own = |v4| desired.node.own_address(v4).map_or(Addr::ZERO, addr);
    let (ports, shared_ports) = masquerade::ports(desired.node.masquerade_ports, facts);
    mark_ports((ports.first..=ports.last).chain(FIRST_DYNAMIC_PORT..=u16::MAX), &mut tables);
    acl::render_firewall(&desired.node, &mut tables);
    let uplink = desired.node.uplinks.first().and_then(|name| facts.interfaces.get(name));
    let (uplink, uplink_mac) = uplink.map_or((0, Mac::ZERO), |it| (it.ifindex, it.mac));
    acl::render_own_macs(&desired.node, facts, &links, uplink_mac, &mut tables);
    let flags = [
        (node_flag::SHARED_PORT, facts.vxlan_ports.contains(&desired.node.vxlan_port)),
        (node_flag::SOLE_UPLINK, desired.node.uplinks.len() == 1 && facts.members.contains_key(&uplink)),
        (node_flag::PEER_LINKS, links.iter().all(|link| facts.outward_veths.contains_key(link))),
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
            next_backend: 0,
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

/// Ethernet's 1500 bytes less 50 of VXLAN over IPv4.
const INGRESS_MTU: u32 = 1450;

fn render_nodes(
    desired: &Desired,
    facts: &Facts,
    around: &Surroundings,
    tables: &mut Tables,
    waiting: &mut Vec<Unresolved>,
) {
    // As the kernel's VXLAN: firewalls expect these, and clouds keep some others for themselves.
    let ports = facts.ephemeral_ports.unwrap_or(EPHEMERAL_PORTS);
    let (source_port_first, source_ports) = (ports.first, ports.count() - 1);
    let uplink = desired.node.uplinks.first().and_then(|name| facts.interfaces.get(name));
    let plain_card = uplink.filter(|_| desired.node.tunnel_tso && facts.lacks_tunnel_tso).map(|card| card.ifindex);
    for member in desired.nodes.iter() {
        let Some(number) = around.number(&member.name) else { continue };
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
    render_addresses(desired, around, tables);
    if let Some(vni) = desired.node.ingress_vni {
        tables.networks.insert(vni, Network { mtu: INGRESS_MTU, flags: network_flag::INTERNAL });
    }
    for network in desired.networks.iter() {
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
fn render_addresses(desired: &Desired, around: &Surroundings, tables: &mut Tables) {
    let mut owners: BTreeMap<IpAddr, Vec<u32>> = BTreeMap::new();
    for member in desired.nodes.iter() {
        let Some(number) = around.number(&member.name) else { continue };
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
