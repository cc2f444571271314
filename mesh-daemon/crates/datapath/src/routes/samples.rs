//! Finds the address that stands for a prefix in a route lookup: one that no longer prefix has. Pure.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::subnet::Subnet;

/// What the kernel routes by rules of its own, or not at all.
const SPECIAL: [&str; 6] = ["0.0.0.0/8", "127.0.0.0/8", "224.0.0.0/3", "::/8", "fe80::/10", "ff00::/8"];

/// A prefix as a range. The order puts it before those that it contains.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Range {
    is_v6: bool,
    first: u128,
    bits: u8,
    is_hole: bool,
}

impl Range {
    fn of(subnet: Subnet, is_hole: bool) -> Self {
        let first = match subnet.address {
            IpAddr::V4(v4) => v4.to_bits().into(),
            IpAddr::V6(v6) => v6.to_bits(),
        };
        let range = Self { is_v6: subnet.address.is_ipv6(), first, bits: subnet.prefix, is_hole };
        Self { first: first & !range.host_bits(), ..range }
    }

    fn host_bits(self) -> u128 {
        let all = if self.is_v6 { u128::MAX } else { u32::MAX.into() };
        all.checked_shr(self.bits.into()).unwrap_or(0)
    }

    fn last(self) -> u128 {
        self.first | self.host_bits()
    }

    fn address(self, number: u128) -> IpAddr {
        if self.is_v6 { Ipv6Addr::from_bits(number).into() } else { Ipv4Addr::from_bits(number as u32).into() }
    }
}

/// Each prefix with an address of its own that is in no hole. One that has none is left out: no lookup ends there.
pub(super) fn of(prefixes: impl Iterator<Item = Subnet>, holes: &BTreeSet<Subnet>) -> Vec<(Subnet, IpAddr)> {
    let holes = holes.iter().copied().chain(SPECIAL.iter().filter_map(|text| text.parse().ok()));
    let all: BTreeSet<_> = prefixes.map(|it| Range::of(it, false)).chain(holes.map(|it| Range::of(it, true))).collect();
    let sample = |range: &Range| {
        let mut free = range.first;
        for inner in all.range(range..).skip(1) {
            if inner.is_v6 != range.is_v6 || inner.first > free {
                break;
            }
            free = free.max(inner.last().checked_add(1).filter(|next| *next <= range.last())?);
        }
        Some((Subnet { address: range.address(range.first), prefix: range.bits }, range.address(free)))
    };
    all.iter().filter(|range| !range.is_hole).filter_map(sample).collect()
}

#[test]
fn a_sample_is_in_no_longer_prefix_and_no_hole() {
    for (prefixes, holes, expected) in [
        ("0.0.0.0/0 ::/0", "", "1.0.0.0 100::"),
        ("0.0.0.0/0 0.0.0.0/1 128.0.0.0/1", "", "1.0.0.0 128.0.0.0"),
        ("10.0.0.0/8 10.0.0.0/24 10.0.0.0/25 10.0.1.0/24", "10.0.2.0/32", "10.0.2.1 10.0.0.128 10.0.0.0 10.0.1.0"),
        ("10.0.0.1/32 10.0.0.2/32", "10.0.0.1/32", "10.0.0.2"),
        ("fe80::/64 2001:db8::/64 ffff::/16", "2001:db8::/128", "2001:db8::1 fe80:: ffff::"),
    ] {
        let read = |text: &'static str| text.split_whitespace().map(|it| it.parse::<Subnet>().unwrap());
        let samples = of(read(prefixes), &read(holes).collect());
        assert_eq!(samples.iter().map(|(_, it)| it.to_string()).collect::<Vec<_>>().join(" "), expected);
    }
}
