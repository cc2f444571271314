//! Measures the load of autoscaled services for the leader: that of this node's tasks, and the traffic that keeps a service awake.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use mesh_datapath::connections::{self, Accepted};
use mesh_model::assignment::Assignments;
use mesh_model::autoscale::{Load, LoadReport, Metric, Policy};
use mesh_model::id::TaskId;
use mesh_model::state::TaskState;
use mesh_model::task::{ContainerStatus, Task};
use mesh_runtime::{ContainerId, Runtime, Stats, netns};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, timeout};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A task that takes longer has no sample, and holds up no other.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Tasks that are sampled at once.
const MAX_IN_FLIGHT: usize = 8;
/// A service is reported as used for so long, so that a report of the sampler carries it.
const USED_MEMORY: Duration = Duration::from_millis(1500);

/// A task's CPU time, and when it was read.
#[derive(Clone, Copy)]
struct CpuTime {
    used_ns: u64,
    at: Instant,
}

/// One reading of a task.
struct Sample {
    /// The load, if it has all that the policy needs. CPU time takes two readings.
    load: Option<Load>,
    cpu_time: Option<CpuTime>,
}

/// The policy of a task's service.
pub(crate) fn policy(task: &Task, assignments: &Assignments) -> Option<Policy> {
    Policy::of(&assignments.services.get(&task.service_id?)?.labels)
}

/// Publishes a report every second while there is something to report.
pub(crate) async fn sample(
    runtime: Arc<Runtime>,
    assignments: watch::Receiver<Assignments>,
    load: watch::Sender<LoadReport>,
) {
    let mut ticks = tokio::time::interval(SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut cpu_times = BTreeMap::<TaskId, CpuTime>::new();
    loop {
        ticks.tick().await;
        let tasks = autoscaled_tasks(&assignments.borrow());
        let measured =
            stream::iter(tasks).map(|(task, policy, container)| {
                let (runtime, before) = (Arc::clone(&runtime), cpu_times.get(&task).copied());
                async move {
                    Some((task, timeout(SAMPLE_TIMEOUT, measure(&runtime, container, &policy, before)).await.ok()??))
                }
            });
        let measured: Vec<_> = measured.buffer_unordered(MAX_IN_FLIGHT).filter_map(std::future::ready).collect().await;
        cpu_times = measured.iter().filter_map(|(task, sample)| Some((*task, sample.cpu_time?))).collect();
        load.send_if_modified(|report| {
            report.tasks = measured.into_iter().filter_map(|(task, sample)| Some((task, sample.load?))).collect();
            *report != LoadReport::default()
        });
    }
}

fn autoscaled_tasks(assignments: &Assignments) -> Vec<(TaskId, Policy, ContainerStatus)> {
    let tasks = assignments.tasks.values().map(|assigned| &assigned.task);
    let running =
        tasks.filter(|task| task.status.state == TaskState::Running && task.desired_state == TaskState::Running);
    running.filter_map(|task| Some((task.id, policy(task, assignments)?, task.status.container.clone()?))).collect()
}

async fn measure(
    runtime: &Runtime,
    container: ContainerStatus,
    policy: &Policy,
    before: Option<CpuTime>,
) -> Option<Sample> {
    let (mut load, mut cpu_time) = (Load::new(), None);
    if policy.needs(Metric::Cpu) || policy.needs(Metric::Memory) {
        let stats = runtime.stats(&ContainerId(container.container_id)).await.ok()?;
        let now = *cpu_time.insert(CpuTime { used_ns: stats.cpu_ns, at: Instant::now() });
        let used = before.and_then(|before| {
            now.used_ns.checked_sub(before.used_ns)?.checked_div((now.at - before.at).as_micros() as u64)
        });
        load.extend(used.map(|used| (Metric::Cpu, used)).into_iter().chain([(Metric::Memory, memory(&stats))]));
    }
    if policy.needs(Metric::Connections) {
        load.insert(Metric::Connections, connections(container.pid).await?.len() as u64);
    }
    let is_whole = Metric::ALL.into_iter().all(|metric| !policy.needs(metric) || load.contains_key(&metric));
    Some(Sample { load: is_whole.then_some(load), cpu_time })
}

/// Anonymous and shared memory. Another replica would not relieve the page cache, or the kernel's caches of inodes and names.
fn memory(stats: &Stats) -> u64 {
    let part = |name: &str| stats.memory_stat.get(&format!("total_{name}")).or(stats.memory_stat.get(name)).copied();
    // cgroup v1 says `rss`.
    part("anon")
        .or_else(|| part("rss"))
        .map_or(stats.memory_bytes, |own| own.saturating_add(part("shmem").unwrap_or(0)))
}

/// The open connections that the network namespace of a process has accepted.
pub(crate) async fn connections(pid: u32) -> Option<Vec<Accepted>> {
    let list = move || netns::enter(Path::new(&format!("/proc/{pid}/ns/net")), connections::accepted);
    tokio::task::spawn_blocking(list).await.ok()?.ok()?.ok()
}

/// Tells from growing counters which services have just had traffic.
#[derive(Default)]
pub(crate) struct Traffic(BTreeMap<String, TrafficCounter>);

struct TrafficCounter {
    count: u64,
    grown_at: Option<Instant>,
}

impl Traffic {
    /// `counts` has each service that may sleep.
    pub(crate) fn used(&mut self, counts: BTreeMap<&str, u64>) -> BTreeSet<String> {
        let follow = |(name, count): (&str, u64)| {
            let grown_at =
                |before: &TrafficCounter| if count > before.count { Some(Instant::now()) } else { before.grown_at };
            (name.to_owned(), TrafficCounter { count, grown_at: self.0.get(name).and_then(grown_at) })
        };
        self.0 = counts.into_iter().map(follow).collect();
        let used = self.0.iter().filter(|(_, counter)| counter.grown_at.is_some_and(|at| at.elapsed() < USED_MEMORY));
        used.map(|(name, _)| name.clone()).collect()
    }
}

#[test]
fn only_anonymous_and_shared_memory_is_load() {
    for parts in [
        [("anon", 40), ("shmem", 8), ("slab_reclaimable", 70_000), ("inactive_file", 900)],
        [("total_rss", 40), ("total_shmem", 8), ("rss", 1), ("total_cache", 908)],
    ] {
        let memory_stat = parts.into_iter().map(|(name, bytes)| (name.to_owned(), bytes)).collect();
        assert_eq!(memory(&Stats { memory_bytes: 70_948, memory_stat, ..Stats::default() }), 48);
    }
}
