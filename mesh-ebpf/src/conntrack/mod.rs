//! Connection tracking: creates, refreshes and evicts the entries of `FLOWS`, and keeps the flow cache consistent with them.

pub(crate) mod flow_set;
pub(crate) mod l4_ports;
pub(crate) mod masquerade;
pub(crate) mod sockets;

use mesh_common::cache::MAX_AGE;
use mesh_common::counter::Counter;
use mesh_common::flow::{self, Flow, FlowKey, SERVICE_ENTRY, WAYS, score, state};
use mesh_common::flow_view::LastSequence;
use mesh_common::header::{Ports, proto, tcp_flag};

use self::flow_set::{FlowEntry, FlowSetRef};
use crate::cache;
use crate::kernel::bpf::{opaque, tick};
use crate::kernel::maps;

/// Ticks for which idle and unanswered flows are evicted without another look at siblings that were full: a flood must stay cheap.
const GROUP_FULL_BACKOFF: u32 = 16;
/// Such a flow is spared if a sibling has one whose score is higher by this much.
const OVERFLOW_GAIN: u32 = 64;
/// Ticks after which a closed connection expects no retransmission, so that it does not matter which one is evicted first.
const CLOSE_TIMEOUT: u32 = 8;
/// Bytes by which a segment of a connection may be from its FIN. Linux advances the initial sequence number by more in a second.
const MAX_IN_FLIGHT: u32 = 1 << 23;

/// Direction of a packet within its flow.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    /// From the client.
    Original,
    /// From the backend.
    Reply,
}

/// The state bits that a packet adds to its flow.
#[inline(always)]
pub(crate) fn state_bits(direction: Direction, tcp_flags: u8) -> u8 {
    let (mut bits, fin) = match direction {
        Direction::Original => (0, state::CLIENT_FIN),
        Direction::Reply => (state::SEEN_REPLY, state::BACKEND_FIN),
    };
    if tcp_flags & tcp_flag::FIN != 0 {
        bits |= fin;
    }
    if tcp_flags & tcp_flag::RST != 0 {
        bits |= state::RESET;
    }
    bits
}

/// The set of a key, and the way of its flow or 0.
#[inline(always)]
pub(crate) fn locate(key: &FlowKey) -> Option<(FlowSetRef, usize)> {
    let mut set = FlowSetRef::of(key.hash())?;
    let way = set.find(key);
    Some((set, way))
}

#[inline(always)]
pub(crate) fn lookup(key: &FlowKey) -> Option<FlowEntry> {
    let (set, way) = locate(key)?;
    set.read(way)
}

/// Records a packet in the flow of a key; returns the flow as it was before.
#[inline(always)]
pub(crate) fn update(key: &FlowKey, direction: Direction, tcp_flags: u8) -> Option<FlowEntry> {
    let (set, way) = locate(key)?;
    let flow = set.read(way)?;
    let bits = flow.state | state_bits(direction, tcp_flags);
    if tcp_flags & tcp_flag::SYN == 0 || flow.is(state::EGRESS) {
        refresh(&set, way, &flow, bits);
    } else if bits != flow.state {
        // A backend answers a SYN flood too, so a half-open connection keeps its low rank. Dated back, it is ranked anew by its
        // next packet.
        set.set_state(way, bits, tick().wrapping_sub(2));
    }
    Some(flow)
}

/// Records a packet that leaves its flow in the state `bits`.
#[inline(always)]
pub(crate) fn refresh(set: &FlowSetRef, way: usize, flow: &FlowEntry, bits: u8) {
    let now = tick();
    if bits != flow.state || now != flow.last_seen {
        set.touch(way, bits, now);
    }
}

/// Records a client's packet in a service entry that needs no return path. A closed one notes the sequence number for [`is_superseded`].
#[inline(always)]
pub(crate) fn refresh_service_entry(set: &FlowSetRef, way: usize, flow: &FlowEntry, mut bits: u8, sequence: u32) {
    if bits & state::RESET != 0 && sequence != 0 {
        set.set_detail(way, LastSequence { sequence }.into());
        bits |= state::CLIENT_FIN;
    }
    refresh(set, way, flow, bits);
}

/// Whether a segment belongs to a later connection than this service entry, whose SYN took another node or policy. Time alone does not
/// tell: a half-closed connection may be idle for long.
#[inline(always)]
pub(crate) fn is_superseded(flow: &FlowEntry, sequence: u32) -> bool {
    flow.is(state::CLIENT_FIN)
        && sequence != 0
        && sequence.wrapping_sub(LastSequence::from(flow.detail).sequence).wrapping_add(MAX_IN_FLIGHT)
            > 2 * MAX_IN_FLIGHT
        && has_ended(flow)
}

/// Whether a connection has closed, and expects no retransmission.
#[inline(always)]
pub(crate) fn has_ended(flow: &FlowEntry) -> bool {
    flow::is_closed(flow.state) && tick().wrapping_sub(flow.last_seen).cast_signed() > CLOSE_TIMEOUT.cast_signed()
}

/// Whether the action of a packet from this tick may still be cached. The tick may have ended while it was on the slow path.
#[inline(always)]
pub(crate) fn may_be_cached(seen: u32) -> bool {
    tick().wrapping_sub(seen) <= MAX_AGE + 1
}

/// Invalidates the cached actions that were derived from a flow.
#[inline(never)]
pub(crate) fn invalidate(flow: &Flow) {
    if !may_be_cached(flow.last_seen) {
        return;
    }
    let original = Ports { src: flow.client_port, dst: flow.orig_port };
    cache::invalidate(&flow.client, original);
    cache::invalidate(&flow.orig_dst, original);
    invalidate_key(flow);
}

/// Invalidates the cached actions of packets that look the flow up by its key.
#[inline(always)]
fn invalidate_key(flow: &Flow) {
    let (src, dst) = (flow.backend_port, flow.client_port);
    // The external half of a masqueraded flow is looked up by packets from the peer.
    cache::invalidate(&flow.client, if flow.ifindex == 0 { Ports { src: dst, dst: src } } else { Ports { src, dst } });
}

#[inline(always)]
pub(crate) fn remove(set: &FlowSetRef, way: usize) {
    set.clear(way);
    invalidate(set.peek(way));
}

/// An entry for a key, seen now and otherwise zero.
#[inline(always)]
pub(crate) fn new_flow(key: &FlowKey) -> Flow {
    let FlowKey { client, ifindex, client_port, backend_port, proto } = *key;
    Flow { client, ifindex, client_port, backend_port, proto, last_seen: tick(), ..Flow::ZERO }
}

/// Creates or replaces the flow of a key.
#[inline(always)]
pub(crate) fn create(key: &FlowKey, flow: impl FnOnce() -> Flow) -> bool {
    let Some((set, way)) = locate(key) else { return false };
    insert(set, way, flow)
}

/// Writes a flow over the old one with its key in `way`, or (0) into the best way available.
///
/// False if another CPU is writing there. The packet is still delivered, and the client's retransmission tries again.
#[inline(always)]
pub(crate) fn insert(mut set: FlowSetRef, mut way: usize, flow: impl FnOnce() -> Flow) -> bool {
    let mut tags = set.tags();
    let mut may_be_cached = way != 0;
    if way == 0 {
        way = set.free_way(tags);
    }
    if way == 0 {
        let position = if evicts_preferred(&mut set) { set.preferred_way() } else { evict(set.hash()) };
        way = position & WAYS;
        if position > WAYS {
            way = set.move_to(position);
            tags = set.tags();
        }
        // By the rank, since reading the entry would wait for memory.
        let score = flow::eviction_score(set.rank(way), tick());
        may_be_cached = score < score::UNANSWERED || score.wrapping_sub(score::CLOSED) <= MAX_AGE + 2;
    }
    if may_be_cached {
        invalidate(set.peek(way));
    }
    if way == 0 || !set.replace(way, tags, flow) {
        return false;
    }
    // Packets with this key may be cached as needing no translation. For TCP, the SYN-ACK sees to that.
    let new = set.peek(way);
    if new.proto == proto::UDP && new.ifindex & SERVICE_ENTRY == 0 {
        invalidate_key(new);
    }
    true
}

/// Whether the preferred way of a full set is as good a victim as any. Its line has been fetched, so writing it waits for nothing.
#[inline(always)]
fn evicts_preferred(set: &mut FlowSetRef) -> bool {
    let (now, rank) = (tick(), set.rank(set.preferred_way()));
    let score = flow::eviction_score(rank, now);
    if score >= score::CLOSED {
        return score > score::CLOSED + CLOSE_TIMEOUT;
    }
    let is_flooded = score >= score::UNANSWERED && now.wrapping_sub(*set.group_full_at()) < GROUP_FULL_BACKOFF;
    let is_victim = is_flooded && !set.has_score_above(score, now);
    if is_victim {
        maps::count(Counter::FlowEvicted);
    }
    is_victim
}

/// The position for a new flow whose set is full.
#[inline(never)]
#[unsafe(no_mangle)]
#[expect(unsafe_code, reason = "a global function, which the verifier checks once and not at each call")]
extern "C" fn evict(hash: u32) -> usize {
    let Some(mut set) = FlowSetRef::of(hash) else { return 0 };
    let now = tick();
    let (way, score) = set.victim(now);
    if score >= score::CLOSED {
        return way;
    }
    let is_active = score < score::UNANSWERED;
    if is_active || now.wrapping_sub(*set.group_full_at()) >= GROUP_FULL_BACKOFF {
        let at_least = if is_active { score::UNANSWERED } else { score + OVERFLOW_GAIN };
        for sibling in 1..opaque(WAYS + 1) {
            let way = overflow(set, sibling, at_least);
            if way != 0 {
                return sibling << 3 | way;
            }
        }
        *set.group_full_at() = now;
    }
    maps::count(Counter::FlowEvicted);
    if is_active { set.fair_victim(now) } else { way }
}

/// Takes a way of a sibling that is empty or has an eviction score of `at_least`; 0 if there is none.
#[inline(never)]
fn overflow(set: FlowSetRef, number: usize, at_least: u32) -> usize {
    let Some(sibling) = set.sibling(number) else { return 0 };
    // A tag points to one sibling, and a sibling is pointed to by one tag for as long as such a flow is there.
    let is_available = match set.overflow_sibling() {
        0 => !sibling.has_tag(set.overflow_tag(number)),
        assigned => assigned == number,
    };
    if !is_available {
        return 0;
    }
    let (way, score) = match sibling.free_way(sibling.tags()) {
        0 => sibling.victim(tick()),
        way => (way, score::CLOSED),
    };
    if score < at_least {
        return 0;
    }
    if score < score::CLOSED {
        maps::count(Counter::FlowEvicted);
    }
    set.set_overflow(number);
    way
}
