//! Hands a tunnelled frame to the local task it is for, or to the client outside. Reads `ENDPOINTS`
//! and `SERVICES`.

use mesh_common::addr::Addr;
use mesh_common::counter::Counter;
use mesh_common::drop::DropReason;
use mesh_common::endpoint::Endpoint;
use mesh_common::flow::state;
use mesh_common::node::NodeConfig;
use mesh_common::service::{ServiceKey, service_flag};

use crate::dial::Dial;
use crate::local::Origin;
use crate::packet::{MARK, Packet};
use crate::refuse::Back;
use crate::verdict::{Step, way};
use crate::vxlan::Tunnel;
use crate::{maps, ports};

/// Takes the tunnel off and sends the inner frame, whose headers are in `dial`, into the task's link.
///
/// A frame for a task that is not here is never sent on: two nodes that each believe the other has the task must not play
/// ball with it. Who dials a service by it is refused: the node that was dialled does not know yet that the task is gone.
#[inline(always)]
pub(crate) fn to_task<P: Packet>(
    packet: &mut P,
    tunnel: Tunnel,
    is_ip: bool,
    dial: &mut Dial,
    counter: Counter,
) -> Result<Step, DropReason> {
    if dial.eth.dst.is_group() {
        return Err(DropReason::GroupTraffic);
    }
    let found =
        dial.recent.endpoint(tunnel.vni, dial.eth.dst).filter(|endpoint| endpoint.node == Endpoint::LOCAL).copied();
    if found.is_none() && !is_ip {
        return Err(DropReason::UnknownEndpoint);
    }
    packet.strip(tunnel.outer, &dial.eth)?;
    dial.ip.payload_at -= tunnel.outer;
    dial.reply_to.number = tunnel.node;
    (dial.task.addr, dial.task.backend) = (Addr::ZERO, 0);
    let Some(endpoint) = found else { return Ok(Step::Identify(way::TO_TASK)) };
    maps::count(counter);
    let addr = endpoint.addr_of_family(&dial.ip.dst);
    if !is_ip || dial.ip.dst == addr || dial.ip.dst == dial.eth.dst.link_local() {
        return Ok(Step::Redirect(endpoint.ifindex));
    }
    dial.task.ifindex = endpoint.ifindex;
    dial.task.addr = addr;
    dial.task.backend = endpoint.backend;
    Ok(Step::Identify(way::TO_TASK))
}

/// The packet dials a service, and another node chose the task, which [`to_task`] has found.
#[inline(always)]
pub(crate) fn to_service<P: Packet>(packet: &P, config: &NodeConfig, dial: &mut Dial) -> Result<Step, DropReason> {
    let is_gone = dial.task.addr == Addr::ZERO;
    if !ports::read(packet, dial)? {
        return Err(match (is_gone, dial.ip.fragment) {
            (true, _) => DropReason::UnknownEndpoint,
            (false, true) => DropReason::Fragment,
            (false, false) => DropReason::UnsupportedTransport,
        });
    }
    let published = dial.vni == config.ingress_vni;
    let key = if published {
        ServiceKey::forwarded(dial.vni, &dial.ip.dst, dial.ip.proto, dial.transport.ports.dst)
    } else {
        ServiceKey::vip(dial.vni, dial.ip.dst)
    };
    if !dial.finds(&key) {
        return Err(if is_gone { DropReason::UnknownEndpoint } else { DropReason::UnknownService });
    }
    // A packet that another node handed on comes from a third: the one dialled.
    let sender = dial.reply_to.number;
    let node = if published { dial.recent.vtep(dial.ip.dst).unwrap_or(sender) } else { sender };
    let is_direct = dial.service.flags & service_flag::DSR != 0 && !is_of_a_node(config, dial);
    let direct = if is_direct { state::DSR } else { 0 };
    dial.reply_to = Origin { bits: if published { state::PUBLISHED | direct } else { 0 }, number: node };
    dial.back = Back::Node(node);
    dial.task.mac = dial.eth.dst;
    dial.task.stats_id = maps::backend(dial.task.backend).map_or(0, |backend| backend.stats_id);
    dial.task.port = dial.service.target_port;
    Ok(Step::Accept)
}

/// Does a process of a node dial? Its kernel takes no packet from outside that has an address of its own.
#[inline(always)]
fn is_of_a_node(config: &NodeConfig, dial: &mut Dial) -> bool {
    let client = dial.ip.src;
    client == dial.ip.dst || client == config.snat_addr_for(&client) || dial.recent.vtep(client).is_some()
}

/// Sends a reply of another node's task, whose tunnel is off, to the client by the routing table.
#[inline(always)]
pub(crate) fn to_client<P: Packet>(packet: &P, dial: &mut Dial) -> Result<Step, DropReason> {
    // A later piece says of no port that it is from there; nor could it without the first.
    if !dial.ip.fragment {
        // An error comes from where the packet went that it is about.
        let is_another = dial.ip.embedded_at != 0 && dial.teller != dial.ip.src;
        if is_another || !ports::read(packet, dial)? {
            return Err(DropReason::SpoofedReply);
        }
        let key = ServiceKey::published(dial.ip.src, dial.ip.proto, dial.transport.ports.src);
        dial.recent.service(&key).ok_or(DropReason::SpoofedReply)?;
    }
    maps::count(Counter::ReplyForwarded);
    // Who dials from this node itself has the address dialled.
    let is_own = dial.ip.dst == dial.ip.src;
    if is_own {
        return Ok(Step::Home(MARK));
    }
    let way = way_to(&dial.ip.src, &dial.ip.dst);
    Ok(Step::Route(if way == 0 { packet.ifindex() } else { way }))
}

/// The interface by which this node answers a client from the address dialled; 0 if it has no such route.
///
/// A function of its own in the kernel too: see `verdict`.
#[inline(never)]
pub(crate) fn way_to(orig_dst: &Addr, client: &Addr) -> u32 {
    match maps::leaves_by(*orig_dst) {
        0 => maps::route(*client).map_or(0, |route| route.ifindex),
        way => way,
    }
}
