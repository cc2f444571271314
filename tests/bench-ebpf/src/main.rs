//! eBPF programs of the benchmark: the two drivers, and the references.
//!
//! With `repeat`, `BPF_PROG_TEST_RUN` does not restore the packet between runs. A driver rewrites it and tail-calls the program under
//! test. A program array cannot mix multi-buffer XDP programs, such as mesh's, with linear ones, such as Katran's, so each kind has a driver.
#![no_std]
#![no_main]

mod balancer;
mod packet;

use core::hint::black_box;

use aya_ebpf::bindings::{TC_ACT_SHOT, xdp_action};
use aya_ebpf::btf_maps::{Array, PerCpuArray, ProgramArray};
use aya_ebpf::helpers::generated::bpf_xdp_adjust_head;
use aya_ebpf::macros::{btf_map, classifier, xdp};
use aya_ebpf::programs::{TcContext, XdpContext};

use crate::packet::{at, words_at};

/// Bytes of every packet of the benchmark.
const FRAME: usize = 128;
/// Fields that vary begin below this.
const VARIES_BELOW: usize = FRAME - 8;

/// The packets that a driver generates. Mirrored in tests/bench/datapath/driver.rs.
#[repr(C)]
#[derive(Clone, Copy)]
struct Script {
    /// The packet.
    frame: [u64; FRAME / 8],
    /// Packet `n` belongs to flow `first + n % flows`; `next` is the remainder.
    first: u32,
    flows: u32,
    next: u32,
    /// The flow's number, masked by this, is added to the destination port.
    service_mask: u32,
    /// Offset of the client's port, which gets the low 15 bits of the flow number.
    port_at: u32,
    /// Offset of the middle bytes of the client's address, which get the next 16.
    addr_at: u32,
}

#[btf_map]
static SCRIPT: Array<Script, 1> = Array::new();
#[btf_map]
static XDP_UNDER_TEST: ProgramArray<1> = ProgramArray::new();
#[btf_map]
static LINEAR_UNDER_TEST: ProgramArray<1> = ProgramArray::new();
#[btf_map]
static TC_UNDER_TEST: ProgramArray<1> = ProgramArray::new();
/// Frames that `sink` received.
#[btf_map]
static RECEIVED: PerCpuArray<u64, 1> = PerCpuArray::new();

#[xdp(frags)]
fn drive_xdp(ctx: XdpContext) -> u32 {
    drive(&ctx, &XDP_UNDER_TEST)
}

#[xdp]
fn drive_linear(ctx: XdpContext) -> u32 {
    drive(&ctx, &LINEAR_UNDER_TEST)
}

#[inline(always)]
fn drive(ctx: &XdpContext, under_test: &ProgramArray<1>) -> u32 {
    let moved = (ctx.data_end() - ctx.data()) as i32 - FRAME as i32;
    // Called even for 0, so that the driver's cost is constant and can be subtracted.
    // SAFETY: the helper takes the valid context and checks the length itself.
    if unsafe { bpf_xdp_adjust_head(ctx.ctx, moved) } == 0 && make(ctx.data(), ctx.data_end()).is_some() {
        // SAFETY: a tail call has no precondition.
        unsafe { under_test.tail_call(ctx, 0) };
    }
    xdp_action::XDP_ABORTED
}

#[classifier]
fn drive_tc(ctx: TcContext) -> i32 {
    if make(ctx.data(), ctx.data_end()).is_some() {
        // SAFETY: a tail call has no precondition.
        unsafe { TC_UNDER_TEST.tail_call(&ctx, 0) };
    }
    TC_ACT_SHOT
}

/// Writes the next packet of the script.
#[inline(always)]
fn make(data: usize, end: usize) -> Option<()> {
    let script = SCRIPT.get_ptr_mut(0)?;
    // SAFETY: a map element; one CPU runs the benchmark.
    let script = unsafe { &mut *script };
    let frame = words_at::<{ FRAME / 8 }>(data, end, 0)?;
    let mut word = 0;
    while word < FRAME / 8 {
        // SAFETY: `words_at` checked the whole frame.
        unsafe { frame.add(word).write_volatile(script.frame[word]) };
        word += 1;
    }
    let flow = script.first.wrapping_add(script.next);
    script.next = if script.next + 1 < script.flows { script.next + 1 } else { 0 };
    let (port_at, addr_at) = (script.port_at as usize, script.addr_at as usize);
    if port_at >= VARIES_BELOW || addr_at >= VARIES_BELOW {
        return None;
    }
    // The compiler would see that these checks follow from the one above; the verifier does not.
    let end = black_box(end);
    // SAFETY: `at` checks the bounds.
    unsafe {
        let ports = at::<[u16; 2]>(data, end, port_at)?;
        // Above the VXLAN port, from which a node accepts no UDP client.
        (*ports)[0] = (flow as u16 | 0x8000).to_be();
        (*ports)[1] = (u16::from_be((*ports)[1]) + (flow & script.service_mask) as u16).to_be();
        at::<[u8; 2]>(data, end, addr_at)?.write(((flow >> 15) as u16).to_be_bytes());
    }
    Some(())
}

#[xdp(frags)]
fn empty_xdp(_: XdpContext) -> u32 {
    xdp_action::XDP_PASS
}

#[xdp]
fn empty_linear(_: XdpContext) -> u32 {
    xdp_action::XDP_PASS
}

#[classifier]
fn empty_tc(_: TcContext) -> i32 {
    -1
}

/// The minimal forwarder: swaps the MACs and returns `XDP_TX`.
#[xdp(frags)]
fn mac_swap(ctx: XdpContext) -> u32 {
    let Some(macs) = at::<[u16; 6]>(ctx.data(), ctx.data_end(), 0) else { return xdp_action::XDP_DROP };
    // SAFETY: `at` checked the bounds.
    unsafe {
        // In registers: the verifier refuses a misaligned six-byte copy on the stack.
        let [a, b, c, d, e, f] = *macs;
        *macs = [d, e, f, a, b, c];
    }
    xdp_action::XDP_TX
}

/// Counts and drops frames.
#[xdp(frags)]
fn sink(_: XdpContext) -> u32 {
    if let Some(count) = RECEIVED.get_ptr_mut(0) {
        // SAFETY: this CPU's own element.
        unsafe { *count += 1 }
    }
    xdp_action::XDP_DROP
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}

#[unsafe(no_mangle)]
#[unsafe(link_section = "license")]
static LICENSE: [u8; 13] = *b"Dual MIT/GPL\0";
