//! Tracks the flow of a packet to a local backend, and decides its destination NAT.
//!
//! A backend sees only the client's address and port. Two flows from one client port to two frontends would look the same to it, so
//! the second gets another port ([`flow::translated_port`]).

use mesh_common::access::outcome;
use mesh_common::cache::Dependency;
use mesh_common::counter::Counter;
use mesh_common::drop::DropReason;
use mesh_common::flow::{self, Flow, FlowKey, state};
use mesh_common::header::{Ports, proto, tcp_flag};
use mesh_common::parse::{self, Transport};

use crate::cache;
use crate::conntrack::flow_set::{FlowEntry, FlowSetRef};
use crate::conntrack::{self, Direction};
use crate::context::{Frontend, PacketContext, Task};
use crate::decision::{Decision, op};
use crate::kernel::bpf::{self, tick};
use crate::kernel::maps;
use crate::packet::Packet;
use crate::packet::headers::Headers;

const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

/// Refreshes or creates the packet's flow.
///
/// # Errors
/// `UnknownFlow` for the middle of an unknown connection, `PortTaken` if the client's port has a live flow to the task through another
/// frontend. After either, [`deliver_translated`] may succeed.
#[inline(always)]
pub(crate) fn track(
    headers: &Headers,
    frontend: &Frontend,
    task: &Task,
    decision: &mut Decision,
) -> Result<(), DropReason> {
    let (set, way) = conntrack::locate(&key(headers, frontend, task)).ok_or(DropReason::NotConfigured)?;
    if let Some(flow) = set.read(way) {
        if !flow.has_destination_of(headers) || flow.is(state::PORT_TRANSLATED) {
            let is_in_use = if frontend.is_published() {
                flow::is_live(flow.state, flow.last_seen, tick())
            } else {
                headers.is_syn() && flow::blocks_port_reuse(flow.state, flow.last_seen, tick())
            };
            if is_in_use {
                return Err(DropReason::PortTaken);
            }
        } else if !headers.is_syn() && !flow.is(state::EGRESS) {
            // An egress flow from the published port gets here only once it has ended, and is replaced.
            refresh(&set, way, &flow, headers, frontend);
            return Ok(());
        }
    }
    if headers.is_midstream() {
        return Err(DropReason::UnknownFlow);
    }
    decision.set_transient();
    if frontend.is_published() {
        decision.outcome = outcome::CONNECTED;
    }
    if !headers.is_tcp() && !frontend.is_published() {
        invalidate_direct(headers, task);
    }
    create(
        frontend,
        task,
        set,
        way,
        #[inline(always)]
        || {
            let hairpin = if frontend.is_hairpin(headers, &task.addr) { state::HAIRPIN } else { 0 };
            Flow { state: frontend.ingress | hairpin, ..new_flow(headers, frontend, task) }
        },
    )
}

/// [`track`] and [`deliver`] with the client's port translated.
#[inline(always)]
pub(crate) fn deliver_translated(
    headers: &Headers,
    frontend: &Frontend,
    task: &Task,
    decision: &mut Decision,
) -> Result<(), DropReason> {
    let reason = if headers.is_midstream() { DropReason::UnknownFlow } else { DropReason::PortTaken };
    let client_port = flow::translated_port(headers.transport.ports.src);
    // Backends may trust privileged ports.
    if !frontend.is_published() || u16::from_be_bytes(client_port) < FIRST_UNPRIVILEGED_PORT {
        return Err(reason);
    }
    let (set, way) = conntrack::locate(&FlowKey { client_port, ..key(headers, frontend, task) }).ok_or(reason)?;
    'tracked: {
        if let Some(flow) = set.read(way) {
            let is_same = flow.has_destination_of(headers) && flow.is(state::PORT_TRANSLATED);
            if is_same && !headers.is_syn() {
                refresh(&set, way, &flow, headers, frontend);
                break 'tracked;
            }
            if !is_same && headers.is_tcp() && flow::is_live(flow.state, flow.last_seen, tick()) {
                return Err(reason);
            }
        }
        if headers.is_midstream() {
            return Err(reason);
        }
        decision.outcome = outcome::CONNECTED;
        let state = frontend.ingress | state::PORT_TRANSLATED;
        create(
            frontend,
            task,
            set,
            way,
            #[inline(always)]
            || Flow { client_port, state, ..new_flow(headers, frontend, task) },
        )?;
    }
    decision.translate_peer_port(client_port);
    deliver(headers, frontend, task, decision)
}

/// Decides to send a tracked packet to the task.
#[inline(always)]
pub(crate) fn deliver(
    headers: &Headers,
    frontend: &Frontend,
    task: &Task,
    decision: &mut Decision,
) -> Result<(), DropReason> {
    // Hairpin (RFC 4787 section 6): the VIP becomes the source. A host drops packets from its own address.
    if frontend.is_hairpin(headers, &task.addr) {
        if headers.is_icmp_error() {
            return Err(DropReason::UnsupportedTransport);
        }
        decision.translate_peer_addr(headers.ip.dst);
    }
    decision.translate(op::DNAT, task.addr, task.port);
    decision.route_to_task(task.ifindex, task.mac);
    decision.count_departure(Counter::Local);
    decision.depends_on(frontend.dependency, Dependency::task(task.mac));
    if !headers.is_icmp_error() {
        decision.action.ops |= op::COUNT_TASK;
        decision.action.task_stats = task.stats_id;
    }
    Ok(())
}

/// For a packet that goes to a local task's own address: ends a VIP's flow with its ports, which would translate the replies.
#[inline(always)]
pub(crate) fn end_service_flow<P: Packet>(packet: &P, headers: &Headers, ifindex: u32) {
    if let Ok(Some(Transport { ports, tcp_flags })) = parse::transport(packet, &headers.ip)
        && (headers.ip.proto == proto::UDP || tcp_flags & (tcp_flag::SYN | tcp_flag::ACK) == tcp_flag::SYN)
    {
        end_flow(ifindex, u16::from_ne_bytes(ports.src).into(), u16::from_ne_bytes(ports.dst).into());
    }
}

/// Sends the client's next datagram for the task's own address to the slow path, and so to [`end_service_flow`].
#[inline(never)]
fn invalidate_direct(headers: &Headers, task: &Task) {
    let ports = Ports { src: headers.transport.ports.src, dst: task.port };
    cache::invalidate(&headers.ip.src, ports);
    cache::invalidate(&task.addr, ports);
}

/// Returns 1 if it has removed one. An open connection stays, however idle it is.
#[inline(never)]
#[unsafe(no_mangle)]
#[expect(unsafe_code, reason = "a global function, which the verifier checks once and not at each call")]
extern "C" fn end_flow(ifindex: u32, client_port: u32, backend_port: u32) -> u32 {
    let Some(PacketContext { headers, .. }) = PacketContext::current() else { return 0 };
    let (client_port, backend_port) = ((client_port as u16).to_ne_bytes(), (backend_port as u16).to_ne_bytes());
    let key = FlowKey { client: headers.ip.src, ifindex, client_port, backend_port, proto: headers.ip.proto };
    let Some((set, way)) = conntrack::locate(&key) else { return 0 };
    let Some(flow) = set.read(way) else { return 0 };
    let is_open = headers.is_tcp() && flow.is(state::SEEN_REPLY) && !flow::is_closed(flow.state);
    if is_open || flow.is(state::PUBLISHED) || headers.is_icmp_error() {
        return 0;
    }
    conntrack::remove(&set, way);
    1
}

/// The key by which the task's replies find the flow.
#[inline(always)]
fn key(headers: &Headers, frontend: &Frontend, task: &Task) -> FlowKey {
    let (ip, ports) = (&headers.ip, &headers.transport.ports);
    FlowKey {
        client: if frontend.is_hairpin(headers, &task.addr) { ip.dst } else { ip.src },
        ifindex: task.ifindex,
        client_port: ports.src,
        backend_port: task.port,
        proto: ip.proto,
    }
}

#[inline(always)]
fn new_flow(headers: &Headers, frontend: &Frontend, task: &Task) -> Flow {
    Flow {
        orig_dst: headers.ip.dst,
        orig_port: headers.transport.ports.dst,
        detail: frontend.reply_route.into(),
        backend: task.backend,
        ..conntrack::new_flow(&key(headers, frontend, task))
    }
}

#[inline(always)]
fn create(
    frontend: &Frontend,
    task: &Task,
    set: FlowSetRef,
    way: usize,
    flow: impl FnOnce() -> Flow,
) -> Result<(), DropReason> {
    let service = &frontend.service;
    if service.new_flow_limit != 0 && maps::is_rate_limited(service.slots_at, service.new_flow_limit, bpf::second()) {
        return Err(DropReason::OverBudget);
    }
    maps::count_new_flow(service.stats_id);
    maps::count_new_flow(task.stats_id);
    if conntrack::insert(set, way, flow) {
        maps::count(Counter::FlowNew);
    }
    Ok(())
}

/// Records a client's packet. If the frontend's address has moved to another node, replies follow within a tick.
#[inline(always)]
fn refresh(set: &FlowSetRef, way: usize, flow: &FlowEntry, headers: &Headers, frontend: &Frontend) {
    let placed = flow.state & !(state::LOCAL_INGRESS | state::DSR) | frontend.ingress;
    let (bits, now) = (placed | conntrack::state_bits(Direction::Original, headers.transport.tcp_flags), tick());
    if bits == flow.state && now == flow.last_seen {
        return;
    }
    set.set_detail(way, frontend.reply_route.into());
    set.touch(way, bits, now);
    if placed != flow.state || frontend.reply_route != flow.reply_route() {
        conntrack::invalidate(set.peek(way));
    }
}
