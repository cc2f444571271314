//! What this node says to itself: takes packets of its own processes to published ports, which pass
//! the loopback interface. All else there is the host's, and goes on unchanged.

use mesh_common::addr::Addr;
use mesh_common::counter::Counter;
use mesh_common::drop::DropReason;
use mesh_common::event::hook;
use mesh_common::flow::{FlowKey, state};
use mesh_common::node::{LOOPBACK, NodeConfig};
use mesh_common::parse::ETH_LEN;

use crate::conntrack::{self, Side};
use crate::dial::Dial;
use crate::local::Origin;
use crate::nat::{self, End};
use crate::packet::{Packet as _, TcPacket};
use crate::refuse::Back;
use crate::sockets::is_awaited;
use crate::verdict::{Packed, Step, Verdict};
use crate::{maps, masquerade, ports};

/// Longest headers looked at: Ethernet, IPv6 and TCP.
const PULL: usize = ETH_LEN + 40 + 20;

/// Takes the packet if it dials a published port, or answers one who did.
#[inline(always)]
pub(crate) fn from_host(packet: &mut TcPacket<'_>) -> Result<Verdict, DropReason> {
    let dial = maps::dial_room()?;
    (dial.vni, dial.hook) = (0, hook::HOST);
    if !read(packet, dial) {
        return Ok(Verdict::Pass);
    }
    let found = examine(packet, dial);
    ports::keep::<TcPacket<'_>>(dial, found);
    // Not before those calls: the verifier of 6.1 forgets there that it followed marked packets alone, and takes what becomes of
    // the others for dead code.
    let comes_home = packet.take_mark();
    match found.step()? {
        Step::Return => masquerade::give_back(packet, dial),
        Step::Balance if !comes_home => {
            dial.admit()?; // by the node's address: `lend` has seen to it
            maps::count(Counter::FromHost);
            dial.balance(packet)
        }
        _ => Ok(Verdict::Pass),
    }
}

/// Gives the packet an address that others know, if it dials a published port and has none.
#[inline(always)]
pub(crate) fn lend(packet: &mut TcPacket<'_>) -> Result<Verdict, DropReason> {
    // Sent here by our programs it is for a process, whatever its port.
    if packet.is_marked() {
        return Ok(Verdict::Pass);
    }
    let dial = maps::dial_room()?;
    (dial.vni, dial.hook) = (0, hook::HOST_LEND);
    if !read(packet, dial) || dial.ip.embedded_at != 0 {
        return Ok(Verdict::Pass);
    }
    let found = examine(packet, dial);
    ports::keep::<TcPacket<'_>>(dial, found);
    let Step::Outside = found.step()? else { return Ok(Verdict::Pass) };
    match enter(packet, dial) {
        Ok(()) => Ok(Verdict::Pass), // it dials by the node's address now, or is a process's
        Err(reason) => dial.or_refuse(packet, Err(reason)),
    }
}

/// Reads the packet's headers into `dial`; false if it is not IP.
#[inline(always)]
fn read(packet: &mut TcPacket<'_>, dial: &mut Dial) -> bool {
    packet.pull(PULL);
    let is_ip = dial.read_headers(packet).outcome().is_ok();
    if is_ip {
        ports::seek(packet, dial);
    }
    is_ip
}

/// Says what the packet is whose headers are in `dial`.
///
/// A function of its own in the kernel too: see `verdict`.
#[inline(never)]
fn examine(packet: &mut TcPacket<'_>, dial: &mut Dial) -> Packed {
    Packed::of_step(Ok(step_of(packet, dial)))
}

#[inline(always)]
fn step_of(packet: &mut TcPacket<'_>, dial: &mut Dial) -> Step {
    let Ok(config) = maps::node_config() else { return Step::Pass };
    if !matches!(ports::read(packet, dial), Ok(true)) {
        return Step::Pass;
    }
    let is_snat_port = config.is_snat_port(dial.transport.ports.dst);
    if dial.ip.src == dial.ip.dst && is_snat_port && masquerade::find(config, dial) {
        return Step::Return;
    }
    dials(config, dial)
}

/// Does the packet dial a published port, and from which address will others see that it does?
#[inline(always)]
fn dials(config: &NodeConfig, dial: &mut Dial) -> Step {
    let by_loopback = dial.ip.dst.is_loopback();
    if by_loopback && dial.ip.src != dial.ip.dst {
        return Step::Pass;
    }
    let target = if by_loopback { config.snat_addr_for(&dial.ip.dst) } else { dial.ip.dst };
    if !dial.finds_published(target) {
        return Step::Pass;
    }
    dial.vni = config.ingress_vni;
    dial.reply_to = Origin { bits: state::PUBLISHED | state::LOCAL_INGRESS, number: LOOPBACK };
    dial.back = Back::Home;
    dial.flow.orig_dst = target;
    dial.flow.reply_to = LOOPBACK;
    // An address that only this node knows, or one that the dialled does not lead back to.
    if dial.ip.src == target { Step::Balance } else { Step::Outside }
}

/// Gives the packet the node's address as both ends, and a port lent as its source.
#[inline(always)]
fn enter(packet: &mut TcPacket<'_>, dial: &mut Dial) -> Result<(), DropReason> {
    if known(dial).step().is_err() {
        // Who listens on the loopback address alone is not reached from outside, and keeps the port there.
        let is_v4 = dial.ip.dst.is_v4();
        if dial.ip.dst.is_loopback() && is_awaited(packet.context(), is_v4, dial.transport.ports, dial.ip.proto) {
            return Ok(());
        }
        let target = dial.flow.orig_dst;
        masquerade::lend(packet.context(), dial, &target, LOOPBACK)?;
    }
    translate(packet, dial).outcome().map(|_| ())
}

/// Puts the port that the flow has already into `dial.flow`, if it has one.
#[inline(never)]
fn known(dial: &mut Dial) -> Packed {
    let target = dial.flow.orig_dst;
    Packed::of_step(match is_known(dial, &target) {
        Ok(true) => Ok(Step::Pass),
        Ok(false) => Err(DropReason::UnknownFlow),
        Err(reason) => Err(reason),
    })
}

#[inline(never)]
fn translate(packet: &mut TcPacket<'_>, dial: &Dial) -> Packed {
    Packed::new(rewrite(packet, dial))
}

#[inline(always)]
fn rewrite(packet: &mut TcPacket<'_>, dial: &Dial) -> Result<Verdict, DropReason> {
    let target = dial.flow.orig_dst;
    nat::rewrite(packet, &dial.ip, End::Source, &target, Some(dial.flow.orig_port))?;
    nat::rewrite(packet, &dial.ip, End::Destination, &target, None)?;
    Ok(Verdict::Pass)
}

/// Has the flow a port already? Then it is in `dial.flow`.
#[inline(always)]
fn is_known(dial: &mut Dial, target: &Addr) -> Result<bool, DropReason> {
    let ports = dial.transport.ports;
    let key = FlowKey {
        client: *target,
        ifindex: LOOPBACK,
        client_port: ports.dst,
        backend_port: ports.src,
        proto: dial.ip.proto,
    };
    let mask = maps::node_config()?.flow_mask;
    let Some(flow) = conntrack::find(&key, mask, Side::Task, dial.transport.tcp_flags) else { return Ok(false) };
    let origin_kept = flow.orig_dst == *target;
    dial.flow = flow;
    Ok(origin_kept && masquerade::is_lent_still(dial, target))
}
