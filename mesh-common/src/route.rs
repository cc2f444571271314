//! Egress routes, for packets that leave a task's network.

use crate::addr::{Addr, PackedAddr};
use crate::maglev;

shared! {
    /// Key of `ROUTES`: an address prefix (`struct bpf_lpm_trie_key`).
    pub struct Prefix {
        /// Prefix length; for IPv4, plus the 96 bits of the mapped form.
        pub bits: u32,
        /// The address, with host bits zero.
        pub addr: PackedAddr,
    }

    /// Value of `ROUTES` and `SCOPED_ROUTES`, found by longest prefix match.
    pub struct Route {
        /// The source address on this route; zero if the node has none of the family there.
        pub source: PackedAddr,
        /// The uplink that leads there; 0 if none does.
        pub ifindex: u32,
        /// Bits of [`route_flag`].
        pub flags: u32,
        /// Index into `GATEWAYS`; 0 if the destination is on the link.
        pub gateway: u16,
        /// The MTU of the interface.
        pub mtu: u16,
    }
}

/// Bits of [`Route::flags`].
pub mod route_flag {
    /// The prefix belongs to an overlay network: packets for it must not leave the node unencapsulated.
    pub const OVERLAY: u32 = 1;
}

/// The lists of `SCOPED_ROUTES`. An interface index is that of the routes by this interface.
pub mod scope {
    use super::{Addr, maglev};

    /// The addresses of a network.
    #[inline(always)]
    pub const fn network(vni: u32) -> u32 {
        1 << 30 | 1 << 31 | vni
    }

    /// The routes of packets from a local address.
    #[inline(always)]
    pub const fn source(addr: &Addr) -> u32 {
        1 << 31 | maglev::finish(maglev::address(0, addr)) >> 2
    }
}

/// A value of `LOCAL_ADDRS`: these bits, and the interface by which packets from the address prefer to leave, or 0.
pub mod local_flag {
    /// Policy rules give it routes of its own: see [`super::scope::source`].
    pub const OWN_ROUTES: u32 = 1 << 31;
    /// The node has lost it a moment ago. Its connections are kept, in case it returns.
    pub const LOST: u32 = 1 << 30;
    /// The interface index.
    pub const INTERFACE: u32 = LOST - 1;
}

impl Prefix {
    /// How many bits an address has.
    pub const WHOLE: u32 = 128;
    /// Length of the IPv4-mapped prefix.
    const MAPPED: u32 = 96;

    /// A prefix whose length counts within the address's own family.
    pub const fn new(addr: Addr, bits: u32) -> Self {
        Self::of_bits(addr, if addr.is_v4() { bits + Self::MAPPED } else { bits })
    }

    /// A prefix whose length counts within all 128 bits.
    pub const fn of_bits(addr: Addr, bits: u32) -> Self {
        let mut kept = addr.bytes();
        let mut at = 0;
        while at < kept.len() {
            let left = bits.saturating_sub(at as u32 * 8);
            if left < 8 {
                kept[at] &= !(0xff >> left);
            }
            at += 1;
        }
        Self { bits, addr: PackedAddr::new(Addr::v6(kept)) }
    }

    /// Whether this prefix contains `other`.
    pub fn covers(&self, other: &Self) -> bool {
        self.bits <= other.bits && Self::of_bits(other.addr.addr(), self.bits) == *self
    }
}
