//! Keeps a TCP connection on the backend of its SYN when the slots change. The ingress node finds it by its original destination.
//!
//! A SYN writes one entry: the flow of a local backend, which also translates its replies, or else a service entry.
//!
//! A slot's current and previous backend are not enough alone: a rolling update changes a slot at least twice, and a longer
//! history would add a hop per change. Slots that depend on a node's own history would make nodes disagree, and replicating
//! entries would cost a message per flow.

use mesh_common::counter::Counter;
use mesh_common::endpoint::Endpoint;
use mesh_common::flow::{self, Flow, FlowKey, SERVICE_ENTRY, state};
use mesh_common::header::proto;

use super::backend_selector::{self, Basis, Scope, Selection};
use super::flood;
use crate::conntrack::flow_set::{ByOrigDst, FlowSetRef};
use crate::conntrack::{self, Direction};
use crate::context::Frontend;
use crate::kernel::bpf::{reload, tick};
use crate::kernel::maps;
use crate::packet::headers::Headers;

/// Lets the entry of a connection arrive from memory while its slot and backend are looked up.
#[inline(always)]
pub(crate) fn prefetch(headers: &Headers, frontend: &Frontend) {
    if headers.is_tcp()
        && !flood::is_over_limit()
        && let Some(set) = FlowSetRef::of(key(headers, frontend).connection_hash())
    {
        set.prefetch();
    }
}

/// The backend of a TCP segment; `slot` is the one that a new connection gets.
#[inline(never)]
pub(crate) fn select(headers: &Headers, frontend: &Frontend, slot: u32) -> Selection {
    let by_slot = Selection::new(slot, Basis::Slot);
    let records = headers.is_syn() && needs_service_entry(headers, frontend, slot);
    // A flood does not touch the table, not even to find an old entry of the port: the recorded SYNs evict those first.
    if records && !flood::may_record() {
        maps::count(Counter::FlowUnrecorded);
        return Selection::new(slot, Basis::New);
    }
    let Some((mut set, way)) = locate(reload(headers), frontend) else { return by_slot };
    let (headers, frontend) = (reload(headers), reload(frontend));
    let is_midstream = !headers.is_syn();
    if let Some(flow) = set.read(way) {
        let ifindex = set.peek(way).ifindex;
        let is_service_entry = ifindex & SERVICE_ENTRY != 0;
        let applies = match (is_midstream, is_service_entry) {
            (false, _) => backend_selector::is_sticky(headers, frontend, &flow, Scope::Flow),
            (true, true) => !conntrack::is_superseded(&flow, headers.tcp_sequence),
            (true, false) => !conntrack::has_ended(&flow),
        };
        if applies {
            if is_service_entry {
                // The entry of a VIP needs its return path. Its client has no other node to go to.
                let sequence = if frontend.is_published() { headers.tcp_sequence } else { 0 };
                let bits = flow.state | backend_selector::state_bits(headers);
                conntrack::refresh_service_entry(&set, way, &flow, bits, sequence);
            } else {
                let bits = flow.state | conntrack::state_bits(Direction::Original, headers.transport.tcp_flags);
                conntrack::refresh(&set, way, &flow, bits);
                // Replies follow the client to another interface, as when a bridge takes the address or a VLAN is made anew.
                if flow.reply_route() != frontend.reply_route {
                    set.set_detail(way, frontend.reply_route.into());
                    conntrack::invalidate(set.peek(way));
                }
            }
            // The task may be gone or have another interface by now, and the flow may still reply by way of another node.
            let is_tracked = is_midstream
                && flow.is(state::LOCAL_INGRESS)
                && maps::backend(flow.backend).is_some_and(|backend| backend.ifindex == ifindex);
            return Selection::new(flow.backend, if is_tracked { Basis::Tracked } else { Basis::Recorded });
        }
        // The client reuses its port. The old entry could be found before the new one.
        if !is_midstream && (is_service_entry || flow.backend != slot) {
            conntrack::remove(&set, way);
        }
    }
    if is_midstream {
        *set.untracked_at() = tick();
        return by_slot;
    }
    // Only then, because the flow cache is another access to memory.
    if conntrack::may_be_cached(*set.untracked_at()) {
        backend_selector::invalidate_cached(reload(headers), frontend);
    }
    if records {
        insert(reload(headers), frontend, slot, set, way);
    }
    Selection::new(slot, Basis::New)
}

/// Removes what an earlier connection from the same port has left, for a SYN that goes to `backend` without [`select`]. Its later
/// segments would find that.
#[inline(never)]
pub(crate) fn remove_earlier(headers: &Headers, frontend: &Frontend, backend: u32) {
    if let Some((set, way)) = locate(headers, frontend)
        && set.read(way).is_some_and(|flow| flow.backend != backend || set.peek(way).ifindex & SERVICE_ENTRY != 0)
    {
        conntrack::remove(&set, way);
    }
}

/// Records the backend of a SYN whose client port is translated: its flow cannot be found by the original ports.
#[inline(always)]
pub(crate) fn record_translated(headers: &Headers, frontend: &Frontend, backend: u32) {
    if frontend.ingress & state::LOCAL_INGRESS != 0
        && headers.is_syn()
        && let Some((set, 0)) = locate(headers, frontend)
    {
        insert(headers, frontend, backend, set, 0);
    }
}

/// The backend of a connection that was recorded under this target port; 0 if there is none.
#[inline(always)]
pub(crate) fn recorded_backend(headers: &Headers, frontend: &Frontend, backend_port: [u8; 2]) -> u32 {
    let Some(mut set) = FlowSetRef::of(key_to(headers, backend_port).connection_hash()) else { return 0 };
    let way = set.find(&ByOrigDst { headers, backend_port, ingress: frontend.ingress });
    set.read(way).map_or(0, |flow| flow.backend)
}

/// Whether this node knows an open connection to a published port with this target.
#[inline(always)]
pub(crate) fn is_open(headers: &Headers, backend_port: [u8; 2]) -> bool {
    let Some(mut set) = FlowSetRef::of(key_to(headers, backend_port).connection_hash()) else { return false };
    let way = set.find(&ByOrigDst { headers, backend_port, ingress: state::PUBLISHED | state::LOCAL_INGRESS });
    set.read(way).is_some_and(|flow| !flow::is_closed(flow.state))
}

#[inline(always)]
fn key(headers: &Headers, frontend: &Frontend) -> FlowKey {
    key_to(headers, frontend.service.port_for(headers.transport.ports.dst))
}

#[inline(always)]
fn key_to(headers: &Headers, backend_port: [u8; 2]) -> FlowKey {
    let (ip, ports) = (&headers.ip, &headers.transport.ports);
    FlowKey::service_entry(ip.src, ports.src, &ip.dst, [ports.dst, backend_port], proto::TCP, headers.vni)
}

#[inline(always)]
fn locate(headers: &Headers, frontend: &Frontend) -> Option<(FlowSetRef, usize)> {
    let mut set = FlowSetRef::of(key(headers, frontend).connection_hash())?;
    let headers = reload(headers);
    let backend_port = key(headers, frontend).backend_port;
    let way = set.find(&ByOrigDst { headers, backend_port, ingress: frontend.ingress });
    Some((set, way))
}

#[inline(always)]
fn insert(headers: &Headers, frontend: &Frontend, backend: u32, set: FlowSetRef, way: usize) {
    conntrack::insert(
        set,
        way,
        #[inline(always)]
        || Flow {
            orig_dst: headers.ip.dst,
            orig_port: headers.transport.ports.dst,
            state: frontend.ingress & (state::PUBLISHED | state::LOCAL_INGRESS),
            detail: frontend.reply_route.into(),
            backend,
            ..conntrack::new_flow(&key(headers, frontend))
        },
    );
}

/// Whether the backend is remote, or its flow will have another client address or target port than [`locate`] looks for.
#[inline(always)]
fn needs_service_entry(headers: &Headers, frontend: &Frontend, number: u32) -> bool {
    let Some(backend) = maps::backend(number) else { return false };
    backend.node != Endpoint::LOCAL
        || frontend.is_hairpin(headers, &backend.addr_of_family(&headers.ip.dst))
        || frontend.former_target(headers, &backend.mac) != 0
}
