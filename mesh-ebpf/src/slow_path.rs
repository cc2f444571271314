//! The order of steps for a packet that is not in the flow cache. At TC each step is a BPF function, so that their stacks do not add up.

use mesh_common::counter::Counter;
use mesh_common::drop::DropReason;
use mesh_common::event::{hook, verdict};

use crate::access;
use crate::cache::{Miss, admission, flow_hash};
use crate::conntrack::l4_ports;
use crate::context::{Next, PacketContext};
use crate::decision::{flag, op};
use crate::gate;
use crate::kernel::maps;
use crate::lb;
use crate::output::{apply, hop, reject, routing};
use crate::packet::Packet;
use crate::report::verdict::{Finish, Verdict};
use crate::report::{events, incident};

/// The deciding part of a program.
pub(crate) trait Hook<P: Packet> {
    /// One of [`mesh_common::event::hook`].
    const ID: u8;
    /// Whether it hands packets to `lb`.
    const BALANCES: bool = true;
    /// Whether it hands packets to `gate`.
    const IS_GATED: bool = false;

    /// Parses the packet, decapsulates it, and fills `ctx.decision` or names the next step.
    fn decide(packet: &mut P, ctx: &mut PacketContext) -> Result<(), DropReason>;

    /// Checks that the packet can go where the complete decision sends it.
    #[inline(always)]
    fn check(packet: &P, ctx: &mut PacketContext) -> Result<(), DropReason> {
        if routing::is_too_big(packet, &ctx.decision.action, ctx.headers.ip.frame_len()) {
            // It is counted as neither sent nor received.
            (ctx.decision.action.counters, ctx.decision.action.ops) = ([0; 2], 0);
            return Err(DropReason::TooBig);
        }
        hop::check(packet, ctx.headers.ip.dst.is_v4(), &mut ctx.decision.action)
    }
}

/// Processes a packet; returns the program's code.
#[inline(always)]
pub(crate) fn run<H: Hook<P>, P: Finish>(packet: P, miss: Miss) -> u32 {
    let Some(ctx) = PacketContext::get() else { return packet.finish(Verdict::drop(DropReason::NotConfigured)) };
    ctx.miss = miss;
    let decided = decide::<H, P>(packet, ctx);
    if let Err(reason) = decided.and_then(
        #[inline(always)]
        |()| H::check(&packet, ctx),
    ) {
        core::hint::cold_path();
        // A held packet is counted when it is sent again.
        if !P::IS_XDP && H::BALANCES && reason == DropReason::Asleep {
            lb::sleep::hold(&packet, ctx);
        } else {
            access::count_drop(ctx, reason);
        }
        return reject_or_drop::<H, P>(packet, ctx, reason);
    }
    access::count(&ctx.decision);
    if H::BALANCES {
        lb::responses::observe(packet, ctx, H::ID == hook::CONTAINER);
    }
    if ctx.miss != Miss::NONE {
        cache(packet, ctx);
    }
    step::<P, _>(
        #[inline(always)]
        || carry_out::<H, P>(packet, ctx),
    )
}

#[inline(always)]
fn decide<H: Hook<P>, P: Packet>(packet: P, ctx: &mut PacketContext) -> Result<(), DropReason> {
    let classified = step::<P, _>(
        #[inline(always)]
        || classify::<H, P>(packet, ctx),
    );
    if !P::IS_XDP && (ctx.next != Next::Apply || ctx.decision.action.ops & (op::DNAT | op::SNAT) != 0) {
        l4_ports::record_first_fragment(&ctx.headers);
    }
    classified?;
    if !H::BALANCES {
        return Ok(());
    }
    if H::ID == hook::CONTAINER {
        lb::substitution::end_earlier(ctx);
    }
    access::check(ctx)?;
    if H::IS_GATED && ctx.next == Next::Gate {
        gate::check(&packet, ctx)?;
    }
    if ctx.next == Next::Balance {
        step::<P, _>(
            #[inline(always)]
            || lb::balance(&packet, ctx),
        )?;
    }
    if ctx.next != Next::Track {
        return Ok(());
    }
    match lb::track(ctx) {
        Err(DropReason::PortTaken | DropReason::UnknownFlow) => core::hint::cold_path(),
        tracked => return tracked,
    }
    // A segment has at most two further backends.
    for _ in 0..2 {
        match lb::track_translated(ctx) {
            Err(DropReason::UnknownFlow) => lb::try_next_backend(&packet, ctx)?,
            tracked => return tracked,
        }
        if ctx.next != Next::Track || lb::track(ctx).is_ok() {
            return Ok(());
        }
    }
    lb::track_translated(ctx)
}

/// Runs a step that most packets take. XDP has the stack to inline these, which saves a fifth of their time.
#[inline(always)]
fn step<P: Packet, R>(step: impl FnOnce() -> R) -> R {
    if P::IS_XDP { step() } else { call(step) }
}

#[inline(never)]
fn call<R>(step: impl FnOnce() -> R) -> R {
    step()
}

#[inline(always)]
fn classify<H: Hook<P>, P: Packet>(mut packet: P, ctx: &mut PacketContext) -> Result<(), DropReason> {
    events::arrival(&packet, H::ID);
    H::decide(&mut packet, ctx)
}

#[inline(never)]
fn cache<P: Packet>(packet: P, ctx: &PacketContext) {
    // The fast path reports only drops.
    if events::is_enabled() {
        return;
    }
    let is_full = ctx.decision.flags & !flag::EVERY_TICK == flag::CACHEABLE
        && (ctx.miss.is_renewal() || admission::admits())
        && !ctx.miss.fill(&packet, ctx.headers.ip.payload_at, &ctx.decision, ctx.lookups.valid_generation());
    maps::count(if is_full { Counter::CacheFull } else { Counter::CacheMiss });
}

#[inline(always)]
fn carry_out<H: Hook<P>, P: Finish>(mut packet: P, ctx: &PacketContext) -> u32 {
    let PacketContext { headers, decision, .. } = ctx;
    apply::count(&decision.action, packet.counted_len(headers.ip.frame_len()));
    let remote = if H::ID == hook::CONTAINER { &headers.ip.dst } else { &headers.ip.src };
    let hash = || flow_hash(remote, &headers.transport.ports);
    let verdict = match apply::rewrite(&mut packet, headers, decision) {
        Ok(()) => apply::output(&mut packet, decision, headers.ip.frame_len(), hash),
        Err(reason) => Verdict::drop(reason),
    };
    finish::<H, P>(packet, ctx, verdict)
}

#[inline(never)]
fn reject_or_drop<H: Hook<P>, P: Finish>(mut packet: P, ctx: &mut PacketContext, reason: DropReason) -> u32 {
    let PacketContext { headers, decision, .. } = ctx;
    apply::count(&decision.action, packet.counted_len(headers.ip.frame_len()));
    let verdict = match reject::reply(&mut packet, headers, decision, reason, H::ID) {
        Ok(()) => apply::output(&mut packet, decision, u32::MAX, || 0),
        Err(reason) => Verdict::drop(reason),
    };
    finish::<H, P>(packet, ctx, verdict)
}

#[inline(always)]
fn finish<H: Hook<P>, P: Finish>(packet: P, ctx: &PacketContext, verdict: Verdict) -> u32 {
    events::departure(&packet, H::ID, ctx.headers.vni, verdict);
    if verdict.kind() == verdict::DROPPED {
        incident::dropped(verdict.argument(), packet.ifindex());
    }
    packet.finish(verdict)
}
