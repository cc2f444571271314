//! Notices the kills of the OOM killer in this node's containers, for the `oom` event and its metric.
//!
//! The kernel counts them by cgroup and in all. The cgroups are read only when the sum has risen, so an idle node reads one file.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_runtime::{ContainerId, State, Status};
use parking_lot::{Mutex, MutexGuard};

use crate::ApiContext;

pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of services that the metric names; one is dropped for each further one.
const MAX_SERVICES: usize = 4096;

/// The kills that have been noticed.
#[derive(Default)]
pub(crate) struct OomKills(Mutex<Counts>);

#[derive(Default)]
struct Counts {
    /// The kernel's sum at the last look.
    all: Option<u64>,
    /// Of the containers that run.
    by_container: BTreeMap<ContainerId, u64>,
    by_service: BTreeMap<String, u64>,
}

impl OomKills {
    /// Whether a running container has lost a process.
    pub(crate) fn has_hit(&self, id: &ContainerId) -> bool {
        self.counts().by_container.contains_key(id)
    }

    /// The kills since the daemon started. A service of one of these containers has a count before its first kill.
    pub(crate) fn by_service(&self, containers: &[Status]) -> BTreeMap<String, u64> {
        let mut counts: BTreeMap<_, _> = containers.iter().map(|one| (service_of(one), 0)).collect();
        counts.extend(self.counts().by_service.clone());
        counts
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.0.lock()
    }
}

/// Looks for kills in running containers. The first look only notes those of an earlier daemon's time.
pub(super) async fn poll(api: &ApiContext) {
    let vmstat = std::fs::read_to_string("/proc/vmstat").unwrap_or_default();
    let all = vmstat.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok()).unwrap_or(0);
    let before = api.events.oom.counts().all.replace(all);
    if before.unwrap_or(0) == all || api.containers.engine().is_some() {
        return;
    }
    for container in api.runtime().list().await.unwrap_or_default() {
        let kills = api.runtime().stats(&container.id).await.map_or(0, |stats| stats.oom_kills);
        if kills > 0 && before.is_none() {
            api.events.oom.counts().by_container.insert(container.id, kills);
        } else if kills > 0 {
            note(api, &container, kills);
        }
    }
}

/// Notes the last kills of a container, which the event of its exit follows.
pub(super) fn ended(api: &ApiContext, container: &Status) {
    if let State::Exited(exit) = &container.state {
        note(api, container, exit.oom_kills.max(exit.oom_killed.into()));
    }
    api.events.oom.counts().by_container.remove(&container.id);
}

fn note(api: &ApiContext, container: &Status, kills: u64) {
    let mut counts = api.events.oom.counts();
    let new = kills.saturating_sub(counts.by_container.get(&container.id).copied().unwrap_or(0));
    if new == 0 {
        return;
    }
    counts.by_container.insert(container.id.clone(), kills);
    if counts.by_service.len() >= MAX_SERVICES {
        counts.by_service.pop_first();
    }
    *counts.by_service.entry(service_of(container)).or_default() += new;
    // The engine reports its own container events.
    if api.containers.engine().is_none() {
        api.events.add(crate::convert::event::container(container, "oom", &[], api.node.now()));
    }
}

/// Empty for a standalone container, also if it gives itself the label with what is no name.
fn service_of(container: &Status) -> String {
    let name = container.labels.get("com.docker.swarm.service.name");
    name.filter(|name| crate::types::rules::service_name(name).is_ok()).cloned().unwrap_or_default()
}
