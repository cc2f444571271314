//! The MAC addresses of tasks. Every node derives them from the task id, so managers admit only ids whose addresses are
//! free.

use std::ops::RangeInclusive;

use super::id::TaskId;

/// The bits of an id that are not part of its MAC addresses.
const UNUSED_BITS: u128 = u128::MAX >> 40;

/// The address of the gateway in every network.
pub const ROUTER: [u8; 6] = [0x02, 0x42, 0x6d, 0x65, 0x73, 0x68];

impl TaskId {
    /// MAC address of the task's interface with this index. It holds the first 40 bits of the id.
    #[must_use]
    pub fn mac(self, index: usize) -> [u8; 6] {
        let [a, b, c, d, e, ..] = self.to_u128().to_be_bytes();
        // Locally administered unicast (IEEE 802, section 8.2.2); the rest of the first octet holds the index.
        let index = u8::try_from(index % 64).unwrap_or(0);
        [index << 2 | 0x02, a, b, c, d, e]
    }

    /// All ids that have this MAC address.
    #[must_use]
    pub fn with_mac([_, a, b, c, d, e]: [u8; 6]) -> RangeInclusive<Self> {
        Self::from_u128(u128::from(u64::from_be_bytes([a, b, c, d, e, 0, 0, 0])) << 64).with_same_mac()
    }

    /// All ids that have the MAC addresses of this one.
    #[must_use]
    pub fn with_same_mac(self) -> RangeInclusive<Self> {
        Self::from_u128(self.to_u128() & !UNUSED_BITS)..=Self::from_u128(self.to_u128() | UNUSED_BITS)
    }
}

#[test]
fn the_ids_with_one_mac_are_a_range() {
    let id = TaskId::from_u128(0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10);
    assert_eq!((id.mac(0), id.mac(1)), ([0x02, 1, 2, 3, 4, 5], [0x06, 1, 2, 3, 4, 5]));
    let (first, last) = id.with_same_mac().into_inner();
    let is_same = |bits| TaskId::from_u128(bits).mac(0) == id.mac(0);
    let edges = [first.to_u128() - 1, first.to_u128(), last.to_u128(), last.to_u128() + 1];
    assert_eq!(edges.map(is_same), [false, true, true, false]);
}
