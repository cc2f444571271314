//! Reports to the daemon's log, through aya-log, what should never happen. Counters tell how often; a line tells that it has begun.

use aya_log_ebpf::warn;
use mesh_common::drop::DropReason;

use crate::kernel::{bpf, maps};

/// Stands in for `core` in the macros of aya-log, which hide the length of a line from the compiler. With a length that is no constant,
/// the verifier of Linux 7.3 needs ten times as long for the whole program.
mod core {
    pub(crate) use ::core::num;

    pub(crate) mod hint {
        pub(in super::super) use ::core::convert::identity as black_box;
    }
}

/// The rate limiter of `ERRORS` that counts lines.
const LIMITER: u32 = 2;
/// The event that is no drop reason.
const PATH_MTUS_FULL: u32 = u32::MAX;

/// Reports a drop on this interface, unless its reason is one that senders or settings cause.
#[inline(always)]
pub(crate) fn dropped(reason: u32, ifindex: u32) {
    if reason == DropReason::NoRoom as u32 || reason == DropReason::NotConfigured as u32 {
        log_incident(reason, ifindex);
    }
}

#[inline(always)]
pub(crate) fn path_mtus_are_full() {
    log_incident(PATH_MTUS_FULL, 0);
}

/// Writes one line per second and CPU at most.
#[inline(never)]
#[unsafe(no_mangle)]
#[expect(unsafe_code, reason = "a global function, which the verifier checks once and not at each call")]
extern "C" fn log_incident(event: u32, ifindex: u32) -> u32 {
    if maps::count_error(LIMITER, bpf::second()) > 1 {
        return 0;
    }
    if event == PATH_MTUS_FULL {
        warn!((), "failed to record a path MTU: the map PATH_MTUS is full");
    } else if event == DropReason::NoRoom as u32 {
        warn!((), "the kernel refused to resize a frame from interface {}; it was dropped (NoRoom)", ifindex);
    } else {
        warn!(
            (),
            "a map that the daemon fills first is empty; a frame from interface {} was dropped (NotConfigured)",
            ifindex
        );
    }
    0
}
