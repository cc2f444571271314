//! Stateful balancing: round robin, least connections and client affinity. The ingress node records each selection as a service
//! entry in `FLOWS`, so that it survives changes of the slots. Another node that takes over the flow knows only the slot.
//!
//! - `least-connections` uses the power of two choices, so its cost is independent of the number of backends. Counts are per
//!   node: shared counts would be stale and send all nodes to the same backend.
//! - With `round-robin`, two CPUs may occasionally take the same turn.

use mesh_common::addr::Mac;
use mesh_common::counter::Counter;
use mesh_common::flow::{Flow, FlowKey, state};
use mesh_common::flow_view::LastUse;
use mesh_common::header::tcp_flag;
use mesh_common::service::{backend_flag, service_flag};

use super::{avoidance, flood};
use crate::conntrack::flow_set::FlowEntry;
use crate::context::Frontend;
use crate::kernel::{bpf, maps};
use crate::packet::headers::Headers;
use crate::{cache, conntrack};

/// Ticks after which a retransmitted SYN may go to another backend. Linux waits two seconds before the third and four before the
/// fourth.
const SYN_TIMEOUT: u32 = 3;

/// A backend, and why it was selected, in one register.
#[derive(Clone, Copy)]
#[repr(transparent)]
pub(crate) struct Selection(pub(super) u32);

/// Why a backend was selected.
#[derive(Clone, Copy)]
#[repr(u32)]
pub(crate) enum Basis {
    /// The flow's Maglev slot names it, and conntrack knows nothing else.
    Slot,
    /// It was selected for this packet.
    New,
    /// Conntrack names it.
    Recorded,
    /// It is local, and its conntrack entry has been refreshed.
    Tracked,
}

impl Selection {
    #[inline(always)]
    pub(crate) fn new(backend: u32, basis: Basis) -> Self {
        Self(backend << 2 | basis as u32)
    }

    #[inline(always)]
    pub(crate) fn backend(self) -> u32 {
        self.0 >> 2
    }

    #[inline(always)]
    pub(crate) fn is(self, basis: Basis) -> bool {
        self.0 & 3 == basis as u32
    }
}

/// What a selection applies to.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub(crate) enum Scope {
    Flow,
    /// All flows of a client to one frontend.
    Client,
}

/// The recorded backend of a packet, or a new one by the service's policy. `slot` is the backend that Maglev names.
#[inline(never)]
pub(crate) fn select(headers: &Headers, frontend: &Frontend, slot: u32, scope: Scope) -> Selection {
    let by_slot = Selection::new(slot, Basis::Slot);
    let Some((set, way)) = conntrack::locate(&key(headers, scope)) else { return by_slot };
    let headers = bpf::reload(headers);
    if let Some(flow) = set.read(way)
        && flow.orig_dst == headers.ip.dst
    {
        if conntrack::is_superseded(&flow, headers.tcp_sequence) && headers.is_midstream() {
            return by_slot;
        }
        if headers.is_midstream() || is_sticky(headers, frontend, &flow, scope) {
            let bits = flow.state | if scope == Scope::Client { state::SEEN_REPLY } else { state_bits(headers) };
            if bits & !flow.state & state::RESET != 0 {
                release(&flow);
            }
            // A closed entry has a sequence number there.
            if !flow.is(state::CLIENT_FIN) && flow.last_seen != bpf::tick() {
                set.set_detail(way, LastUse { second: bpf::second() }.into());
            }
            conntrack::refresh_service_entry(&set, way, &flow, bits, headers.tcp_sequence);
            return Selection::new(flow.backend, Basis::Recorded);
        }
        if !flow.is(state::RESET) {
            release(&flow);
        }
    }
    if headers.is_midstream() {
        return by_slot;
    }
    if way == 0 && !flood::may_record() {
        // `persistence` counts TCP.
        if !headers.is_tcp() {
            maps::count(Counter::FlowUnrecorded);
        }
        return by_slot;
    }
    invalidate_cached(headers, frontend);
    let backend = schedule(frontend, slot);
    let is_counted = headers.is_tcp() && frontend.has(service_flag::ROUND_ROBIN | service_flag::LEAST_CONNECTIONS);
    if is_counted {
        maps::add_connections(backend, 1);
    }
    conntrack::insert(
        set,
        way,
        #[inline(always)]
        || Flow {
            orig_dst: headers.ip.dst,
            orig_port: headers.transport.ports.dst,
            state: if is_counted { state::COUNTED } else { 0 },
            detail: LastUse { second: bpf::second() }.into(),
            backend,
            ..conntrack::new_flow(&key(bpf::reload(headers), scope))
        },
    );
    Selection::new(backend, Basis::New)
}

#[inline(always)]
fn key(headers: &Headers, scope: Scope) -> FlowKey {
    let (ip, ports) = (&headers.ip, &headers.transport.ports);
    let client_port = if scope == Scope::Client { [0; 2] } else { ports.src };
    FlowKey::service_entry(ip.src, client_port, &ip.dst, [ports.dst; 2], ip.proto, headers.vni)
}

/// Removes the cached action of an earlier flow with the same tuple, which may have had no conntrack entry or one of another policy.
#[inline(always)]
pub(crate) fn invalidate_cached(headers: &Headers, frontend: &Frontend) {
    cache::invalidate(if frontend.is_published() { &headers.ip.src } else { &headers.ip.dst }, headers.transport.ports);
}

/// Takes a finished connection out of its backend's count.
#[inline(always)]
fn release(flow: &FlowEntry) {
    if flow.is(state::COUNTED) {
        maps::add_connections(flow.backend, -1);
    }
}

/// Whether a packet that could open a flow follows an earlier selection.
#[inline(always)]
pub(crate) fn is_sticky(headers: &Headers, frontend: &Frontend, flow: &FlowEntry, scope: Scope) -> bool {
    let Some(backend) = maps::backend(flow.backend) else { return false };
    if backend.mac == Mac::ZERO || backend.flags & backend_flag::DRAINING != 0 {
        return false;
    }
    if scope == Scope::Client {
        return bpf::second().wrapping_sub(LastUse::from(flow.detail).second) < frontend.service.affinity;
    }
    // A retransmitted SYN follows the first, unless that backend seems unreachable. A SYN after a reply is a new connection.
    !headers.is_tcp() || !flow.is(state::SEEN_REPLY) && bpf::tick().wrapping_sub(flow.last_seen) < SYN_TIMEOUT
}

/// The state bits that a packet adds to a service entry. The ingress node may not see replies, so the client's FIN closes the entry.
#[inline(always)]
pub(crate) fn state_bits(headers: &Headers) -> u8 {
    let closes = headers.transport.tcp_flags & (tcp_flag::FIN | tcp_flag::RST) != 0;
    (if headers.is_midstream() { state::SEEN_REPLY } else { 0 }) | if closes { state::RESET } else { 0 }
}

#[inline(always)]
fn schedule(frontend: &Frontend, slot: u32) -> u32 {
    if frontend.has(service_flag::ROUND_ROBIN) {
        let slots = frontend.service.ingress_slots();
        // The length is a power of two.
        let turn = maps::next_round_robin(slots.at) as u32 & slots.len.wrapping_sub(1);
        return maps::slot(slots.at + turn).map_or(slot, |slot| slot.current);
    }
    if frontend.has(service_flag::LEAST_CONNECTIONS) {
        let other = avoidance::other_backend(slot, 0);
        return if other != 0 && maps::connections(other) < maps::connections(slot) { other } else { slot };
    }
    slot
}
