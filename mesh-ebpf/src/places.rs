//! The places of one set of flows, shared with every other CPU, as one key sees them.
//!
//! Which flow gets a place, and when, is `conntrack`'s part. Nothing here takes a way out of a loop, or decides by a
//! branch in one: the verifier would follow each.
#![expect(unsafe_code, reason = "a set is an element of a map: a raw pointer that other CPUs have too")]

use core::hint::black_box;
use core::mem::offset_of;

use mesh_common::addr::Addr;
use mesh_common::flow::{self, Flow, FlowKey, FlowSet, WAYS, state};

use crate::dial::Dial;
use crate::maps::swap_if;
use crate::packet;

/// What is read of a flow that was found.
#[derive(Clone, Copy)]
pub(crate) struct Found {
    /// What the client dialled.
    pub(crate) orig_dst: Addr,
    /// Port dialled.
    pub(crate) orig_port: [u8; 2],
    /// Where replies go.
    pub(crate) reply_to: u32,
    /// Bits of [`flow::state`].
    pub(crate) state: u8,
    /// When it was last seen.
    pub(crate) last_seen: u32,
    /// Its backend.
    pub(crate) backend: u32,
}

impl Found {
    /// Did its client dial what the packet dials?
    #[inline(always)]
    pub(crate) fn is_dialled_as(&self, dial: &Dial) -> bool {
        self.orig_dst == dial.ip.dst && self.orig_port == dial.transport.ports.dst
    }
}

/// One set of flows. Its places have the numbers 1 to [`WAYS`]; 0 stands for none.
pub(crate) struct FlowPlaces {
    set: *mut FlowSet,
    hash: u32,
}

impl FlowPlaces {
    /// The set of `hash`, which a lookup has found.
    #[inline(always)]
    pub(crate) fn new(set: *mut FlowSet, hash: u32) -> Self {
        Self { set, hash }
    }

    /// The place that a flow of this hash has if it could get it.
    #[inline(always)]
    fn preferred_way(&self) -> usize {
        bounded(flow::preferred_way(self.hash))
    }

    /// The line of memory of a place; of none, that which says what is where.
    #[inline(always)]
    fn line(&self, way: usize) -> *mut Flow {
        // SAFETY: the set is a map element of eight such lines, and callers keep `way` below that (the verifier checks
        // it).
        unsafe { self.set.cast::<Flow>().add(way) }
    }

    /// The place of the flow of `key`.
    #[inline(always)]
    pub(crate) fn way_of(&self, key: &FlowKey) -> usize {
        let preferred_way = self.preferred_way();
        if self.differs(preferred_way, key) == 0 {
            return preferred_way;
        }
        let tagged = flow::tagged(self.tags(), FlowKey::tag(self.hash));
        if tagged == 0 {
            return 0;
        }
        let way = bounded(flow::way_of_match(tagged));
        if self.differs(way, key) == 0 {
            return way;
        }
        // Another flow of the set has its tag, and comes first.
        let [first, second, third] = key.words();
        bounded(search(self.set, first, second, third, u64::from(key.proto)) as usize)
    }

    /// The place of the connection of a packet that dials a service at this node, whose task listens on `port`: by what
    /// was dialled.
    #[inline(always)]
    pub(crate) fn way_of_dialled(&self, dial: &Dial, port: [u8; 2]) -> usize {
        let orig_dst = Dialled::of(dial, port);
        let preferred_way = self.preferred_way();
        if orig_dst.differs(self.line(preferred_way)) == 0 {
            return preferred_way;
        }
        if flow::tagged(self.tags(), FlowKey::tag(self.hash)) == 0 {
            return 0;
        }
        bounded(search_dialled(self.set, dial, u64::from(u16::from_ne_bytes(port))) as usize)
    }

    /// The interface that the task of the flow in a place is behind; of a choice, no such.
    #[inline(always)]
    pub(crate) fn ifindex(&self, way: usize) -> u32 {
        // SAFETY: a field of a map element.
        unsafe { (&raw const (*self.line(way)).ifindex).read_volatile() }
    }

    /// What is where, as [`flow::tagged`] reads it.
    #[inline(always)]
    pub(crate) fn tags(&self) -> u64 {
        // SAFETY: an aligned word of a map element.
        unsafe { (&raw const (*self.set).tags).read_volatile() }
    }

    /// A place that nobody has, by these tags: its own, if it can be.
    #[inline(always)]
    pub(crate) fn free_way(&self, tags: u64) -> usize {
        let preferred_way = self.preferred_way();
        if tag_of(tags, preferred_way) == 0 { preferred_way } else { bounded(flow::free_way(tags)) }
    }

    /// The place of the flow that would be missed least, and how little.
    #[inline(always)]
    pub(crate) fn least_missed(&self, now: u32) -> (usize, u64) {
        let mut best = 0;
        let mut way = 1;
        while way <= WAYS {
            // SAFETY: an aligned word of a map element.
            let eviction_rank =
                unsafe { (&raw const (*self.set).eviction_rank).cast::<u32>().add(way).read_volatile() };
            best = larger(best, flow::eviction_score(eviction_rank, now) << 3 | way as u64);
            way += 1;
        }
        (bounded(best as usize), best >> 3)
    }

    /// 1 if no flow has this key, or the one that has it needs its port no more. Without a branch: this is asked in a
    /// loop. Where another flow has the same tag, the answer is 0: there are more ports.
    #[inline(always)]
    pub(crate) fn gives_up(&self, key: &FlowKey, now: u32) -> u64 {
        let tagged = flow::tagged(self.tags(), FlowKey::tag(self.hash));
        let way = bounded(flow::way_of_match(tagged));
        let place = self.line(way);
        // SAFETY: fields of a map element.
        let (state, last_seen) =
            unsafe { ((&raw const (*place).state).read_volatile(), (&raw const (*place).last_seen).read_volatile()) };
        let is_same = flow::is_zero(self.differs(way, key));
        flow::is_zero(tagged) | (is_same & flow::is_port_reusable(key.proto, state, last_seen, now))
    }

    /// 0 if the flow in a place has this key.
    #[inline(always)]
    fn differs(&self, way: usize, key: &FlowKey) -> u64 {
        let [first, second, third] = key.words();
        differs(self.line(way), first, second, third, u64::from(key.proto))
    }

    /// What there is to know of the flow in a place; `None` while another CPU writes there.
    #[inline(always)]
    pub(crate) fn read(&self, way: usize) -> Option<Found> {
        let place = self.line(way);
        // SAFETY: fields of a map element; volatile keeps the reads between those of the sequence. The port lies at an even
        // place, and as bytes would be read one by one.
        unsafe {
            let before = (&raw const (*place).sequence).read_volatile();
            let found = Found {
                orig_dst: (&raw const (*place).orig_dst).read_volatile(),
                orig_port: (&raw const (*place).orig_port).cast::<u16>().read_volatile().to_ne_bytes(),
                reply_to: (&raw const (*place).reply_to).read_volatile(),
                state: (&raw const (*place).state).read_volatile(),
                last_seen: (&raw const (*place).last_seen).read_volatile(),
                backend: (&raw const (*place).backend).read_volatile(),
            };
            if before & 1 == 1 || (&raw const (*place).sequence).read_volatile() != before {
                return None;
            }
            Some(found)
        }
    }

    /// Writes state and time of a flow that stays.
    #[inline(always)]
    pub(crate) fn touch(&self, way: usize, state: u8, last_seen: u32) {
        let place = self.line(way);
        // SAFETY: single fields of a map element.
        unsafe {
            (&raw mut (*place).state).write_volatile(state);
            (&raw mut (*place).last_seen).write_volatile(last_seen);
        }
        self.judge(way, state, last_seen);
    }

    /// Writes how little the flow in a place would be missed.
    #[inline(always)]
    fn judge(&self, way: usize, state: u8, last_seen: u32) {
        // SAFETY: an aligned word of a map element; as in `line`.
        unsafe {
            (&raw mut (*self.set).eviction_rank)
                .cast::<u32>()
                .add(way)
                .write_volatile(flow::eviction_rank(state, last_seen));
        }
    }

    /// Writes where replies go; of a client's choice, the second in which it was last followed.
    #[inline(always)]
    pub(crate) fn follow(&self, way: usize, reply_to: u32) {
        // SAFETY: a single field of a map element.
        unsafe { (&raw mut (*self.line(way)).reply_to).write_volatile(reply_to) }
    }

    /// Writes a new flow into a place, unless another CPU is doing so or has done so since these were the tags.
    #[inline(always)]
    pub(crate) fn replace(&self, way: usize, tags: u64, flow: &Flow) -> bool {
        // SAFETY: an aligned word of a map element.
        let sequence = unsafe { &raw mut (*self.line(way)).sequence };
        // SAFETY: as above.
        let before = unsafe { sequence.read_volatile() };
        if before & 1 == 1 {
            return false;
        }
        let claimed = before | 1;
        if !swap_if(sequence, before, claimed) {
            return false;
        }
        let is_as_judged = tag_of(self.tags() ^ tags, way) == 0;
        if is_as_judged {
            self.write(way, flow);
        }
        // A read-modify-write orders the writes above before it.
        swap_if(sequence, claimed, claimed + 1) && is_as_judged
    }

    /// Frees a place, unless another CPU is writing there.
    #[inline(always)]
    pub(crate) fn clear(&self, way: usize) {
        let place = self.line(way);
        // SAFETY: an aligned word of a map element.
        let sequence = unsafe { &raw mut (*place).sequence };
        // SAFETY: as above.
        let before = unsafe { sequence.read_volatile() };
        let claimed = before | 1;
        if before & 1 == 1 || !swap_if(sequence, before, claimed) {
            return;
        }
        // SAFETY: fields of a map element; nobody else writes the place whole.
        unsafe {
            (&raw mut (*place).proto).write_volatile(0);
            (&raw mut (*self.set).tags).cast::<u8>().add(way).write_volatile(0);
        }
        swap_if(sequence, claimed, claimed + 1);
    }

    /// Writes all of a place that is claimed, but for its sequence.
    #[inline(always)]
    fn write(&self, way: usize, flow: &Flow) {
        // SAFETY: nobody else writes the place whole. Word by word: volatile bytes would be written one at a time.
        unsafe {
            let (from, to) = ((&raw const *flow).cast::<u64>(), self.line(way).cast::<u64>());
            let mut word = 0;
            while word < size_of::<Flow>() / 8 - 1 {
                to.add(word).write_volatile(from.add(word).read_volatile());
                word += 1;
            }
            (&raw mut (*self.set).tags).cast::<u8>().add(way).write_volatile(FlowKey::tag(self.hash));
        }
        self.judge(way, flow.state, flow.last_seen);
    }
}

/// A place, so that the verifier sees that it is one. Where the compiler sees it too, it would drop the mask.
#[inline(always)]
fn bounded(way: usize) -> usize {
    packet::opaque(way) & WAYS
}

/// The tag of a place.
#[inline(always)]
fn tag_of(tags: u64, way: usize) -> u8 {
    (tags >> (8 * way)) as u8
}

/// 0 if the flow at `place` has the key of these words ([`FlowKey::words`]) and this protocol.
#[inline(always)]
fn differs(place: *const Flow, first: u64, second: u64, third: u64, proto: u64) -> u64 {
    let word = place.cast::<u64>();
    // SAFETY: words of a map element. What another CPU is writing meanwhile is plain bytes; `read` looks at the
    // sequence.
    unsafe {
        (word.read_volatile() ^ first)
            | (word.add(1).read_volatile() ^ second)
            | (word.add(flow::IFINDEX_AND_PORTS).read_volatile() ^ third)
            | (u64::from((&raw const (*place).proto).read_volatile()) ^ proto)
    }
}

/// How a connection is found by what was dialled: its ends, the address and port dialled, and where.
#[derive(Clone, Copy)]
struct Dialled {
    client: [u64; 2],
    orig_dst: [u64; 2],
    ports: u32,
    /// Port dialled, protocol and state, as they lie in a [`Flow`].
    rest: u32,
    /// The network of a VIP. (A published port may be dialled by any interface.)
    reply_to: u32,
    origin_mask: u32,
}

/// What counts of [`Dialled::rest`]. A flow whose port is translated is not its client's.
const REST: u32 = u32::from_ne_bytes([0xff, 0xff, 0xff, state::PORT_TRANSLATED | state::LOCAL_INGRESS]);

impl Dialled {
    #[inline(always)]
    fn of(dial: &Dial, port: [u8; 2]) -> Self {
        let (src, dst) = (dial.transport.ports.src, dial.transport.ports.dst);
        const { assert!(state::PUBLISHED == 1 << 4) };
        Self {
            client: dial.ip.src.halves,
            orig_dst: dial.ip.dst.halves,
            ports: u32::from(u16::from_ne_bytes(src)) | u32::from(u16::from_ne_bytes(port)) << 16,
            rest: u32::from_ne_bytes([dst[0], dst[1], dial.ip.proto, dial.reply_to.bits]),
            reply_to: dial.reply_to.number,
            origin_mask: u32::from(dial.reply_to.bits >> 4 & 1).wrapping_sub(1),
        }
    }

    /// 0 if the flow at `place` is this connection.
    #[inline(always)]
    fn differs(&self, place: *const Flow) -> u64 {
        const { assert!(offset_of!(Flow, client_port) == 36 && offset_of!(Flow, backend_port) == 38) };
        const { assert!(offset_of!(Flow, orig_port) == 40 && offset_of!(Flow, state) == 43) };
        let (word, half) = (place.cast::<u64>(), place.cast::<u32>());
        // SAFETY: as in `differs`.
        unsafe {
            let rest = (half.add(10).read_volatile() ^ self.rest) & REST;
            let reply_to = ((&raw const (*place).reply_to).read_volatile() ^ self.reply_to) & self.origin_mask;
            (word.read_volatile() ^ self.client[0])
                | (word.add(1).read_volatile() ^ self.client[1])
                | (word.add(2).read_volatile() ^ self.orig_dst[0])
                | (word.add(3).read_volatile() ^ self.orig_dst[1])
                | u64::from(half.add(9).read_volatile() ^ self.ports | rest | reply_to)
        }
    }
}

/// The first place with the connection of a packet; 0 for none. See [`search`].
#[inline(never)]
fn search_dialled(set: *const FlowSet, dial: &Dial, port: u64) -> u64 {
    let orig_dst = Dialled::of(dial, (port as u16).to_ne_bytes());
    first(set, |place| orig_dst.differs(place))
}

/// The first place where `differs` says 0; 0 if there is none.
#[inline(always)]
fn first(set: *const FlowSet, differs: impl Fn(*const Flow) -> u64) -> u64 {
    let mut found = 0;
    let mut way = WAYS;
    while way > 0 {
        // SAFETY: as in `FlowPlaces::line`.
        let place = unsafe { set.cast::<Flow>().add(way) };
        let is_same = flow::is_zero(differs(place)).wrapping_neg();
        // A mask and a constant would have the verifier of Linux 6.18 follow both outcomes of each place.
        found ^= (found ^ way as u64) & is_same;
        way -= 1;
    }
    found
}

/// The first place with the key of these words, by looking at all; 0 for none.
///
/// A function of its own in the kernel too, since it is rarely needed: so its arguments are five at most.
#[inline(never)]
fn search(set: *const FlowSet, first: u64, second: u64, third: u64, proto: u64) -> u64 {
    self::first(set, |place| differs(place, first, second, third, proto))
}

/// The larger of two numbers below 2^63, without a branch.
#[inline(always)]
fn larger(a: u64, b: u64) -> u64 {
    let difference = a.wrapping_sub(b);
    // All ones if `a` is the smaller.
    let mask = black_box(((difference as i64) >> 63) as u64);
    a.wrapping_sub(difference & mask)
}
