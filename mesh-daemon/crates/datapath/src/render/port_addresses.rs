//! The addresses at which a published port answers, and the bitmap of ports.

use std::net::IpAddr;

use crate::desired::{Bind, LocalNode, Port};
use crate::facts::Facts;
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
