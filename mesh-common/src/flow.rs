//! The conntrack table `FLOWS`: entries, keys, and the order of eviction. See docs/design/flow-table.md.
//!
//! Programs of all ABI versions share the table during an upgrade, so its layout and hash never change.
//!
//! A set has eight cache lines. Seven lines hold one flow each, and the first has their one-byte tags and eviction
//! ranks. Memory latency dominates with many flows, so most hits read only the flow's preferred way, most misses only the tags,
//! and choosing a victim reads no entry.
//!
//! A set can fill up long before the table does. So sets form groups of eight, and a flow may overflow into a sibling before it
//! evicts an open one. The home set records that by a tag, and a lookup reads at most two sets.
//!
//! # Alternatives
//!
//! | Alternative | Drawback |
//! |---|---|
//! | LRU hash map | inserting into a full map is expensive, and eviction by age lets a SYN flood displace established connections |
//! | hash map aged by the daemon | refuses flows when full, and needs constant scanning |
//! | no table | reverse NAT needs the original destination, and draining must recognise old flows |
//! | direct-mapped array | two colliding flows evict each other |
//! | requesting the set earlier, or inlining the search | gains less than 3 % on a new flow |
//! | fetching only a set's first line, and earlier | a flood to a local task takes longer |
//! | in a flood, no search for an earlier entry of a SYN | saves about a twentieth, and a retransmitted SYN could go to another backend |
//! | `bpf_spin_lock` per set | forbids calls while held, and makes readers wait |
//!
//! The cost of this design is at least 16 MiB of preallocated memory, and locking and replacement code that mesh must test itself.

use core::hint::black_box;

use crate::addr::Addr;
use crate::flow_view::Detail;
use crate::header::proto;
use crate::maglev::{address, finish, mix};

/// Flows per set. With its header, a set is eight cache lines.
pub const WAYS: usize = 7;

shared! {
    /// One flow: one cache line.
    pub struct Flow {
        /// The other end, as the task sees it.
        pub client: Addr,
        /// Original destination address.
        pub orig_dst: Addr,
        /// Host side of the task's veth, which identifies the task on this node.
        pub ifindex: u32,
        /// The client's port; the identifier of an ICMP echo.
        pub client_port: [u8; 2],
        /// The task's port; the identifier of an ICMP echo.
        pub backend_port: [u8; 2],
        /// Original destination port.
        pub orig_port: [u8; 2],
        /// Protocol; 0 marks an empty way.
        pub proto: u8,
        /// Bits of [`state`].
        pub state: u8,
        /// What this kind of entry holds besides; read through one of the views of `flow_view`.
        pub detail: Detail,
        /// Tick of the last packet; see [`TICK_SHIFT`].
        pub last_seen: u32,
        /// Index into `BACKENDS`. The external entry of a masqueraded flow has its [`crate::snat::Stamp`] here.
        pub backend: u32,
        /// Sequence counter: odd during a write, and changed by it.
        pub sequence: u64,
    }

    /// Element of `FLOWS`. Its first cache line tells whether and where it has a flow, and which one to evict.
    pub struct FlowSet {
        /// One byte per way: its [`FlowKey::tag`], 0 if empty, or 1 if locked. Byte 0 is unused and zero.
        pub tags: u64,
        /// The [`eviction_rank`] of each way. Element 0 is unused.
        pub eviction_rank: [u32; WAYS + 1],
        /// Byte n is the tag of a flow that overflowed into sibling n, the set whose index differs by XOR n.
        pub overflow: u64,
        /// The tick at which no sibling had room.
        pub group_full_at: u32,
        /// The tick at which a connection without an entry last came by. The flow cache may still have its action.
        pub untracked_at: u32,
        /// Zero.
        pub pad: [u8; 8],
        /// The ways, numbered from 1.
        pub flows: [Flow; WAYS],
    }

    /// An element of the per-CPU array `NEW_FLOW_RATE`, which is not pinned.
    pub struct NewFlowRate {
        /// New flows in this second.
        pub flows: u64,
        /// Seconds since boot.
        pub second: u32,
        /// When the clock was last read.
        pub jiffies: u32,
    }
}

const _: () = assert!(size_of::<Flow>() == 64);
// `FlowKey::words` relies on these offsets.
const _: () = assert!(core::mem::offset_of!(Flow, client) == 0);
const _: () = assert!(core::mem::offset_of!(Flow, ifindex) == 8 * IFINDEX_AND_PORTS);
const _: () = assert!(core::mem::offset_of!(Flow, client_port) == 8 * IFINDEX_AND_PORTS + 4);
const _: () = assert!(core::mem::offset_of!(Flow, backend_port) == 8 * IFINDEX_AND_PORTS + 6);
const _: () = assert!(size_of::<FlowSet>() == 512);
const _: () = assert!(core::mem::offset_of!(FlowSet, flows) == size_of::<Flow>());
// `WAYS` is also used as a mask.
const _: () = assert!((WAYS + 1).is_power_of_two());

/// Which word of a [`Flow`] holds the interface and both ports.
pub const IFINDEX_AND_PORTS: usize = 4;

impl Flow {
    /// Whether it is a client's flow to a local task, which [`Self::backend`] names.
    pub const fn is_to_backend(&self) -> bool {
        self.ifindex & SERVICE_ENTRY == 0 && self.state & state::EGRESS != state::EGRESS
    }
}

/// A dump shows the number of occupied ways.
impl crate::abi::Field for [Flow; WAYS] {
    fn value(&self) -> crate::abi::Value<'_> {
        crate::abi::Value::Number(self.iter().filter(|flow| flow.proto != 0).count() as u64)
    }
}

impl crate::abi::Field for [u32; WAYS + 1] {
    fn value(&self) -> crate::abi::Value<'_> {
        crate::abi::Value::Number(self.iter().filter(|eviction_rank| **eviction_rank != 0).count() as u64)
    }
}

/// Jiffies per unit of [`Flow::last_seen`], as a shift: between 0.26 s and 2.6 s, by the kernel's HZ.
pub const TICK_SHIFT: u32 = 8;

/// Bit of [`Flow::ifindex`]: the entry records the backend that this ingress node selected. The other bits are a hash of the frontend.
pub const SERVICE_ENTRY: u32 = 1 << 31;

/// Distinguishes the key of a fragment entry from that of a service entry.
const FRAGMENT_ENTRY: u32 = 1 << 31;

/// Bits of [`Flow::state`].
pub mod state {
    /// The task has answered.
    pub const SEEN_REPLY: u8 = 1;
    /// The client sent a FIN.
    pub const CLIENT_FIN: u8 = 2;
    /// The task sent a FIN.
    pub const BACKEND_FIN: u8 = 4;
    /// Either end reset it.
    pub const RESET: u8 = 8;
    /// It came through a published port.
    pub const PUBLISHED: u8 = 16;
    /// This node is the ingress node.
    pub const LOCAL_INGRESS: u8 = 32;
    /// Direct server return: replies leave by this node's uplink.
    pub const DSR: u8 = 64;
    /// The task is its own client.
    pub const HAIRPIN: u8 = 128;
    /// The client's port is translated ([`super::translated_port`]). Published flows are never hairpins, so this pair is free.
    pub const PORT_TRANSLATED: u8 = PUBLISHED | HAIRPIN;
    /// In a [`super::SERVICE_ENTRY`]: the connection is counted in `CONNECTIONS`.
    pub const COUNTED: u8 = HAIRPIN;
    /// A masqueraded flow. The ingress node itself never uses DSR, so this pair is free.
    pub const EGRESS: u8 = LOCAL_INGRESS | DSR;
}

/// The key of a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlowKey {
    /// The other end.
    pub client: Addr,
    /// Host side of the task's veth.
    pub ifindex: u32,
    /// The client's port.
    pub client_port: [u8; 2],
    /// The task's port.
    pub backend_port: [u8; 2],
    /// Protocol, never 0.
    pub proto: u8,
}

impl FlowKey {
    /// The key of a service entry; `client_port` is zero for client affinity. `ports` are those of frontend and backend.
    #[inline(always)]
    pub const fn service_entry(
        client: Addr,
        client_port: [u8; 2],
        orig_dst: &Addr,
        ports: [[u8; 2]; 2],
        proto: u8,
        vni: u32,
    ) -> Self {
        let port = u16::from_ne_bytes(ports[0]) as u64;
        let hash = finish(mix(address(0x6368_6f69, orig_dst), vni as u64 | port << 32));
        Self { client, ifindex: SERVICE_ENTRY | hash, client_port, backend_port: ports[1], proto }
    }

    /// The key under which the ports of a fragmented packet are recorded.
    #[inline(always)]
    pub const fn fragment(ip: &crate::parse::Ip, id: u32, vni: u32) -> Self {
        let id = id.to_ne_bytes();
        // A VNI has 24 bits, so no service entry uses this value.
        Self::service_entry(ip.src, [id[0], id[1]], &ip.dst, [[0; 2], [id[2], id[3]]], ip.proto, FRAGMENT_ENTRY | vni)
    }

    /// The key of a UDP socket's endpoint-independent SNAT mapping.
    #[inline(always)]
    pub const fn mapping(own: Addr, port: [u8; 2], ifindex: u32) -> Self {
        // No service entry has port 0.
        Self {
            client: own,
            ifindex: SERVICE_ENTRY | ifindex,
            client_port: port,
            backend_port: [0; 2],
            proto: proto::UDP,
        }
    }

    /// The low bits select the set. A TCP flow omits its interface, which a lookup by original destination does not know.
    #[inline(always)]
    pub const fn hash(&self) -> u32 {
        let is_connection = self.proto == proto::TCP && self.ifindex & SERVICE_ENTRY == 0;
        let ifindex = if is_connection { 0 } else { self.ifindex };
        let [first, second, third] = Self { ifindex, ..*self }.words();
        finish(mix(mix(mix(0x666c_6f77 ^ self.proto as u64, first), second), third))
    }

    /// The hash without the interface.
    #[inline(always)]
    pub const fn connection_hash(&self) -> u32 {
        Self { ifindex: 0, ..*self }.hash()
    }

    /// A 7-bit fingerprint of the key, with the high bit set.
    #[inline(always)]
    pub const fn tag(hash: u32) -> u8 {
        (hash >> 25) as u8 | 0x80
    }

    /// The inverse of [`Self::words`].
    #[inline(always)]
    pub const fn from_words([high, low, rest]: [u64; 3], proto: u8) -> Self {
        let (client_port, backend_port) = (((rest >> 32) as u16).to_ne_bytes(), ((rest >> 48) as u16).to_ne_bytes());
        Self { client: Addr { halves: [high, low] }, ifindex: rest as u32, client_port, backend_port, proto }
    }

    /// The key as three words of a [`Flow`]: the client, and the interface with both ports.
    #[inline(always)]
    pub const fn words(&self) -> [u64; 3] {
        let [first, second] = self.client.halves;
        let (client, task) = (u16::from_ne_bytes(self.client_port), u16::from_ne_bytes(self.backend_port));
        [first, second, self.ifindex as u64 | (client as u64) << 32 | (task as u64) << 48]
    }
}

/// The way that a flow gets if it is free, so that most lookups wait for memory once.
#[inline(always)]
pub const fn preferred_way(hash: u32) -> usize {
    1 + (((hash as usize >> 16 & 0xff) * WAYS) >> 8)
}

/// The high bit of the first byte of `tags` that equals `tag`; 0 if there is none.
///
/// All bytes are compared at once. Taking 1 from each sets the highest bit of those that were zero; a borrow may set
/// bits above the first of them, never below.
#[inline(always)]
pub const fn tagged(tags: u64, tag: u8) -> u64 {
    const ONES: u64 = 0x0101_0101_0101_0101;
    let differs = tags ^ (ONES * tag as u64);
    let found = differs.wrapping_sub(ONES) & !differs & (ONES << 7);
    found & found.wrapping_neg()
}

/// The way of a result of [`tagged`]; 0 for none.
#[inline(always)]
pub const fn way_of_match(bit: u64) -> usize {
    // The bit shifts a list of numbers until that of its byte is on top.
    ((bit >> 7).wrapping_mul(0x0001_0203_0405_0607) >> 56) as usize
}

/// The first empty way; 0 for none.
#[inline(always)]
pub const fn free_way(tags: u64) -> usize {
    // Byte 0 is not a way.
    way_of_match(tagged(tags | 0xff, 0))
}

/// The eviction score of a flow that was just seen. It grows by one per idle tick, from 0 for an established connection.
pub mod score {
    /// An answered UDP or ICMP flow. These never close, and must not displace idle connections.
    pub const DATAGRAM: u32 = super::ESTABLISHED_TIMEOUT;
    /// A flow without a reply, or a half-open connection. A flood displaces no active flow, and idle datagrams no handshake.
    pub const UNANSWERED: u32 = DATAGRAM + 8;
    /// A closed connection.
    pub const CLOSED: u32 = 1 << 31;
}

/// The tick from which a flow's eviction score counts.
#[inline(always)]
pub const fn eviction_rank(proto: u8, bits: u8, last_seen: u32) -> u32 {
    last_seen.wrapping_sub(if is_closed(bits) {
        score::CLOSED
    } else if bits & state::SEEN_REPLY == 0 {
        score::UNANSWERED
    } else if proto == self::proto::TCP {
        0
    } else {
        score::DATAGRAM
    })
}

/// The rank of a flow that must be remembered for so many ticks, as its peer does. Until then it counts as a datagram flow that
/// has just been seen, so no flood displaces it.
#[inline(always)]
pub const fn lingering_rank(last_seen: u32, ticks: u32) -> u32 {
    last_seen.wrapping_add(ticks).wrapping_sub(score::CLOSED)
}

/// Ways of a set that may have a [`lingering_rank`]. The others stay for open flows.
pub const MAX_LINGERING: u32 = 3;

/// The ticks since an eviction rank: its score, unless it lingers. One is added because another CPU may be a tick ahead.
#[inline(always)]
pub const fn rank_age(eviction_rank: u32, now: u32) -> u32 {
    now.wrapping_add(1).wrapping_sub(eviction_rank)
}

/// 1 for the age of a [`lingering_rank`], which is just below [`score::CLOSED`], else 0. Without a branch, like [`is_zero`].
#[inline(always)]
pub const fn lingers(rank_age: u32) -> u32 {
    black_box(rank_age >> 30 & 1)
}

/// The flow with the highest score is evicted first.
#[inline(always)]
pub const fn eviction_score(eviction_rank: u32, now: u32) -> u32 {
    let age = rank_age(eviction_rank, now);
    age.wrapping_sub(lingers(age).wrapping_mul(age.wrapping_sub(score::DATAGRAM)))
}

/// Idle ticks for which a flow reserves its client's port. Bounded, because a client may vanish without closing.
const CLIENT_PORT_TIMEOUT: u32 = 256;

/// Whether a flow is answered and live, so that a new connection cannot use its client port.
#[inline(always)]
pub const fn blocks_port_reuse(bits: u8, last_seen: u32, now: u32) -> bool {
    bits & state::SEEN_REPLY != 0 && is_live(bits, last_seen, now)
}

/// Whether a flow is neither closed nor long idle.
#[inline(always)]
pub const fn is_live(bits: u8, last_seen: u32, now: u32) -> bool {
    !is_closed(bits) && now.wrapping_sub(last_seen) < CLIENT_PORT_TIMEOUT
}

/// The substitute for a client port that already reaches the task through another frontend. The function is its own inverse, and keeps
/// Linux's ephemeral ports unprivileged.
#[inline(always)]
pub const fn translated_port(port: [u8; 2]) -> [u8; 2] {
    [port[0] ^ 0x40, port[1]]
}

/// Whether the flow was reset or closed by both ends.
#[inline(always)]
pub const fn is_closed(bits: u8) -> bool {
    let done = state::CLIENT_FIN | state::BACKEND_FIN;
    bits & state::RESET != 0 || bits & done == done
}

/// Idle ticks after which an established connection ranks with datagram flows: 2 hours 4 minutes at `HZ=1000`, where ticks are shortest.
const ESTABLISHED_TIMEOUT: u32 = 29_063;

/// 1 for zero, else 0, without a branch.
///
/// `black_box` keeps the compiler from restoring a comparison. That is a jump in BPF, and eight give the verifier 256 paths.
#[inline(always)]
pub const fn is_zero(word: u64) -> u64 {
    // The sign is set for all but zero.
    let signed = black_box(word | word.wrapping_neg());
    black_box(signed >> 63) ^ 1
}
