//! What the machine and its settings make of the packet path.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::{INGRESS_VNI, NodeFacts};
use crate::agent::ipv6;
use crate::datapath::desired::{Bind, LocalNode, PortRange, Subnet};
use crate::datapath::{Desired, MAX_SERVICES};
use crate::model::firewall::{Action, Rules};

/// A node's machine at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Host {
    /// The interface at which tunnels end.
    pub uplink: String,
    /// The size of its packets.
    pub mtu: u32,
    /// Of the longest that any interface brings.
    pub largest_mtu: u32,
    /// Of those that the default route carries.
    pub outside_mtu: u32,
    /// Addresses at which published ports may answer.
    pub addresses: Vec<IpAddr>,
    /// At which of them they do.
    pub publishing: Publishing,
}

/// Where a port answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Publishing {
    /// At all addresses, unless a label binds it.
    Everywhere,
    /// At those of the uplink, unless a label binds it.
    AtUplink,
    /// At no others, whatever a label says.
    OnlyAtUplink,
    /// The same, and over IPv6 only if its network has that: a card with a private IPv4 address may have a public IPv6 one.
    AsBeforeUpgrade,
}

/// Who is banned, and who is admitted.
pub(in crate::agent) fn firewall(rules: &Rules) -> [Vec<Subnet>; 2] {
    [Action::Ban, Action::Admit].map(|wanted| {
        let subnets = rules.iter().filter(|(_, action)| **action == wanted);
        subnets.map(|(subnet, _)| Subnet { address: subnet.address, bits: subnet.prefix }).collect()
    })
}

pub(super) fn local_node(facts: &NodeFacts) -> LocalNode {
    let [ban, admit] = firewall(&facts.firewall);
    LocalNode {
        name: facts.node.to_string(),
        uplinks: vec![facts.host.uplink.clone()],
        vtep: facts.vtep,
        vxlan_port: facts.port,
        ingress_vni: Some(INGRESS_VNI),
        addresses: facts.host.addresses.clone(),
        masquerade_ports: PortRange::default(),
        ban,
        admit,
        salt: facts.salt,
        secrets: facts.secrets.clone(),
    }
}

/// Narrows all ports as the settings say, and has them answer at `[::1]` on a node without IPv6.
pub(super) fn publish(desired: &mut Desired, facts: &NodeFacts) {
    let Desired { node, networks, services, endpoints, .. } = desired;
    let (vips, mut count) = (services.iter().map(|service| service.vips.len()).sum::<usize>(), 0);
    let derived: BTreeSet<_> =
        networks.iter().filter(|it| it.gateways.contains(&ipv6::GATEWAY)).map(|it| &it.name).collect();
    let stand_in = ipv6::of_node(facts.node);
    let of_services = services.iter_mut().map(|it| (&it.network, &mut it.ports));
    for (network, ports) in of_services.chain(endpoints.iter_mut().map(|it| (&it.network, &mut it.ports))) {
        count += ports.len();
        for port in ports {
            port.is_strong_host =
                matches!(facts.host.publishing, Publishing::OnlyAtUplink | Publishing::AsBeforeUpgrade);
            port.is_ipv4_only = facts.host.publishing == Publishing::AsBeforeUpgrade && derived.contains(network);
            if facts.host.publishing == Publishing::AtUplink && port.bind.is_empty() {
                port.bind = vec![Bind::Interface(facts.host.uplink.clone()), Bind::Subnet(Subnet::host(stand_in))];
            }
        }
    }
    // As `fit_ports` counts.
    let has_room = vips + count * (node.addresses.len() + 3) <= MAX_SERVICES as usize;
    if has_room && !node.addresses.is_empty() && node.own_address(false).is_none() {
        node.addresses.push(stand_in);
    }
}
