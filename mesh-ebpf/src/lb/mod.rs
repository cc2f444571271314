//! Load balancing: decides which backend gets a packet to a service.
//!
//! A packet to a remote backend travels in VXLAN with its original destination; the inner destination MAC names the task. Only the
//! backend's node translates it.
#![expect(unsafe_code, reason = "global functions, which the verifier checks once and not at each call")]

mod avoidance;
pub(crate) mod backend_selector;
pub(crate) mod flood;
pub(crate) mod local_delivery;
pub(crate) mod persistence;
pub(crate) mod responses;
pub(crate) mod sleep;
pub(crate) mod substitution;

use mesh_common::addr::{Addr, Mac};
use mesh_common::cache::Dependency;
use mesh_common::counter::Counter;
use mesh_common::drop::DropReason;
use mesh_common::endpoint::Endpoint;
use mesh_common::flow::state;
use mesh_common::maglev;
use mesh_common::service::{ServiceKey, Slot, SlotRange, service_flag};

use self::backend_selector::{Basis, Scope, Selection};
use crate::conntrack::sockets;
use crate::context::{Frontend, Next, PacketContext, Task};
use crate::decision::{flag, op};
use crate::kernel::{bpf, maps};
use crate::output::vxlan;
use crate::packet::Packet;
use crate::packet::headers::Headers;

/// Looks up a service into `ctx.frontend`.
#[inline(always)]
pub(crate) fn lookup_service(ctx: &mut PacketContext, key: &ServiceKey) -> bool {
    ctx.frontend.look_up(&mut ctx.lookups, key)
}

/// Looks up the packet's destination port among those published on `addr`.
#[inline(always)]
pub(crate) fn lookup_published(ctx: &mut PacketContext, addr: Addr) -> bool {
    let headers = &ctx.headers;
    headers.has_ports()
        && lookup_service(ctx, &ServiceKey::published(addr, headers.ip.proto, headers.transport.ports.dst))
}

/// Checks the client against the ACL of a published port.
#[inline(always)]
pub(crate) fn check_acl(ctx: &PacketContext) -> Result<(), DropReason> {
    let acl = ctx.frontend.service.acl;
    if acl == 0 || maps::acl_allows(acl.into(), &ctx.headers.ip.src) { Ok(()) } else { Err(DropReason::NotAdmitted) }
}

/// Whether the packet belongs to a connection of a host process. Publishing a port does not cut these.
#[inline(always)]
pub(crate) fn is_host_connection<P: Packet>(packet: &P, ctx: &PacketContext) -> bool {
    let headers = &ctx.headers;
    ctx.frontend.is_published()
        && headers.is_tcp()
        && !headers.is_syn()
        && sockets::has_connection(packet.context(), headers)
}

/// Selects the backend of a packet that enters the cluster at this node.
#[inline(always)]
pub(crate) fn balance<P: Packet>(packet: &P, ctx: &mut PacketContext) -> Result<(), DropReason> {
    persistence::prefetch(&ctx.headers, &ctx.frontend);
    ctx.decision.action.ops |= op::COUNT_SERVICE;
    ctx.decision.action.service_stats = ctx.frontend.service.stats_id;
    // XDP has left such packets to TC, and its verification on Linux 6.1 has no room for the branch.
    if !P::IS_XDP && ctx.frontend.has(service_flag::HOLDS) && ctx.headers.has_ports() && !ctx.headers.is_midstream() {
        return Err(DropReason::Asleep);
    }
    let no_slot = (!P::IS_XDP && ctx.frontend.has(service_flag::ENDED)).then_some((0, Slot::ZERO));
    let Some((index, slot)) = slot(ctx, ctx.frontend.service.ingress_slots()).or(no_slot) else {
        return if is_host_connection(packet, ctx) { Ok(()) } else { Err(DropReason::NoBackend) };
    };
    // Lets the address escape, as in `PacketContext::call`.
    bpf::reload(ctx);
    let selection = Selection(select_backend(slot.current));
    if selection.is(Basis::Slot) {
        if is_host_connection(packet, ctx) {
            return Ok(());
        }
        ctx.frontend.dependency = Dependency::slot(index);
    }
    if selection.is(Basis::New) || selection.is(Basis::Slot) && ctx.frontend.has(service_flag::STATEFUL) {
        ctx.decision.set_transient();
    }
    // An affinity lasts from the client's last packet.
    if ctx.frontend.has(service_flag::CLIENT_AFFINITY) {
        ctx.decision.flags |= flag::EVERY_TICK;
    }
    let is_current = selection.backend() == slot.current;
    match send_to(packet, ctx, selection, Endpoint::LOCAL) {
        // The service has other backends, but that of this connection is gone.
        Err(DropReason::NoBackend) if !is_current => Err(DropReason::UnknownFlow),
        other => other,
    }
}

/// Delivers a packet to `ctx.task`, which the ingress node selected.
#[inline(always)]
pub(crate) fn accept(ctx: &mut PacketContext) -> Result<(), DropReason> {
    if ctx.frontend.ingress & state::DSR == 0 {
        ctx.decision.mss_node = ctx.frontend.tunnel_to(ctx.frontend.reply_route.node());
    }
    deliver(ctx, Selection::new(ctx.task.backend, Basis::Slot))
}

/// Tracks the packet's flow to `ctx.task`, and decides its delivery.
#[inline(always)]
pub(crate) fn track(ctx: &mut PacketContext) -> Result<(), DropReason> {
    ctx.call(track_flow)
}

#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn track_flow() -> u32 {
    PacketContext::run(
        #[inline(always)]
        |PacketContext { headers, frontend, task, decision, .. }| {
            local_delivery::track(headers, frontend, task, decision)?;
            local_delivery::deliver(headers, frontend, task, decision)
        },
    )
}

/// The same with the client's port translated.
#[inline(always)]
pub(crate) fn track_translated(ctx: &mut PacketContext) -> Result<(), DropReason> {
    // Two functions, whose stacks do not add up.
    ctx.call(track_translated_flow)?;
    ctx.call(record_translated_flow)
}

#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn track_translated_flow() -> u32 {
    PacketContext::run(
        #[inline(always)]
        |ctx| local_delivery::deliver_translated(&ctx.headers, &ctx.frontend, &ctx.task, &mut ctx.decision),
    )
}

#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn record_translated_flow() -> u32 {
    PacketContext::run(
        #[inline(always)]
        |ctx| {
            persistence::record_translated(&ctx.headers, &ctx.frontend, ctx.task.backend);
            Ok(())
        },
    )
}

/// The flow's Maglev slot, which is the same on every node, and its index in `SLOTS`.
#[inline(always)]
fn slot(ctx: &PacketContext, slots: SlotRange) -> Option<(u32, Slot)> {
    if slots.len == 0 {
        return None;
    }
    let tuple = ctx.headers.tuple();
    let hash = if ctx.frontend.has(service_flag::CLIENT_AFFINITY) { tuple.client_hash() } else { tuple.hash() };
    let index = slots.at + maglev::slot(hash, slots.len);
    Some((index, maps::slot(index)?))
}

/// The number in the [`Selection`] of [`select`].
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn select_backend(slot: u32) -> u32 {
    let Some(ctx) = PacketContext::current() else { return 0 };
    let may_avoid = ctx.frontend.has(service_flag::ADAPTIVE) && ctx.headers.is_syn();
    select(&ctx.headers, &ctx.frontend, if may_avoid { avoidance::avoid_backend(slot) } else { slot }).0
}

/// The backend that the connection got under the policy of its time, or else one by the current policy.
#[inline(always)]
fn select(headers: &Headers, frontend: &Frontend, slot: u32) -> Selection {
    let is_per_flow = frontend.has(service_flag::ROUND_ROBIN | service_flag::LEAST_CONNECTIONS);
    let mut selection = Selection::new(slot, Basis::Slot);
    if frontend.has(service_flag::STATEFUL) {
        selection =
            backend_selector::select(headers, frontend, slot, if is_per_flow { Scope::Flow } else { Scope::Client });
    }
    if !headers.is_tcp() {
        return selection;
    }
    if is_per_flow && !selection.is(Basis::Slot) {
        if selection.is(Basis::New) {
            persistence::remove_earlier(headers, frontend, selection.backend());
        }
        return selection;
    }
    selection = persistence::select(headers, frontend, selection.backend());
    if selection.is(Basis::Slot) && frontend.has(service_flag::FORMER_TARGET) {
        let backend = backend_by_former_target();
        if backend != 0 {
            return Selection::new(backend, Basis::Recorded);
        }
    }
    if is_per_flow || !selection.is(Basis::Slot) {
        return selection;
    }
    backend_selector::select(headers, frontend, selection.backend(), Scope::Flow)
}

/// The backend of a connection that was recorded before its target port changed; 0 if there is none.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn backend_by_former_target() -> u32 {
    let Some(PacketContext { headers, frontend, .. }) = PacketContext::current() else { return 0 };
    persistence::recorded_backend(headers, frontend, frontend.former_target(headers, &Mac::ZERO).to_ne_bytes())
}

/// Hands a segment that `ctx.task` does not know to the next backend that may have its connection.
#[inline(never)]
pub(crate) fn try_next_backend<P: Packet>(packet: &P, ctx: &mut PacketContext) -> Result<(), DropReason> {
    ctx.call(find_next_backend)?;
    let relay = if P::IS_XDP { Endpoint::LOCAL } else { ctx.frontend.relay };
    send_to(packet, ctx, Selection::new(ctx.task.backend, Basis::Slot), relay)
}

/// Writes it to `ctx.task.backend`. The order is the slot's current backend, its previous one, and the flow's second one.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn find_next_backend() -> u32 {
    PacketContext::run(
        #[inline(always)]
        |ctx| {
            let ingress_node = find_ingress_node(ctx);
            let Frontend { service, ingress, .. } = &ctx.frontend;
            let slots =
                if ingress & state::LOCAL_INGRESS != 0 { service.ingress_slots() } else { service.cluster_slots() };
            let (_, Slot { current, previous }) = slot(ctx, slots).ok_or(DropReason::NoBackend)?;
            // The ingress node has looked for the connection itself, and its rejection could not return through this node.
            let may_have_it =
                |number| maps::backend(number).is_some_and(|it| it.node == Endpoint::LOCAL || it.node != ingress_node);
            let asked = ctx.task.backend;
            let mut next = if asked == current && may_have_it(previous) { previous } else { 0 };
            if next == 0 && (asked == current || asked == previous) && ctx.frontend.has(service_flag::ADAPTIVE) {
                next = Some(avoidance::other_backend(current, 0))
                    .filter(|it| *it != previous && may_have_it(*it))
                    .unwrap_or(0);
                // Nodes whose slots differ could hand it round for ever.
                ctx.decision.action.ops |= op::HOP;
            }
            if next == 0 {
                ctx.decision.action.ops &= !op::HOP;
                return Err(DropReason::UnknownFlow);
            }
            maps::count(Counter::HandedOn);
            ctx.decision.set_transient();
            ctx.task.backend = next;
            Ok(())
        },
    )
}

/// The node at which the packet has entered the cluster. Notes how a rejection, and the packet itself, must travel for that.
#[inline(always)]
fn find_ingress_node(ctx: &mut PacketContext) -> u32 {
    let PacketContext { headers, frontend, decision, lookups, .. } = ctx;
    frontend.relay = Endpoint::LOCAL;
    if frontend.ingress & state::LOCAL_INGRESS != 0 {
        return Endpoint::LOCAL;
    }
    if frontend.is_published() {
        // A floating address does not tell a third node where its replies must go.
        if lookups.vtep(headers.ip.dst).is_none() {
            frontend.relay = frontend.reply_route.node();
        }
        return frontend.reply_route.node();
    }
    let client = lookups.endpoint(headers.vni, headers.eth.src).map_or(Endpoint::LOCAL, |client| client.node);
    if client != Endpoint::LOCAL {
        decision.reject_node = client;
    }
    client
}

/// Forwards a segment of a client of this node, which [`try_next_backend`] has sent back for a task of a third node. None for any other.
#[inline(never)]
pub(crate) fn relay<P: Packet>(packet: &P, ctx: &mut PacketContext) -> Option<Result<(), DropReason>> {
    let PacketContext { headers, frontend, decision, lookups, .. } = ctx;
    let node = lookups.endpoint(headers.vni, headers.eth.dst)?.node;
    if node == Endpoint::LOCAL || !headers.is_midstream() || !maps::is_local(headers.ip.dst) {
        return None;
    }
    decision.count_departure(Counter::Forwarded);
    Some(vxlan::decide(packet, headers.ip.frame_len(), decision, frontend.tunnel_to(node), headers.vni))
}

/// A packet for a remote backend goes by way of the node `relay`, unless that is this one.
#[inline(always)]
fn send_to<P: Packet>(packet: &P, ctx: &mut PacketContext, selection: Selection, relay: u32) -> Result<(), DropReason> {
    ctx.next = Next::Apply;
    let backend = maps::backend(selection.backend()).ok_or(DropReason::NoBackend)?;
    if backend.node == Endpoint::LOCAL {
        ctx.task = Task {
            ifindex: backend.ifindex,
            mac: backend.mac,
            addr: backend.addr_of_family(&ctx.headers.ip.dst),
            backend: selection.backend(),
            stats_id: backend.stats_id,
            port: [0; 2],
        };
        return deliver(ctx, selection);
    }
    let PacketContext { headers, frontend, decision, .. } = ctx;
    decision.set_mac(backend.mac);
    decision.depends_on(frontend.dependency, Dependency::task(backend.mac));
    // A client of a VIP stays the source, so that a rejection finds its way back.
    if frontend.is_published() {
        decision.action.ops |= op::FROM_ROUTER;
    }
    let node = if relay == Endpoint::LOCAL { backend.node } else { relay };
    vxlan::decide(packet, headers.ip.frame_len(), decision, frontend.tunnel_to(node), headers.vni)?;
    decision.count_departure(Counter::Forwarded);
    Ok(())
}

#[inline(always)]
fn deliver(ctx: &mut PacketContext, selection: Selection) -> Result<(), DropReason> {
    let PacketContext { headers, frontend, task, decision, .. } = ctx;
    if task.addr == Addr::ZERO {
        return Err(DropReason::NoBackend);
    }
    task.port = match frontend.former_target(headers, &task.mac) {
        0 => frontend.service.port_for(headers.transport.ports.dst),
        former => former.to_ne_bytes(),
    };
    if !selection.is(Basis::Tracked) {
        ctx.next = Next::Track;
        return Ok(());
    }
    local_delivery::deliver(headers, frontend, task, decision)
}
