//! The node-local bridge network, for tasks without a cluster network. It provides egress and host-mode ports; other
//! nodes do not know its tasks.
//!
//! The node allocates the addresses and records each in the alias of the host-side veth, where a restarted daemon finds it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use mesh_base::cidr::Cidr;
use mesh_datapath::desired::{Network, Scope};
use parking_lot::Mutex;

use super::ipv6;
use super::veth::VethSpec;
use crate::Host;

/// The network's name in the data path. Too short to collide with a network id.
pub(crate) const NAME: &str = "own";
/// Below the ingress VNI and all allocated ones.
const VNI: u32 = 4094;
/// The subnet of Docker's docker_gwbridge.
const SUBNET4: Cidr = Cidr { address: IpAddr::V4(Ipv4Addr::new(172, 18, 0, 0)), prefix: 16 };
/// A unique local prefix (RFC 4193).
const SUBNET6: Cidr = Cidr { address: IpAddr::V6(Ipv6Addr::new(0xfd6d, 0x6573, 0x6800, 0, 0, 0, 0, 0)), prefix: 64 };
/// Host number of the gateway.
pub(crate) const GATEWAY: u16 = 1;
/// Host numbers available to tasks.
const TASKS: std::ops::RangeInclusive<u16> = 2..=65_534;
/// Prefix of the interface alias; the host number follows.
const ALIAS: &str = "mesh own ";

/// Address allocations, by the name of the host-side veth.
#[derive(Debug, Default)]
pub(crate) struct BridgeAddresses {
    allocated: Mutex<Allocated>,
}

#[derive(Debug, Default)]
struct Allocated {
    numbers: BTreeMap<String, u16>,
    /// The last number allocated. Allocation continues from here, so that a released number is reused as late as possible.
    last: u16,
}

impl BridgeAddresses {
    /// Restores allocations from pairs of link name and alias.
    pub(crate) fn of(links: impl IntoIterator<Item = (String, String)>) -> Self {
        let number = |alias: &str| alias.strip_prefix(ALIAS)?.parse().ok();
        let numbers: BTreeMap<_, u16> =
            links.into_iter().filter_map(|(link, alias)| Some((link, number(&alias)?))).collect();
        let last = numbers.values().max().copied().unwrap_or(0);
        Self { allocated: Mutex::new(Allocated { numbers, last }) }
    }

    /// Returns the addresses of a link, allocating them if needed. Empty if the subnet is exhausted.
    pub(crate) fn allocate(&self, link: &str) -> Vec<Cidr> {
        let mut allocated = self.allocated.lock();
        let number = allocated.numbers.get(link).copied().or_else(|| {
            let from = (allocated.last.saturating_add(1)).clamp(*TASKS.start(), *TASKS.end());
            let taken: BTreeSet<u16> = allocated.numbers.values().copied().collect();
            (from..=*TASKS.end()).chain(*TASKS.start()..from).find(|number| !taken.contains(number))
        });
        let Some(number) = number else { return Vec::new() };
        allocated.last = number;
        allocated.numbers.insert(link.to_owned(), number);
        addresses(number)
    }

    /// Releases the addresses of a link.
    pub(crate) fn release(&self, link: &str) {
        self.allocated.lock().numbers.remove(link);
    }

    /// The alias that records the link's allocation.
    pub(crate) fn alias(&self, link: &str) -> Option<String> {
        let allocated = self.allocated.lock();
        allocated.numbers.get(link).map(|number| format!("{ALIAS}{number}"))
    }
}

/// The addresses with this host number.
pub(crate) fn addresses(number: u16) -> Vec<Cidr> {
    let of = |subnet: Cidr| {
        let address = match subnet.address {
            IpAddr::V4(v4) => IpAddr::V4((u32::from(v4) | u32::from(number)).into()),
            IpAddr::V6(v6) => IpAddr::V6((u128::from(v6) | u128::from(number)).into()),
        };
        Cidr { address, prefix: subnet.prefix }
    };
    [SUBNET4].into_iter().chain(ipv6::is_supported().then_some(SUBNET6)).map(of).collect()
}

fn gateways() -> Vec<IpAddr> {
    addresses(GATEWAY).into_iter().map(|cidr| cidr.address).collect()
}

/// The veth of a task in this network.
pub(crate) fn veth_spec(
    number: usize,
    mac: [u8; 6],
    addresses: Vec<Cidr>,
    alias: Option<String>,
    host: &Host,
) -> VethSpec {
    let (mtu, link_mtu) = (host.mtu, host.largest_mtu);
    VethSpec {
        number,
        mac,
        addresses,
        gateways: gateways(),
        host: None,
        mtu,
        outside_mtu: mtu.min(host.outside_mtu),
        link_mtu,
        alias,
        is_pinned: false,
    }
}

/// The bridge network in the desired state.
pub(crate) fn network(mtu: u32) -> Network {
    Network {
        name: NAME.to_owned(),
        vni: VNI,
        mtu,
        gateways: gateways(),
        subnets: vec![SUBNET4, SUBNET6],
        internal: false,
        scope: Scope::Local,
    }
}

#[cfg(test)]
mod tests {
    use super::BridgeAddresses;

    fn first(addresses: &BridgeAddresses, link: &str) -> String {
        addresses.allocate(link).first().map(ToString::to_string).unwrap_or_default()
    }

    #[test]
    fn a_link_keeps_its_address_and_a_free_one_is_given_late() {
        let addresses = BridgeAddresses::default();
        assert_eq!(first(&addresses, "a"), "172.18.0.2/16");
        assert_eq!(first(&addresses, "b"), "172.18.0.3/16");
        assert_eq!(first(&addresses, "a"), "172.18.0.2/16");
        addresses.release("a");
        assert_eq!(first(&addresses, "c"), "172.18.0.4/16");
        assert_eq!(addresses.allocate("c")[1].to_string(), "fd6d:6573:6800::4/64");
    }

    #[test]
    fn the_next_daemon_knows_what_was_given() {
        let before = BridgeAddresses::default();
        let links = ["a", "b"].map(|link| {
            before.allocate(link);
            (link.to_owned(), before.alias(link).unwrap())
        });
        let after = BridgeAddresses::of(links.into_iter().chain([("x".to_owned(), "somebody's".to_owned())]));
        assert_eq!(first(&after, "b"), "172.18.0.3/16");
        assert_eq!(first(&after, "x"), "172.18.0.4/16");
    }

    #[test]
    fn when_all_are_given_none_is() {
        let addresses =
            BridgeAddresses::of((2..=65_534).map(|number| (number.to_string(), format!("mesh own {number}"))));
        assert!(addresses.allocate("one more").is_empty());
        addresses.release("300");
        assert_eq!(first(&addresses, "one more"), "172.18.1.44/16");
    }
}
