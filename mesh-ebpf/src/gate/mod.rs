//! Lets the host's firewall judge the first packet of a flow to a published port. No rule is read.
//!
//! A copy of the packet, the probe, goes up the host's stack as if a program had the port. The packet follows it through the backlog
//! queue, and goes on to a task if the probe has reached the socket lookup. docs/design/host-firewall.md has the reasons.
#![expect(unsafe_code, reason = "global functions, which the verifier checks once")]

pub(crate) mod stack;

use aya_ebpf::bindings::__sk_buff;
use mesh_common::addr::Addr;
use mesh_common::checksum::{self, address, word};
use mesh_common::counter::Counter;
use mesh_common::drop::DropReason;
use mesh_common::gate::{FirewallVerdict, MAX_REPEATS, OFF, UDP_SECONDS, role};
use mesh_common::header::{Ipv4Header, Ipv6Header, UdpHeader, proto};
use mesh_common::parse::ETH_LEN;
use mesh_common::service::service_flag;

use crate::context::{Next, PacketContext};
use crate::decision::{op, output};
use crate::kernel::{bpf, maps, verdicts};
use crate::output::ip::Head;
use crate::packet::{Packet, TcPacket};
use crate::report::verdict::{AGAIN, CONSUMED};

/// Results of the global functions. The packet goes to a task, or has its decision, or is dropped for one of two reasons.
const ADMITTED: u32 = 0;
const DECIDED: u32 = 1;
const DENIED: u32 = 2;
const NO_ROOM: u32 = 3;

/// The step that a packet to the published port in `ctx.frontend` needs next.
#[inline(always)]
pub(crate) fn first_step<P: Packet>(packet: &P, ctx: &PacketContext) -> Next {
    let is_on = || {
        let from = verdicts::gate();
        from != OFF && from <= bpf::second()
    };
    let is_judged = !ctx.headers.is_midstream() && !ctx.frontend.has(service_flag::UNGATED) && is_on();
    if is_judged || packet.is_at_gate() { Next::Gate } else { Next::Balance }
}

/// Carries out the step [`Next::Gate`].
#[inline(always)]
pub(crate) fn check<P: Packet>(packet: &P, ctx: &mut PacketContext) -> Result<(), DropReason> {
    // Lets the address escape, as in `PacketContext::call`.
    bpf::reload(ctx);
    let result = if P::IS_XDP { recall_verdict() } else { ask_firewall(packet.context().cast()) };
    if result == ADMITTED {
        ctx.next = Next::Balance;
        return Ok(());
    }
    ctx.next = Next::Apply;
    if result == DECIDED {
        Ok(())
    } else {
        Err(if result == DENIED { DropReason::HostFirewall } else { DropReason::NoRoom })
    }
}

/// The verdict that the packet's flow or its client has. Without one, the decision is to pass the packet on.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn recall_verdict() -> u32 {
    let Some(ctx) = PacketContext::current_mut() else { return DENIED };
    let now = bpf::second();
    if !ctx.headers.is_tcp() && of_flow(ctx).is_some_and(|verdict| is_fresh(verdict, now)) {
        return ADMITTED;
    }
    if let Some(client) = of_client(ctx).filter(|client| client.second == now && client.repeats >= MAX_REPEATS) {
        return if client.passed == 0 { DENIED } else { ADMITTED };
    }
    ctx.decision.reset();
    DECIDED
}

#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn ask_firewall(skb: *mut __sk_buff) -> u32 {
    let mut packet = TcPacket::of(skb);
    let Some(ctx) = PacketContext::current_mut() else { return DENIED };
    match packet.role() {
        role::NONE => match recall_verdict() {
            DECIDED => queue(packet, ctx),
            recalled => recalled,
        },
        role::WAITING => {
            packet.set_role(role::NONE);
            conclude(ctx)
        }
        probe => pass_probe(packet, ctx, probe),
    }
}

/// Queues the probes of a packet, and decides to queue it behind them. A later fragment only has to stay behind its first.
#[inline(always)]
fn queue(mut packet: TcPacket, ctx: &mut PacketContext) -> u32 {
    if !ctx.headers.ip.fragment {
        if of_flow(ctx).is_none() {
            insert(ctx, 0, 0);
        }
        maps::count(Counter::FirewallAsked);
        if !packet.queue_copy(role::PROBE) || !ctx.headers.is_tcp() && !packet.queue_copy(role::SECOND_PROBE) {
            return NO_ROOM;
        }
    }
    packet.set_role(role::WAITING);
    ctx.decision.send(output::TO_HOST, AGAIN);
    DECIDED
}

/// Decides to pass a probe to the host's stack, unless an earlier datagram has got the verdict meanwhile.
#[inline(always)]
fn pass_probe(packet: TcPacket, ctx: &mut PacketContext, probe: u32) -> u32 {
    ctx.decision.reset();
    set_key(ctx, ctx.headers.transport.ports.src, 0);
    // A bridge above the first interface sees the probe too, so the interface is not compared.
    let verdict = verdicts::get(&ctx.verdict_key).filter(|it| ctx.headers.is_tcp() || !is_fresh(it, bpf::second()));
    let Some(verdict) = verdict else {
        ctx.decision.send(output::TO_HOST, CONSUMED);
        return DECIDED;
    };
    if probe == role::PROBE {
        verdict.passed = 0;
    }
    verdicts::expect_probe(&ctx.verdict_key, probe);
    // The stack takes only packets to its own addresses, and a node also serves floating ones that it does not hold.
    let is_local = maps::is_local(ctx.headers.ip.dst);
    let Ok(config) = maps::node_config() else { return DENIED };
    ctx.verdict.destination = if is_local { ctx.headers.ip.dst } else { config.snat_addr_for(&ctx.headers.ip.dst) };
    if ctx.headers.first_fragment.proto == proto::UDP {
        return if make_whole(packet, ctx).is_ok() { DECIDED } else { NO_ROOM };
    }
    if !is_local {
        ctx.decision.translate(op::DNAT, ctx.verdict.destination, ctx.headers.transport.ports.dst);
    }
    DECIDED
}

/// Turns the probe of a first fragment into an empty datagram. The stack would wait for the other fragments.
#[inline(never)]
fn make_whole(mut packet: TcPacket, ctx: &PacketContext) -> Result<(), DropReason> {
    const LEN: u16 = size_of::<UdpHeader>() as u16;
    let (src, dst, ports) = (&ctx.headers.ip.src, &ctx.verdict.destination, ctx.headers.transport.ports);
    let head = Head::tunnel(proto::UDP, LEN, 0);
    let sum_of = |addr: &Addr| if addr.is_v4() { checksum::dword(addr.low4()) } else { address(addr) };
    // The length is in the pseudo-header too.
    let sum = sum_of(src) + sum_of(dst) + word([0, proto::UDP]) + 2 * word(LEN.to_be_bytes());
    let checksum = checksum::finish(sum + word(ports.src) + word(ports.dst));
    let udp = UdpHeader { src: ports.src, dst: ports.dst, len: LEN.to_be_bytes(), checksum };
    if dst.is_v4() {
        packet.resize((ETH_LEN + size_of::<Ipv4Header>()) as u32 + u32::from(LEN))?;
        packet.write(ETH_LEN, &head.v4(src, dst))?;
        packet.write(ETH_LEN + size_of::<Ipv4Header>(), &udp)
    } else {
        packet.resize((ETH_LEN + size_of::<Ipv6Header>()) as u32 + u32::from(LEN))?;
        packet.write(ETH_LEN, &head.v6(src, dst))?;
        packet.write(ETH_LEN + size_of::<Ipv6Header>(), &udp)
    }
}

/// The verdict on a packet whose probes have had their turn.
#[inline(always)]
fn conclude(ctx: &mut PacketContext) -> u32 {
    verdicts::forget_probe();
    let (now, is_tcp) = (bpf::second(), ctx.headers.is_tcp());
    let Some(verdict) = of_flow(ctx) else { return DENIED };
    let passed = core::mem::take(&mut verdict.passed);
    if !is_tcp && is_fresh(verdict, now) {
        return ADMITTED;
    }
    let is_admitted = passed == if is_tcp { role::PROBE } else { role::PROBE | role::SECOND_PROBE };
    verdict.second = if is_admitted { now } else { 0 };
    match of_client(ctx) {
        Some(client) if client.second == now && client.passed == u32::from(is_admitted) => client.repeats += 1,
        Some(client) => (client.passed, client.second, client.repeats) = (is_admitted.into(), now, 1),
        None => insert(ctx, is_admitted.into(), now),
    }
    if is_admitted { ADMITTED } else { DENIED }
}

/// Whether a UDP flow needs no new verdict.
#[inline(always)]
fn is_fresh(verdict: &FirewallVerdict, now: u32) -> bool {
    verdict.second != 0 && now.saturating_sub(verdict.second) < UDP_SECONDS
}

#[inline(always)]
fn of_flow(ctx: &mut PacketContext) -> Option<&'static mut FirewallVerdict> {
    set_key(ctx, ctx.headers.transport.ports.src, 0);
    find(ctx)
}

#[inline(always)]
fn of_client(ctx: &mut PacketContext) -> Option<&'static mut FirewallVerdict> {
    set_key(ctx, [0; 2], 1);
    find(ctx)
}

#[inline(always)]
fn set_key(ctx: &mut PacketContext, client_port: [u8; 2], is_client: u16) {
    let (key, ip) = (&mut ctx.verdict_key, &ctx.headers.ip);
    (key.client, key.port, key.proto) = (ip.src, ctx.headers.transport.ports.dst, ip.proto.into());
    (key.client_port, key.is_client) = (client_port, is_client);
}

/// The verdict under `ctx.verdict_key`, if it holds for the packet.
#[inline(always)]
fn find(ctx: &PacketContext) -> Option<&'static mut FirewallVerdict> {
    let ifindex = ctx.frontend.reply_route.interface();
    verdicts::get(&ctx.verdict_key).filter(|it| it.ifindex == ifindex && it.destination == ctx.headers.ip.dst)
}

/// Replaces the verdict under `ctx.verdict_key`.
#[inline(always)]
fn insert(ctx: &mut PacketContext, passed: u32, second: u32) {
    let verdict = &mut ctx.verdict;
    (verdict.destination, verdict.ifindex) = (ctx.headers.ip.dst, ctx.frontend.reply_route.interface());
    (verdict.passed, verdict.second, verdict.repeats) = (passed, second, 1);
    verdicts::insert(&ctx.verdict_key, verdict);
}
