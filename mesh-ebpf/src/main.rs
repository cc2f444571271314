//! The eBPF programs of mesh.
//!
//! A packet of a known flow takes the `fast_path`: one lookup in the `cache`, then `output`. All others take the `slow_path`:
//!
//! ```text
//! packet --> hooks --> access --> lb --> conntrack --> output --> report
//! parse     classify   check    select   track       rewrite    verdict
//! ```
//!
//! Imports point along that way, and to `packet` and `kernel`. docs/design/ebpf-constraints.md explains the use of `inline`.
#![no_std]
#![no_main]
#![feature(core_intrinsics)]
#![feature(asm_experimental_arch)]
#![expect(internal_features, reason = "compare-and-swap: see `maps::compare_exchange`")]

mod access;
mod cache;
mod conntrack;
mod context;
mod decision;
mod fast_path;
mod hooks;
mod kernel;
mod lb;
mod output;
mod packet;
mod report;
mod slow_path;

use aya_ebpf::bindings::sk_action::SK_PASS;
use aya_ebpf::macros::{classifier, sk_lookup, socket_filter, xdp};
use aya_ebpf::programs::{SkBuffContext, SkLookupContext, TcContext, XdpContext};
use mesh_common::drop::DropReason;

use crate::cache::Miss;
use crate::hooks::container::{Container, Egress};
use crate::hooks::host::{Host, HostSnat};
use crate::hooks::underlay::Underlay;
use crate::hooks::{esp, resolver, stack};
use crate::kernel::maps;
use crate::output::segmentation;
use crate::packet::{TcPacket, XdpPacket};
use crate::report::verdict::TC_NEXT;

/// XDP on uplinks. Accepts multi-buffer frames.
#[xdp(frags)]
#[inline(always)]
fn underlay(ctx: XdpContext) -> u32 {
    let packet = XdpPacket::new(&ctx);
    fast_path::from_underlay(packet).or_else(
        #[inline(always)]
        |miss| slow_path::run::<Underlay, _>(packet, miss),
    )
}

/// TC ingress on uplinks: the frames that XDP passed, after GRO.
#[classifier]
#[inline(always)]
fn underlay_bulk(ctx: TcContext) -> i32 {
    let packet = TcPacket::new(&ctx);
    esp::prepare(packet);
    if let Some(code) = segmentation::begin(packet, fast_path::is_tunnelled_udp) {
        return code.cast_signed();
    }
    fast_path::from_underlay(packet)
        .or_else(
            #[inline(always)]
            |miss| slow_path::run::<Underlay, _>(packet, miss),
        )
        .cast_signed()
}

/// Runs before `underlay_bulk` on layer-3 devices such as WireGuard, and adds the Ethernet header that it expects.
#[classifier]
#[inline(always)]
fn frame(ctx: TcContext) -> i32 {
    TcPacket::new(&ctx).push_eth_header();
    TC_NEXT
}

/// TC ingress on the host side of a task's veth.
#[classifier]
#[inline(always)]
fn container(ctx: TcContext) -> i32 {
    let packet = TcPacket::new(&ctx);
    fast_path::from_container(packet)
        .or_else(
            #[inline(always)]
            |miss| slow_path::run::<Container, _>(packet, miss),
        )
        .cast_signed()
}

/// Runs after `container` and opens egress flows. A separate program, to bound the verifier's work.
#[classifier]
#[inline(always)]
fn outward(ctx: TcContext) -> i32 {
    slow_path::run::<Egress, _>(TcPacket::new(&ctx), Miss::NONE).cast_signed()
}

/// Source NAT on `lo` for local clients of a published port. A backend on another node could not reply to 127.0.0.1.
#[classifier]
#[inline(always)]
fn host_lend(ctx: TcContext) -> i32 {
    let packet = TcPacket::new(&ctx);
    if let Some(code) = segmentation::end(packet).or_else(|| lb::sleep::replay(packet)) {
        return code.cast_signed();
    }
    slow_path::run::<HostSnat, _>(packet, Miss::NONE).cast_signed()
}

/// Runs after `host_lend`: balances local clients of a published port and translates their replies.
#[classifier]
#[inline(always)]
fn host(ctx: TcContext) -> i32 {
    slow_path::run::<Host, _>(TcPacket::new(&ctx), Miss::NONE).cast_signed()
}

/// TC egress on a task's own `lo`: translates the port of the embedded DNS server.
#[classifier]
#[inline(always)]
fn names(ctx: TcContext) -> i32 {
    // A packet that cannot be parsed is not a DNS message.
    let _other = resolver::translate_port(&mut TcPacket::new(&ctx));
    TC_NEXT
}

/// The host's lookup of a listening socket: keeps the kernel from resetting the connection of a task.
#[sk_lookup]
#[inline(always)]
fn socket_lookup(ctx: SkLookupContext) -> u32 {
    stack::decide(&ctx);
    SK_PASS
}

/// The filter of the socket that `socket_lookup` names.
#[socket_filter]
#[inline(always)]
fn sink(_: SkBuffContext) -> i64 {
    maps::count_drop(DropReason::NotAttached as u32);
    0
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
