//! The eBPF programs of mesh.
//!
//! A packet of a known flow takes the `fast_path`: one lookup in the `cache`, then `output`. All others take the `slow_path`:
//!
//! ```text
//! packet --> hooks --> access, gate --> lb --> conntrack --> output --> report
//! parse     classify   check          select   track       rewrite    verdict
//! ```
//!
//! Imports point along that way, and to `packet` and `kernel`.
//!
//! The verifier sets the constraints below. It differs between kernels, so run `cargo xtask test kernels` after a change.
//!
//! # Stack and calls
//!
//! A program has 512 bytes of stack for its whole call chain. The slow path keeps headers, frontend, backend and decision in a
//! per-CPU array instead (`PacketContext`). This is safe because the programs do not preempt each other on a CPU. The context is
//! not cleared between packets, so a field must be written before it is read; `mesh-ebpf/src/context.rs` lists writers and
//! readers.
//!
//! - Use `#[inline(always)]` on common paths, closures included. Calls are expensive on CPUs with return mitigations (SRSO,
//!   retbleed), and inlining preserves what the verifier knows about a pointer.
//! - Use `#[inline(never)]` for rare or shared steps, so that their stack frames do not add to the caller's. `slow_path` calls
//!   its steps one after another, and a step names its successor (`Next`) instead of calling it. At XDP it inlines the common
//!   ones.
//! - Return one fully initialised register (`Verdict`, `Selection`, `Outcome`). A Rust enum with a payload has undefined bits,
//!   which the verifier refuses to read.
//! - Only four registers survive a call. `bpf::reload` makes the compiler read fields again instead of spilling them to the
//!   stack.
//!
//! Tail calls would give each stage a fresh stack, but would still need the context. They also need a program array that is
//! updated in order at every upgrade, and fall through silently on a missing entry. Packet metadata is too small for the context.
//!
//! # Verifier complexity
//!
//! The verifier explores every path, up to a million instructions. A loop that exits early multiplies the work for all code after
//! it. `tests/datapath/verifier_complexity.rs` checks the totals.
//!
//! - Search without branches. BPF compares only by jumping, so `flow::is_zero` uses arithmetic.
//! - Hide values with `opaque` or `black_box` where the optimiser would restore a branch or remove a bounds check.
//! - Let event reporting return nothing, so that the rest of the program is verified once.
//! - Make a function with many callers or in a loop global, so that it is verified once (`search_key`, `try_port`), and likewise
//!   a large step that many paths reach (`track_flow`). It takes numbers and raw pointers, which it must check for null, and
//!   returns a number; `PacketContext::call` carries a result.
//! - Put large, rare paths in a separate program on the same hook, as `outward` and `host_lend` are.
//!
//! No panic may be reachable, so avoid indexing, slicing and division that the compiler cannot prove safe. `cargo xtask
//! build-ebpf` checks this.
//!
//! # Packet access and alignment
//!
//! `packet` checks bounds on every access and caps variable offsets at 512. At TC, `pull` makes the headers linear first. XDP
//! updates checksums arithmetically (RFC 1624); TC uses the helper, which understands checksum offload.
//!
//! `mesh-ebpf/codegen.env` selects BPF v3 (Linux 5.1), misaligned access, and copies in any order. Header types have alignment 1,
//! and LLVM would otherwise access them byte by byte. The CPU must support misaligned access, as x86-64 and arm64 do. The feature
//! is passed to the linker because rustc warns about it. Packed structs would need an explicit unaligned access at every use.
//!
//! The verifier still requires aligned access to the stack. Arrays whose elements must start on a cache line need
//! `maps::PAGE_ALIGNED`.
//!
//! # Verifier errors
//!
//! The error of `meshd datapath` includes the verifier's log.
//!
//! | Symptom | Cause | Fix |
//! |---|---|---|
//! | invalid packet access | an unbounded offset, or a pointer kept across a call that moves the packet | read again through `Packet` |
//! | invalid context access | the compiler widened a 32-bit field or precomputed its address | `packet::context_word` |
//! | stack too large | more than 512 bytes along a call chain | move data to `PacketContext`, or split off a function |
//! | `!read_ok` | undefined bits of an enum were copied | pack it into an integer; unpack an `Option` on its own |
//! | misaligned stack access | a header or key was built on the stack with 8-byte stores | write headers in parts (`header::Part`); align the key as `maps::route` does |
//! | too many instructions processed | branches multiply | compare all candidates without branches |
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
mod gate;
mod hooks;
mod kernel;
mod lb;
mod output;
mod packet;
mod report;
mod slow_path;

use aya_ebpf::bindings::TC_ACT_SHOT;
use aya_ebpf::bindings::sk_action::{SK_DROP, SK_PASS};
use aya_ebpf::macros::{classifier, sk_lookup, socket_filter, xdp};
use aya_ebpf::programs::{SkBuffContext, SkLookupContext, TcContext, XdpContext};
use mesh_common::drop::DropReason;

use crate::cache::Miss;
use crate::hooks::container::{Container, Egress};
use crate::hooks::host::{Host, HostSnat};
use crate::hooks::underlay::Underlay;
use crate::hooks::{esp, resolver, stack, tso};
use crate::kernel::maps;
use crate::output::{segmentation, vxlan};
use crate::packet::{Packet as _, TUNNEL_HEADERS_LEN, TcPacket, XdpPacket};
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
    let mut packet = TcPacket::new(&ctx);
    if let Some(code) = esp::prepare(packet) {
        return code.cast_signed();
    }
    if vxlan::has_tunnel_tso() {
        fast_path::pull_headers(&mut packet, TUNNEL_HEADERS_LEN);
        match tso::receive_plain(packet.context().cast()) {
            tso::GOES_ON => {}
            reason => return fast_path::drop_from_underlay(packet, reason).cast_signed(),
        }
    }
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
    if fast_path::is_between_host_sockets(packet) {
        return TC_NEXT;
    }
    let detour = segmentation::end(packet).or_else(|| lb::sleep::replay(packet));
    if let Some(code) = detour.or_else(|| esp::leave_loopback(packet)) {
        return code.cast_signed();
    }
    // The refusal by a task is marked.
    if packet.current_mark() == 0 && gate::stack::is_refusal(packet) {
        return TC_ACT_SHOT;
    }
    slow_path::run::<HostSnat, _>(packet, Miss::NONE).cast_signed()
}

/// Runs after `host_lend`, and on the device of tasks: balances local clients of a published port and translates their replies.
#[classifier]
#[inline(always)]
fn host(ctx: TcContext) -> i32 {
    let packet = TcPacket::new(&ctx);
    if fast_path::is_between_host_sockets(packet) {
        return TC_NEXT;
    }
    slow_path::run::<Host, _>(packet, Miss::NONE).cast_signed()
}

/// TC egress on uplinks: drops the kernel's refusal of a probe that has passed the firewall.
#[classifier]
#[inline(always)]
fn host_egress(ctx: TcContext) -> i32 {
    let packet = TcPacket::new(&ctx);
    if packet.is_of_host() && gate::stack::is_refusal(packet) { TC_ACT_SHOT } else { TC_NEXT }
}

/// The host's lookup of a socket: ends a probe that has passed the firewall.
#[sk_lookup]
#[inline(always)]
fn probe_lookup(ctx: SkLookupContext) -> u32 {
    if gate::stack::note_probe(&ctx) { SK_DROP } else { SK_PASS }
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
