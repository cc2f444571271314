//! Follows the node's interface to a new address, as after a new DHCP lease or the restart of a cloud instance.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::listen_addr::InterfaceAddr;

/// An address that the user chose, and the interface that had it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Origin {
    interface: String,
    pub(crate) address: IpAddr,
    /// Whether it is a /32 or /128, as on some clouds and VPNs.
    #[serde(default)]
    is_alone: bool,
}

/// The replacement for `current`. Never moves from a private to a public address, nor to a floating or shared one,
/// which is recognised by its host prefix or by being on the loopback interface.
pub(super) fn follow(current: IpAddr, origin: &mut Option<Origin>, own: &[InterfaceAddr]) -> IpAddr {
    let has = |address| own.iter().find(|own| own.address == address);
    let chosen = origin.as_ref().map_or(current, |origin| origin.address);
    let is_alike = |own: &&InterfaceAddr| {
        let is_there = origin.as_ref().is_some_and(|it| (&it.interface, it.is_alone) == (&own.interface, own.is_alone));
        is_there && !own.is_on_loopback && class(own.address) == class(chosen)
    };
    // Prefer an address in the same subnet.
    let distance = |own: &&InterfaceAddr| match (own.address, chosen) {
        (IpAddr::V4(one), IpAddr::V4(other)) => u128::from((one.to_bits() ^ other.to_bits()) >> 8),
        (IpAddr::V6(one), IpAddr::V6(other)) => (one.to_bits() ^ other.to_bits()) >> 64,
        _ => u128::MAX,
    };
    let nearest = own.iter().filter(is_alike).min_by_key(distance);
    let kept = has(current).filter(|kept| distance(kept) == 0 || nearest.is_none_or(|other| distance(&other) > 0));
    let Some(found) = has(chosen).or(kept).or(nearest) else {
        return current;
    };
    *origin = Some(Origin { interface: found.interface.clone(), address: chosen, is_alone: found.is_alone });
    found.address
}

/// Whether the address is IPv4, and whether it is private.
fn class(address: IpAddr) -> (bool, bool) {
    match address {
        IpAddr::V4(v4) => (true, v4.is_private()),
        IpAddr::V6(v6) => (false, v6.is_unique_local()),
    }
}

#[test]
fn a_node_follows_its_interface_to_an_address_of_the_same_kind_and_returns_when_it_can() {
    let (mut current, mut origin) = ("10.0.0.1".parse().unwrap(), None);
    for (addresses, expected) in [
        ("eth0=10.0.0.9 eth0=10.0.0.1", "10.0.0.1"),
        ("eth1=10.1.0.1 eth0=198.51.100.1 eth0=fd00::1 eth0=10.0.0.200", "10.0.0.1"),
        ("eth0=198.51.100.1 eth0=10.0.0.2", "10.0.0.2"),
        ("br0=10.0.0.9 br0=10.0.0.2", "10.0.0.2"),
        ("br0=10.9.0.1", "10.9.0.1"),
        ("br0=10.9.0.1 br0=10.0.0.3", "10.0.0.3"),
        ("br0=10.0.0.3 br0=10.0.0.1", "10.0.0.1"),
    ] {
        let own = addresses.split(' ').filter_map(|own| own.split_once('='));
        let own = own.map(|(name, ip)| InterfaceAddr {
            interface: name.to_owned(),
            address: ip.parse().unwrap(),
            is_on_loopback: false,
            is_alone: ip.ends_with(".200"),
        });
        current = follow(current, &mut origin, &own.collect::<Vec<_>>());
        assert_eq!(current.to_string(), expected, "{addresses}");
    }
}
