//! Locates cgroups and reads their statistics, on v1, v2 and hybrid hosts.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use crate::mount_table::{self, MountEntry};
use crate::{CpuDetails, DiskCounter, LinkCounters, Stats};

/// `cpuacct.stat` counts in hundredths of seconds (USER_HZ).
const TICK_NS: u64 = 10_000_000;

/// Where each controller is mounted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Hierarchies {
    /// The v1 mount points by controller.
    controllers: BTreeMap<String, PathBuf>,
    /// The v2 mount point.
    unified: Option<PathBuf>,
}

impl Hierarchies {
    /// Reads this host's cgroup mounts.
    pub(crate) fn detect() -> Self {
        Self::of(mount_table::read(mount_table::OWN).unwrap_or_default())
    }

    fn of(mounts: Vec<MountEntry>) -> Self {
        let mut found = Self::default();
        for MountEntry { point, kind, options, .. } in mounts {
            match kind.as_str() {
                "cgroup2" => found.unified = found.unified.or(Some(point)),
                "cgroup" => {
                    for controller in options.split(',') {
                        found.controllers.entry(controller.to_owned()).or_insert_with(|| point.clone());
                    }
                }
                _ => {}
            }
        }
        found
    }

    /// Whether the host uses only cgroup v2.
    pub(super) fn is_unified(&self) -> bool {
        !self.controllers.contains_key("memory") && self.unified.is_some()
    }

    /// Whether swap accounting is enabled.
    pub(super) fn counts_swap(&self) -> bool {
        match self.controllers.get("memory") {
            Some(memory) => memory.join("memory.memsw.limit_in_bytes").exists(),
            None => self.unified.is_some(),
        }
    }

    /// The directory of a group for a controller.
    pub(super) fn directory(&self, controller: &str, group: &str) -> Option<PathBuf> {
        let mount = self.controllers.get(controller).or(self.unified.as_ref())?;
        Some(mount.join(group.trim_start_matches('/')))
    }

    fn file(&self, controller: &str, group: &str, v1: &str, v2: &str) -> Option<String> {
        let name = if self.controllers.contains_key(controller) { v1 } else { v2 };
        fs::read_to_string(self.directory(controller, group)?.join(name)).ok()
    }

    /// How many processes of the cgroup the OOM killer has killed.
    pub(super) fn oom_kills(&self, group: &str) -> u64 {
        let events = self.file("memory", group, "memory.oom_control", "memory.events").unwrap_or_default();
        field(&events, "oom_kill").unwrap_or_default()
    }

    /// The processes in a cgroup.
    pub(super) fn processes(&self, group: &str) -> Vec<i32> {
        let listed = self.file("pids", group, "cgroup.procs", "cgroup.procs").unwrap_or_default();
        listed.lines().filter_map(|pid| pid.parse().ok()).collect()
    }

    /// Reads the counters of a process's group. None if this process does not see that group.
    pub(crate) fn stats_of_process(&self, pid: u32) -> Option<Stats> {
        let listed = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
        let wanted = if self.is_unified() { "" } else { "memory" };
        let mut lines = listed.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
        let (_, group) = lines.find(|(controllers, _)| controllers.split(',').any(|it| it == wanted))?;
        Some(self.stats(group)).filter(|stats| stats.cpu_ns > 0 && stats.memory_bytes > 0)
    }

    /// Reads a group's counters. Interfaces belong to no cgroup: see [`links`].
    pub(super) fn stats(&self, group: &str) -> Stats {
        let text = |controller: &str, v1: &str, v2: &str| self.file(controller, group, v1, v2).unwrap_or_default();
        let number = |controller: &str, v1: &str, v2: &str| text(controller, v1, v2).trim().parse::<u64>().ok();
        let usage = text("cpuacct", "cpuacct.usage", "cpu.stat");
        let failures = text("memory", "memory.failcnt", "memory.events");
        let memory = text("memory", "memory.stat", "memory.stat");
        let pair = |line: &str| -> Option<(String, u64)> {
            let (name, value) = line.split_once(' ')?;
            Some((name.to_owned(), value.parse().ok()?))
        };
        Stats {
            cpu_ns: usage.trim().parse::<u64>().unwrap_or_else(|_| usec_as_ns(&usage, "usage_usec")),
            cpu: self.cpu_details(group),
            memory_bytes: number("memory", "memory.usage_in_bytes", "memory.current").unwrap_or_default(),
            memory_peak_bytes: number("memory", "memory.max_usage_in_bytes", "memory.peak").unwrap_or_default(),
            // cgroup v1 reports "unlimited" as a huge number.
            memory_limit: number("memory", "memory.limit_in_bytes", "memory.max").filter(|limit| *limit < 1 << 60),
            memory_failures: field(&failures, "oom").or_else(|| failures.trim().parse().ok()).unwrap_or_default(),
            oom_kills: self.oom_kills(group),
            memory_stat: memory.lines().filter_map(pair).collect(),
            pids: number("pids", "pids.current", "pids.current").unwrap_or_default(),
            pids_limit: number("pids", "pids.max", "pids.max"),
            links: BTreeMap::new(),
            disks: parse_disks(&text("blkio", "blkio.throttle.io_service_bytes", "io.stat")),
        }
    }

    fn cpu_details(&self, group: &str) -> CpuDetails {
        let modes = self.file("cpuacct", group, "cpuacct.stat", "cpu.stat").unwrap_or_default();
        let per_cpu = self.file("cpuacct", group, "cpuacct.usage_percpu", "cpuacct.usage_percpu").unwrap_or_default();
        let quota = self.file("cpu", group, "cpu.stat", "cpu.stat").unwrap_or_default();
        let mode = |v1: &str, v2: &str| {
            field(&modes, v1).map_or_else(|| usec_as_ns(&modes, v2), |ticks| ticks.saturating_mul(TICK_NS))
        };
        CpuDetails {
            user_ns: mode("user", "user_usec"),
            kernel_ns: mode("system", "system_usec"),
            per_cpu_ns: numbers(&per_cpu),
            periods: field(&quota, "nr_periods").unwrap_or_default(),
            throttled_periods: field(&quota, "nr_throttled").unwrap_or_default(),
            throttled_ns: field(&quota, "throttled_time").unwrap_or_else(|| usec_as_ns(&quota, "throttled_usec")),
        }
    }

    /// Removes a cgroup from each hierarchy in which it is empty.
    pub(super) fn remove_empty(&self, group: &str) {
        let mounts = self.controllers.values().chain(&self.unified);
        for mount in mounts {
            // The kernel refuses to remove a populated cgroup.
            let _ = fs::remove_dir(mount.join(group.trim_start_matches('/')));
        }
    }
}

/// Reads a value from a file of `key value` lines.
fn field(text: &str, name: &str) -> Option<u64> {
    let value = |line: &str| line.strip_prefix(name)?.strip_prefix(' ')?.trim().parse().ok();
    text.lines().find_map(value)
}

fn usec_as_ns(text: &str, name: &str) -> u64 {
    field(text, name).unwrap_or_default().saturating_mul(1000)
}

fn numbers(text: &str) -> Vec<u64> {
    text.split_ascii_whitespace().filter_map(|word| word.parse().ok()).collect()
}

/// Parses lines such as `8:0 Read 1` (v1) and `8:0 rbytes=1 wbytes=2` (v2).
fn parse_disks(text: &str) -> Vec<DiskCounter> {
    let mut counters = Vec::new();
    for (device, rest) in text.lines().filter_map(|line| line.split_once(' ')) {
        let counter = |operation: &str, bytes: &str| -> Option<DiskCounter> {
            let (major, minor) = device.split_once(':')?;
            Some(DiskCounter {
                device: (major.parse().ok()?, minor.parse().ok()?),
                operation: operation.to_owned(),
                bytes: bytes.parse().ok()?,
            })
        };
        counters.extend(rest.split_once(' ').and_then(|(operation, bytes)| counter(operation, bytes)));
        for (key, operation) in [("rbytes=", "read"), ("wbytes=", "write")] {
            counters.extend(rest.split(' ').find_map(|word| counter(operation, word.strip_prefix(key)?)));
        }
    }
    counters
}

/// Received and sent traffic of the interfaces in a process's network namespace, excluding loopback.
pub(super) fn links(pid: u32) -> BTreeMap<String, (LinkCounters, LinkCounters)> {
    let path = Path::new("/proc").join(pid.to_string()).join("net/dev");
    parse_links(&fs::read_to_string(path).unwrap_or_default())
}

fn parse_links(dev: &str) -> BTreeMap<String, (LinkCounters, LinkCounters)> {
    let link = |line: &str| {
        let (name, columns) = line.trim().split_once(':').filter(|(name, _)| *name != "lo")?;
        let columns = numbers(columns);
        let from = |first: usize| match columns.get(first..) {
            Some(&[bytes, packets, errors, dropped, ..]) => Some(LinkCounters { bytes, packets, errors, dropped }),
            _ => None,
        };
        Some((name.to_owned(), (from(0)?, from(8)?)))
    };
    dev.lines().filter_map(link).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mounted(table: &str) -> Hierarchies {
        Hierarchies::of(mount_table::parse(table.as_bytes()))
    }

    #[test]
    fn hierarchies_of_either_version_and_of_both_are_found() {
        let v1 = "30 25 0:26 / /sys/fs/cgroup/memory rw shared:9 - cgroup cgroup rw,memory\n\
            31 25 0:27 / /sys/fs/cgroup/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct\n";
        let v2 = "35 25 0:30 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw,nsdelegate\n";
        let both = mounted(&format!("{v1}{v2}"));
        assert!(!both.is_unified());
        assert_eq!(both.directory("cpuacct", "/mesh/a").unwrap(), Path::new("/sys/fs/cgroup/cpu,cpuacct/mesh/a"));
        assert_eq!(both.directory("pids", "/mesh/a").unwrap(), Path::new("/sys/fs/cgroup/unified/mesh/a"));
        let unified = mounted(v2);
        assert!(unified.is_unified());
        assert_eq!(unified.directory("memory", "mesh/a").unwrap(), Path::new("/sys/fs/cgroup/unified/mesh/a"));
        assert_eq!(mounted("").directory("memory", "a"), None);
    }

    #[test]
    fn numbers_are_found_by_their_whole_name() {
        let events = "low 0\nhigh 0\nmax 3\noom 1\noom_kill 2\n";
        assert_eq!((field(events, "oom_kill"), field(events, "oom"), field(events, "oo")), (Some(2), Some(1), None));
    }

    #[test]
    fn loopback_is_not_counted() {
        let dev = "Inter-|   Receive\n face |bytes\n    lo: 9 9 0 0 0 0 0 0 9 9 0 0 0 0 0 0\n\
            eth0: 100 2 3 4 0 0 0 0 50 1 0 0 0 0 0 0\n  eth1: 1 0 0 0 0 0 0 0 2 0 0 0 0 0 0 0\n";
        let found = parse_links(dev);
        assert_eq!(found["eth0"].0, LinkCounters { bytes: 100, packets: 2, errors: 3, dropped: 4 });
        assert_eq!((found.len(), found["eth0"].1.bytes, found["eth1"].1.bytes), (2, 50, 2));
    }

    #[test]
    fn both_versions_give_the_same_counters() {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in [
            ("v1/cpuacct.usage", "30000000\n"),
            ("v1/cpuacct.stat", "user 1\nsystem 2\n"),
            ("v1/cpu.stat", "nr_throttled 4\nthrottled_time 5000\n"),
            ("v1/memory.usage_in_bytes", "9\n"),
            ("v1/memory.stat", "inactive_file 6\n"),
            ("v1/blkio.throttle.io_service_bytes", "8:1 Read 7\n8:1 Write 3\nTotal 10\n"),
            ("v2/cpu.stat", "usage_usec 30000\nuser_usec 10000\nsystem_usec 20000\nnr_throttled 4\nthrottled_usec 5\n"),
            ("v2/memory.current", "9\n"),
            ("v2/memory.stat", "inactive_file 6\n"),
            ("v2/io.stat", "8:1 rbytes=7 wbytes=3 rios=1\n"),
        ] {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        for (group, kind) in [("v1", "cgroup cgroup cpu,cpuacct,memory,blkio"), ("v2", "cgroup2 cgroup2 rw")] {
            let stats = mounted(&format!("1 1 0:1 / {} rw - {kind}", root.path().display())).stats(group);
            assert_eq!((stats.cpu_ns, stats.cpu.user_ns, stats.cpu.kernel_ns), (30_000_000, 10_000_000, 20_000_000));
            assert_eq!((stats.cpu.throttled_periods, stats.cpu.throttled_ns), (4, 5000));
            assert_eq!((stats.memory_bytes, stats.memory_stat["inactive_file"]), (9, 6));
            let disks: Vec<_> = stats.disks.iter().map(|disk| (disk.device, disk.bytes)).collect();
            assert_eq!(disks, [((8, 1), 7), ((8, 1), 3)], "{group}");
        }
    }
}
