//! Exact-match cache from a flow to its action, shared by all CPUs. See docs/design/flow-cache.md.
//!
//! ```text
//! set:   | 4 heads | 4 address pairs |                          one cache line for IPv4
//! head:  | ports, 32 bits | tick, 16 bits | action, 16 bits |
//! ```
//!
//! An entry lasts until the end of its tick. Readers write nothing, and read the head before and after the addresses.
#![expect(unsafe_code, reason = "sets are map elements that other CPUs write")]

use core::hint::black_box;

use aya_ebpf::btf_maps::Array;
use aya_ebpf::macros::btf_map;
use mesh_common::addr::Addr;
use mesh_common::header::{Ipv4Header, Ipv6Header, Ports};
use mesh_common::{limits, maglev};

use crate::action_table;
use crate::bpf::{opaque, tick};
use crate::decision::{Action, Decision};
use crate::frame::{Frame, IpHeader};
use crate::maps::{self, PAGE_ALIGNED, compare_exchange};
use crate::packet::{Packet, load};

const WAYS: usize = 4;
/// The head of an entry that is being written.
const LOCKED: u64 = u64::MAX;

#[btf_map]
static FLOW_CACHE4: Array<[u64; 2 * WAYS], { limits::FLOW_CACHE4 as usize / WAYS }, PAGE_ALIGNED> = Array::new();
#[btf_map]
static FLOW_CACHE6: Array<[u64; 5 * WAYS], { limits::FLOW_CACHE6 as usize / WAYS }, PAGE_ALIGNED> = Array::new();

/// The table of one IP version.
pub(crate) trait Table: IpHeader {
    /// Words of both addresses, with which the header ends.
    const WORDS: usize;

    fn set(hash: u32) -> Option<Set>;
}

impl Table for Ipv4Header {
    const WORDS: usize = 1;

    #[inline(always)]
    fn set(hash: u32) -> Option<Set> {
        FLOW_CACHE4.get_ptr_mut(hash % (limits::FLOW_CACHE4 / WAYS as u32)).map(|set| Set(set.cast()))
    }
}

impl Table for Ipv6Header {
    const WORDS: usize = 4;

    #[inline(always)]
    fn set(hash: u32) -> Option<Set> {
        FLOW_CACHE6.get_ptr_mut(hash % (limits::FLOW_CACHE6 / WAYS as u32)).map(|set| Set(set.cast()))
    }
}

/// Selects the set and the tunnel's source port. `remote` is the end that is not behind this node. The hash covers only what conntrack
/// knows of a packet, so that [`invalidate`] finds its entry.
#[inline(always)]
pub(crate) fn flow_hash(remote: &Addr, ports: &Ports) -> u32 {
    let [high, low] = remote.halves;
    maglev::finish(maglev::mix(maglev::mix(0, high) ^ low, load::<u32, _>(ports, 0).into()))
}

/// A packet's key during one tick.
struct Key<'a, I> {
    frame: &'a Frame<I>,
    /// The head without its action.
    head: u64,
    /// Mixed into the addresses. It tells hooks apart, and keeps an old entry from matching when the 16 bits of its tick come round.
    salt: u64,
}

impl<'a, I: Table> Key<'a, I> {
    #[inline(always)]
    fn new(frame: &'a Frame<I>, origin: u32, now: u32) -> Self {
        let head = u64::from(load::<u32, _>(frame, I::L4)) << 16 | u64::from(now as u16);
        Self { frame, head, salt: (u64::from(origin) << 32 | u64::from(now)).wrapping_mul(0x9fb2_1c65_1e98_df25) }
    }

    #[inline(always)]
    fn word(&self, at: usize) -> u64 {
        load::<u64, _>(self.frame, I::L4 - 8 * (I::WORDS - at)) ^ self.salt
    }
}

/// An element of a table.
#[derive(Clone, Copy)]
pub(crate) struct Set(*mut u64);

impl Set {
    #[inline(always)]
    fn word(self, at: usize) -> *mut u64 {
        // SAFETY: callers stay within the element, which the verifier checks.
        unsafe { self.0.add(at) }
    }

    #[inline(always)]
    fn read(self, at: usize) -> u64 {
        // SAFETY: an aligned word of a map element.
        unsafe { self.word(at).read_volatile() }
    }

    /// Whether the entry in `way`, which had this head, has the key.
    #[inline(always)]
    fn matches<I: Table>(self, way: usize, head: u64, key: &Key<'_, I>) -> bool {
        head >> 16 == key.head
            && (0..I::WORDS).all(|at| self.read(WAYS + way * I::WORDS + at) == key.word(at))
            && self.read(way) == head
    }
}

/// The action of a frame.
#[inline(always)]
pub(crate) fn lookup<I: Table>(frame: &Frame<I>, origin: u32, hash: u32) -> Option<&'static Action> {
    let (now, set) = (tick(), I::set(hash)?);
    let key = Key::new(frame, origin, now);
    for way in 0..WAYS {
        let head = set.read(way);
        if set.matches(way, head, &key) {
            return action_table::get(head as u16, &frame.eth, origin);
        }
    }
    None
}

/// A failed lookup: `| 0 | table, 2 bits | hash, 29 bits | origin, 32 bits |`.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(transparent)]
pub(crate) struct Miss(pub(crate) u64);

impl Miss {
    /// The packet is not cached.
    pub(crate) const NONE: Self = Self(0);
    const IPV4: u64 = 1 << 61;
    const IPV6: u64 = 1 << 62;

    #[inline(always)]
    pub(crate) fn new<I: Table>(origin: u32, hash: u32) -> Self {
        let table = if I::WORDS == 1 { Self::IPV4 } else { Self::IPV6 };
        Self(table | u64::from(hash << 3) << 29 | u64::from(origin))
    }

    /// Caches a decision from this `generation` of the tables, for the packet whose transport header is at `l4`. False if there is no room.
    #[inline(always)]
    pub(crate) fn fill<P: Packet>(self, packet: &P, l4: usize, decision: &Decision, generation: u64) -> bool {
        if self.0 & Self::IPV4 != 0 {
            self.fill_in::<P, Ipv4Header>(packet, l4, decision, generation).is_some()
        } else {
            self.fill_in::<P, Ipv6Header>(packet, l4, decision, generation).is_some()
        }
    }

    #[inline(always)]
    fn fill_in<P: Packet, I: Table>(self, packet: &P, l4: usize, decision: &Decision, generation: u64) -> Option<()> {
        let (now, set, origin) = (tick(), I::set((self.0 >> 32) as u32)?, self.0 as u32);
        let key = Key::<I>::new(packet.view_plain(opaque(l4.wrapping_sub(I::L4)))?, origin, now);
        let (way, head) = (0..WAYS).map(|way| (way, set.read(way))).find(
            #[inline(always)]
            |&(way, head)| {
                head == 0 || head != LOCKED && (head >> 16) as u16 != now as u16 || set.matches(way, head, &key)
            },
        )?;
        let number = action_table::intern(decision, &key.frame.eth, origin, generation, now as u16)?;
        // The verifier of Linux 6.1 forgets the bound on the way through the stack.
        let way = black_box(way) % WAYS;
        if compare_exchange(set.word(way), head, LOCKED) {
            for at in 0..I::WORDS {
                // SAFETY: a word of an entry whose lock is held.
                unsafe { set.word(WAYS + way * I::WORDS + at).write(key.word(at)) };
            }
            maps::store_ordered(set.word(way), key.head << 16 | u64::from(number));
        }
        Some(())
    }
}

/// Removes the entries of packets with this remote address and these ports, at every hook.
#[inline(always)]
pub(crate) fn invalidate(remote: &Addr, ports: Ports) {
    invalidate_set(flow_hash(remote, &ports), load(&ports, 0), if remote.is_v4() { 4 } else { 6 });
}

/// A global function, which the verifier checks once and not at each call. Such a function must return a number.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn invalidate_set(hash: u32, ports: u32, ip_version: u32) -> u32 {
    let Some(set) = (if ip_version == 4 { Ipv4Header::set(hash) } else { Ipv6Header::set(hash) }) else { return 0 };
    for way in 0..WAYS {
        let head = set.read(way);
        if (head >> 32) as u32 == ports && head != LOCKED {
            compare_exchange(set.word(way), head, 0);
        }
    }
    0
}
