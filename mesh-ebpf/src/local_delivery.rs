//! Tracks the flow of a packet to a local backend, and decides its destination NAT.
//!
//! A backend sees only the client's address and port. Two flows from one client port to two frontends would look the same to it, so
//! the second gets another port ([`flow::translated_port`]).

use mesh_common::cache::Dependency;
use mesh_common::counter::Counter;
use mesh_common::drop::DropReason;
use mesh_common::flow::{self, Flow, FlowKey, state};

use crate::bpf::{self, tick};
use crate::conntrack::{self, Direction};
use crate::context::{Frontend, Task};
use crate::decision::{Decision, op};
use crate::flow_set::{FlowEntry, FlowSetRef};
use crate::headers::Headers;
use crate::maps;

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
        } else if !headers.is_syn() {
            refresh(&set, way, &flow, headers, frontend);
            return Ok(());
        }
    }
    if headers.is_midstream() {
        return Err(DropReason::UnknownFlow);
    }
    decision.set_transient();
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
#[inline(never)]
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
        reply_to: frontend.reply_to,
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
    set.set_reply_to(way, frontend.reply_to);
    set.touch(way, bits, now);
    if placed != flow.state || frontend.reply_to != flow.reply_to {
        conntrack::invalidate(set.peek(way));
    }
}
