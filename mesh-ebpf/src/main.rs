//! The kernel programs of mesh: the programs and nothing else. Each names its pipeline.
//!
//! A program is named by where its packets come from. It never decides what a drop looks like:
//! `verdict` turns a `Result<Verdict, DropReason>` into a counter and an action.
#![no_std]
#![no_main]
#![feature(core_intrinsics)]
#![feature(asm_experimental_arch)]
#![expect(internal_features, reason = "compare-and-swap: see `maps::swap_if`")]

mod connection;
mod conntrack;
mod deliver;
mod dial;
mod ecn;
mod host;
mod local;
mod maps;
mod masquerade;
mod mss;
mod nat;
mod neighbour;
mod packet;
mod places;
mod pmtu;
mod policy;
mod ports;
mod recent;
mod refuse;
mod resolver;
mod send;
mod sockets;
mod verdict;
mod vxlan;
mod watch;

use aya_ebpf::macros::{classifier, xdp};
use aya_ebpf::programs::{TcContext, XdpContext};
use mesh_common::addr::Mac;
use mesh_common::counter::Counter;
use mesh_common::drop::DropReason;
use mesh_common::event::hook;
use mesh_common::flow::state;
use mesh_common::header::proto;
use mesh_common::node::{NodeConfig, node_flag};
use mesh_common::parse::{self, ETH_LEN};

use crate::dial::Dial;
use crate::local::Origin;
use crate::packet::{Packet, TcPacket, XdpPacket};
use crate::refuse::Back;
use crate::verdict::{Packed, Step, Verdict, way};
use crate::vxlan::Tunnel;

/// Frames of the uplink, as the driver hands them over: jumbo frames too, of which the first part is in place.
#[xdp(frags)]
#[inline(always)]
fn underlay(ctx: XdpContext) -> u32 {
    let mut packet = XdpPacket::new(&ctx);
    let ingress = packet.ifindex();
    watch::arrival(&packet, u32::from(hook::UNDERLAY));
    let outcome = Packed::new(from_underlay(&mut packet, Counter::DecapXdp));
    watch::departure(&packet, u32::from(hook::UNDERLAY), outcome);
    verdict::finish_xdp(outcome, ingress)
}

/// Frames of the uplink that XDP passed, after the kernel coalesced them (GRO).
#[classifier]
#[inline(always)]
fn underlay_bulk(ctx: TcContext) -> i32 {
    let mut packet = TcPacket::new(&ctx);
    watch::arrival(&packet, u32::from(hook::UNDERLAY_BULK));
    let outcome = Packed::new(from_underlay(&mut packet, Counter::DecapTc));
    watch::departure(&packet, u32::from(hook::UNDERLAY_BULK), outcome);
    verdict::finish_tc(outcome, &mut packet)
}

/// Packets of a device without link-layer headers, as WireGuard's: they get one, since what is next in line reads frames.
#[classifier]
#[inline(always)]
fn frame(ctx: TcContext) -> i32 {
    let mut packet = TcPacket::new(&ctx);
    packet.frame();
    verdict::finish_tc(Packed::new(Ok(Verdict::Pass)), &mut packet)
}

/// Frames that a task sends: the host side of its link.
#[classifier]
#[inline(always)]
fn container(ctx: TcContext) -> i32 {
    let mut packet = TcPacket::new(&ctx);
    watch::arrival(&packet, u32::from(hook::CONTAINER));
    let outcome = Packed::new(from_container(&mut packet));
    watch::departure(&packet, u32::from(hook::CONTAINER), outcome);
    verdict::finish_tc(outcome, &mut packet)
}

/// Frames of a task that open a flow to the outside: `container` passes them on.
///
/// A program of its own, since the verifier would not follow both to their ends.
#[classifier]
#[inline(always)]
fn outward(ctx: TcContext) -> i32 {
    let mut packet = TcPacket::new(&ctx);
    watch::arrival(&packet, u32::from(hook::OUTWARD));
    let outcome = Packed::new(send::outward(&mut packet));
    watch::departure(&packet, u32::from(hook::OUTWARD), outcome);
    verdict::finish_tc(outcome, &mut packet)
}

/// What this node says to itself, on the loopback interface: a packet to a published port by an address
/// that others do not know gets one that they do. `host` is next in line.
///
/// A program of its own, as `outward` is.
#[classifier]
#[inline(always)]
fn host_lend(ctx: TcContext) -> i32 {
    let mut packet = TcPacket::new(&ctx);
    watch::arrival(&packet, u32::from(hook::HOST_LEND));
    let outcome = Packed::new(host::lend(&mut packet));
    watch::departure(&packet, u32::from(hook::HOST_LEND), outcome);
    verdict::finish_tc(outcome, &mut packet)
}

/// What this node says to itself, on the loopback interface: packets of its own processes to a published
/// port, and what they are answered.
#[classifier]
#[inline(always)]
fn host(ctx: TcContext) -> i32 {
    let mut packet = TcPacket::new(&ctx);
    watch::arrival(&packet, u32::from(hook::HOST));
    let outcome = Packed::new(host::from_host(&mut packet));
    watch::departure(&packet, u32::from(hook::HOST), outcome);
    verdict::finish_tc(outcome, &mut packet)
}

/// What a task says to itself, on its own loopback interface: questions to the resolver of its node, and their answers.
#[classifier]
#[inline(always)]
fn names(ctx: TcContext) -> i32 {
    let mut packet = TcPacket::new(&ctx);
    // What cannot be read is not for the resolver.
    let _others = resolver::lead(&mut packet);
    verdict::finish_tc(Packed::new(Ok(Verdict::Pass)), &mut packet)
}

/// Headers up to the inner transport, the longest case: IPv6 in IPv6.
const PULL: usize = ETH_LEN + 40 + 8 + 8 + ETH_LEN + 40 + 20;

#[inline(always)]
fn from_underlay<P: Packet>(packet: &mut P, counter: Counter) -> Result<Verdict, DropReason> {
    // Before the daemon has said what is ours, nothing is.
    let Ok(config) = maps::node_config() else { return Ok(Verdict::Pass) };
    let dial = maps::dial_room()?;
    dial.vni = 0;
    dial.hook = if P::LEAVES_BULK_TO_GRO { hook::UNDERLAY } else { hook::UNDERLAY_BULK };
    packet.pull(PULL);
    // What is odd before we know that it is for us is not ours to judge: the host's stack does.
    if packet.is_tagged() || dial.read_headers(packet).outcome().is_err() {
        return Ok(Verdict::Pass); // a tag: it belongs to the interface of its VLAN
    }
    let mut found = Packed::of_step(examine(packet, config, dial, counter));
    let way = found.way();
    if way != way::NONE {
        ports::seek(packet, dial);
        found = Packed::of_step(identify(packet, config, dial, way));
        ports::keep::<P>(dial, found);
    }
    match found.step()? {
        Step::Redirect(ifindex) => Ok(Verdict::Redirect(ifindex)),
        Step::Route(ifindex) => Ok(Verdict::Route(ifindex)),
        Step::Home(mark) => Ok(Verdict::Home(mark)),
        Step::Balance => dial.balance(packet),
        Step::Accept => dial.accept(packet),
        Step::Return => masquerade::give_back(packet, dial),
        _ => Ok(Verdict::Pass),
    }
}

/// What is not ours goes on unchanged.
#[inline(always)]
fn passes<P: Packet>() -> Verdict {
    if !P::LEAVES_BULK_TO_GRO {
        maps::count(Counter::UnderlayPassed); // once: what XDP passes comes by here again
    }
    Verdict::Pass
}

/// Says what the packet is whose headers are in `dial`.
#[inline(always)]
fn examine<P: Packet>(
    packet: &mut P,
    config: &NodeConfig,
    dial: &mut Dial,
    counter: Counter,
) -> Result<Step, DropReason> {
    match vxlan::recognise(packet, config, dial)? {
        Some(tunnel) => from_tunnel(packet, config, tunnel, dial, counter),
        None => Ok(Step::Identify(way::OUTSIDE)),
    }
}

/// Says whose a packet is, whose headers and ports are known.
#[inline(always)]
fn identify<P: Packet>(packet: &mut P, config: &NodeConfig, dial: &mut Dial, way: u32) -> Result<Step, DropReason> {
    match way {
        way::TO_TASK => deliver::to_service(packet, config, dial),
        way::TO_CLIENT => deliver::to_client(packet, dial),
        _ => from_outside(packet, config, dial),
    }
}

/// A frame that another node sent us.
#[inline(always)]
fn from_tunnel<P: Packet>(
    packet: &mut P,
    config: &NodeConfig,
    tunnel: Tunnel,
    dial: &mut Dial,
    counter: Counter,
) -> Result<Step, DropReason> {
    dial.vni = tunnel.vni;
    dial.eth = *packet.at(tunnel.outer)?;
    let inner = parse::ip(packet, &dial.eth, tunnel.outer)?;
    let is_ip = inner.is_some();
    if let Some(ip) = inner {
        dial.ip = ip;
    }
    let reply = is_ip && tunnel.vni == config.ingress_vni && dial.eth.dst == Mac::ROUTER;
    if P::LEAVES_BULK_TO_GRO && is_ip && (reply || parse::is_part(packet, &dial.ip)) {
        return Ok(Step::Identify(way::NONE)); // the kernel coalesces it first, `underlay_bulk` takes it
    }
    if is_ip {
        ecn::decapsulate(packet, tunnel.outer)?;
    }
    if reply {
        packet.strip(tunnel.outer, &dial.eth)?;
        dial.ip.payload_at -= tunnel.outer;
        return Ok(Step::Identify(way::TO_CLIENT));
    }
    deliver::to_task(packet, tunnel, is_ip, dial, counter)
}

/// A frame that came to one of this host's addresses, or passes by.
#[inline(always)]
fn from_outside<P: Packet>(packet: &mut P, config: &NodeConfig, dial: &mut Dial) -> Result<Step, DropReason> {
    // RFC 1122 section 3.2.2: nothing is answered that came by broadcast.
    if dial.eth.dst.is_group() || !matches!(ports::read(packet, dial), Ok(true)) {
        if !P::LEAVES_BULK_TO_GRO && dial.ip.fragment {
            maps::count(Counter::PiecePassed);
        }
        passes::<P>();
        return Ok(Step::Pass);
    }
    if !P::LEAVES_BULK_TO_GRO && dial.ip.embedded_at != 0 {
        pmtu::learn(packet, config, dial);
    }
    // Answers first: a service may publish the ports that are lent too. Who sends from the address it sends to is the node itself,
    // or a forger.
    if config.is_snat_port(dial.transport.ports.dst) {
        if P::LEAVES_BULK_TO_GRO && dial.ip.proto == proto::TCP {
            return Ok(Step::Pass); // the kernel coalesces it first, `underlay_bulk` decides
        }
        if dial.ip.src != dial.ip.dst && maps::is_local(dial.ip.dst) && masquerade::find(config, dial) {
            return Ok(Step::Return);
        }
    }
    if dial.finds_published(dial.ip.dst) {
        let here = packet.ifindex();
        dial.vni = config.ingress_vni;
        let is_sole = P::LEAVES_BULK_TO_GRO && config.flags & node_flag::SOLE_UPLINK != 0;
        let number = if is_sole { config.uplink } else { here };
        if !dial.answers_by(config, number) {
            passes::<P>();
            return Ok(Step::Pass);
        }
        dial.reply_to = Origin { bits: state::PUBLISHED | state::LOCAL_INGRESS, number };
        dial.back = Back::Interface(here);
        if let Err(reason) = dial.enter(config) {
            return if dial.is_of_process(packet) { Ok(Step::Pass) } else { Err(reason) };
        }
        return Ok(Step::Balance);
    }
    passes::<P>();
    Ok(Step::Pass)
}

#[inline(always)]
fn from_container(packet: &mut TcPacket<'_>) -> Result<Verdict, DropReason> {
    let dial = maps::dial_room()?;
    (dial.vni, dial.hook) = (0, hook::CONTAINER);
    dial.come_from(packet.ifindex())?;
    send::admit(packet, &dial.link)?;
    match neighbour::answer(packet, &dial.link)? {
        Verdict::Pass => send::onward(packet, dial),
        answer => Ok(answer),
    }
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    // Never reached: `cargo xtask build-ebpf` fails if the object can panic.
    loop {}
}

/// GPL-compatible: the kernel lets only such programs call the helpers used here.
#[unsafe(no_mangle)]
#[unsafe(link_section = "license")]
#[expect(unsafe_code, reason = "the loader finds the licence by its section")]
static LICENSE: [u8; 13] = *b"Dual MIT/GPL\0";
