//! Carries out a decision: counters, header rewrites, output. Reads no table but the route of a tunnel.

use mesh_common::addr::Mac;
use mesh_common::counter::Counter;
use mesh_common::drop::DropReason;
use mesh_common::event;
use mesh_common::header::EthAddrs;

use super::vxlan::TunnelRoute;
use super::{hop, mss, nat};
use crate::decision::{Action, Decision, Operands, flag, op, output};
use crate::kernel::maps;
use crate::packet::Packet;
use crate::packet::frame::End;
use crate::packet::headers::Headers;
use crate::report::verdict::Verdict;

/// Counts a frame of `len` bytes.
#[inline(always)]
pub(crate) fn count(action: &Action, len: u32) {
    for counter in action.counters {
        if counter != 0 {
            maps::count_by_index(u32::from(counter) - 1);
        }
    }
    if action.ops & op::COUNT_SERVICE != 0 {
        maps::count_request(action.service_stats, len);
    }
    if action.ops & op::COUNT_TASK != 0 {
        maps::count_request(action.task_stats, len);
    } else if action.ops & op::COUNT_REPLY != 0 {
        maps::count_reply(action.task_stats, len);
    }
}

/// Rewrites the Ethernet addresses.
#[inline(always)]
pub(crate) fn set_macs(eth: &mut EthAddrs, action: &Action, operands: &Operands) {
    if action.ops & op::SET_MAC != 0 {
        eth.dst = operands.mac;
    }
    if action.ops & op::FROM_ROUTER != 0 {
        eth.src = Mac::ROUTER;
    }
}

/// Rewrites the headers of any packet, including fragments and ICMP errors.
#[inline(always)]
pub(crate) fn rewrite<P: Packet>(packet: &mut P, headers: &Headers, decision: &Decision) -> Result<(), DropReason> {
    let action = &decision.action;
    mss::clamp(packet, headers, decision)?;
    if action.ops & op::HOP != 0 {
        hop::lower(packet, headers.ip.dst.is_v4())?;
    }
    if let Some(eth) = packet.view_mut(0) {
        set_macs(eth, action, &decision.operands);
    }
    // XDP sees neither replies nor ICMP errors.
    if action.ops & op::DNAT != 0 {
        translate::<P, true>(packet, headers, decision)
    } else if !P::IS_XDP && action.ops & op::SNAT != 0 {
        translate::<P, false>(packet, headers, decision)
    } else {
        Ok(())
    }
}

#[inline(always)]
const fn end(is_destination: bool) -> End {
    if is_destination { End::Destination } else { End::Source }
}

#[inline(always)]
fn translate<P: Packet, const DNAT: bool>(
    packet: &mut P,
    headers: &Headers,
    decision: &Decision,
) -> Result<(), DropReason> {
    if decision.flags & flag::PEER_PORT != 0 {
        nat::translate_port(packet, &headers.ip, end(!DNAT), u16::from_be_bytes(decision.peer_port))?;
    }
    if !P::IS_XDP && headers.is_icmp_error() {
        // Only an error for a client on the loopback address has both ends translated.
        if DNAT && decision.flags & flag::PEER_ADDR != 0 {
            translate_peer_of_icmp_error(packet, headers, decision)?;
        }
        return translate_icmp_error::<P, DNAT>(packet, headers, decision);
    }
    if decision.flags & flag::PEER_ADDR != 0 {
        translate_peer_addr::<P, DNAT>(packet, headers, decision)?;
    }
    nat::rewrite(packet, &headers.ip, end(DNAT), &decision.action.addr, Some(decision.operands.port))
}

#[inline(never)]
fn translate_icmp_error<P: Packet, const DNAT: bool>(
    packet: &mut P,
    headers: &Headers,
    decision: &Decision,
) -> Result<(), DropReason> {
    maps::count(Counter::ErrorReturned);
    nat::rewrite_error(packet, &headers.ip, end(DNAT), &decision.action.addr, Some(decision.operands.port))
}

/// The kernel finds the client's socket by both addresses of the embedded packet.
#[inline(never)]
fn translate_peer_of_icmp_error<P: Packet>(
    packet: &mut P,
    headers: &Headers,
    decision: &Decision,
) -> Result<(), DropReason> {
    nat::rewrite_error(packet, &headers.ip, End::Source, &decision.peer_addr, None)
}

#[inline(never)]
fn translate_peer_addr<P: Packet, const DNAT: bool>(
    packet: &mut P,
    headers: &Headers,
    decision: &Decision,
) -> Result<(), DropReason> {
    nat::rewrite(packet, &headers.ip, end(!DNAT), &decision.peer_addr, None)
}

/// Sends a frame whose IP header announces `len` bytes.
#[inline(always)]
pub(crate) fn output<P: Packet>(packet: &mut P, decision: &Decision, len: u32, hash: impl FnOnce() -> u32) -> Verdict {
    let action = &decision.action;
    if action.output != output::TUNNEL {
        return verdict::<P>(action);
    }
    match TunnelRoute::of(action, decision.operands.node) {
        Ok(route) => {
            route.encap(packet, action, packet.len_hinted(len), hash()).map_or_else(Verdict::drop, Verdict::redirect)
        }
        Err(reason) => Verdict::drop(reason),
    }
}

/// The verdict of any output but a tunnel.
#[inline(always)]
pub(crate) fn verdict<P: Packet>(action: &Action) -> Verdict {
    match action.output {
        output::TO_TASK if !P::IS_XDP => Verdict::to_task(action.target),
        output::REDIRECT | output::TO_TASK => Verdict::redirect(action.target),
        output::ROUTE if !P::IS_XDP => Verdict::routed(action.target, action.gateway),
        output::TO_HOST if !P::IS_XDP => Verdict::new(event::verdict::TO_HOST, action.target),
        _ => Verdict::PASS,
    }
}
