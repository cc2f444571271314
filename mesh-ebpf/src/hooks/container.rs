//! Decides about frames from a task: checks their source, then sends them to a client, a service, another task or the outside.

use core::mem::offset_of;

use mesh_common::access::outcome;
use mesh_common::addr::Mac;
use mesh_common::cache::Dependency;
use mesh_common::counter::Counter;
use mesh_common::drop::DropReason;
use mesh_common::endpoint::Endpoint;
use mesh_common::event::hook;
use mesh_common::flow::{self, state};
use mesh_common::flow_view::ReplyRoute;
use mesh_common::header::{EthHeader, proto, tcp_flag};
use mesh_common::node::{LOOPBACK, NodeConfig, network_flag};
use mesh_common::parse::Bytes as _;
use mesh_common::service::{ServiceKey, service_flag};

use super::neighbour;
use crate::access;
use crate::conntrack::{self, Direction, l4_ports, masquerade};
use crate::context::{Next, PacketContext, Traffic};
use crate::decision::{RejectVia, op, output};
use crate::kernel::maps;
use crate::lb::{self, local_delivery, substitution};
use crate::output::{routing, vxlan};
use crate::packet::{HEADERS_LEN, MARK, Packet as _, TcPacket};
use crate::report::verdict::FROM_TASK;
use crate::slow_path::Hook;

/// The program `container`.
pub(crate) struct Container;

/// The program `outward`, which gets the packets that `container` passes: those that need a SNAT port.
pub(crate) struct Egress;

/// Whom a task's packet is for.
#[derive(Clone, Copy)]
#[repr(u32)]
enum Destination {
    /// The other end of `ctx.flow`: a client of the task's service, or an external peer.
    Flow,
    /// The VIP in `ctx.frontend`.
    Service,
    /// Another task of the network.
    Endpoint,
    /// An external peer, without a flow yet.
    Outside,
}

impl Hook<TcPacket> for Container {
    const ID: u8 = hook::CONTAINER;

    #[inline(always)]
    fn decide(packet: &mut TcPacket, ctx: &mut PacketContext) -> Result<(), DropReason> {
        load_link(packet, ctx)?;
        if neighbour::is_discovery(packet)? {
            ctx.decision.send(output::REDIRECT, packet.ifindex());
            return neighbour::reply(packet, &ctx.link);
        }
        let mut destination = classify(packet, ctx)?;
        if matches!(destination, Destination::Endpoint | Destination::Outside) && substitution::applies(ctx) {
            destination = to_service(ctx);
        }
        match destination {
            Destination::Service | Destination::Endpoint if is_isolated(ctx) => Err(DropReason::NotPublished),
            Destination::Service => {
                (ctx.next, ctx.traffic) = (Next::Balance, Traffic::ToService);
                Ok(())
            }
            Destination::Endpoint => {
                ctx.traffic = Traffic::ToTask;
                access::note_refusal(ctx);
                to_endpoint(packet, ctx)?;
                if ctx.decision.action.output == output::TO_TASK {
                    local_delivery::end_service_flow(packet, &ctx.headers, ctx.decision.action.target);
                }
                Ok(())
            }
            destination => {
                let (is_new, dst) = (matches!(destination, Destination::Outside), &ctx.headers.ip.dst);
                if is_new || ctx.flow.is(state::EGRESS) {
                    ctx.traffic = Traffic::ToOutside;
                    routing::check_egress(&ctx.link, dst)?;
                    if is_new || !masquerade::owns_port(&ctx.headers, &ctx.flow, dst, packet.ifindex()) {
                        return Ok(());
                    }
                } else if ctx.headers.ip.proto == proto::UDP && ctx.flow.is(state::PUBLISHED) && !has_port(ctx) {
                    return Err(DropReason::NotPublished);
                } else {
                    access::note_refusal(ctx);
                }
                along_flow(packet, ctx)
            }
        }
    }
}

impl Hook<TcPacket> for Egress {
    const ID: u8 = hook::EGRESS;
    const BALANCES: bool = false;

    #[inline(always)]
    fn decide(packet: &mut TcPacket, ctx: &mut PacketContext) -> Result<(), DropReason> {
        packet.pull(HEADERS_LEN);
        load_link(packet, ctx)?;
        ctx.flow.orig_port = [0; 2];
        let (Destination::Outside | Destination::Flow) = classify(packet, ctx)? else { return Ok(()) };
        (ctx.traffic, ctx.decision.outcome) = (Traffic::Masqueraded, outcome::CONNECTED);
        let PacketContext { headers, flow, decision, .. } = ctx;
        // RFC 1122 section 3.2.2: no errors about multicast and similar destinations.
        if !headers.ip.dst.is_of_one_host() {
            decision.reject_via = RejectVia::Nowhere;
        }
        masquerade::egress_route(headers, flow)?;
        masquerade::allocate_port(packet, headers, flow, &headers.ip.dst, packet.ifindex())?;
        along_flow(packet, ctx)
    }
}

/// Looks up the sending task, and checks the frame's source MAC.
#[inline(always)]
fn load_link(packet: &TcPacket, ctx: &mut PacketContext) -> Result<(), DropReason> {
    ctx.link = *ctx.lookups.link(packet.ifindex()).ok_or(DropReason::UnknownLink)?;
    ctx.headers.vni = ctx.link.vni;
    ctx.decision.reject_via = RejectVia::Ingress;
    if *packet.at::<Mac>(offset_of!(EthHeader, src))? != ctx.link.mac {
        return Err(DropReason::SpoofedMac);
    }
    // A VLAN tag would end up on the tunnel.
    if packet.is_tagged() { Err(DropReason::UnknownProtocol) } else { Ok(()) }
}

#[inline(always)]
fn is_isolated(ctx: &mut PacketContext) -> bool {
    ctx.lookups.network_flags(ctx.link.vni).is_some_and(|flags| flags & network_flag::ISOLATED != 0)
}

#[inline(always)]
fn classify(packet: &mut TcPacket, ctx: &mut PacketContext) -> Result<Destination, DropReason> {
    ctx.headers.parse(packet, 0)?;
    let resolved = l4_ports::resolve(packet, &mut ctx.headers);
    let (headers, link) = (&ctx.headers, &ctx.link);
    if headers.eth.dst.is_group() {
        return Err(DropReason::GroupTraffic);
    }
    let src = &headers.ip.src;
    if *src != link.addr4 && *src != link.addr6 && *src != link.mac.link_local() || headers.is_third_party_error() {
        return Err(DropReason::SpoofedAddress);
    }
    let config = maps::node_config()?;
    let to_router = headers.eth.dst == Mac::ROUTER;
    if let Err(reason) = resolved {
        return if to_router || reason == DropReason::Truncated { Err(reason) } else { Ok(Destination::Endpoint) };
    }
    let key = headers.key_towards(headers.ip.dst, packet.ifindex());
    if let Some(flow) = conntrack::update(&key, Direction::Reply, headers.transport.tcp_flags) {
        ctx.flow = flow;
        return Ok(Destination::Flow);
    }
    if !to_router {
        return Ok(if is_for_former_task(ctx) { to_service(ctx) } else { Destination::Endpoint });
    }
    // Masqueraded, a task's VXLAN would look like that of a node.
    if config.is_vxlan_port(headers.ip.proto, headers.transport.ports.dst) {
        return Err(DropReason::Nested);
    }
    if !lb::lookup_service(ctx, &ServiceKey::vip(link.vni, headers.ip.dst)) {
        // The router may have answered ARP for the address before a task got it.
        let is_task = maps::neighbour(ctx.link.vni, ctx.headers.ip.dst).is_some_and(|mac| mac != Mac::ROUTER);
        return Ok(if is_task { Destination::Endpoint } else { Destination::Outside });
    }
    Ok(to_service(ctx))
}

#[inline(always)]
fn to_service(ctx: &mut PacketContext) -> Destination {
    ctx.decision.count_arrival(Counter::Vip);
    (ctx.frontend.ingress, ctx.frontend.reply_route) = (state::LOCAL_INGRESS, ReplyRoute::in_network(ctx.link.vni));
    Destination::Service
}

/// Whether the frame is for a VIP, which is looked up, and has the MAC of a task that is gone: the sender's neighbour cache keeps that
/// of the address's former owner.
#[inline(never)]
fn is_for_former_task(ctx: &mut PacketContext) -> bool {
    let vni = ctx.link.vni;
    ctx.lookups.endpoint(vni, ctx.headers.eth.dst).is_none()
        && lb::lookup_service(ctx, &ServiceKey::vip(vni, ctx.headers.ip.dst))
}

/// Whether the published port of `ctx.flow` still leads to the task. A sender of datagrams needs no answers, and would never notice.
#[inline(never)]
fn has_port(ctx: &mut PacketContext) -> bool {
    let PacketContext { flow, link, lookups, decision, .. } = ctx;
    let Ok(config) = maps::node_config() else { return false };
    let key = if flow.is(state::LOCAL_INGRESS) {
        ServiceKey::published(flow.orig_dst, proto::UDP, flow.orig_port)
    } else {
        ServiceKey::forwarded(config.ingress_vni, &flow.orig_dst, proto::UDP, flow.orig_port)
    };
    decision.depends_on(Dependency::service(&key), Dependency::NODE);
    let found = lookups.service(&key).map(|it| (it.slots_at, it.slots, it.stats_id));
    let Some((slots_at, slots, service)) = found else { return false };
    // All slots of a port in host mode have its task.
    if slots != 0 && maps::slot(slots_at).is_some_and(|slot| slot.current == flow.backend) {
        return true;
    }
    // A new backend gets flows before its endpoint names it.
    let number = lookups.endpoint(config.ingress_vni, link.mac).map_or(0, |endpoint| endpoint.backend);
    let backend = maps::backend(if number == 0 { flow.backend } else { number }).filter(|it| it.mac == link.mac);
    backend.is_some_and(|backend| backend.service == 0 || backend.service == service)
}

/// Translates the source as `ctx.flow` says, and sends the packet to the flow's other end.
#[inline(always)]
fn along_flow(packet: &TcPacket, ctx: &mut PacketContext) -> Result<(), DropReason> {
    let PacketContext { headers, flow, link, decision, .. } = ctx;
    let is_hairpin = flow.state & state::PORT_TRANSLATED == state::HAIRPIN;
    if is_hairpin && headers.is_icmp_error() {
        return Err(DropReason::UnsupportedTransport);
    }
    decision.translate(op::SNAT, flow.orig_dst, flow.orig_port);
    decision.count_arrival(Counter::Reply);
    if !flow.is(state::EGRESS) {
        decision.action.ops |= op::COUNT_REPLY;
        decision.action.task_stats = link.stats_id;
    }
    if is_hairpin {
        decision.translate_peer_addr(if headers.ip.src.is_v4() { link.addr4 } else { link.addr6 });
        decision.route_to_task(packet.ifindex(), link.mac);
        return Ok(());
    }
    let mut peer_port = headers.transport.ports.dst;
    if flow.is(state::PORT_TRANSLATED) {
        peer_port = flow::translated_port(peer_port);
        decision.translate_peer_port(peer_port);
    }
    if !flow.is(state::PUBLISHED) {
        return to_endpoint(packet, ctx);
    }
    // The ingress node refuses such clients, but the flow may have come in a forged tunnel.
    if maps::node_config()?.is_vxlan_port(headers.ip.proto, peer_port) {
        return Err(DropReason::Nested);
    }
    to_external(packet, ctx)
}

/// Sends a translated packet to a client of a published port, or to the peer of an egress flow.
#[inline(always)]
fn to_external(packet: &TcPacket, ctx: &mut PacketContext) -> Result<(), DropReason> {
    let PacketContext { headers, flow, decision, .. } = ctx;
    // `has_port` may have named the first.
    decision.depends_on(decision.dependencies[0], Dependency::NODE);
    if flow.is(state::LOCAL_INGRESS) && flow.reply_route().interface() == LOOPBACK {
        decision.send(output::TO_HOST, if flow.is(state::EGRESS) { FROM_TASK } else { MARK });
        return Ok(());
    }
    // On the task's node, where an error can return to it.
    decision.action.ops |= op::HOP;
    if flow.is(state::LOCAL_INGRESS) {
        decision.depends_on(decision.dependencies[0], Dependency::ROUTES);
        return routing::to_peer(
            decision,
            &flow.orig_dst,
            &headers.ip.dst,
            flow.reply_route().interface(),
            flow.is(state::EGRESS),
        );
    }
    // The client's packets come through a tunnel, also with DSR.
    let config = maps::node_config()?;
    select_reply_tunnel(config, ctx);
    let PacketContext { headers, flow, decision, .. } = ctx;
    if flow.is(state::DSR) && decision.mss_node & vxlan::ENCRYPT == 0 {
        decision.depends_on(decision.dependencies[0], Dependency::ROUTES);
        return routing::to_peer(decision, &flow.orig_dst, &headers.ip.dst, 0, false);
    }
    decision.set_mac(Mac::ROUTER);
    vxlan::decide(packet, headers.ip.frame_len(), decision, decision.mss_node, config.ingress_vni)
}

/// Sets `mss_node` to the ingress node of `ctx.flow`, with encryption if its port has it now. For a port that is no longer published,
/// a node that can encrypt assumes so.
#[inline(never)]
fn select_reply_tunnel(config: &NodeConfig, ctx: &mut PacketContext) {
    let PacketContext { headers, flow, decision, lookups, .. } = ctx;
    let key = ServiceKey::forwarded(config.ingress_vni, &flow.orig_dst, headers.ip.proto, flow.orig_port);
    decision.depends_on(Dependency::service(&key), Dependency::NODE);
    let is_encrypted =
        lookups.service(&key).map_or(config.esp != 0, |service| service.flags & service_flag::ENCRYPTED != 0);
    let node = flow.reply_route().node();
    decision.mss_node = if is_encrypted { node | vxlan::ENCRYPT } else { node };
}

/// Sends the frame to the task that has its destination MAC.
#[inline(never)]
fn to_endpoint(packet: &TcPacket, ctx: &mut PacketContext) -> Result<(), DropReason> {
    let PacketContext { headers, decision, lookups, .. } = ctx;
    let (node, ifindex);
    if let Some(endpoint) = lookups.endpoint(headers.vni, headers.eth.dst) {
        (node, ifindex) = (endpoint.node, endpoint.ifindex);
        decision.depends_on(Dependency::task(headers.eth.dst), Dependency::NODE);
    } else {
        // Addresses are reused, and the sender's neighbour cache keeps the MAC of the former owner for half a minute.
        let mac = maps::neighbour(headers.vni, headers.ip.dst).unwrap_or(Mac::ROUTER);
        let Some(endpoint) = maps::endpoint(headers.vni, mac) else {
            // A connection to a task that is gone is reset. A first reply may be for a client that this node has yet to learn of.
            const ACCEPTS: u8 = tcp_flag::SYN | tcp_flag::ACK;
            if !headers.is_tcp() || headers.transport.tcp_flags & ACCEPTS == ACCEPTS {
                decision.reject_via = RejectVia::Nowhere;
            }
            return Err(DropReason::UnknownEndpoint);
        };
        (node, ifindex) = (endpoint.node, endpoint.ifindex);
        decision.set_mac(mac);
    }
    if node == Endpoint::LOCAL {
        decision.send(output::TO_TASK, ifindex);
        decision.count_departure(Counter::Local);
        return Ok(());
    }
    decision.mss_node = node;
    vxlan::decide(packet, headers.ip.frame_len(), decision, node, headers.vni)?;
    decision.count_departure(Counter::Encap);
    Ok(())
}
