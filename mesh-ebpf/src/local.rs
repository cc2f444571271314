//! Hands a packet for a service to a task of this node: remembers the flow, gives the packet the
//! task's address, and sends it into the task's link.

use mesh_common::addr::{Addr, Mac};
use mesh_common::counter::Counter;
use mesh_common::drop::DropReason;
use mesh_common::flow::{self, Flow, FlowKey, state};
use mesh_common::header::{EthAddrs, proto, tcp_flag};

use crate::conntrack::{self, Client};
use crate::dial::Dial;
use crate::maps;
use crate::nat::{self, End};
use crate::packet::{self, Packet};
use crate::places::FlowPlaces;
use crate::verdict::{Packed, Verdict};

/// The task a packet is for.
pub(crate) struct Task {
    /// Host side of its link.
    pub(crate) ifindex: u32,
    /// Its link-layer address.
    pub(crate) mac: Mac,
    /// Its address, in the family of the packet.
    pub(crate) addr: Addr,
    /// Its number among the backends.
    pub(crate) backend: u32,
    /// Number of its tally.
    pub(crate) stats_id: u16,
    /// The port it listens on; 0 keeps the one dialled.
    pub(crate) port: [u8; 2],
    /// The port by which it knows the client, where [`beside`] has found one.
    pub(crate) client_port: [u8; 2],
}

impl Task {
    /// The port that packets to `orig_dst` get.
    #[inline(always)]
    fn port_for(&self, orig_dst: [u8; 2]) -> [u8; 2] {
        if self.port == [0; 2] { orig_dst } else { self.port }
    }
}

/// Where a packet for a service comes from.
#[derive(Clone, Copy)]
pub(crate) struct Origin {
    /// Bits of [`state`] that say so: `PUBLISHED`, `HERE`, `DSR`.
    pub(crate) bits: u8,
    /// The node that was dialled, or the interface of the client with `HERE`.
    pub(crate) number: u32,
}

/// Finds or makes the flow of a packet to the task in `dial`.
///
/// # Errors
/// `UnknownFlow`: the packet belongs to a TCP connection that this node never saw open. `PortTaken`: the task would take the flow
/// for another one of its client. After either, [`beside`] may know it.
#[inline(always)]
pub(crate) fn track(dial: &Dial) -> Result<(), DropReason> {
    let key = key(dial);
    let mask = maps::node_config()?.flow_mask;
    let opens = dial.ip.proto == proto::TCP && opens(dial.transport.tcp_flags);
    let places = maps::flow_set(key.hash(), mask).ok_or(DropReason::NotConfigured)?;
    let way = places.way_of(&key);
    match conntrack::of_client(&places, way, dial, opens) {
        Client::Known => return Ok(()),
        Client::Another => return Err(DropReason::PortTaken),
        Client::Unknown => {}
    }
    if !opens && (dial.ip.proto == proto::TCP || dial.ip.embedded_at != 0) {
        return Err(DropReason::UnknownFlow);
    }
    open(dial, &key, &places, way, if dial.is_hairpin(&dial.task.addr) { state::HAIRPIN } else { 0 })
}

/// How the task's answers find the flow of a packet.
#[inline(always)]
fn key(dial: &Dial) -> FlowKey {
    let (ip, ports, task) = (&dial.ip, &dial.transport.ports, &dial.task);
    FlowKey {
        // What the task will see as the other end.
        client: if dial.is_hairpin(&task.addr) { ip.dst } else { ip.src },
        ifindex: task.ifindex,
        client_port: ports.src,
        backend_port: if has_ports(ip.proto) { task.port_for(ports.dst) } else { ports.dst },
        proto: ip.proto,
    }
}

/// Writes a new flow into a place, or (0) into one that it can get.
#[inline(always)]
fn open(dial: &Dial, key: &FlowKey, places: &FlowPlaces, way: usize, state: u8) -> Result<(), DropReason> {
    let service = &dial.service;
    if service.new_flow_limit != 0 && maps::is_over_budget(service.slots_at, service.new_flow_limit, packet::second()) {
        return Err(DropReason::OverBudget);
    }
    let flow = maps::flow_room()?;
    *flow = Flow {
        client: key.client,
        orig_dst: dial.ip.dst,
        ifindex: key.ifindex,
        client_port: key.client_port,
        backend_port: key.backend_port,
        orig_port: dial.transport.ports.dst,
        proto: key.proto,
        state: dial.reply_to.bits | state,
        reply_to: dial.reply_to.number,
        last_seen: conntrack::now(),
        backend: dial.task.backend,
        sequence: 0,
    };
    if conntrack::put(places, way, flow) {
        maps::count(Counter::FlowNew);
    }
    maps::tally_flow(service.stats_id);
    maps::tally_flow(dial.task.stats_id);
    Ok(())
}

/// As [`track`], for a client whose port has another flow to the task, by another address: the task knows the client by another
/// port then, which is in `dial.task`.
///
/// # Errors
/// As there. `PortTaken`: that port too is another flow's.
///
/// A function of its own in the kernel too: see `verdict`.
#[inline(never)]
pub(crate) fn beside(dial: &mut Dial) -> Packed {
    Packed::new(track_beside(dial).map(|()| Verdict::Pass))
}

#[inline(always)]
fn track_beside(dial: &mut Dial) -> Result<(), DropReason> {
    let is_tcp = dial.ip.proto == proto::TCP;
    let is_mid = dial.ip.embedded_at != 0 || is_tcp && !opens(dial.transport.tcp_flags);
    let reason = if is_mid { DropReason::UnknownFlow } else { DropReason::PortTaken };
    let port = flow::translated_port(dial.transport.ports.src);
    // Tasks may trust who has a privileged port.
    if dial.reply_to.bits & state::PUBLISHED == 0 || port[0] < PRIVILEGED {
        return Err(reason);
    }
    let key = FlowKey { client_port: port, ..key(dial) };
    let places = maps::flow_set(key.hash(), maps::node_config()?.flow_mask).ok_or(DropReason::NotConfigured)?;
    let way = places.way_of(&key);
    dial.task.client_port = port;
    if way != 0
        && let Some(flow) = places.read(way)
    {
        let is_its = flow.is_dialled_as(dial) && flow.state & state::PORT_TRANSLATED == state::PORT_TRANSLATED;
        if is_its && (is_mid || !is_tcp) {
            conntrack::go_on(&places, way, &flow, dial);
            return Ok(());
        }
        if !is_its && is_tcp && flow::is_live(flow.state, flow.last_seen, conntrack::now()) {
            return Err(reason);
        }
    }
    if is_mid {
        return Err(reason);
    }
    open(dial, &key, &places, way, state::PORT_TRANSLATED)
}

/// The first octet of ports from 1024 on.
const PRIVILEGED: u8 = 4;

/// Gives the packet, whose flow is tracked, to the task.
#[inline(always)]
pub(crate) fn hand_over<P: Packet>(packet: &mut P, dial: &Dial) -> Packed {
    Packed::new(translate(packet, dial, &dial.task))
}

#[inline(always)]
fn translate<P: Packet>(packet: &mut P, dial: &Dial, task: &Task) -> Result<Verdict, DropReason> {
    packet.write(0, &EthAddrs { dst: task.mac, src: Mac::ROUTER })?;
    let port = task.port_for(dial.transport.ports.dst);
    nat::rewrite(packet, &dial.ip, End::Destination, &task.addr, Some(port))?;
    if dial.is_hairpin(&task.addr) {
        turn_round(packet, dial).outcome()?;
    }
    maps::count(Counter::Local);
    maps::tally_packet(task.stats_id, dial.len(packet));
    Ok(Verdict::Redirect(task.ifindex))
}

/// As [`hand_over`], or [`tell`], for a client whom the task knows by another port.
///
/// A function of its own in the kernel too: see `verdict`.
#[inline(never)]
pub(crate) fn hand_over_beside<P: Packet>(packet: &mut P, dial: &Dial) -> Packed {
    let port = u32::from(u16::from_be_bytes(dial.task.client_port));
    let translated = nat::translate_port(packet, &dial.ip, 0, port).outcome();
    Packed::new(translated.and_then(|_| {
        let is_error = !P::LEAVES_BULK_TO_GRO && dial.ip.embedded_at != 0;
        if is_error { translate_error(packet, dial, &dial.task) } else { translate(packet, dial, &dial.task) }
    }))
}

/// Gives the packet of a task that dials itself the address dialled as its source: the task would take its own for a
/// forgery.
///
/// A function of its own in the kernel too: see `verdict`.
#[inline(never)]
fn turn_round<P: Packet>(packet: &mut P, dial: &Dial) -> Packed {
    Packed::new(nat::rewrite(packet, &dial.ip, End::Source, &dial.ip.dst, None).map(|()| Verdict::Pass))
}

/// Gives the task an ICMP error about a packet that it sent in this flow.
#[inline(never)]
pub(crate) fn tell<P: Packet>(packet: &mut P, dial: &Dial) -> Packed {
    Packed::new(translate_error(packet, dial, &dial.task))
}

#[inline(always)]
fn translate_error<P: Packet>(packet: &mut P, dial: &Dial, task: &Task) -> Result<Verdict, DropReason> {
    if dial.is_hairpin(&task.addr) {
        return Err(DropReason::UnsupportedTransport); // it told itself
    }
    packet.write(0, &EthAddrs { dst: task.mac, src: Mac::ROUTER })?;
    nat::rewrite_error(packet, &dial.ip, End::Destination, &task.addr, task.port_for(dial.transport.ports.dst))?;
    maps::count(Counter::Local);
    Ok(Verdict::Redirect(task.ifindex))
}

/// Do these flags open a connection?
#[inline(always)]
pub(crate) fn opens(tcp_flags: u8) -> bool {
    tcp_flags & (tcp_flag::SYN | tcp_flag::ACK | tcp_flag::RST) == tcp_flag::SYN
}

/// Has the protocol ports that may be rewritten?
#[inline(always)]
pub(crate) fn has_ports(protocol: u8) -> bool {
    protocol == proto::TCP || protocol == proto::UDP
}
