//! Exact-match cache from a flow to its action, shared by all CPUs. See docs/design/flow-cache.md.
//!
//! ```text
//! entry:     | head | MAC and node | validity | addresses |        32 bytes for IPv4; four entries are a set
//! head:      | ports, 32 bits | tick, 14 | maximum age, 2 | action, 16 |
//! validity:  | port, 16 bits | sum of versions, 16 | dependencies, 32 |
//! ```
//!
//! Readers write nothing, and read the head before and after the rest.
//!
//! An entry of `FLOW_CACHE4` (8 MiB) or `FLOW_CACHE6` (7 MiB) has a flow's addresses and ports, the number of an action, and its
//! operands. `FLOW_ACTIONS` (4 MiB) stores equal actions once. All remote backends of a service thus share one action, and a
//! packet waits for memory once however many there are. A small host has a half, a quarter or an eighth of each table.
//!
//! All CPUs share the tables, and they are new with each start of the daemon. An entry is never evicted within the tick that made
//! it. A flow that finds no room stays on the slow path (`CacheFull`).
//!
//! # Alternatives
//!
//! | Design | Why not |
//! |---|---|
//! | key and action in one 64-byte entry | With 100,000 flows a packet takes 1.4 times as long. |
//! | 16-byte entries, with the operands in the action | With 12,800 backends a packet takes 1.5 times as long. |
//! | reading both lines of a set at once, or choosing its entry without branches | Neither gains with 100,000 flows. |
//! | an entry for every eight hits, or no entries at all | Short connections are no faster. |
//! | one generation for all changes | Every change would send all flows through the slow path. |
//! | a table per CPU | Conntrack could not remove the entries of other CPUs, and memory would grow with their number. |
//! | ready tunnel headers in the action | They need two cache lines, and a changed next hop would invalidate flows. |
#![expect(unsafe_code, reason = "sets are map elements that other CPUs write")]

pub(crate) mod action_table;
pub(crate) mod admission;

use core::hint::black_box;

use aya_ebpf::Global;
use aya_ebpf::btf_maps::Array;
use aya_ebpf::macros::btf_map;
use mesh_common::addr::{Addr, Mac};
use mesh_common::cache::{self, CacheVersions, Dependency, MAX_AGE};
use mesh_common::header::{Ipv4Header, Ipv6Header, Ports};
use mesh_common::{limits, maglev};

use self::action_table::origin;
use crate::decision::{Action, Decision, Operands, flag};
use crate::kernel::bpf::{opaque, tick};
use crate::kernel::maps::{self, PAGE_ALIGNED, compare_exchange};
use crate::packet::frame::{Frame, IpHeader};
use crate::packet::{Packet, load};

const WAYS: usize = cache::WAYS as usize;
/// The words of an entry.
const HEAD: usize = 0;
const NEXT_HOP: usize = 1;
const VALIDITY: usize = 2;
const ADDRESSES: usize = 3;
/// The head of an entry that is being written.
const LOCKED: u64 = u64::MAX;
/// A head has the tick modulo this.
const TICKS: u32 = 1 << 14;

const _: () = assert!(MAX_AGE < 4);

#[btf_map]
static FLOW_CACHE4: Array<[u64; (ADDRESSES + 1) * WAYS], { limits::FLOW_CACHE4 as usize / WAYS }, PAGE_ALIGNED> =
    Array::new();
#[btf_map]
static FLOW_CACHE6: Array<[u64; (ADDRESSES + 4) * WAYS], { limits::FLOW_CACHE6 as usize / WAYS }, PAGE_ALIGNED> =
    Array::new();

/// The sets of `FLOW_CACHE4`, minus one. The other tables are smaller by fixed factors.
#[unsafe(no_mangle)]
static CACHE_MASK: Global<u32> = Global::new(0);

/// The mask for a table that has at most `limit` elements.
#[inline(always)]
fn mask(limit: u32) -> u32 {
    CACHE_MASK.load() >> (limits::FLOW_CACHE4 / cache::WAYS / limit).ilog2()
}

/// A global variable, because reading one takes no lookup. The daemon writes the map of its section.
#[unsafe(no_mangle)]
#[unsafe(link_section = ".data.versions")]
static mut CACHE_VERSIONS: CacheVersions = CacheVersions::ZERO;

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
        FLOW_CACHE4.get_ptr_mut(hash & mask(limits::FLOW_CACHE4 / cache::WAYS)).map(|set| Set(set.cast()))
    }
}

impl Table for Ipv6Header {
    const WORDS: usize = 4;

    #[inline(always)]
    fn set(hash: u32) -> Option<Set> {
        FLOW_CACHE6.get_ptr_mut(hash & mask(limits::FLOW_CACHE6 / cache::WAYS)).map(|set| Set(set.cast()))
    }
}

/// Selects the set and the tunnel's source port. `remote` is the end that is not behind this node. The hash covers only what conntrack
/// knows of a packet, so that [`invalidate`] finds its entry.
#[inline(always)]
pub(crate) fn flow_hash(remote: &Addr, ports: &Ports) -> u32 {
    let [high, low] = remote.halves;
    maglev::finish(maglev::mix(maglev::mix(0, high) ^ low, load::<u32, _>(ports, 0).into()))
}

/// A packet's key.
struct Key<'a, I> {
    frame: &'a Frame<I>,
    /// Mixed into the addresses. It tells hooks apart, and keeps an old entry from matching when its tick comes round again.
    salt: u64,
}

impl<'a, I: Table> Key<'a, I> {
    #[inline(always)]
    fn new(frame: &'a Frame<I>, origin: u32, now: u32) -> Self {
        Self { frame, salt: (u64::from(origin) << 32 | u64::from(now / TICKS)).wrapping_mul(0x9fb2_1c65_1e98_df25) }
    }

    #[inline(always)]
    fn ports(&self) -> u64 {
        load::<u32, _>(self.frame, I::L4).into()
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
    fn entry<I: Table>(self, way: usize) -> Entry {
        // SAFETY: callers stay within the element, which the verifier checks.
        Entry(unsafe { self.0.add(way * (ADDRESSES + I::WORDS)) })
    }

    /// The way for a key, and its head: the first that is the key's own or has expired, else one from an earlier tick.
    #[inline(always)]
    fn victim<I: Table>(self, key: &Key<'_, I>, now: u32) -> Option<(usize, u64)> {
        for way in 0..WAYS {
            let (entry, head) = (self.entry::<I>(way), self.entry::<I>(way).read(HEAD));
            if head == 0 || is_expired(head, now) || entry.matches(head, key) {
                return Some((way, head));
            }
        }
        (0..WAYS).map(|way| (way, self.entry::<I>(way).read(HEAD))).find(|&(_, head)| age(head, now) != 0)
    }
}

/// A way of a set.
#[derive(Clone, Copy)]
struct Entry(*mut u64);

impl Entry {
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

    /// Whether the entry, which had this head, has the key.
    #[inline(always)]
    fn matches<I: Table>(self, head: u64, key: &Key<'_, I>) -> bool {
        head >> 32 == key.ports() && (0..I::WORDS).all(|at| self.read(ADDRESSES + at) == key.word(at))
    }
}

#[inline(always)]
fn age(head: u64, now: u32) -> u32 {
    now.wrapping_sub(head as u32 >> 18) % TICKS
}

#[inline(always)]
fn is_expired(head: u64, now: u32) -> bool {
    age(head, now) > max_age(head)
}

#[inline(always)]
fn max_age(head: u64) -> u32 {
    head as u32 >> 16 & 3
}

#[inline(always)]
fn current_version(dependencies: [Dependency; 2], origin: u32) -> u16 {
    // SAFETY: an aligned integer of a map element.
    let version = |of: Dependency| unsafe { (&raw const CACHE_VERSIONS.0[of.index()]).read_volatile() };
    let sum = version(dependencies[0]).wrapping_add(version(dependencies[1]));
    if origin & origin::TASK == 0 { sum } else { sum.wrapping_add(version(Dependency::link(origin))) }
}

/// The action of a frame, if the configuration that it was derived from still holds.
#[inline(always)]
pub(crate) fn lookup<I: Table>(frame: &Frame<I>, origin: u32, hash: u32) -> Result<(&'static Action, Operands), Miss> {
    let miss = || Miss::new::<I>(origin, hash);
    let now = tick();
    if !admission::may_have_entry(hash, now) {
        return Err(miss());
    }
    let set = I::set(hash).ok_or_else(miss)?;
    let key = Key::new(frame, origin, now);
    let found = (0..WAYS).map(|way| set.entry::<I>(way)).map(|entry| (entry, entry.read(HEAD))).find(
        #[inline(always)]
        |&(entry, head)| entry.matches(head, &key),
    );
    let (entry, head) = found.ok_or_else(miss)?;
    let (next_hop, validity) = (entry.read(NEXT_HOP), entry.read(VALIDITY));
    if entry.read(HEAD) != head
        || is_expired(head, now)
        || (validity >> 32) as u16 != current_version(Dependency::unpack(validity), origin)
    {
        let is_busy = age(head, now) <= 2 * max_age(head) + 1;
        return Err(Miss(miss().0 | if is_busy { Miss::RENEWAL } else { 0 }));
    }
    admission::count_hit();
    let [bytes @ .., _, _] = next_hop.to_ne_bytes();
    let operands =
        Operands { mac: Mac { bytes }, node: (next_hop >> 48) as u16, port: ((validity >> 48) as u16).to_ne_bytes() };
    Ok((action_table::get(head as u16, &frame.eth, origin).ok_or_else(miss)?, operands))
}

/// A failed lookup: `| 0 | table, 2 bits | renewal | hash, 28 bits | origin, 32 bits |`.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(transparent)]
pub(crate) struct Miss(pub(crate) u64);

impl Miss {
    /// The packet is not cached.
    pub(crate) const NONE: Self = Self(0);
    const RENEWAL: u64 = 1 << 60;
    const IPV4: u64 = 1 << 61;
    const IPV6: u64 = 1 << 62;

    #[inline(always)]
    fn new<I: Table>(origin: u32, hash: u32) -> Self {
        let table = if I::WORDS == 1 { Self::IPV4 } else { Self::IPV6 };
        Self(table | u64::from(hash << 4) << 28 | u64::from(origin))
    }

    /// Whether the flow has an entry that is outdated, or expired no longer ago than it had lasted.
    #[inline(always)]
    pub(crate) fn is_renewal(self) -> bool {
        self.0 & Self::RENEWAL != 0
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
        let (way, old) = set.victim(&key, now).filter(|&(_, head)| head != LOCKED)?;
        let number = action_table::intern(&decision.action, &key.frame.eth, origin, now)?;
        let validity = u64::from(load::<u32, _>(&decision.dependencies, 0))
            | u64::from(current_version(decision.dependencies, origin)) << 32
            | u64::from(u16::from_ne_bytes(decision.operands.port)) << 48;
        admission::note_entry((self.0 >> 32) as u32, now);
        // After the versions were read: they must not be newer than the tables.
        if maps::generation() != generation {
            return None;
        }
        // The verifier of Linux 6.1 forgets the bound on the way through the stack.
        let entry = set.entry::<I>(black_box(way) % WAYS);
        if compare_exchange(entry.word(HEAD), old, LOCKED) {
            // SAFETY: words of an entry whose lock is held.
            unsafe {
                entry.word(NEXT_HOP).write(load(&decision.operands, 0));
                entry.word(VALIDITY).write(validity);
                (0..I::WORDS).for_each(|at| entry.word(ADDRESSES + at).write(key.word(at)));
            }
            let max_age = if origin & origin::UDP == 0 && decision.flags & flag::EVERY_TICK == 0 { MAX_AGE } else { 0 };
            let rest = now << 18 | max_age << 16 | u32::from(number);
            maps::store_ordered(entry.word(HEAD), key.ports() << 32 | u64::from(rest));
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
    if !admission::may_have_entry(hash, tick()) {
        return 0;
    }
    if ip_version == 4 {
        invalidate_in::<Ipv4Header>(hash, ports);
    } else {
        invalidate_in::<Ipv6Header>(hash, ports);
    }
    0
}

#[inline(always)]
fn invalidate_in<I: Table>(hash: u32, ports: u32) {
    let Some(set) = I::set(hash) else { return };
    for way in 0..WAYS {
        let (entry, head) = (set.entry::<I>(way), set.entry::<I>(way).read(HEAD));
        if (head >> 32) as u32 == ports && head != LOCKED {
            compare_exchange(entry.word(HEAD), head, 0);
        }
    }
}
