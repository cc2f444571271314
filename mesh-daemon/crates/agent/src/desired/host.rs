//! The parts of the desired state that depend on the host and its settings.

use std::net::{IpAddr, Ipv4Addr};

use mesh_datapath::desired::{Bind, EgressRules, Group, LocalNode, Network, Subnet};
use mesh_datapath::esp::EspConfig;
use mesh_datapath::{Desired, MAX_SERVICES};
use mesh_model::assignment::Assignments;

use super::{INGRESS_VNI, NodeFacts, firewall, ports};
use crate::network::host::Publishing;
use crate::network::ipv6;

/// The source that tasks see for local clients if the node has no IPv4 address: the dummy address of RFC 7600.
const DUMMY_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 0, 8));

pub(super) fn local_node(facts: &NodeFacts, assignments: &Assignments) -> LocalNode {
    let [[ban, admit], [ban_egress, admit_egress]] = firewall(&facts.firewall);
    let mut addresses = facts.host.addresses.clone();
    // A task cannot reply to 127.0.0.1.
    if facts.vtep.is_loopback() && !addresses.iter().any(IpAddr::is_ipv4) {
        addresses.push(DUMMY_ADDRESS);
    }
    let floating = assignments.members.get(&facts.node).into_iter().flat_map(|own| &own.floating);
    LocalNode {
        name: facts.node.to_string(),
        uplinks: vec![facts.host.uplink.clone()],
        vtep: facts.vtep,
        vxlan_port: facts.port,
        tunnel_tso: assignments.settings().allows_plain([facts.vtep; 2]),
        ingress_vni: Some(INGRESS_VNI),
        addresses,
        floating: floating.map(|cidr| cidr.address).collect(),
        masquerade_ports: facts.masquerade_ports,
        ban,
        admit,
        egress: vec![EgressRules { links: None, ban: ban_egress, admit: admit_egress }],
        source_ports: Vec::new(),
        salt: facts.salt,
        secrets: Vec::new(),
        esp: EspConfig {
            udp_port: assignments.esp_udp_port(),
            has_one_transport: assignments.settings().has_esp_transport,
            ..facts.esp.clone()
        },
    }
}

/// Restricts a group's ports as the settings require.
pub(super) fn restrict_ports(Group { services, endpoints, .. }: &mut Group, networks: &[Network], facts: &NodeFacts) {
    let is_derived = |name: &String| networks.iter().any(|it| it.name == *name && it.gateways.contains(&ipv6::GATEWAY));
    let stand_in = ipv6::of_node(facts.node);
    let of_services = services.iter_mut().map(|it| (&it.network, &mut it.ports));
    for (network, ports) in of_services.chain(endpoints.iter_mut().map(|it| (&it.network, &mut it.ports))) {
        for port in ports {
            port.is_strong_host =
                matches!(facts.host.publishing, Publishing::OnlyAtUplink | Publishing::AsBeforeUpgrade);
            port.is_ipv4_only = facts.host.publishing == Publishing::AsBeforeUpgrade && is_derived(network);
            if facts.host.publishing == Publishing::AtUplink && port.bind.is_empty() {
                port.bind = vec![Bind::Interface(facts.host.uplink.clone()), Bind::Subnet(Subnet::host(stand_in))];
            }
        }
    }
}

/// Makes the ports reachable at `[::1]` on a node without IPv6.
pub(super) fn add_stand_in(desired: &mut Desired, facts: &NodeFacts) {
    let vips: usize = desired.services().map(|service| service.vips.len()).sum();
    let (count, node) = (ports::count(&desired.groups), &mut desired.node);
    // Counts entries as `fit_ports` does.
    let has_room = vips + count * (node.addresses.len() + node.floating.len() + 3) <= MAX_SERVICES as usize;
    if has_room && !node.addresses.is_empty() && node.own_address(false).is_none() {
        node.addresses.push(ipv6::of_node(facts.node));
    }
}
