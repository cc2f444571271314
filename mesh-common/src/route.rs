//! Egress routes, for packets that leave a task's network.

use crate::addr::{Addr, PackedAddr};

shared! {
    /// Key of `ROUTES`: an address prefix (`struct bpf_lpm_trie_key`).
    pub struct Prefix {
        /// Prefix length; for IPv4, plus the 96 bits of the mapped form.
        pub bits: u32,
        /// The address, with host bits zero.
        pub addr: PackedAddr,
    }

    /// Value of `ROUTES`, found by longest prefix match.
    pub struct Route {
        /// The source address on this route; zero if the node has none of the family there.
        pub source: Addr,
        /// The uplink that leads there; 0 if none does.
        pub ifindex: u32,
        /// Bits of [`route_flag`].
        pub flags: u32,
    }
}

/// Bits of [`Route::flags`].
pub mod route_flag {
    /// The prefix belongs to an overlay network: packets for it must not leave the node unencapsulated.
    pub const OVERLAY: u32 = 1;

    /// This other interface leads there too, so a flow may keep it. Indexes that differ by a multiple of 31 share a bit.
    #[inline(always)]
    pub const fn alternative(ifindex: u32) -> u32 {
        2 << (ifindex % 31)
    }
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
