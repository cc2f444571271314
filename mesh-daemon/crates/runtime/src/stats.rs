//! The resource usage of a container. A counter that the host or the runtime does not provide is zero or empty.

use std::collections::BTreeMap;

/// One sample of a container's counters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// CPU time since the start, in nanoseconds.
    pub cpu_ns: u64,
    /// The parts of the CPU time, and throttling.
    pub cpu: CpuDetails,
    /// Memory usage, including the page cache.
    pub memory_bytes: u64,
    /// The highest memory usage.
    pub memory_peak_bytes: u64,
    /// The memory limit; None if unlimited.
    pub memory_limit: Option<u64>,
    /// How often an allocation has failed at the limit.
    pub memory_failures: u64,
    /// How many processes the OOM killer has killed.
    pub oom_kills: u64,
    /// The cgroup's `memory.stat`.
    pub memory_stat: BTreeMap<String, u64>,
    /// Processes and threads.
    pub pids: u64,
    /// Their limit; None if unlimited.
    pub pids_limit: Option<u64>,
    /// Received and sent traffic by interface, excluding loopback.
    pub links: BTreeMap<String, (LinkCounters, LinkCounters)>,
    /// Bytes by block device and operation.
    pub disks: Vec<DiskCounter>,
}

/// The parts of a container's CPU time, and the effect of its quota.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CpuDetails {
    /// Time in user mode.
    pub user_ns: u64,
    /// Time in kernel mode.
    pub kernel_ns: u64,
    /// Time on each CPU; only with cgroup v1.
    pub per_cpu_ns: Vec<u64>,
    /// Elapsed quota periods.
    pub periods: u64,
    /// Periods in which the quota ran out.
    pub throttled_periods: u64,
    /// Time spent waiting for quota.
    pub throttled_ns: u64,
}

/// The traffic of an interface in one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkCounters {
    /// Bytes.
    pub bytes: u64,
    /// Packets.
    pub packets: u64,
    /// Packets with errors.
    pub errors: u64,
    /// Dropped packets.
    pub dropped: u64,
}

/// The bytes of one kind of operation on a block device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskCounter {
    /// The major and minor number.
    pub device: (u64, u64),
    /// As in Docker: `read` or `write` with cgroup v2, the kernel's word with v1.
    pub operation: String,
    /// Bytes transferred.
    pub bytes: u64,
}
