//! The way of a task's packet to the outside: whether it may go there, and by which interface and gateway.
//!
//! The tables hold the kernel's answers to the daemon. The kernel gets the next hop with the packet, and looks nothing up again.

use mesh_common::addr::Addr;
use mesh_common::drop::DropReason;
use mesh_common::endpoint::Link;
use mesh_common::node::node_flag;
use mesh_common::parse::ETH_LEN;
use mesh_common::route::{local_flag, scope};
use mesh_common::service::AclKey;

use super::segmentation;
use crate::decision::{Action, Decision, RejectVia, output};
use crate::kernel::maps;
use crate::packet::Packet;

/// Checks a destination against the rules of the node and of the task.
#[inline(never)]
pub(crate) fn check_egress(link: &Link, dst: &Addr) -> Result<(), DropReason> {
    let has_rules = maps::node_config()?.flags & node_flag::EGRESS_RULES != 0;
    let of_node = if has_rules { maps::acl_value(AclKey::EGRESS, dst) } else { 0 };
    let of_task = if link.egress_acl == 0 { 0 } else { maps::acl_value(link.egress_acl.into(), dst) };
    if of_node.max(of_task) & 1 != 0 && dst.is_of_one_host() { Err(DropReason::EgressBanned) } else { Ok(()) }
}

/// Decides to route a packet from an address of a node. Unless a rule names that address, it leaves by `preferred` if that has a route
/// to the peer; else as the host's own would. An egress flow follows its source address to another interface, as when a VPN's device is made anew.
/// So does the reply to a neighbour on the link of that address: a macvlan's frames arrive at the card below it.
#[inline(never)]
pub(crate) fn to_peer(
    decision: &mut Decision,
    source: &Addr,
    peer: &Addr,
    preferred: u32,
    is_egress: bool,
) -> Result<(), DropReason> {
    let local = maps::local_flags(source).unwrap_or(0);
    let preferred = if preferred == 0 { local & local_flag::INTERFACE } else { preferred };
    let has_rule = local & local_flag::OWN_ROUTES != 0;
    let mut route = if has_rule { maps::scoped_route(scope::source(source), peer) } else { maps::route(peer) };
    let is_best = route
        .is_some_and(|it| it.ifindex == preferred || (is_egress || it.gateway == 0) && it.source.addr() == *source);
    if !has_rule && !is_best && preferred != 0 {
        route = maps::scoped_route(preferred, peer).filter(|other| other.ifindex != 0).or(route);
    }
    let Some(route) = route.filter(|route| route.ifindex != 0) else {
        // The route may be back before the connection times out.
        decision.reject_via = RejectVia::Nowhere;
        return Err(DropReason::NoRoute);
    };
    decision.send(output::ROUTE, route.ifindex);
    (decision.action.gateway, decision.action.port_or_mtu) = (route.gateway, route.mtu.to_be_bytes());
    Ok(())
}

/// Whether a routed frame of `len` bytes is too long for its interface, where the kernel would drop it and tell no one. Merged segments
/// pass: TCP repeats the first of them alone.
#[inline(always)]
pub(crate) fn is_too_big<P: Packet>(packet: &P, action: &Action, len: u32) -> bool {
    let mtu = || u32::from(u16::from_be_bytes(action.port_or_mtu));
    !P::IS_XDP && action.output == output::ROUTE && len > mtu() + ETH_LEN as u32 && !segmentation::fits(packet, mtu())
}
