//! The addresses and interfaces at which a published port answers, and the bitmap of ports.

use std::net::IpAddr;

use mesh_common::addr::Addr;
use mesh_common::node::LOOPBACK;
use mesh_common::service::{AclKey, service_flag};

use crate::desired::{Bind, LocalNode, Port, Subnet};
use crate::facts::Facts;
use crate::subnet::{ToPrefix as _, addr};
use crate::tables::Tables;

/// Adds to the ports for which the programs of `lo` look at a packet.
pub(super) fn mark_ports(ports: impl Iterator<Item = u16>, tables: &mut Tables) {
    let mut words: Vec<(u32, u64)> = Vec::new();
    for port in ports.map(u32::from) {
        let (index, bit) = (port / u64::BITS, 1 << (port % u64::BITS));
        match words.last_mut() {
            Some((last, word)) if *last == index => *word |= bit,
            _ => words.push((index, bit)),
        }
    }
    for (index, word) in words {
        *tables.ports.entry(index).or_default() |= word;
    }
}

/// Returns the strong host flag for a port bound to this address's interface, and adds the entry it needs. Without it,
/// a neighbour on the public side could reach the private address.
pub(super) fn strong_host(port: &Port, orig_dst: Addr, facts: &Facts, tables: &mut Tables) -> u16 {
    if !port.is_strong_host && !port.bind.iter().any(|bind| matches!(bind, Bind::Interface(_))) {
        return 0;
    }
    let mut known = facts.addresses.keys().chain(facts.holders.iter().map(|(ip, _)| ip));
    let Some(ip) = known.find(|ip| addr(**ip) == orig_dst) else { return 0 };
    let is_named = port.bind.iter().any(|bind| matches!(bind, Bind::Subnet(subnet) if subnet.contains(*ip)));
    let takes_nothing = |ifindex| ifindex == LOOPBACK || facts.dummies.contains(&ifindex);
    if is_named && !port.is_strong_host || facts.interfaces_with(*ip).any(takes_nothing) {
        return 0;
    }
    let key = |ifindex| AclKey::new(AclKey::INTERFACE | ifindex, Subnet::host(*ip).to_prefix());
    tables.acl.extend(facts.interfaces_with(*ip).map(|ifindex| (key(ifindex), 1)));
    service_flag::STRONG_HOST
}

impl Port {
    /// The addresses of a node at which it answers.
    pub(crate) fn addresses<'a>(&'a self, node: &'a LocalNode, facts: &'a Facts) -> impl Iterator<Item = IpAddr> {
        let uplinks = || node.uplinks.iter().filter_map(|name| facts.interfaces.get(name));
        let is_at_uplink = move |ip| facts.interfaces_with(ip).any(|at| uplinks().any(|it| it.ifindex == at));
        // A node with the strong host model publishes only at its uplinks.
        let floating = node.floating.iter().filter(move |ip| !self.is_strong_host || is_at_uplink(**ip));
        node.published_on().iter().chain(floating).copied().filter(|ip| self.answers_at(*ip, facts))
    }

    fn answers_at(&self, address: IpAddr, facts: &Facts) -> bool {
        let has = |bind: &Bind| match bind {
            Bind::Subnet(subnet) => subnet.contains(address),
            Bind::Interface(name) => {
                let interface = facts.interfaces.get(name).map(|interface| interface.ifindex);
                facts.interfaces_with(address).any(|holder| Some(holder) == interface)
            }
        };
        (address.is_ipv4() || !self.is_ipv4_only) && (self.bind.is_empty() || self.bind.iter().any(has))
    }
}
