//! Allocates addresses within one subnet.

use std::collections::{BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use mesh_base::cidr::Cidr;
use mesh_model::network::Subnet;

/// The released addresses of a subnet that are held back.
const MAX_HELD_BACK: usize = 4096;

/// The allocated addresses of a subnet.
///
/// A released one is reused only when no other is free, and the oldest first: proxies may still dial it.
#[derive(Debug, Clone)]
pub(super) struct Addresses {
    subnet: Cidr,
    first: u128,
    last: u128,
    /// With those that are held back.
    used: BTreeSet<u128>,
    held_back: VecDeque<u128>,
    cursor: u128,
    /// Saves each waiting task a search of all addresses.
    is_full: bool,
}

impl Addresses {
    pub(super) fn new(subnet: &Subnet) -> Self {
        let (first, last) = usable(subnet.subnet, subnet.range.unwrap_or(subnet.subnet));
        let mut addresses = Self {
            subnet: subnet.subnet,
            first,
            last,
            used: BTreeSet::new(),
            held_back: VecDeque::new(),
            cursor: first,
            is_full: false,
        };
        addresses.mark(subnet.gateway);
        subnet.reserved.values().for_each(|address| addresses.mark(*address));
        addresses
    }

    /// Allocates the next free address, with the subnet's prefix length.
    pub(super) fn allocate(&mut self) -> Option<Cidr> {
        let ranges = [(self.cursor, self.last), (self.first, self.cursor)];
        let free = ranges.into_iter().filter(|_| !self.is_full).find_map(|(from, to)| self.free_from(from, to));
        self.is_full = free.is_none();
        let free = free.or_else(|| self.held_back.pop_front())?;
        self.used.insert(free);
        self.cursor = if free >= self.last { self.first } else { free + 1 };
        Some(Cidr { address: address(free, self.subnet.address.is_ipv4()), prefix: self.subnet.prefix })
    }

    /// Allocates a specific address; false if it is in use or outside the subnet.
    pub(super) fn allocate_exact(&mut self, wanted: IpAddr) -> bool {
        let wanted_number = number(wanted);
        let is_held_back =
            |held: &mut VecDeque<_>| held.iter().position(|it| *it == wanted_number).and_then(|at| held.remove(at));
        self.contains(wanted) && (self.used.insert(wanted_number) || is_held_back(&mut self.held_back).is_some())
    }

    /// Marks an address as used. Ignores addresses outside the subnet.
    pub(super) fn mark(&mut self, address: IpAddr) {
        self.allocate_exact(address);
    }

    pub(super) fn release(&mut self, address: IpAddr) {
        let released = number(address);
        if !(self.first..=self.last).contains(&released) {
            self.used.remove(&released);
        } else if self.used.contains(&released) && !self.held_back.contains(&released) {
            self.held_back.push_back(released);
        }
        if self.held_back.len() > MAX_HELD_BACK {
            self.is_full &= !self.held_back.pop_front().is_some_and(|oldest| self.used.remove(&oldest));
        }
    }

    pub(super) fn contains(&self, address: IpAddr) -> bool {
        self.subnet.contains(address)
    }

    pub(super) fn is_v4(&self) -> bool {
        self.subnet.address.is_ipv4()
    }

    pub(super) fn subnet(&self) -> Cidr {
        self.subnet
    }

    pub(super) fn prefix(&self) -> u8 {
        self.subnet.prefix
    }

    /// The first free number in the range. Linear in the run of used numbers.
    fn free_from(&self, from: u128, to: u128) -> Option<u128> {
        let mut candidate = from;
        for used in self.used.range(from..=to) {
            if *used > candidate {
                break;
            }
            candidate = used.checked_add(1)?;
        }
        (candidate <= to).then_some(candidate)
    }
}

/// The first and last assignable address. IPv4 excludes the network and broadcast addresses, unless the subnet is too
/// small to have them (RFC 3021). IPv6 excludes the subnet-router anycast address (RFC 4291, section 2.6.1).
fn usable(subnet: Cidr, range: Cidr) -> (u128, u128) {
    let (low, high) = bounds(subnet);
    let (first, last) = match (subnet.address, high - low) {
        (_, 0 | 1) => (low, high),
        (IpAddr::V4(_), _) => (low + 1, high - 1),
        (IpAddr::V6(_), _) => (low + 1, high),
    };
    let (from, to) = bounds(range);
    (first.max(from), last.min(to))
}

/// The lowest and the highest number of a network.
pub(super) fn bounds(network: Cidr) -> (u128, u128) {
    let low = number(network.network().address);
    let width = if network.address.is_ipv4() { 32 } else { 128 };
    let host = u32::from(width - network.prefix.min(width));
    let ones = 1_u128.checked_shl(host).map_or(u128::MAX, |size| size - 1);
    (low, low | ones)
}

pub(super) fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(v4) => u128::from(u32::from(v4)),
        IpAddr::V6(v6) => u128::from(v6),
    }
}

/// The address of a number.
pub(super) fn address(number: u128, is_v4: bool) -> IpAddr {
    if is_v4 {
        IpAddr::V4(Ipv4Addr::from(u32::try_from(number).unwrap_or(u32::MAX)))
    } else {
        IpAddr::V6(Ipv6Addr::from(number))
    }
}

/// The first assignable address, which is the default gateway.
pub(super) fn first_usable(subnet: Cidr) -> IpAddr {
    address(usable(subnet, subnet).0, subnet.address.is_ipv4())
}

#[test]
fn a_released_address_is_the_last_to_be_given_again() {
    let subnet: Subnet = serde_json::from_str(r#"{"subnet": "10.0.0.0/29", "gateway": "10.0.0.1"}"#).unwrap();
    let mut addresses = Addresses::new(&subnet);
    let at = |last| IpAddr::from([10, 0, 0, last]);
    for last in [3, 2, 4] {
        addresses.mark(at(last));
        addresses.release(at(last));
    }
    assert!(addresses.allocate_exact(at(4)) && !addresses.allocate_exact(at(4)));
    let given = Vec::from_iter(std::iter::from_fn(|| Some(addresses.allocate()?.address)));
    assert_eq!(given, [5, 6, 3, 2].map(at));
}
