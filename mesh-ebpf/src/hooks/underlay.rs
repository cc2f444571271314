//! Decides about frames from an uplink: VXLAN, published ports, and replies to masqueraded flows. All others belong to the host.

use mesh_common::addr::Mac;
use mesh_common::cache::Dependency;
use mesh_common::counter::Counter;
use mesh_common::drop::DropReason;
use mesh_common::event::hook;
use mesh_common::flow::state;
use mesh_common::flow_view::ReplyRoute;
use mesh_common::header::proto;
use mesh_common::node::{NodeConfig, node_flag};
use mesh_common::service::{AclKey, service_flag};

use super::{overlay, pmtu};
use crate::conntrack::{l4_ports, masquerade};
use crate::context::{PacketContext, Traffic};
use crate::decision::{Decision, RejectVia, op};
use crate::gate;
use crate::kernel::maps;
use crate::lb;
use crate::packet::{HEADERS_LEN, Packet};
use crate::slow_path::Hook;

/// The programs `underlay` and `underlay_bulk`.
pub(crate) struct Underlay;

impl<P: Packet> Hook<P> for Underlay {
    const ID: u8 = if P::IS_XDP { hook::UNDERLAY } else { hook::UNDERLAY_BULK };
    const IS_GATED: bool = true;

    #[inline(always)]
    fn decide(packet: &mut P, ctx: &mut PacketContext) -> Result<(), DropReason> {
        let Ok(config) = maps::node_config() else { return Ok(()) };
        // A tagged frame belongs to its VLAN interface, and a malformed one is left to the host's stack.
        if packet.is_tagged() || ctx.headers.parse(packet, 0).is_err() {
            if P::IS_XDP && packet.view::<[u8; 1]>(HEADERS_LEN).is_none() && packet.len() > HEADERS_LEN as u32 {
                ctx.decision.count_arrival(Counter::NotLinear);
            }
            return Ok(());
        }
        if overlay::is_vxlan(packet, config, &ctx.headers) {
            if config.flags & node_flag::SHARED_PORT == 0 || !overlay::is_foreign(packet, config, &ctx.headers) {
                return overlay::decide(packet, config, ctx);
            }
            // The flow cache has looked at the inner packet.
            ctx.decision.set_transient();
        }
        from_outside(packet, config, ctx)
    }
}

#[inline(always)]
fn from_outside<P: Packet>(packet: &mut P, config: &NodeConfig, ctx: &mut PacketContext) -> Result<(), DropReason> {
    // RFC 1122 section 3.2.2: link-layer broadcasts are not answered.
    if l4_ports::resolve(packet, &mut ctx.headers).is_err() || ctx.headers.eth.dst.is_group() {
        if !P::IS_XDP && ctx.headers.ip.fragment {
            ctx.decision.count_arrival(Counter::PiecePassed);
        }
        pass::<P>(ctx, Dependency::NODE);
        return Ok(());
    }
    let headers = &ctx.headers;
    if !P::IS_XDP && headers.is_icmp_error() {
        pmtu::learn(packet, config, headers);
    }
    // Replies first: a service may publish a port of the SNAT range, and its datagrams leave from a published port.
    let port = headers.transport.ports.dst;
    if config.is_snat_port(port) || headers.ip.proto == proto::UDP && maps::is_claimed(port) {
        if P::IS_XDP && headers.is_tcp() {
            pass::<P>(ctx, Dependency::NODE); // to GRO and `underlay_bulk`
            return Ok(());
        }
        // Only the node itself, on `lo`, sends from the address that it sends to.
        if headers.ip.src != headers.ip.dst
            && maps::is_local(headers.ip.dst)
            && masquerade::lookup_reply(packet.context(), headers, &mut ctx.flow, &mut ctx.decision)
        {
            forward(&mut ctx.decision);
            return masquerade::reverse_snat(headers, &ctx.flow, &mut ctx.decision);
        }
    }
    let is_sole = P::IS_XDP && config.flags & node_flag::SOLE_UPLINK != 0;
    let ifindex = if is_sole { config.uplink } else { packet.ifindex() };
    if !lb::lookup_published(ctx, ctx.headers.ip.dst) || !answers_on(ctx, config, ifindex) {
        pass::<P>(ctx, ctx.frontend.dependency);
        return Ok(());
    }
    // A switch floods frames for an address that it has not learnt, and every node serves a floating address.
    if ctx.headers.eth.dst != config.uplink_mac && !is_own_mac(&ctx.headers.eth.dst) {
        ctx.decision.set_transient();
        pass::<P>(ctx, Dependency::NODE);
        return Ok(());
    }
    // Only TC can send to the XFRM interface, and hold a packet.
    if P::IS_XDP
        && (ctx.frontend.has(service_flag::ENCRYPTED | service_flag::HOLDS) || config.flags & node_flag::ESP_PAIRS != 0)
    {
        pass::<P>(ctx, ctx.frontend.dependency);
        return Ok(());
    }
    (ctx.headers.vni, ctx.traffic) = (config.ingress_vni, Traffic::FromClient);
    (ctx.frontend.ingress, ctx.frontend.reply_route) =
        (state::PUBLISHED | state::LOCAL_INGRESS, ReplyRoute::by_interface(ifindex));
    forward(&mut ctx.decision);
    if let Err(reason) = check_client(ctx, config) {
        return if lb::is_host_connection(packet, ctx) { Ok(()) } else { Err(reason) };
    }
    ctx.next = gate::first_step(packet, ctx);
    Ok(())
}

/// The packet enters the cluster here.
#[inline(always)]
fn forward(decision: &mut Decision) {
    decision.reject_via = RejectVia::Ingress;
    decision.action.ops |= op::HOP;
}

/// Leaves the flow to the host until `dependency` changes.
#[inline(always)]
fn pass<P: Packet>(ctx: &mut PacketContext, dependency: Dependency) {
    // Counted once: TC sees what XDP passes.
    if !P::IS_XDP {
        ctx.decision.count_departure(Counter::UnderlayPassed);
    }
    ctx.decision.depends_on(dependency, Dependency::NODE);
}

/// Whether a frame is for another interface of this node. One from a layer-3 device has no address.
#[inline(never)]
fn is_own_mac(mac: &Mac) -> bool {
    *mac == Mac::ZERO || maps::acl_allows(AclKey::OWN_MACS, &mac.link_local())
}

/// Whether the port answers on this interface. If not, the packet may arrive again on a bridge or macvlan above it.
#[inline(always)]
fn answers_on(ctx: &PacketContext, config: &NodeConfig, ifindex: u32) -> bool {
    let dst = &ctx.headers.ip.dst;
    !ctx.frontend.has(service_flag::STRONG_HOST)
        || ifindex == config.uplink && *dst == config.vtep
        || maps::acl_allows(AclKey::INTERFACE | ifindex, dst)
}

#[inline(always)]
fn check_client(ctx: &PacketContext, config: &NodeConfig) -> Result<(), DropReason> {
    if config.flags & node_flag::FIREWALL != 0 && !maps::acl_allows(0, &ctx.headers.ip.src) {
        return Err(DropReason::Banned);
    }
    // The reply to a forged client would be a tunnel from this node, with a payload that the task or the client chooses.
    if config.is_vxlan_port(ctx.headers.ip.proto, ctx.headers.transport.ports.src) {
        return Err(DropReason::Nested);
    }
    lb::check_acl(ctx)
}
