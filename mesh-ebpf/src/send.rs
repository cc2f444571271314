//! Takes what a task sends: checks that it speaks for itself, and sends it to the task, the service
//! or the client it is for. Reads `ENDPOINTS` and `SERVICES`.

use mesh_common::addr::Mac;
use mesh_common::counter::Counter;
use mesh_common::drop::DropReason;
use mesh_common::endpoint::{Endpoint, Link};
use mesh_common::event::hook;
use mesh_common::flow::{self, FlowKey, state};
use mesh_common::header::{EthAddrs, EthHeader, Ports, proto};
use mesh_common::maglev;
use mesh_common::node::{LOOPBACK, NodeConfig};
use mesh_common::parse::{Bytes as _, ETH_LEN, Ip, Transport};
use mesh_common::service::ServiceKey;

use crate::conntrack::{self, Side};
use crate::dial::Dial;
use crate::local::Origin;
use crate::nat::{self, End};
use crate::packet::{MARK, Packet, TcPacket};
use crate::places::Found;
use crate::refuse::Back;
use crate::verdict::{Packed, Step, Verdict};
use crate::{deliver, maps, masquerade, mss, ports, vxlan};

/// Longest headers looked at: Ethernet, IPv6 and TCP.
const PULL: usize = ETH_LEN + 40 + 20;

/// Is the frame's sender who it says?
#[inline(always)]
pub(crate) fn admit(packet: &mut TcPacket<'_>, link: &Link) -> Result<(), DropReason> {
    packet.pull(PULL);
    let source: Mac = packet.read_or_truncated(core::mem::offset_of!(EthHeader, src))?;
    if source != link.mac {
        return Err(DropReason::SpoofedMac);
    }
    if packet.is_tagged() {
        return Err(DropReason::UnknownProtocol); // the tag would end up on the tunnel
    }
    Ok(())
}

/// Sends the frame where it is meant to go.
#[inline(always)]
pub(crate) fn onward(packet: &mut TcPacket<'_>, dial: &mut Dial) -> Result<Verdict, DropReason> {
    dial.read_headers(packet).outcome()?;
    ports::seek(packet, dial);
    let found = Packed::of_step(examine(packet, dial));
    ports::keep::<TcPacket<'_>>(dial, found);
    match found.step()? {
        // To the outside, and no flow yet, or none that still has its port: `outward` is next in line.
        Step::Outside => Ok(Verdict::Pass),
        Step::Reply if !masquerade::goes_on(dial) => Ok(Verdict::Pass),
        Step::Reply => answer(packet, dial),
        Step::Balance => dial.balance(packet),
        _ => {
            dial.back = Back::Interface(packet.ifindex());
            let outcome = to_endpoint(packet, dial);
            dial.or_refuse(packet, outcome)
        }
    }
}

/// Sends a packet of the flow in `dial.flow`, or tells the task that it is too long for its way.
#[inline(always)]
fn answer(packet: &mut TcPacket<'_>, dial: &mut Dial) -> Result<Verdict, DropReason> {
    if dial.ip.embedded_at != 0 {
        tell(packet, dial).outcome()?;
    } else if dial.flow.state & (state::PUBLISHED | state::LOCAL_INGRESS) == state::PUBLISHED {
        // The client's packets come by a tunnel, whichever way the replies go.
        mss::clamp(packet, dial, dial.flow.reply_to)?;
    }
    match reply(packet, dial).outcome() {
        Err(DropReason::TooBig) => {
            dial.back = Back::Interface(packet.ifindex());
            let outcome = as_sent(packet, dial).outcome();
            dial.or_refuse(packet, outcome)
        }
        other => other,
    }
}

/// Opens a flow to the outside for a frame that [`onward`] passed on, and sends it.
#[inline(always)]
pub(crate) fn outward(packet: &mut TcPacket<'_>) -> Result<Verdict, DropReason> {
    packet.pull(PULL);
    let dial = maps::dial_room()?;
    (dial.vni, dial.hook) = (0, hook::OUTWARD);
    dial.come_from(packet.ifindex())?;
    // What `onward` saw, read again: what lies in the room is not told from program to program.
    dial.read_headers(packet).outcome()?;
    ports::seek(packet, dial);
    // What it opens is kept for later pieces by now.
    let (Step::Outside | Step::Reply) = Packed::of_step(examine(packet, dial)).step()? else {
        return Ok(Verdict::Pass);
    };
    dial.back = Back::Interface(packet.ifindex());
    match masquerade::leave(packet.context(), dial, packet.ifindex()) {
        Ok(()) => reply(packet, dial).outcome(),
        // RFC 1122 section 3.2.2: what names many, or nobody that others know, is not answered.
        Err(reason) if !dial.ip.dst.is_of_one_host() => Err(reason),
        Err(reason) => dial.or_refuse(packet, Err(reason)),
    }
}

/// Says what the packet is whose headers are in `dial`.
#[inline(always)]
fn examine(packet: &mut TcPacket<'_>, dial: &mut Dial) -> Result<Step, DropReason> {
    if dial.eth.dst.is_group() {
        return Err(DropReason::GroupTraffic);
    }
    if dial.ip.src != dial.link.addr4 && dial.ip.src != dial.link.addr6 && dial.ip.src != dial.link.mac.link_local() {
        return Err(DropReason::SpoofedAddress);
    }
    // An error comes from where the packet went that it is about.
    if dial.ip.embedded_at != 0 && dial.teller != dial.ip.src {
        return Err(DropReason::SpoofedAddress);
    }
    let config = maps::node_config()?;
    let to_router = dial.eth.dst == Mac::ROUTER;
    if !ports::read(packet, dial)? {
        // No port leads to a service: another protocol, or a piece that came before the first.
        dial.transport = Transport { ports: Ports { src: [0; 2], dst: [0; 2] }, tcp_flags: 0 };
        return match (to_router, dial.ip.fragment) {
            (false, _) => Ok(Step::Endpoint),
            (true, true) => Err(DropReason::Fragment),
            (true, false) => Err(DropReason::UnsupportedTransport),
        };
    }
    if is_reply(packet, config, dial) {
        return Ok(Step::Reply);
    }
    if !to_router {
        return Ok(Step::Endpoint);
    }
    if dial.ip.proto == proto::UDP && dial.transport.ports.dst == config.vxlan_port {
        // A task that speaks VXLAN to the overlay's own port wants to be taken for a node.
        return Err(DropReason::Nested);
    }
    if !dial.finds(&ServiceKey::vip(dial.link.vni, dial.ip.dst)) {
        // The router answered for the address while it was a VIP, or nobody's: see `to_successor`.
        let is_task = maps::neighbour(dial.link.vni, dial.ip.dst).is_some_and(|mac| mac != Mac::ROUTER);
        return Ok(if is_task { Step::Endpoint } else { Step::Outside });
    }
    maps::count(Counter::Vip);
    // A VIP is dialled in its network.
    dial.reply_to = Origin { bits: state::LOCAL_INGRESS, number: dial.link.vni };
    dial.back = Back::Interface(packet.ifindex());
    Ok(Step::Balance)
}

/// Does the packet answer a flow of a service, or go on with one to the outside? Then the flow is in
/// `dial.flow`.
#[inline(always)]
fn is_reply(packet: &TcPacket<'_>, config: &NodeConfig, dial: &mut Dial) -> bool {
    let Transport { ports, tcp_flags } = dial.transport;
    let key = FlowKey {
        client: dial.ip.dst,
        ifindex: packet.ifindex(),
        client_port: ports.dst,
        backend_port: ports.src,
        proto: dial.ip.proto,
    };
    let Some(flow) = conntrack::find(&key, config.flow_mask, Side::Task, tcp_flags) else { return false };
    dial.flow = flow;
    true
}

/// Gives an ICMP error about a packet to the task the address that was dialled as its source.
///
/// A function of its own in the kernel too: see `verdict`.
#[inline(never)]
fn tell(packet: &mut TcPacket<'_>, dial: &Dial) -> Packed {
    if dial.flow.state & state::PORT_TRANSLATED == state::HAIRPIN {
        return Packed::new(Err(DropReason::UnsupportedTransport)); // it tells itself
    }
    let flow = &dial.flow;
    let told = nat::rewrite_error(packet, &dial.ip, End::Source, &flow.orig_dst, flow.orig_port);
    Packed::new(told.map(|()| Verdict::Pass))
}

/// Gives a reply that was too long for its way the ends it was sent with, since its sender is told what it sent.
///
/// A function of its own in the kernel too: see `verdict`.
#[inline(never)]
fn as_sent(packet: &mut TcPacket<'_>, dial: &Dial) -> Packed {
    let reply = Ip { src: dial.flow.orig_dst, ..dial.ip };
    let undone = nat::rewrite(packet, &reply, End::Source, &dial.ip.src, Some(dial.transport.ports.src));
    if undone.is_ok() && dial.flow.state & state::PORT_TRANSLATED == state::PORT_TRANSLATED {
        let port = u16::from_be_bytes(dial.transport.ports.dst);
        let _same_packet = nat::translate_port(packet, &dial.ip, 1, u32::from(port)).outcome();
    }
    Packed::new(undone.and(Err(DropReason::TooBig)))
}

/// Gives a reply the address that was dialled as its source, and sends it the way its client is.
///
/// A function of its own in the kernel too: see `verdict`.
#[inline(never)]
fn reply(packet: &mut TcPacket<'_>, dial: &mut Dial) -> Packed {
    let flow = dial.flow;
    Packed::new(translate(packet, dial, &flow))
}

#[inline(always)]
fn translate(packet: &mut TcPacket<'_>, dial: &mut Dial, flow: &Found) -> Result<Verdict, DropReason> {
    let ip = &dial.ip;
    if ip.embedded_at == 0 {
        nat::rewrite(packet, ip, End::Source, &flow.orig_dst, Some(flow.orig_port))?;
    }
    maps::count(Counter::Reply);
    // What a task says to the outside is nothing of its service.
    if flow.state & state::EGRESS != state::EGRESS {
        maps::tally_reply(dial.link.stats_id, packet.len());
    }
    if flow.state & state::PORT_TRANSLATED == state::PORT_TRANSLATED {
        let port = u16::from_be_bytes(flow::translated_port(dial.transport.ports.dst));
        nat::translate_port(packet, ip, 1, u32::from(port)).outcome()?;
    } else if flow.state & state::HAIRPIN != 0 {
        let own = if ip.src.is_v4() { dial.link.addr4 } else { dial.link.addr6 };
        nat::rewrite(packet, ip, End::Destination, &own, None)?;
        packet.write(0, &EthAddrs { dst: dial.link.mac, src: Mac::ROUTER })?;
        return Ok(Verdict::Redirect(packet.ifindex()));
    }
    if flow.state & state::PUBLISHED == 0 {
        return to_endpoint(packet, dial);
    }
    if flow.state & state::LOCAL_INGRESS != 0 {
        let dialled_here = flow.state & state::EGRESS == state::LOCAL_INGRESS;
        // What a task sends to this node may be for a published port of it: no mark.
        let mark = if dialled_here { MARK } else { 0 };
        return Ok(if flow.reply_to == LOOPBACK { Verdict::Home(mark) } else { Verdict::Route(flow.reply_to) });
    }
    let config = maps::node_config()?;
    if flow.state & state::DSR != 0 {
        let way = deliver::way_to(&dial.flow.orig_dst, &ip.dst);
        return Ok(Verdict::Route(if way == 0 { config.uplink } else { way }));
    }
    if let Err(reason) = vxlan::check_fit(packet, packet.len(), flow.reply_to, config.ingress_vni) {
        (dial.far, dial.vni) = (flow.reply_to, config.ingress_vni);
        return Err(reason);
    }
    packet.write(0, &Mac::ROUTER)?; // its source is its task: see `admit`
    vxlan::wrap(packet, packet.len(), flow.reply_to, config.ingress_vni, peer_hash(dial)).outcome()
}

/// The hash that both directions of a flow would share if the peer were its client.
#[inline(always)]
fn peer_hash(dial: &Dial) -> u32 {
    let ports = dial.transport.ports;
    maglev::Tuple { client: dial.ip.dst, client_port: ports.dst, port: ports.src, proto: dial.ip.proto }.hash()
}

/// Addresses a frame to the task that has its IP address now. Addresses are given again, and a task's neighbour cache keeps the
/// link-layer address of the former owner for half a minute.
///
/// A function of its own in the kernel too: see `verdict`.
#[inline(never)]
fn to_successor(packet: &mut TcPacket<'_>, dial: &mut Dial) -> Packed {
    let Some(mac) = maps::neighbour(dial.link.vni, dial.ip.dst) else {
        return Packed::new(Err(DropReason::UnknownEndpoint));
    };
    dial.eth.dst = mac;
    Packed::new(packet.write(0, &mac).map(|()| Verdict::Pass))
}

/// Sends the frame to the task of its link-layer address.
#[inline(always)]
fn to_endpoint(packet: &mut TcPacket<'_>, dial: &mut Dial) -> Result<Verdict, DropReason> {
    let endpoint = match dial.recent.endpoint(dial.link.vni, dial.eth.dst) {
        Some(endpoint) => *endpoint,
        None => {
            to_successor(packet, dial).outcome()?;
            *maps::endpoint(dial.link.vni, dial.eth.dst).ok_or(DropReason::UnknownEndpoint)?
        }
    };
    if endpoint.node == Endpoint::LOCAL {
        maps::count(Counter::Local);
        return Ok(Verdict::Redirect(endpoint.ifindex));
    }
    if let Err(reason) = vxlan::check_fit(packet, packet.len(), endpoint.node, dial.link.vni) {
        dial.far = endpoint.node;
        return Err(reason);
    }
    mss::clamp(packet, dial, endpoint.node)?;
    let out = vxlan::wrap(packet, packet.len(), endpoint.node, dial.link.vni, peer_hash(dial)).outcome()?;
    maps::count(Counter::Encap);
    Ok(out)
}
