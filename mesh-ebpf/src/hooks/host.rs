//! Decides about packets on `lo` and on the device of tasks: those to published ports, and replies to them or to tasks. All others pass
//! unchanged.

use mesh_common::counter::Counter;
use mesh_common::drop::DropReason;
use mesh_common::event::hook;
use mesh_common::flow::state;
use mesh_common::flow_view::ReplyRoute;
use mesh_common::node::LOOPBACK;
use mesh_common::parse::ETH_LEN;

use crate::conntrack::{self, Direction, l4_ports, masquerade, sockets};
use crate::context::{Next, PacketContext, Traffic};
use crate::decision::{RejectVia, op, output};
use crate::gate;
use crate::kernel::maps;
use crate::lb;
use crate::packet::{Packet as _, TcPacket};
use crate::slow_path::Hook;

/// The program `host_lend`.
pub(crate) struct HostSnat;

/// The program `host`.
pub(crate) struct Host;

#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
enum Class {
    /// Not for a published port.
    Other,
    /// To a published port, from an address to which a backend cannot reply. `ctx.flow.orig_dst` is the one to use instead.
    NeedsSnat,
    /// To the published port in `ctx.frontend`.
    Request,
    /// A reply in the masqueraded `ctx.flow`.
    Reply,
}

impl Hook<TcPacket> for HostSnat {
    const ID: u8 = hook::HOST_SNAT;
    const BALANCES: bool = false;

    #[inline(always)]
    fn decide(packet: &mut TcPacket, ctx: &mut PacketContext) -> Result<(), DropReason> {
        // A marked packet is for a process, whatever its port.
        if packet.is_marked() || classify(packet, ctx) != Class::NeedsSnat || ctx.headers.is_icmp_error() {
            return Ok(());
        }
        let addr = ctx.flow.orig_dst;
        if !lookup_flow(ctx) {
            // A process that is bound to the loopback address itself keeps its port there.
            if ctx.headers.ip.dst.is_loopback() && sockets::has_loopback_listener(packet.context(), &ctx.headers) {
                return Ok(());
            }
            masquerade::allocate_port(packet, &ctx.headers, &mut ctx.flow, &addr, LOOPBACK)?;
        }
        ctx.decision.translate(op::SNAT, addr, ctx.flow.orig_port);
        ctx.decision.translate_peer_addr(addr);
        Ok(())
    }
}

impl Hook<TcPacket> for Host {
    const ID: u8 = hook::HOST;
    const IS_GATED: bool = true;

    #[inline(always)]
    fn decide(packet: &mut TcPacket, ctx: &mut PacketContext) -> Result<(), DropReason> {
        let class = classify(packet, ctx);
        // Not before that call: the verifier of Linux 6.1 forgets there that it followed only marked packets, and removes the code
        // for the others.
        let is_for_process = packet.take_mark();
        match class {
            Class::Reply => masquerade::reverse_snat(&ctx.headers, &ctx.flow, &mut ctx.decision),
            Class::Request if !is_for_process => {
                ctx.traffic = Traffic::FromClient;
                lb::check_acl(ctx)?;
                ctx.decision.count_arrival(Counter::FromHost);
                ctx.next = if packet.ifindex() == LOOPBACK { Next::Balance } else { gate::first_step(packet, ctx) };
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// The host sends packets of any size on `lo`, and the kernel would drop them at the task's link without a word.
    #[inline(always)]
    fn check(packet: &TcPacket, ctx: &mut PacketContext) -> Result<(), DropReason> {
        let action = &ctx.decision.action;
        if action.output != output::TO_TASK || packet.is_segmented() {
            return Ok(());
        }
        let fits =
            ctx.lookups.link(action.target).is_none_or(|link| packet.len() <= u32::from(link.mtu) + ETH_LEN as u32);
        if fits { Ok(()) } else { Err(DropReason::TooBig) }
    }
}

#[inline(always)]
fn classify(packet: &mut TcPacket, ctx: &mut PacketContext) -> Class {
    if ctx.headers.parse(packet, 0).is_err() || l4_ports::resolve(packet, &mut ctx.headers).is_err() {
        return Class::Other;
    }
    classify_l4(*packet, ctx)
}

#[inline(never)]
fn classify_l4(packet: TcPacket, ctx: &mut PacketContext) -> Class {
    let Ok(config) = maps::node_config() else { return Class::Other };
    let (ip, ports) = (&ctx.headers.ip, ctx.headers.transport.ports);
    if ip.src == ip.dst
        && config.is_snat_port(ports.dst)
        && masquerade::lookup_reply(packet.context(), &ctx.headers, &mut ctx.flow, &mut ctx.decision)
    {
        ctx.decision.reject_via = RejectVia::Host;
        return Class::Reply;
    }
    if ip.dst.is_loopback() && ip.src != ip.dst {
        return Class::Other;
    }
    let addr = if ip.dst.is_loopback() { config.snat_addr_for(&ip.dst) } else { ip.dst };
    if !lb::lookup_published(ctx, addr) {
        return Class::Other;
    }
    ctx.headers.vni = config.ingress_vni;
    (ctx.frontend.ingress, ctx.frontend.reply_route) =
        (state::PUBLISHED | state::LOCAL_INGRESS, ReplyRoute::by_interface(LOOPBACK));
    (ctx.flow.orig_dst, ctx.flow.detail) = (addr, ReplyRoute::by_interface(LOOPBACK).into());
    ctx.decision.reject_via = RejectVia::Host;
    if ctx.headers.ip.src == addr { Class::Request } else { Class::NeedsSnat }
}

/// Looks up the client's masqueraded flow into `ctx.flow`; false if it needs a new port.
#[inline(never)]
fn lookup_flow(ctx: &mut PacketContext) -> bool {
    let PacketContext { headers, flow, .. } = ctx;
    flow.orig_port = [0; 2];
    let key = headers.key_towards(flow.orig_dst, LOOPBACK);
    let Some(found) = conntrack::update(&key, Direction::Reply, headers.transport.tcp_flags) else { return false };
    if found.orig_dst != flow.orig_dst {
        return false;
    }
    *flow = found;
    masquerade::owns_port(headers, flow, &flow.orig_dst, LOOPBACK)
}
