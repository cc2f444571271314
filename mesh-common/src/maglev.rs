//! Maglev lookup: hashes a flow to a slot. The daemon builds the table.
//!
//! Every node computes the same slot for a flow, whatever its destination address, so a flow that moves to another
//! ingress node keeps its backend.

use crate::addr::Addr;

/// The hash input for backend selection. It omits the destination address, since a client may connect to any node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tuple {
    /// The client.
    pub client: Addr,
    /// Its port; the identifier of an ICMP echo.
    pub client_port: [u8; 2],
    /// The original destination port.
    pub port: [u8; 2],
    /// The protocol.
    pub proto: u8,
}

impl Tuple {
    /// The hash of all fields.
    #[inline(always)]
    pub const fn hash(&self) -> u32 {
        let [a, b] = [self.client_port, self.port];
        let rest = u32::from_ne_bytes([a[0], a[1], b[0], b[1]]) as u64 | (self.proto as u64) << 32;
        finish(mix(client(&self.client), rest))
    }

    /// A hash of the client alone, for services that keep a client on one backend.
    #[inline(always)]
    pub const fn client_hash(&self) -> u32 {
        finish(client(&self.client))
    }
}

#[inline(always)]
const fn client(addr: &Addr) -> u64 {
    address(0x6d65_7368, addr)
}

/// An address mixed into a hash.
#[inline(always)]
pub const fn address(hash: u64, addr: &Addr) -> u64 {
    let [first, second] = addr.halves;
    mix(mix(hash, first), second)
}

/// A word mixed into a hash: a multiplication spreads each bit to those above it, the shift brings them
/// back below. BPF has neither rotation nor the upper half of a product, which other hashes want.
#[inline(always)]
pub const fn mix(hash: u64, word: u64) -> u64 {
    let product = (hash ^ word).wrapping_mul(0x9fb2_1c65_1e98_df25);
    product ^ (product >> 32)
}

/// Finalises a hash, so that all input affects the result.
#[inline(always)]
pub const fn finish(hash: u64) -> u32 {
    (hash.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as u32
}

/// The slot of a hash in a table of `slots`: a multiplication and a shift instead of a division.
#[inline(always)]
pub const fn slot(hash: u32, slots: u32) -> u32 {
    ((hash as u64 * slots as u64) >> 32) as u32
}
