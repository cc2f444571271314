//! The volumes and containers of the simulated hosts. They outlive what the store says of them, and each copy knows its writes.

use mesh_model::volume::{FoundCopy, Mark, Rank, Use};
use mesh_store::Tables;
use mesh_volume::{Slot, Survey};

use super::*;

/// What one host has under one name.
#[derive(Debug, Clone, Default)]
pub(super) struct Files {
    pub(super) mark: Mark,
    pub(super) writes: BTreeSet<u64>,
}

/// A task that really runs.
#[derive(Clone)]
pub(super) struct Container {
    pub(super) task: Arc<Task>,
    pub(super) host: String,
    pub(super) volumes: Vec<String>,
    /// What its first volume had before its start.
    pub(super) found: BTreeSet<u64>,
}

#[derive(Default)]
pub(super) struct Disks {
    /// By host and name.
    pub(super) copies: BTreeMap<(String, String), Files>,
    pub(super) containers: BTreeMap<TaskId, Container>,
    /// All that have ever started, in order.
    pub(super) started: Vec<Container>,
    /// The hosts that are ready, but answer no question.
    pub(super) mute: BTreeSet<String>,
    writes: u64,
}

impl Disks {
    /// Starts and stops the containers of the ready nodes.
    pub(super) fn follow(&mut self, view: &Tables) {
        let ready = |task: &Task| view.nodes().get(task.node_id?).filter(|it| it.status.state == NodeState::Ready);
        let is_wanted = |task: &Task| {
            view.tasks().get(task.id).is_some_and(|it| it.status.state.is_on_node() && it.node_id == task.node_id)
        };
        self.containers.retain(|_, it| ready(&it.task).is_none() || is_wanted(&it.task));
        for task in view.tasks().iter().filter(|it| it.status.state == TaskState::Running) {
            let (Some(slot), Some(node)) = (Slot::of_task(view, task), ready(task)) else { continue };
            if self.has_started(task) {
                continue;
            }
            let (host, volumes) = (host(node), Vec::from_iter(slot.volumes().cloned()));
            let found = volumes.first().map(|name| self.files(&host, name).writes.clone()).unwrap_or_default();
            let rank = Rank::of(task.is_exclusive(), task.job_iteration.is_some());
            for name in &volumes {
                let (service, stamp) = (task.service_name.clone(), task.stamp.clone());
                self.files(&host, name).mark.add(Use { service, slot: task.slot, rank, stamp });
                self.write(&host, name);
            }
            let container = Container { task: Arc::clone(task), host, volumes, found };
            self.containers.insert(task.id, container.clone());
            self.started.push(container);
        }
    }

    /// A task that a backup has as pending is assigned a second time.
    pub(super) fn has_started(&self, task: &Task) -> bool {
        self.started.iter().any(|it| (it.task.id, &it.task.stamp) == (task.id, &task.stamp))
    }

    pub(super) fn files(&mut self, host: &str, name: &str) -> &mut Files {
        self.copies.entry((host.to_owned(), name.to_owned())).or_default()
    }

    /// Returns the number of the write.
    pub(super) fn write(&mut self, host: &str, name: &str) -> u64 {
        self.writes += 1;
        let write = self.writes;
        self.files(host, name).writes.insert(write);
        write
    }

    pub(super) fn survey(&self, view: &Tables) -> Survey {
        let mut survey = Survey::begun(view);
        let hosts = survey.ready.iter().filter_map(|id| Some((*id, host(view.nodes().get(*id)?))));
        for (id, host) in hosts.filter(|(_, host)| !self.mute.contains(host)) {
            let report = |((_, name), files): (&(String, String), &Files)| {
                let users = self.containers.values().filter(|it| it.host == host && it.volumes.contains(name));
                let (uses, running) = (files.mark.uses.clone(), users.map(|it| it.task.name()).collect());
                FoundCopy { name: name.clone(), has_files: !files.writes.is_empty(), uses, running }
            };
            survey.copies.insert(id, self.copies.iter().filter(|(key, _)| key.0 == host).map(report).collect());
        }
        survey
    }
}

pub(super) fn host(node: &Node) -> String {
    node.description.as_ref().map(|it| it.hostname.clone()).unwrap_or_default()
}
