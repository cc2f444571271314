//! Access to one set of `FLOWS`, which all CPUs share. Replacement policy is in `conntrack`.
//!
//! A writer locks a way by swapping its tag, makes the entry's sequence odd, writes, and gives it a new even one; a reader that sees
//! the sequence move has not found the flow. The lock is in the set's first line so that a writer only stores to the entry, and does not
//! wait for it to arrive from memory. State and time are written without the lock: a lost write only makes a flow look older.
//!
//! Loops over the ways have no branches, because the verifier would follow every combination.
#![expect(unsafe_code, reason = "a set is a map element that other CPUs write")]

use core::mem::offset_of;

use mesh_common::addr::Addr;
use mesh_common::flow::{self, Flow, FlowKey, FlowSet, WAYS, score, state};
use mesh_common::flow_view::{Detail, Owner, ReplyRoute};
use mesh_common::limits;

use crate::kernel::bpf::{jiffies, opaque, tick};
use crate::kernel::maps::{self, compare_exchange};
use crate::packet::headers::Headers;

/// The tag of a way that is being written. That of a flow has the highest bit set.
const LOCKED: u8 = 1;

/// A consistent copy of the values of a [`Flow`].
#[derive(Clone, Copy)]
pub(crate) struct FlowEntry {
    pub(crate) orig_dst: Addr,
    pub(crate) orig_port: [u8; 2],
    pub(crate) detail: Detail,
    pub(crate) state: u8,
    pub(crate) last_seen: u32,
    pub(crate) backend: u32,
}

impl FlowEntry {
    /// Of a flow to a local task, or the internal entry of a masqueraded one.
    #[inline(always)]
    pub(crate) fn reply_route(&self) -> ReplyRoute {
        self.detail.into()
    }

    /// Whether the packet goes to the flow's original destination.
    #[inline(always)]
    pub(crate) fn has_destination_of(&self, headers: &Headers) -> bool {
        self.orig_dst == headers.ip.dst && self.orig_port == headers.transport.ports.dst
    }

    /// Whether all of these bits of [`state`] are set.
    #[inline(always)]
    pub(crate) fn is(&self, bits: u8) -> bool {
        self.state & bits == bits
    }
}

/// What identifies a flow in its set.
pub(crate) trait Matcher: Copy {
    /// 0 if this is the flow.
    fn differs(&self, flow: &Flow) -> u64;

    /// Whether the flow probably exists. If not, the tags alone decide most lookups.
    #[inline(always)]
    fn is_expected(&self) -> bool {
        true
    }

    /// Calls [`search`] in a function of its own.
    fn search(self, set: FlowSetRef) -> usize;
}

/// Word `index` of a flow.
#[inline(always)]
fn word<T: Copy>(flow: &Flow, index: usize) -> T {
    // SAFETY: callers name an aligned integer within the flow.
    unsafe { (&raw const *flow).cast::<T>().add(index).read_volatile() }
}

/// A global function, which the verifier checks once and not at each call.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn search_key(hash: u32, high: u64, low: u64, rest: u64, proto: u32) -> usize {
    let key = FlowKey::from_words([high, low, rest], proto as u8);
    FlowSetRef::of(hash).map_or(0, |set| search(set, &key))
}

impl Matcher for FlowKey {
    #[inline(always)]
    fn search(self, set: FlowSetRef) -> usize {
        let [high, low, rest] = self.words();
        search_key(set.hash, high, low, rest, self.proto.into())
    }

    #[inline(always)]
    fn differs(&self, flow: &Flow) -> u64 {
        let [first, second, third] = self.words();
        (word::<u64>(flow, 0) ^ first)
            | (word::<u64>(flow, 1) ^ second)
            | (word::<u64>(flow, flow::IFINDEX_AND_PORTS) ^ third)
            | u64::from(flow.proto ^ self.proto)
    }
}

/// Matches a TCP connection by its original destination, wherever its backend is.
#[derive(Clone, Copy)]
pub(crate) struct ByOrigDst<'a> {
    pub(crate) headers: &'a Headers,
    pub(crate) backend_port: [u8; 2],
    /// As in `Frontend`.
    pub(crate) ingress: u8,
}

/// A global function too.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn search_orig_dst(hash: u32, headers: *const Headers, backend_port: u32, ingress: u32) -> usize {
    // SAFETY: the caller's reference, which the verifier takes for a pointer that may be null.
    let (Some(set), Some(headers)) = (FlowSetRef::of(hash), unsafe { headers.as_ref() }) else { return 0 };
    search(set, &ByOrigDst { headers, backend_port: (backend_port as u16).to_ne_bytes(), ingress: ingress as u8 })
}

impl Matcher for ByOrigDst<'_> {
    #[inline(always)]
    fn is_expected(&self) -> bool {
        !self.headers.is_syn()
    }

    #[inline(always)]
    fn search(self, set: FlowSetRef) -> usize {
        search_orig_dst(set.hash, self.headers, u16::from_ne_bytes(self.backend_port).into(), self.ingress.into())
    }

    #[inline(always)]
    fn differs(&self, flow: &Flow) -> u64 {
        // Original port, protocol and state. A flow with a translated port belongs to another client port.
        const MASK: u32 = u32::from_ne_bytes([0xff, 0xff, 0xff, state::PORT_TRANSLATED]);
        const LOCAL_INGRESS: u32 = u32::from_ne_bytes([0, 0, 0, state::LOCAL_INGRESS]);
        const { assert!(offset_of!(Flow, client_port) == 36 && offset_of!(Flow, backend_port) == 38) };
        const { assert!(offset_of!(Flow, orig_port) == 40 && offset_of!(Flow, state) == 43) };
        let (ip, ports) = (&self.headers.ip, self.headers.transport.ports);
        let number = |port| u32::from(u16::from_ne_bytes(port));
        let rest = number(ports.dst) | u32::from(ip.proto) << 16 | u32::from(self.ingress) << 24;
        let ports = number(ports.src) | number(self.backend_port) << 16;
        // A VIP belongs to one network; a published port answers on any interface.
        let of_vip = (opaque((self.ingress / state::PUBLISHED).into()) as u32 & 1).wrapping_sub(1);
        let network = (ReplyRoute::from(flow.detail).network() ^ self.headers.vni) & of_vip;
        // A published port's address may have moved here from the node at which the connection began.
        let mask = MASK | LOCAL_INGRESS & of_vip;
        (word::<u64>(flow, 0) ^ ip.src.halves[0])
            | (word::<u64>(flow, 1) ^ ip.src.halves[1])
            | (word::<u64>(flow, 2) ^ ip.dst.halves[0])
            | (word::<u64>(flow, 3) ^ ip.dst.halves[1])
            | u64::from(word::<u32>(flow, 9) ^ ports | (word::<u32>(flow, 10) ^ rest) & mask | network)
    }
}

/// The set of one hash. Its ways are numbered 1 to [`WAYS`]; 0 is none.
#[derive(Clone, Copy)]
pub(crate) struct FlowSetRef {
    set: *mut FlowSet,
    hash: u32,
}

impl FlowSetRef {
    #[inline(always)]
    pub(crate) fn of(hash: u32) -> Option<Self> {
        maps::flow_set(hash).map(|set| Self { set, hash })
    }

    /// One of the other sets of its group, 1 to [`WAYS`]; 0 is the set itself.
    #[inline(always)]
    pub(crate) fn sibling(&self, number: usize) -> Option<Self> {
        Self::of(self.hash ^ number as u32)
    }

    #[inline(always)]
    pub(crate) fn hash(&self) -> u32 {
        self.hash
    }

    #[inline(always)]
    fn tag(&self) -> u8 {
        FlowKey::tag(self.hash)
    }

    #[inline(always)]
    pub(crate) fn preferred_way(&self) -> usize {
        bounded(flow::preferred_way(self.hash))
    }

    /// Starts to fetch the two lines that a new flow writes. BPF has no prefetch, and a load would hold up all instructions after it;
    /// a store does not. These write zeros over zeros: padding, and the highest byte of a backend's number.
    #[inline(always)]
    pub(crate) fn prefetch(&self) {
        const { assert!(limits::BACKENDS <= 1 << 24 && cfg!(target_endian = "little")) };
        // SAFETY: bytes of a map element.
        unsafe {
            (&raw mut (*self.set).pad).cast::<u8>().write_volatile(0);
            (&raw mut (*self.line(self.preferred_way())).backend).cast::<u8>().add(3).write_volatile(0);
        }
    }

    /// An empty way by these tags, the preferred one if possible; 0 for none.
    #[inline(always)]
    pub(crate) fn free_way(&self, tags: u64) -> usize {
        let preferred = self.preferred_way();
        if byte(tags, preferred) == 0 { preferred } else { bounded(flow::free_way(tags)) }
    }

    #[inline(always)]
    fn line(&self, way: usize) -> *mut Flow {
        // SAFETY: the set is a map element of eight such lines, and the verifier checks `way`.
        unsafe { self.set.cast::<Flow>().add(way) }
    }

    /// The flow in a way, without its lock.
    #[inline(always)]
    pub(crate) fn peek(&self, way: usize) -> &Flow {
        // SAFETY: plain bytes of a map element.
        unsafe { &*self.line(way) }
    }

    #[inline(always)]
    pub(crate) fn tags(&self) -> u64 {
        // SAFETY: an aligned word of a map element.
        unsafe { (&raw const (*self.set).tags).read_volatile() }
    }

    /// Whether a flow in this set has this tag.
    #[inline(always)]
    pub(crate) fn has_tag(&self, tag: u8) -> bool {
        tag != 0 && flow::tagged(self.tags(), tag) != 0
    }

    #[inline(always)]
    fn overflow(&self) -> u64 {
        // SAFETY: as in `tags`.
        unsafe { (&raw const (*self.set).overflow).read_volatile() }
    }

    /// The sibling that holds overflowed flows with this hash's tag; 0 for none.
    #[inline(always)]
    pub(crate) fn overflow_sibling(&self) -> usize {
        flow::way_of_match(flow::tagged(self.overflow(), self.tag()))
    }

    /// The tag of the flow that last overflowed into a sibling.
    #[inline(always)]
    pub(crate) fn overflow_tag(&self, sibling: usize) -> u8 {
        byte(self.overflow(), sibling)
    }

    /// Records that the flow of this hash is in a sibling.
    #[inline(always)]
    pub(crate) fn set_overflow(&self, sibling: usize) {
        // SAFETY: a byte of a map element.
        unsafe { (&raw mut (*self.set).overflow).cast::<u8>().add(bounded(sibling)).write_volatile(self.tag()) }
    }

    /// See [`FlowSet::group_full_at`].
    #[inline(always)]
    pub(crate) fn group_full_at(&mut self) -> &mut u32 {
        // SAFETY: a word of a map element, and only a hint.
        unsafe { &mut (*self.set).group_full_at }
    }

    /// See [`FlowSet::untracked_at`].
    #[inline(always)]
    pub(crate) fn untracked_at(&mut self) -> &mut u32 {
        // SAFETY: an aligned word of a map element.
        unsafe { &mut (*self.set).untracked_at }
    }

    /// The way of a flow. If it has overflowed, `self` becomes the sibling that holds it.
    #[inline(always)]
    pub(crate) fn find<M: Matcher>(&mut self, key: &M) -> usize {
        // For an expected flow, both lines are fetched at once.
        let (tags, preferred) = (self.tags(), self.preferred_way());
        if key.is_expected() && key.differs(self.peek(preferred)) == 0 {
            return preferred;
        }
        let first = flow::tagged(tags, self.tag());
        if first != 0 {
            let way = bounded(flow::way_of_match(first));
            if key.differs(self.peek(way)) == 0 {
                return way;
            }
        } else if self.overflow() == 0 || self.overflow_sibling() == 0 {
            return 0;
        }
        let position = key.search(*self);
        self.move_to(position)
    }

    /// Follows a position, `sibling << 3 | way`, and returns the way.
    #[inline(always)]
    pub(crate) fn move_to(&mut self, position: usize) -> usize {
        let Some(set) = self.sibling(position >> 3) else { return 0 };
        *self = set;
        bounded(position)
    }

    #[inline(always)]
    fn scan<M: Matcher>(&self, key: &M) -> usize {
        let (tags, tag) = (self.tags(), self.tag());
        let first = flow::tagged(tags, tag);
        let mut found = bounded(flow::way_of_match(first));
        if key.differs(self.peek(found)) == 0 {
            return found;
        }
        if flow::tagged(tags ^ first, tag) == 0 {
            return 0;
        }
        found = 0;
        for way in 1..opaque(WAYS + 1) {
            // A mask and a constant would make the verifier of Linux 6.18 follow both outcomes.
            found ^= (found ^ way) & (flow::is_zero(key.differs(self.peek(way))) as usize).wrapping_neg();
        }
        found
    }

    #[inline(always)]
    pub(crate) fn rank(&self, way: usize) -> u32 {
        // SAFETY: an aligned word of a map element.
        unsafe { (&raw const (*self.set).eviction_rank).cast::<u32>().add(way).read_volatile() }
    }

    /// Whether a way has a higher eviction score than this, or lingers.
    #[inline(always)]
    pub(crate) fn has_score_above(&self, score: u32, now: u32) -> bool {
        let margin = |way| opaque((score as usize).wrapping_sub(flow::rank_age(self.rank(way), now) as usize));
        (1..WAYS + 1).fold(0, |signs, way| signs | margin(way)).cast_signed() < 0
    }

    /// The way with the highest eviction score, and that score. The preferred way wins a tie.
    #[inline(always)]
    pub(crate) fn victim(&self, now: u32) -> (usize, u32) {
        let flip = self.preferred_way() ^ WAYS;
        let mut best = 0;
        for way in 1..WAYS + 1 {
            best = max(best, u64::from(flow::eviction_score(self.rank(way), now)) << 3 | (way ^ flip) as u64);
        }
        (bounded(best as usize ^ flip), (best >> 3) as u32)
    }

    /// The victim in a set of active flows: a datagram flow before a connection, then one of the owner with the most ways, then the
    /// longest idle. A task that fills the table thus displaces its own flows.
    #[inline(never)]
    pub(crate) fn fair_victim(self, now: u32) -> usize {
        let flip = self.preferred_way() ^ WAYS;
        let mut best = 0;
        for way in 1..opaque(WAYS + 1) {
            let score = u64::from(flow::eviction_score(self.rank(way), now));
            let is_datagram = opaque(u64::from(score::DATAGRAM - 1).wrapping_sub(score) as usize) as u64 >> 63;
            let owner = self.owner(way);
            let mut held = 0;
            for other in 1..opaque(WAYS + 1) {
                held += flow::is_zero(owner ^ self.owner(other));
            }
            best = max(best, is_datagram << 40 | held << 36 | score << 3 | (way ^ flip) as u64);
        }
        bounded(best as usize ^ flip)
    }

    /// The local task that a flow belongs to, or the frontend of a service entry.
    #[inline(always)]
    fn owner(&self, way: usize) -> u64 {
        let flow = self.peek(way);
        // The external entry of a masqueraded flow has interface 0.
        u64::from(flow.ifindex)
            | u64::from(Owner::from(flow.detail).ifindex) & flow::is_zero(flow.ifindex.into()).wrapping_neg()
    }

    /// The flow in a way; `None` for way 0 and while another CPU writes it.
    #[inline(always)]
    pub(crate) fn read(&self, way: usize) -> Option<FlowEntry> {
        if way == 0 {
            return None;
        }
        let flow = self.line(way);
        // SAFETY: fields of a map element; volatile keeps the reads between those of the sequence. The port is at an even offset.
        unsafe {
            let before = (&raw const (*flow).sequence).read_volatile();
            let entry = FlowEntry {
                orig_dst: (&raw const (*flow).orig_dst).read_volatile(),
                orig_port: (&raw const (*flow).orig_port).cast::<u16>().read_volatile().to_ne_bytes(),
                detail: (&raw const (*flow).detail).read_volatile(),
                state: (&raw const (*flow).state).read_volatile(),
                last_seen: (&raw const (*flow).last_seen).read_volatile(),
                backend: (&raw const (*flow).backend).read_volatile(),
            };
            (before & 1 == 0 && (&raw const (*flow).sequence).read_volatile() == before).then_some(entry)
        }
    }

    /// Updates state and time of a flow, and its rank.
    #[inline(always)]
    pub(crate) fn touch(&self, way: usize, state: u8, last_seen: u32) {
        self.set_state(way, state, last_seen);
        self.set_eviction_rank(way, flow::eviction_rank(self.peek(way).proto, state, last_seen));
    }

    /// Gives a flow a [`flow::lingering_rank`], if the set has room for one more.
    #[inline(never)]
    pub(crate) fn linger(self, way: usize, ticks: u32) {
        let (way, now) = (bounded(way), tick());
        let lingering = (1..WAYS + 1).map(|way| flow::lingers(flow::rank_age(self.rank(way), now)));
        if lingering.fold(0, u32::wrapping_add) < flow::MAX_LINGERING {
            self.set_eviction_rank(way, flow::lingering_rank(now, ticks));
        }
    }

    /// Updates state and time of a flow only.
    #[inline(always)]
    pub(crate) fn set_state(&self, way: usize, state: u8, last_seen: u32) {
        // SAFETY: single fields of a map element.
        unsafe {
            (&raw mut (*self.line(way)).state).write_volatile(state);
            (&raw mut (*self.line(way)).last_seen).write_volatile(last_seen);
        }
    }

    #[inline(always)]
    fn set_eviction_rank(&self, way: usize, rank: u32) {
        // SAFETY: as in `rank`.
        unsafe { (&raw mut (*self.set).eviction_rank).cast::<u32>().add(way).write_volatile(rank) }
    }

    #[inline(always)]
    pub(crate) fn set_detail(&self, way: usize, detail: Detail) {
        // SAFETY: a single field of a map element.
        unsafe { (&raw mut (*self.line(way)).detail).write_volatile(detail) }
    }

    #[inline(always)]
    pub(crate) fn set_backend(&self, way: usize, backend: u32) {
        // SAFETY: a single field of a map element.
        unsafe { (&raw mut (*self.line(way)).backend).write_volatile(backend) }
    }

    #[inline(always)]
    fn set_tag(&self, way: usize, tag: u8) {
        // SAFETY: a byte of a map element.
        unsafe { (&raw mut (*self.set).tags).cast::<u8>().add(way).write_volatile(tag) }
    }

    /// Locks a way, unless another CPU has changed the set since these were its `tags`.
    #[inline(always)]
    fn lock(&self, way: usize, tags: u64) -> bool {
        let tag = byte(tags, way);
        // SAFETY: an aligned word of a map element.
        tag != LOCKED
            && compare_exchange(unsafe { &raw mut (*self.set).tags }, tags, tags ^ u64::from(tag ^ LOCKED) << (8 * way))
    }

    /// Writes a new flow into a way; false if it cannot be locked.
    #[inline(always)]
    pub(crate) fn replace(&self, way: usize, tags: u64, flow: impl FnOnce() -> Flow) -> bool {
        if !self.lock(way, tags) {
            return false;
        }
        // SAFETY: a map element whose lock is held.
        let entry = unsafe { &mut *self.line(way) };
        maps::store_ordered(&raw mut entry.sequence, 1);
        let flow = flow();
        copy(&flow, entry);
        self.set_eviction_rank(way, flow::eviction_rank(flow.proto, flow.state, flow.last_seen));
        maps::store_ordered(&raw mut entry.sequence, u64::from(self.hash) << 32 ^ jiffies() << 1);
        self.set_tag(way, self.tag());
        true
    }

    /// Empties a way, unless another CPU is writing it.
    #[inline(always)]
    pub(crate) fn clear(&self, way: usize) {
        if self.lock(way, self.tags()) {
            // SAFETY: a map element whose lock is held.
            let entry = unsafe { &mut *self.line(way) };
            entry.proto = 0;
            maps::store_ordered(&raw mut entry.sequence, 0);
            self.set_tag(way, 0);
        }
    }
}

/// Copies all but the sequence, word by word: a whole flow would first be built on the stack.
#[inline(always)]
fn copy(from: &Flow, to: &mut Flow) {
    (to.client.halves[0], to.client.halves[1]) = from.client.halves.into();
    (to.orig_dst.halves[0], to.orig_dst.halves[1]) = from.orig_dst.halves.into();
    (to.ifindex, to.client_port, to.backend_port) = (from.ifindex, from.client_port, from.backend_port);
    (to.orig_port, to.proto, to.state) = (from.orig_port, from.proto, from.state);
    (to.detail, to.last_seen, to.backend) = (from.detail, from.last_seen, from.backend);
}

/// The position of a flow whose tag is ambiguous or that has overflowed; 0 for none.
#[inline(always)]
fn search<M: Matcher>(set: FlowSetRef, key: &M) -> usize {
    let (way, number) = (set.scan(key), set.overflow_sibling());
    if way != 0 || number == 0 {
        return way;
    }
    match set.sibling(number).map_or(0, |sibling| sibling.scan(key)) {
        0 => 0,
        way => number << 3 | way,
    }
}

/// Shows the verifier that a number is a way.
#[inline(always)]
fn bounded(way: usize) -> usize {
    opaque(way) & WAYS
}

#[inline(always)]
fn byte(word: u64, index: usize) -> u8 {
    (word >> (8 * index)) as u8
}

/// The larger of two numbers below 2^63, without a branch.
#[inline(always)]
fn max(a: u64, b: u64) -> u64 {
    let difference = a.wrapping_sub(b);
    let is_less = opaque((difference.cast_signed() >> 63) as usize) as u64;
    a.wrapping_sub(difference & is_less)
}
