//! Lends flows a port of this node: those of tasks to the outside, which have the node's address
//! there, and those of the node's own processes to a service, where theirs is known to nobody else.
//!
//! Such a flow stands in `FLOWS` twice: as its owner sends it, which finds the port lent, and as the
//! other end answers it, which finds the owner. The second has interface 0. A port is lent once for
//! each other end, so there are as many flows as ports to each. A UDP socket has one port for all its peers
//! (RFC 4787 REQ-1), which a third entry remembers.

use core::ffi::c_void;

use mesh_common::addr::{Addr, Mac};
use mesh_common::counter::Counter;
use mesh_common::drop::DropReason;
use mesh_common::flow::{self, Flow, FlowKey, state};
use mesh_common::header::{EthAddrs, proto, tcp_flag};
use mesh_common::node::{LOOPBACK, NodeConfig};
use mesh_common::route::{Route, route_flag};

use crate::conntrack::{self, Side};
use crate::dial::Dial;
use crate::local;
use crate::nat::{self, End};
use crate::packet::{self, Packet};
use crate::places::Found;
use crate::verdict::{Packed, Step, Verdict};
use crate::{maps, sockets};

/// How many ports are looked at for one packet. One that finds none is refused; the next looks at others.
const TRIES: usize = 8;

/// Opens a flow of a task to the outside, or to this node; `dial.flow` is what `send` makes of it.
#[inline(always)]
pub(crate) fn leave(packet: *mut c_void, dial: &mut Dial, ifindex: u32) -> Result<(), DropReason> {
    way_out(dial).step()?;
    let peer = dial.ip.dst;
    lend(packet, dial, &peer, ifindex)
}

/// The address and the interface by which a task's flow leaves, into `dial.flow`.
///
/// A function of its own in the kernel too: see `verdict`.
#[inline(never)]
fn way_out(dial: &mut Dial) -> Packed {
    Packed::of_step(find_way(dial))
}

#[inline(always)]
fn find_way(dial: &mut Dial) -> Result<Step, DropReason> {
    if maps::is_internal(dial.link.vni) {
        return Err(DropReason::Internal);
    }
    if !dial.ip.dst.is_of_one_host() {
        return Err(DropReason::NoRoute);
    }
    if maps::is_local(dial.ip.dst) {
        // As a host does that talks to itself: from the address that it talks to.
        (dial.flow.orig_dst, dial.flow.reply_to) = (dial.ip.dst, LOOPBACK);
        return Ok(Step::Pass);
    }
    let route = maps::route(dial.ip.dst).ok_or(DropReason::NoRoute)?;
    if route.flags & route_flag::OVERLAY != 0 {
        return Err(DropReason::OtherNetwork);
    }
    if route.ifindex == 0 || route.source == Addr::ZERO {
        return Err(DropReason::NoRoute);
    }
    (dial.flow.orig_dst, dial.flow.reply_to) = (route.source, route.ifindex);
    Ok(Step::Pass)
}

/// Finds a port for a new flow behind `ifindex` to `peer`, remembers the flow in both directions, and
/// leaves the port in `dial.flow`, where the node's address and the interface out are already.
#[inline(always)]
pub(crate) fn lend(packet: *mut c_void, dial: &mut Dial, peer: &Addr, ifindex: u32) -> Result<(), DropReason> {
    if dial.ip.embedded_at != 0 || dial.ip.proto == proto::TCP && !local::opens(dial.transport.tcp_flags) {
        return Err(DropReason::UnknownFlow);
    }
    let is_mapped = prefer_port(dial, ifindex);
    if !find_port(packet, dial, peer) {
        return Err(DropReason::PortsExhausted);
    }
    if !is_mapped && dial.ip.proto == proto::UDP {
        note_mapping(dial, ifindex);
    }
    dial.flow.state = state::PUBLISHED | state::EGRESS;
    note_outside(dial, peer, ifindex);
    note_inside(dial, peer, ifindex);
    maps::count(Counter::Masqueraded);
    Ok(())
}

/// How the owner's packets find the flow.
#[inline(always)]
fn inside(dial: &Dial, peer: &Addr, ifindex: u32) -> FlowKey {
    let ports = dial.transport.ports;
    FlowKey { client: *peer, ifindex, client_port: ports.dst, backend_port: ports.src, proto: dial.ip.proto }
}

/// How the other end's packets find the flow. An echo has one identifier for both ends.
#[inline(always)]
fn outside(dial: &Dial, peer: &Addr, lent: [u8; 2]) -> FlowKey {
    let protocol = dial.ip.proto;
    // All ones if there are ports. Arithmetic, since this stands in a loop.
    let is_not = |other: u8| flow::is_zero(u64::from(protocol ^ other)) ^ 1;
    let mask = ((is_not(proto::TCP) & is_not(proto::UDP)) as u16).wrapping_sub(1);
    let client_port = u16::from_ne_bytes(dial.transport.ports.dst) & mask | u16::from_ne_bytes(lent) & !mask;
    FlowKey { client: *peer, ifindex: 0, client_port: client_port.to_ne_bytes(), backend_port: lent, proto: protocol }
}

/// Puts the port that is tried first into `dial.flow`; has the socket that one already?
#[inline(never)]
fn prefer_port(dial: &mut Dial, ifindex: u32) -> bool {
    let Ok(config) = maps::node_config() else { return false };
    if dial.ip.proto != proto::UDP {
        dial.flow.orig_port = config.snat_port(packet::random());
        return false;
    }
    let key = FlowKey::mapping(dial.ip.src, dial.transport.ports.src, ifindex);
    // By the socket alone, so that most keep their port when the entry has made room for others.
    dial.flow.orig_port = config.snat_port(key.hash());
    let Some((_, _, mapping)) = conntrack::look(&key, config.flow_mask) else { return false };
    if !config.is_snat_port(mapping.orig_port) {
        return false;
    }
    dial.flow.orig_port = mapping.orig_port;
    true
}

/// Leaves a port in `dial.flow` that neither another flow to the same end has nor a socket of the node; false if none is found.
#[inline(never)]
fn find_port(packet: *mut c_void, dial: &mut Dial, peer: &Addr) -> bool {
    let Ok(config) = maps::node_config() else { return false };
    for _ in 0..packet::opaque(TRIES) {
        let key = outside(dial, peer, dial.flow.orig_port);
        if is_free(&key, config.flow_mask) != 0 && !sockets::would_take(packet, dial, &key) {
            return true;
        }
        dial.flow.orig_port = config.snat_port(packet::random());
    }
    false
}

/// Remembers the port in `dial.flow` for later peers of the socket.
#[inline(never)]
fn note_mapping(dial: &Dial, ifindex: u32) {
    let (Ok(room), Ok(config)) = (maps::flow_room(), maps::node_config()) else { return };
    let key = FlowKey::mapping(dial.ip.src, dial.transport.ports.src, ifindex);
    let FlowKey { client, ifindex, client_port, backend_port, proto } = key;
    let (orig_port, last_seen) = (dial.flow.orig_port, conntrack::now());
    *room = Flow { client, ifindex, client_port, backend_port, proto, orig_port, last_seen, ..Flow::ZERO };
    if let Some(places) = maps::flow_set(key.hash(), config.flow_mask) {
        conntrack::put(&places, places.way_of(&key), room);
    }
}

/// 1 if nobody has the place of this key, or has given it up.
#[inline(never)]
fn is_free(key: &FlowKey, mask: u32) -> u64 {
    match maps::flow_set(key.hash(), mask) {
        Some(places) => places.gives_up(key, conntrack::now()),
        None => 0,
    }
}

/// Remembers how answers find the owner, who is behind `ifindex`.
#[inline(never)]
fn note_outside(dial: &Dial, peer: &Addr, ifindex: u32) {
    let key = outside(dial, peer, dial.flow.orig_port);
    let (Ok(room), Ok(config)) = (maps::flow_room(), maps::node_config()) else { return };
    *room = Flow {
        client: key.client,
        orig_dst: dial.ip.src,
        ifindex: key.ifindex,
        client_port: key.client_port,
        backend_port: key.backend_port,
        orig_port: dial.transport.ports.src,
        proto: key.proto,
        state: state::EGRESS,
        reply_to: ifindex,
        last_seen: conntrack::now(),
        backend: 0,
        sequence: 0,
    };
    conntrack::remember(&key, config.flow_mask, room);
}

/// Remembers which port the owner's packets get.
#[inline(never)]
fn note_inside(dial: &Dial, peer: &Addr, ifindex: u32) {
    let key = inside(dial, peer, ifindex);
    let (Ok(room), Ok(config)) = (maps::flow_room(), maps::node_config()) else { return };
    *room = Flow {
        client: key.client,
        orig_dst: dial.flow.orig_dst,
        ifindex: key.ifindex,
        client_port: key.client_port,
        backend_port: key.backend_port,
        orig_port: dial.flow.orig_port,
        proto: key.proto,
        state: dial.flow.state,
        reply_to: dial.flow.reply_to,
        last_seen: conntrack::now(),
        backend: 0,
        sequence: 0,
    };
    conntrack::remember(&key, config.flow_mask, room);
}

/// Must the other half of a flow hear of this packet? Its state moves, or the time does: both halves
/// grow old together, so that neither is given up before the other.
#[inline(always)]
fn is_news(found: &Found, tcp_flags: u8) -> bool {
    tcp_flags & (tcp_flag::FIN | tcp_flag::RST) != 0 || found.last_seen != conntrack::now()
}

/// May a task's packet be translated as its flow, in `dial.flow`, says? One to the outside may have
/// lost its port.
#[inline(always)]
pub(crate) fn goes_on(dial: &Dial) -> bool {
    let is_snat_port = dial.flow.state & state::EGRESS == state::EGRESS;
    !is_snat_port || is_lent_still(dial, &dial.ip.dst)
}

/// Tells the answering half of `dial.flow` that its owner sent a packet; is the port still lent to it?
///
/// A connection that begins where another is over needs a port anew: the flow would stay over, and its port
/// free for others.
#[inline(always)]
pub(crate) fn is_lent_still(dial: &Dial, peer: &Addr) -> bool {
    let flags = dial.transport.tcp_flags;
    let begins_anew = dial.ip.proto == proto::TCP && local::opens(flags) && flow::is_over(dial.flow.state);
    !begins_anew && (!is_news(&dial.flow, flags) || has_its_way(dial, peer) && tell_outside(dial, peer))
}

/// Does the route of now lead the way of `dial.flow`? Datagrams follow it; a connection cannot change its address.
#[inline(never)]
fn has_its_way(dial: &Dial, peer: &Addr) -> bool {
    let flow = &dial.flow;
    let is_same = |route: Route| route.ifindex == flow.reply_to && route.source == flow.orig_dst;
    dial.ip.proto == proto::TCP || flow.reply_to == LOOPBACK || maps::route(*peer).is_some_and(is_same)
}

#[inline(never)]
fn tell_outside(dial: &Dial, peer: &Addr) -> bool {
    let Ok(config) = maps::node_config() else { return false };
    let ports = dial.transport.ports;
    let key = outside(dial, peer, dial.flow.orig_port);
    let other = conntrack::find(&key, config.flow_mask, Side::Client, dial.transport.tcp_flags);
    other.is_some_and(|other| other.orig_dst == dial.ip.src && other.orig_port == ports.src)
}

/// The flow that a packet to a port lent answers, into `dial.flow`; is there one?
#[inline(always)]
pub(crate) fn find(config: &NodeConfig, dial: &mut Dial) -> bool {
    let ports = dial.transport.ports;
    let key = FlowKey {
        client: dial.ip.src,
        ifindex: 0,
        client_port: ports.src,
        backend_port: ports.dst,
        proto: dial.ip.proto,
    };
    // To this half the answer is what comes in. An error is none.
    let side = if dial.ip.embedded_at == 0 { Side::Task } else { Side::Client };
    let Some(flow) = conntrack::find(&key, config.flow_mask, side, dial.transport.tcp_flags) else {
        return false;
    };
    dial.flow = flow;
    true
}

/// Gives an answer, whose flow is in `dial.flow`, or an error about what the owner sent, the owner's address, and
/// sends it there.
#[inline(always)]
pub(crate) fn give_back<P: Packet>(packet: &mut P, dial: &Dial) -> Result<Verdict, DropReason> {
    if !P::LEAVES_BULK_TO_GRO && dial.ip.embedded_at != 0 {
        return tell(packet, dial).outcome();
    }
    to_owner(packet, dial).outcome()
}

/// A function of its own in the kernel too: see `verdict`.
#[inline(never)]
fn tell<P: Packet>(packet: &mut P, dial: &Dial) -> Packed {
    let flow = &dial.flow;
    let told = nat::rewrite_error(packet, &dial.ip, End::Destination, &flow.orig_dst, flow.orig_port);
    Packed::new(told.and_then(|()| onward(packet, flow)))
}

/// See [`give_back`].
///
/// A function of its own in the kernel too: see `verdict`.
#[inline(never)]
fn to_owner<P: Packet>(packet: &mut P, dial: &Dial) -> Packed {
    let flow = dial.flow;
    if is_news(&flow, dial.transport.tcp_flags) {
        tell_inside(dial);
    }
    Packed::new(translate(packet, dial, &flow))
}

#[inline(never)]
fn tell_inside(dial: &Dial) {
    let Ok(config) = maps::node_config() else { return };
    let (ports, flow) = (dial.transport.ports, &dial.flow);
    let key = FlowKey {
        client: dial.ip.src,
        ifindex: flow.reply_to,
        client_port: if local::has_ports(dial.ip.proto) { ports.src } else { flow.orig_port },
        backend_port: flow.orig_port,
        proto: dial.ip.proto,
    };
    conntrack::find(&key, config.flow_mask, Side::Client, dial.transport.tcp_flags);
}

#[inline(always)]
fn translate<P: Packet>(packet: &mut P, dial: &Dial, flow: &Found) -> Result<Verdict, DropReason> {
    nat::rewrite(packet, &dial.ip, End::Destination, &flow.orig_dst, Some(flow.orig_port))?;
    maps::count(Counter::Unmasqueraded);
    if flow.reply_to == LOOPBACK && flow.orig_dst.is_loopback() {
        // Who dialled from there dialled the same.
        nat::rewrite(packet, &dial.ip, End::Source, &flow.orig_dst, None)?;
    }
    onward(packet, flow)
}

#[inline(always)]
fn onward<P: Packet>(packet: &mut P, flow: &Found) -> Result<Verdict, DropReason> {
    if flow.reply_to == LOOPBACK {
        return Ok(Verdict::Pass);
    }
    let link = maps::link(flow.reply_to).ok_or(DropReason::UnknownLink)?;
    packet.write(0, &EthAddrs { dst: link.mac, src: Mac::ROUTER })?;
    Ok(Verdict::Redirect(flow.reply_to))
}
