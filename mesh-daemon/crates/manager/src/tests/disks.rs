//! The volumes and containers of the simulated hosts. They outlive what the store says of them, and each copy knows its writes.

use mesh_model::task::cut_contents;
use mesh_model::volume::{Contents, FoundCopy, Mark, Rank, Use};
use mesh_store::Tables;
use mesh_volume::Survey;

use super::*;

/// The image of a program that writes only when a step says so. All others write as they start.
pub(super) const LAZY: &str = "lazy";
/// The image of one that writes as it stops.
pub(super) const SAVES: &str = "saves";
/// The directory that is on a network file system.
const SHARE: &str = "/nfs";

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
    /// What each of its volumes and directories had before its start.
    pub(super) found: BTreeMap<String, BTreeSet<u64>>,
}

impl Container {
    /// The names of the sources that it can write to.
    pub(super) fn writable(&self) -> impl Iterator<Item = String> {
        self.task.spec.container.shared_writable_mounts().map(|mount| name(&self.task, mount))
    }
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
    /// Whether the nodes say what the mounts hold. Those of version 0.4 do not.
    pub(super) has_reports: bool,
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
            if let Some(node) =
                ready(task).filter(|_| !task.spec.container.mounts.is_empty() && !self.has_started(task))
            {
                self.start(task, host(node));
            }
        }
    }

    fn start(&mut self, task: &Arc<Task>, host: String) {
        let names = task.spec.container.mounts.iter().map(|mount| name(task, mount));
        let found = names.map(|name| (name.clone(), self.files(&host, &name).writes.clone())).collect();
        let container = Container { task: Arc::clone(task), host, found };
        let rank = Rank::of(task.is_exclusive(), task.job_iteration.is_some());
        for name in container.writable() {
            let (service, stamp) = (task.service_name.clone(), task.stamp.clone());
            self.files(&container.host, &name).mark.add(Use { service, slot: task.slot, rank, stamp });
        }
        if ![LAZY, SAVES].contains(&task.spec.container.image.as_str()) {
            self.write_all(&container);
        }
        self.containers.insert(task.id, container.clone());
        self.started.push(container);
    }

    pub(super) fn stop(&mut self, task: &Task) {
        let container = self.containers.remove(&task.id).filter(|_| task.spec.container.image == SAVES);
        container.iter().for_each(|container| self.write_all(container));
    }

    /// What a node reports of a task's mounts. None if it says nothing.
    pub(super) fn report(&self, task: &Task, host: &str) -> Option<BTreeMap<String, Contents>> {
        let contents = |mount: &Mount| match self.copies.get(&(host.to_owned(), name(task, mount))) {
            _ if mount.source == SHARE => Contents::Shared,
            Some(files) if !files.writes.is_empty() => Contents::Files,
            Some(_) | None => Contents::Empty,
        };
        let mut all = task.data_mounts().map(|mount| (mount.target.clone(), contents(mount))).collect();
        cut_contents(&mut all);
        (self.has_reports && task.status.state >= TaskState::Ready).then_some(all)
    }

    /// A task that a backup has as pending is assigned a second time.
    pub(super) fn has_started(&self, task: &Task) -> bool {
        self.started.iter().any(|it| (it.task.id, &it.task.stamp) == (task.id, &task.stamp))
    }

    pub(super) fn files(&mut self, host: &str, name: &str) -> &mut Files {
        self.copies.entry((host.to_owned(), name.to_owned())).or_default()
    }

    pub(super) fn write(&mut self, host: &str, name: &str) {
        self.writes += 1;
        let write = self.writes;
        self.files(host, name).writes.insert(write);
    }

    pub(super) fn write_all(&mut self, container: &Container) {
        container.writable().for_each(|name| self.write(&container.host, &name));
    }

    pub(super) fn survey(&self, view: &Tables) -> Survey {
        let mut survey = Survey::begun(view);
        let hosts = survey.ready.iter().filter_map(|id| Some((*id, host(view.nodes().get(*id)?))));
        for (id, host) in hosts.filter(|(_, host)| !self.mute.contains(host)) {
            let report = |((_, name), files): (&(String, String), &Files)| {
                let users = self.containers.values().filter(|it| it.host == host && it.found.contains_key(name));
                let (uses, running) = (files.mark.uses.clone(), users.map(|it| it.task.name()).collect());
                let (has_files, is_created) = (!files.writes.is_empty(), files.mark.is_created);
                FoundCopy { name: name.clone(), has_files, is_created, uses, running }
            };
            let volumes = self.copies.iter().filter(|((at, name), _)| *at == host && !name.starts_with('/'));
            survey.copies.insert(id, volumes.map(report).collect());
        }
        survey
    }
}

fn name(task: &Task, mount: &Mount) -> String {
    let user = Use { service: task.service_name.clone(), slot: task.slot, ..Use::default() };
    let device = Some(mount.location()[1]).filter(|device| !device.is_empty());
    user.spell(device.unwrap_or(&mount.source))
}

pub(super) fn host(node: &Node) -> String {
    node.description.as_ref().map(|it| it.hostname.clone()).unwrap_or_default()
}
