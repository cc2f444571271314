//! Addresses in map keys: 16 bytes for both families, IPv4 mapped into IPv6.

use crate::abi::{Field, Value};

plain_struct! {
    /// An IPv6 address, or an IPv4 address in its mapped form `::ffff:a.b.c.d` (RFC 4291 section
    /// 2.5.5.2). One shape for both families: one lookup, one map, one code path.
    pub struct Addr {
        /// Network byte order. Always written and read as these two words: a load that spans two recent stores defeats
        /// store forwarding and stalls the CPU.
        pub halves: [u64; 2],
    }
}

plain_struct! {
    /// An address with 4-byte alignment, to follow the prefix length in an LPM trie key.
    pub struct PackedAddr {
        /// Network byte order.
        pub words: [u32; 4],
    }
}

plain_struct! {
    /// A link-layer address.
    pub struct Mac {
        /// As on the wire.
        pub bytes: [u8; 6],
    }
}

impl Field for Addr {
    fn value(&self) -> Value<'_> {
        Value::Addr(*self)
    }
}

impl Field for PackedAddr {
    fn value(&self) -> Value<'_> {
        Value::Addr(self.addr())
    }
}

impl Field for Mac {
    fn value(&self) -> Value<'_> {
        Value::Mac(*self)
    }
}

const _: () = assert!(cfg!(target_endian = "little"), "the halves of an address are cut as such machines have them");

impl Addr {
    /// The first half of the second word of a mapped IPv4 address.
    const MAPPED: u32 = u32::from_ne_bytes([0, 0, 0xff, 0xff]);

    /// The mapped form of an IPv4 address.
    #[inline(always)]
    pub const fn v4(a: [u8; 4]) -> Self {
        Self { halves: [0, Self::MAPPED as u64 | (u32::from_ne_bytes(a) as u64) << 32] }
    }

    /// An IPv6 address.
    #[inline(always)]
    pub const fn v6(bytes: [u8; 16]) -> Self {
        let b = bytes;
        Self {
            halves: [
                u64::from_ne_bytes([b[0], b[1], b[2], b[3], b[4], b[5], b[6], b[7]]),
                u64::from_ne_bytes([b[8], b[9], b[10], b[11], b[12], b[13], b[14], b[15]]),
            ],
        }
    }

    /// The address as it lies in an IPv6 header.
    #[inline(always)]
    pub const fn bytes(&self) -> [u8; 16] {
        let [a, b] = self.halves;
        let (a, b) = (a.to_ne_bytes(), b.to_ne_bytes());
        [a[0], a[1], a[2], a[3], a[4], a[5], a[6], a[7], b[0], b[1], b[2], b[3], b[4], b[5], b[6], b[7]]
    }

    /// Is this the mapped form of an IPv4 address?
    #[inline(always)]
    pub const fn is_v4(&self) -> bool {
        let [first, second] = self.halves;
        first | (second as u32 ^ Self::MAPPED) as u64 == 0
    }

    /// The last four bytes: the IPv4 address, if it is one.
    #[inline(always)]
    pub const fn low4(&self) -> [u8; 4] {
        self.words()[3].to_ne_bytes()
    }

    /// The address as four words; byte order untouched.
    #[inline(always)]
    pub const fn words(&self) -> [u32; 4] {
        let [a, b] = self.halves;
        [a as u32, (a >> 32) as u32, b as u32, (b >> 32) as u32]
    }
}

impl PackedAddr {
    /// This address.
    #[inline(always)]
    pub const fn new(addr: Addr) -> Self {
        Self { words: addr.words() }
    }

    /// The address.
    #[inline(always)]
    pub const fn addr(&self) -> Addr {
        let [a, b, c, d] = self.words;
        Addr { halves: [a as u64 | (b as u64) << 32, c as u64 | (d as u64) << 32] }
    }
}

impl Addr {
    /// Whether it is `127.0.0.1` or `::1`.
    #[inline(always)]
    pub const fn is_loopback(&self) -> bool {
        let words = self.words();
        let head = words[0] | words[1];
        head == 0
            && (words[2] == Self::MAPPED && words[3] == u32::from_ne_bytes([127, 0, 0, 1])
                || words[2] == 0 && words[3] == u32::from_ne_bytes([0, 0, 0, 1]))
    }

    /// Whether it is a unicast address that can be routed off the host.
    #[inline(always)]
    pub const fn is_of_one_host(&self) -> bool {
        if self.is_v4() {
            let first = self.low4()[0];
            // RFC 1122 section 3.2.1.3: this network, loopback; multicast, reserved, broadcast.
            return first != 0 && first != 127 && first < 224;
        }
        let words = self.words();
        let low = words[0] | words[1] | words[2];
        let b = words[0].to_ne_bytes();
        // RFC 4291 section 2.5: multicast; unspecified and loopback; link-local.
        b[0] != 0xff && low != 0 && !(b[0] == 0xfe && b[1] & 0xc0 == 0x80)
    }
}

/// RFC 4291 appendix A: the bit that has the opposite meaning in an interface identifier.
const UNIVERSAL: u8 = 2;

impl Mac {
    /// The virtual router: the next hop of tasks for every VIP and for egress. No task may have it.
    pub const ROUTER: Self = Self { bytes: [0x02, 0x42, 0x6d, 0x65, 0x73, 0x68] };

    /// The IPv6 link-local address derived by modified EUI-64 (RFC 4291 appendix A).
    #[inline(always)]
    pub const fn link_local(&self) -> Addr {
        let [a, b, c, d, e, f] = self.bytes;
        let host = u64::from_ne_bytes([a ^ UNIVERSAL, b, c, 0xff, 0xfe, d, e, f]);
        Addr { halves: [u64::from_ne_bytes([0xfe, 0x80, 0, 0, 0, 0, 0, 0]), host] }
    }

    /// The inverse of [`Mac::link_local`]; `None` for other addresses.
    #[inline(always)]
    pub fn of_link_local(addr: &Addr) -> Option<Self> {
        let [a, b, c, _, _, d, e, f] = addr.halves[1].to_ne_bytes();
        let mac = Self { bytes: [a ^ UNIVERSAL, b, c, d, e, f] };
        (mac.link_local() == *addr).then_some(mac)
    }

    /// Broadcast or multicast (the group bit, IEEE 802)?
    #[inline(always)]
    pub const fn is_group(&self) -> bool {
        self.bytes[0] & 1 == 1
    }
}
