//! Safe wrappers of the BPF helpers that touch neither a packet nor a map.
#![expect(unsafe_code, reason = "helpers are foreign functions")]

use core::arch::asm;

use aya_ebpf::Global;
use aya_ebpf::bindings::BPF_F_INGRESS;
use aya_ebpf::helpers::generated::{
    bpf_get_prandom_u32, bpf_jiffies64, bpf_ktime_get_coarse_ns, bpf_ktime_get_ns, bpf_redirect, bpf_redirect_neigh,
    bpf_redirect_peer,
};
use mesh_common::addr::Addr;
use mesh_common::flow::TICK_SHIFT;
use mesh_common::snat;

/// Jiffies per second, which the loader sets.
#[unsafe(no_mangle)]
static HZ: Global<u32> = Global::new(0);

/// Hides a value from the optimiser, which would remove or move checks that the verifier needs. Unlike `black_box`, it stays in a
/// register.
#[inline(always)]
pub(crate) fn opaque(mut number: usize) -> usize {
    // SAFETY: a register is written to itself.
    unsafe { asm!("{0} = {0}", inout(reg) number, options(pure, nomem, nostack, preserves_flags)) };
    number
}

/// Makes the compiler read the fields again. With four registers that survive a call, it would keep earlier reads on the stack.
#[inline(always)]
pub(crate) fn reload<T>(value: &T) -> &T {
    let mut address = (&raw const *value).expose_provenance();
    // SAFETY: a register is written to itself, so the reference is the same.
    unsafe {
        asm!("{0} = {0}", inout(reg) address, options(nomem, nostack, preserves_flags));
        &*core::ptr::with_exposed_provenance(address)
    }
}

/// Nanoseconds since boot.
#[inline(always)]
pub(crate) fn nanoseconds() -> u64 {
    // SAFETY: the helper has no precondition.
    unsafe { bpf_ktime_get_ns() }
}

/// Jiffies since boot. The verifier inlines this helper.
#[inline(always)]
pub(crate) fn jiffies() -> u64 {
    // SAFETY: the helper has no precondition.
    unsafe { bpf_jiffies64() }
}

/// The clock of conntrack and the flow cache.
#[inline(always)]
pub(crate) fn tick() -> u32 {
    (jiffies() >> TICK_SHIFT) as u32
}

/// The whole seconds that have certainly passed since a tick.
#[inline(always)]
pub(crate) fn seconds_since(then: u32) -> u32 {
    snat::idle_seconds(then, tick(), HZ.load())
}

/// The ticks after which so many seconds have certainly passed.
#[inline(always)]
pub(crate) fn ticks(seconds: u32) -> u32 {
    (seconds.wrapping_mul(HZ.load()) >> TICK_SHIFT) + 3
}

/// Seconds since boot.
#[inline(always)]
pub(crate) fn second() -> u32 {
    // SAFETY: the helper has no precondition.
    (unsafe { bpf_ktime_get_coarse_ns() } / 1_000_000_000) as u32
}

#[inline(always)]
pub(crate) fn random() -> u32 {
    // SAFETY: the helper has no precondition.
    unsafe { bpf_get_prandom_u32() }
}

/// Sends the frame out of an interface; returns the program's code.
#[inline(always)]
pub(crate) fn redirect(ifindex: u32) -> u32 {
    // SAFETY: the helper has no precondition.
    unsafe { bpf_redirect(ifindex, 0) as u32 }
}

/// Makes the peer of a veth receive the frame at once, without a turn through the backlog queue. TC ingress only.
#[inline(always)]
pub(crate) fn redirect_peer(ifindex: u32) -> u32 {
    // SAFETY: the helper has no precondition.
    unsafe { bpf_redirect_peer(ifindex, 0) as u32 }
}

/// Makes an interface receive the frame, without the skb's route and IPsec state. TC only.
#[inline(always)]
pub(crate) fn redirect_ingress(ifindex: u32) -> u32 {
    // SAFETY: the helper has no precondition.
    unsafe { bpf_redirect(ifindex, BPF_F_INGRESS.into()) as u32 }
}

/// As [`redirect`], with the Ethernet header for a neighbour, which the kernel resolves. TC only.
#[inline(always)]
pub(crate) fn redirect_neigh(ifindex: u32, next_hop: &Addr) -> u32 {
    const AF_INET: u32 = 2;
    const AF_INET6: u32 = 10;
    /// `struct bpf_redir_neigh` behind a word that aligns its address.
    #[repr(C)]
    struct Neighbour(u32, u32, [u64; 2]);
    let mut hop = Neighbour(0, AF_INET6, next_hop.halves);
    if next_hop.is_v4() {
        (hop.1, hop.2[0]) = (AF_INET, next_hop.halves[1] >> 32);
    }
    // SAFETY: the helper reads the family and the sixteen bytes behind it.
    unsafe { bpf_redirect_neigh(ifindex, (&raw mut hop).byte_add(4).cast(), 20, 0) as u32 }
}
