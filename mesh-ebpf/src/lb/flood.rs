//! Limits the rates at which a CPU records the backends of new flows, and follows their answers. Above them, the Maglev hash alone selects
//! the backend.

use aya_ebpf::btf_maps::PerCpuArray;
use aya_ebpf::macros::btf_map;
use mesh_common::flow::NewFlowRate;
use mesh_common::limits;

use crate::kernel::{bpf, maps};

#[btf_map]
static NEW_FLOW_RATE: PerCpuArray<NewFlowRate, 2> = PerCpuArray::new();

/// Its elements.
const RECORDED: u32 = 0;
const FOLLOWED: u32 = 1;

/// Counts a new flow; false if this CPU has reached its limit for the current second.
#[inline(always)]
pub(crate) fn may_record() -> bool {
    admits(RECORDED)
}

/// The same for a connection whose answer is to be followed. All CPUs write the element of its task.
#[inline(always)]
pub(crate) fn may_follow() -> bool {
    admits(FOLLOWED)
}

#[inline(always)]
fn admits(kind: u32) -> bool {
    let Some(rate) = maps::scratch(&NEW_FLOW_RATE, kind) else { return true };
    // Jiffies cost no call, but their length depends on the kernel.
    let jiffies = bpf::jiffies() as u32;
    if jiffies != rate.jiffies {
        rate.jiffies = jiffies;
        let second = bpf::second();
        if second > rate.second {
            (rate.second, rate.flows) = (second, 0);
        }
    }
    rate.flows += 1;
    rate.flows <= u64::from(limits::NEW_FLOWS_PER_SECOND)
}

/// Whether the last new flow on this CPU was above the limit.
#[inline(always)]
pub(crate) fn is_over_limit() -> bool {
    NEW_FLOW_RATE.get(RECORDED).is_some_and(|rate| rate.flows > u64::from(limits::NEW_FLOWS_PER_SECOND))
}
