//! Limits the rate at which a CPU records the backends of new flows. Above it, the Maglev hash alone selects them.

use aya_ebpf::btf_maps::PerCpuArray;
use aya_ebpf::macros::btf_map;
use mesh_common::flow::NewFlowRate;
use mesh_common::limits;

use crate::kernel::{bpf, maps};

#[btf_map]
static NEW_FLOW_RATE: PerCpuArray<NewFlowRate, 1> = PerCpuArray::new();

/// Counts a new flow; false if this CPU has reached its limit for the current second.
#[inline(always)]
pub(crate) fn may_record() -> bool {
    let Some(rate) = maps::scratch(&NEW_FLOW_RATE, 0) else { return true };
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
    NEW_FLOW_RATE.get(0).is_some_and(|rate| rate.flows > u64::from(limits::NEW_FLOWS_PER_SECOND))
}
