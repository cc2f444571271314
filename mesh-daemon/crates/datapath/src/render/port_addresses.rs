//! The addresses at which a published port answers.

use std::net::IpAddr;

use crate::desired::{Bind, LocalNode, Port};
use crate::facts::Facts;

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
