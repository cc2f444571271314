//! The host's addresses: its own, and the floating ones that it holds.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use netlink_packet_route::address::{AddressAttribute, AddressMessage};

use crate::subnet::Subnet;

/// The addresses of the host's interfaces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostAddresses {
    /// The host's own, with their prefix lengths and interfaces.
    own: BTreeSet<(Subnet, u32)>,
    /// The floating addresses that it holds, and their interfaces.
    pub held: BTreeMap<IpAddr, u32>,
}

/// The metric that marks a floating address on an interface: "mesh" in ASCII. It has no other effect, since the address has no route.
pub(crate) const METRIC: u32 = u32::from_be_bytes(*b"mesh");

impl HostAddresses {
    pub(crate) fn of<'a>(messages: impl Iterator<Item = &'a AddressMessage>) -> Self {
        let mut all = Self::default();
        for message in messages {
            let Some((address, ifindex)) = super::interface_addr(message) else { continue };
            if message.attributes.contains(&AddressAttribute::RoutePriority(METRIC)) {
                all.held.insert(address, ifindex);
            } else if !matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local()) {
                all.own.insert((Subnet { address, prefix: message.header.prefix_len }, ifindex));
            }
        }
        all
    }

    /// The host's own address in the narrowest subnet that has `ip`, and its interface.
    pub fn subnet_of(&self, ip: IpAddr) -> Option<(Subnet, u32)> {
        self.own.iter().copied().filter(|(own, _)| own.contains(ip)).max_by_key(|(own, _)| own.prefix)
    }

    /// Whether the host has this address, and not as a floating one.
    pub fn is_own(&self, ip: IpAddr) -> bool {
        self.own.iter().any(|(own, _)| own.address == ip)
    }
}
