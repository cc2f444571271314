//! Kernel feature probes. Version numbers do not suffice: a distribution's 5.14 may have the BPF of 6.12.

use std::io;
use std::sync::OnceLock;

use clap::ValueEnum;
use mesh_common::node::helper;

use super::driver;
use super::sys::{self, Instruction};

/// An optional kernel feature.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Feature {
    /// Compare-and-swap in programs (5.12; 5.18 on arm64). Nothing runs without.
    #[value(hide = true)]
    Atomics,
    /// XDP on multi-buffer frames (5.18). Without it TC takes all traffic.
    Xdp,
    /// XDP redirects such frames (6.3). Without it TC takes uplinks with an MTU above 1500.
    XdpJumbo,
    /// TCX (6.6). Without it programs attach to clsact.
    Tcx,
    /// Decapsulation sets the protocol of a frame (6.3).
    DecapL3,
    /// Decapsulation clears the tunnel's offloads.
    DecapL4,
    /// IPv6 flag of the checksum helper (6.16).
    CsumIpv6,
    /// Delivery straight into a task's namespace (6.16). Without it packets pass the host side of the veth.
    RedirectPeer,
}

/// The features that this process uses.
static PRESENT: OnceLock<Vec<Feature>> = OnceLock::new();

/// Disables features for this process. Has no effect after the first query.
pub fn disable(unwanted: &[Feature]) {
    if !unwanted.is_empty() {
        PRESENT.get_or_init(|| probe_all(unwanted));
    }
}

/// The value of the programs' constant `HELPERS`.
pub(super) fn helpers() -> u32 {
    let bits = [
        (Feature::DecapL3, helper::DECAP_L3),
        (Feature::DecapL4, helper::DECAP_L4),
        (Feature::CsumIpv6, helper::CSUM_IPV6),
        (Feature::RedirectPeer, helper::REDIRECT_PEER),
    ];
    bits.into_iter().filter(|(feature, _)| feature.is_present()).map(|(_, bit)| bit).sum()
}

/// The names of those that the kernel lacks, or that are disabled.
pub fn missing() -> Vec<String> {
    let missing = Feature::value_variants().iter().filter(|feature| !feature.is_present());
    missing.filter_map(|feature| Some(feature.to_possible_value()?.get_name().to_owned())).collect()
}

fn probe_all(unwanted: &[Feature]) -> Vec<Feature> {
    let wanted = Feature::value_variants().iter().copied().filter(|feature| !unwanted.contains(feature));
    wanted.filter(|feature| feature.probe().unwrap_or(false)).collect()
}

/// Of linux/bpf.h.
const PROG_TYPE_SCHED_CLS: u32 = 3;
const L4_CSUM_REPLACE: i32 = 11;
const SKB_ADJUST_ROOM: i32 = 50;
const ADJ_ROOM_MAC: i32 = 1;
const DECAP_L3_IPV4: u32 = 1 << 7;

/// Of RFC 9669: opcode, source and destination register, offset, constant.
const EXIT: Instruction = (0x95, 0, 0, 0);
const STORE_ON_STACK: Instruction = (0x7b, 0x0a, -8, 0);
const CMPXCHG_ON_STACK: Instruction = (0xdb, 0x1a, -8, 0xf1);

const fn set(register: u8, value: i32) -> Instruction {
    (0xb7, register, 0, value)
}

impl Feature {
    /// Whether the kernel has it. None is present to a process that may load no programs.
    pub fn is_present(self) -> bool {
        PRESENT.get_or_init(|| probe_all(&[])).contains(&self)
    }

    fn probe(self) -> io::Result<bool> {
        let shrinks_with = |flag: u32| probe_helper(SKB_ADJUST_ROOM, [-50, ADJ_ROOM_MAC, flag.cast_signed(), 0]);
        match self {
            Self::Atomics => {
                let program = [set(0, 0), set(1, 1), STORE_ON_STACK, CMPXCHG_ON_STACK, EXIT];
                sys::load(PROG_TYPE_SCHED_CLS, 0, &program).map(|_| true)
            }
            Self::Xdp => sys::load_xdp_pass().map(|_| true),
            // Probing a redirect would need two NICs. The family that reports XDP features came with it, and stands in.
            Self::XdpJumbo => Ok(driver::netdev_family()?.is_some()),
            Self::Tcx => sys::query_tcx().map(|()| true),
            Self::DecapL3 => shrinks_with(DECAP_L3_IPV4),
            Self::DecapL4 => shrinks_with(helper::DECAP_L4_UDP_FLAG),
            Self::CsumIpv6 => probe_helper(L4_CSUM_REPLACE, [40, 0, 0, helper::IPV6_FLAG.cast_signed()]),
            // The helper is older. It counts the packet for the task's link since 6.7 and clears its IPsec state since 6.15,
            // which no probe shows. Stable kernels got these fixes before the checksum flag.
            Self::RedirectPeer => Ok(Self::Tcx.probe()? && Self::CsumIpv6.probe()?),
        }
    }
}

/// Calls a helper on an IPv4 frame. It refuses flags that it does not know.
fn probe_helper(helper: i32, [a, b, c, d]: [i32; 4]) -> io::Result<bool> {
    let program = [set(2, a), set(3, b), set(4, c), set(5, d), (0x85, 0, 0, helper), EXIT];
    let mut frame = [0; 128];
    frame[12..15].copy_from_slice(&[0x08, 0x00, 0x45]);
    Ok(sys::run(&sys::load(PROG_TYPE_SCHED_CLS, 0, &program)?, &frame)? == 0)
}
