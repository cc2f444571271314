//! Where the slots of a service keep their data. A local volume is a directory of one node, so a slot has a home.
//!
//! The orchestrator records homes, and the scheduler returns tasks to them. A home outlives the slot's tasks, and for
//! a while its service.

use jiff::Timestamp;

use super::cluster::Cluster;
use super::constraint::Constraint;
use super::container::{ContainerSpec, Mount, MountKind, VolumeOptions};
pub use super::home_record::Claim;
pub use super::home_record::{FormerHomes, Home, Restored};
use super::id::NodeId;
use super::meta::Labels;
use super::node::Node;
use super::service::{Service, ServiceSpec};
use super::task::{Task, TaskSpec};

/// Service label that selects the [`Policy`].
pub const VOLUMES_LABEL: &str = "mesh.volumes";
/// The values of [`VOLUMES_LABEL`].
pub const POLICIES: &[&str] = &["move", "wait", "ignore"];

/// Higher slots have no home, because homes are stored in the service. Removed services keep as many in all.
pub const MAX_HOMES: u64 = 1024;
/// Earlier homes that a slot remembers; the oldest is forgotten.
const MAX_OLDER: usize = 8;

/// What a slot does if its home cannot take its task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Policy {
    /// It moves, as in Swarm, and says that its data stayed behind.
    Move,
    /// Its task stays pending.
    Wait,
}

impl Home {
    /// The home of a slot that runs on this node and had the home `before`.
    #[must_use]
    pub fn after(before: Option<&Self>, node: &Node, moved: Option<(u64, String)>) -> Self {
        let earlier = before.iter().flat_map(|before| before.older.iter().copied().chain([before.node]));
        let mut older: Vec<_> = earlier.filter(|earlier| *earlier != node.id).collect();
        older.drain(..older.len().saturating_sub(MAX_OLDER));
        Self { node: node.id, hostname: node.name().to_owned(), older, moved, idle_since: None, restored: None }
    }

    /// Whether the node is this home or an earlier one.
    #[must_use]
    pub fn has_been_on(&self, node: NodeId) -> bool {
        self.node == node || self.older.contains(&node)
    }

    /// The same home, out of use from `now` at the latest.
    #[must_use]
    pub fn idle(&self, now: Timestamp) -> Self {
        Self { idle_since: self.idle_since.or(Some(now)), ..self.clone() }
    }

    /// What users must know of a task of the slot on this node. None if it has the slot's data.
    #[must_use]
    pub fn notice(&self, node: NodeId, hostname: &str, force_update: u64) -> Option<String> {
        if node == self.node {
            let (at, notice) = self.moved.as_ref()?;
            return (force_update <= *at).then(|| notice.clone());
        }
        // Only the user knows which of two volumes matters: a return may be meant to undo a move.
        Some(if self.older.contains(&node) {
            format!("back on its earlier volume: what it wrote in between stayed on node {}", self.hostname)
        } else if hostname == self.hostname {
            format!("node {hostname} has joined anew: check that the volume there has the data")
        } else {
            format!("data stayed on node {}: the volume here started without it", self.hostname)
        })
    }
}

impl ServiceSpec {
    /// None if its slots have no homes: it has no data on a node, the label says `ignore`, or a node is the slot.
    #[must_use]
    pub fn home_policy(&self) -> Option<Policy> {
        self.data_sources().next().filter(|_| !self.mode.is_global())?;
        self.labelled_policy()
    }

    /// The policy that the label asks for.
    #[must_use]
    pub fn labelled_policy(&self) -> Option<Policy> {
        match self.annotations.labels.get(VOLUMES_LABEL).map(String::as_str) {
            Some("ignore") => None,
            Some("wait") => Some(Policy::Wait),
            Some(_) | None => Some(Policy::Move),
        }
    }

    /// Whether the label says `wait`.
    #[must_use]
    pub fn waits(&self) -> bool {
        self.labelled_policy() == Some(Policy::Wait)
    }

    /// How sure it is that the service keeps data in its volumes.
    #[must_use]
    pub fn claim(&self) -> Claim {
        match (self.waits(), self.mode.is_job()) {
            (_, true) => Claim::Job,
            (false, false) => Claim::Service,
            (true, false) => Claim::Labelled,
        }
    }

    /// Whether a task, which may have an earlier spec, mounts any of the service's data.
    #[must_use]
    pub fn has_data_in(&self, task: &ContainerSpec) -> bool {
        self.data_sources().any(|source| task.mounts.iter().any(|mount| mount.source == source))
    }

    /// Whether it can write to a named volume. A tool that only reads may run anywhere.
    #[must_use]
    pub fn writes_to_volume(&self) -> bool {
        self.task.container.mounts.iter().any(|mount| mount.is_passed_on() && !mount.read_only)
    }

    /// The directories and [disks](is_disk) of the host to which a service with `wait` can write, by bind mounts or by the options of volumes.
    pub fn data_directories(&self) -> impl Iterator<Item = &str> {
        let mounts = self.task.container.mounts.iter().filter(|mount| !mount.read_only && self.waits());
        let sources = mounts.filter_map(|mount| {
            let [source, device, _] = mount.location();
            let directory = match mount.kind {
                MountKind::Bind => source,
                _ => match bound_directory(&mount.volume.as_ref()?.driver_options) {
                    Some(directory) => directory,
                    None => return is_disk(device).then_some(device),
                },
            };
            // Such as /dev/shm.
            (!is_disk(directory)).then_some(directory)
        });
        sources.filter(|source| !source.ends_with(".sock"))
    }

    /// The sources of the mounts that tie a slot to its node. With `wait` the user has said that all do: a bind mount may hold data, and
    /// a node that is cut off may still write to a shared disk.
    pub fn data_sources(&self) -> impl Iterator<Item = &str> {
        let waits = self.waits();
        let ties = move |mount: &&Mount| {
            is_local_volume(mount) || (waits && (mount.is_passed_on() || mount.kind == MountKind::Bind))
        };
        self.task.container.mounts.iter().filter(ties).map(|mount| mount.source.as_str())
    }
}

impl Service {
    /// The home of a slot, and what to do if that cannot take its task.
    #[must_use]
    pub fn home(&self, slot: u64) -> Option<(&Home, Policy)> {
        Some((self.homes.get(&slot)?, self.spec.home_policy()?))
    }

    /// Marks its homes, and the lack of others, as [`Restored`].
    pub fn doubt_homes(&mut self, now: Timestamp) {
        self.restored = Some(Restored { at: now, force_update: self.spec.task.force_update });
        self.homes.values_mut().for_each(|home| home.restored = self.restored);
    }

    /// Lets new slots start once all homes are confirmed. The update that adds them has searched the nodes.
    pub fn trust_search(&mut self) {
        self.restored.take_if(|_| !self.homes.is_empty() && self.homes.values().all(|home| home.restored.is_none()));
    }

    /// Whether only a backup says where the data of a slot is, and no forced update has led to this task.
    #[must_use]
    pub fn is_doubted(&self, slot: u64, task: &TaskSpec) -> bool {
        let restored = self.homes.get(&slot).map_or(self.restored, |home| home.restored);
        restored.is_some_and(|restored| task.force_update <= restored.force_update)
    }
}

impl Task {
    /// Whether its service has said that it keeps data. Two slots of such services never write to one place on a node at the same time.
    #[must_use]
    pub fn is_exclusive(&self) -> bool {
        self.service_labels.get(VOLUMES_LABEL).is_some_and(|policy| policy == "wait")
    }

    /// Whether the managers would start no successor on another node. Only a constraint on a node's id or name shows that: labels can
    /// change.
    #[must_use]
    pub fn is_pinned(&self) -> bool {
        let names_node = |text: &String| Constraint::parse(text).is_ok_and(|constraint| constraint.names_one_node());
        let is_global = self.slot == 0;
        is_global
            || self.spec.placement.constraints.iter().any(names_node)
            || (self.is_exclusive() && self.data_mounts().next().is_some())
    }

    /// The mounts in which it may keep data: writable named volumes and bind mounts.
    pub fn data_mounts(&self) -> impl Iterator<Item = &Mount> {
        let is_ignored = self.service_labels.get(VOLUMES_LABEL).is_some_and(|policy| policy == "ignore");
        let is_data = |mount: &&Mount| mount.is_passed_on() || mount.kind == MountKind::Bind;
        self.spec.container.shared_writable_mounts().filter(move |_| !is_ignored).filter(is_data)
    }
}

/// Whether the `device` of a volume is a block device, which only one node may mount at a time.
#[must_use]
pub fn is_disk(device: &str) -> bool {
    device.starts_with("/dev/")
}

/// The directory that the options of a volume bind.
#[must_use]
pub fn bound_directory(options: &Labels) -> Option<&str> {
    let is_bound = options.get("o")?.split(',').any(|flag| matches!(flag.trim(), "bind" | "rbind"));
    options.get("device").map(String::as_str).filter(|_| is_bound)
}

/// Of the volumes with a device only a bound directory is local. A share or a disk has the data on any node that can
/// mount it, and a tmpfs keeps none.
fn is_local_volume(mount: &Mount) -> bool {
    let is_local = |volume: &VolumeOptions| {
        let options = &volume.driver_options;
        matches!(volume.driver.as_str(), "" | "local")
            && (!options.contains_key("device") || bound_directory(options).is_some())
    };
    mount.is_passed_on() && mount.volume.as_ref().is_none_or(is_local)
}

impl Mount {
    /// What decides which files it has: its source, device and subpath.
    #[must_use]
    pub fn location(&self) -> [&str; 3] {
        let volume = self.volume.as_ref();
        let device = volume.and_then(|volume| volume.driver_options.get("device"));
        [&self.source, device.map_or("", String::as_str), volume.map_or("", |volume| &volume.subpath)]
    }

    /// Whether this is a volume that the slot's next task mounts too: it has a name, which is not that of one task.
    #[must_use]
    pub fn is_passed_on(&self) -> bool {
        let is_of_one_task = self.source.contains(".Task.ID") || self.source.contains(".Task.Name");
        self.kind == MountKind::Volume && !self.source.is_empty() && !is_of_one_task
    }
}

impl Cluster {
    /// Marks the homes of removed services as [`Restored`].
    pub fn doubt_homes(&mut self, now: Timestamp) {
        let homes = self.former_homes.iter_mut().flat_map(|former| former.homes.values_mut());
        homes.for_each(|home| home.restored = Some(Restored { at: now, force_update: 0 }));
    }

    /// Keeps the homes of a service that is being removed. Above [`MAX_HOMES`] the oldest services are forgotten.
    pub fn keep_homes(&mut self, removed: &Service, now: Timestamp) {
        let service = removed.spec.annotations.name.clone();
        let volumes = removed.spec.data_sources().map(str::to_owned).collect();
        self.former_homes.retain(|former| former.service != service);
        let directories = removed.spec.data_directories().map(str::to_owned).collect();
        let wrote = removed.spec.writes_to_volume();
        let homes = removed.homes.iter().map(|(slot, home)| (*slot, home.idle(now))).collect();
        self.former_homes.push(FormerHomes {
            service,
            volumes,
            wrote,
            directories,
            claim: removed.spec.claim(),
            homes,
        });
        while self.former_homes.iter().map(|former| former.homes.len() as u64).sum::<u64>() > MAX_HOMES {
            self.former_homes.remove(0);
        }
    }
}
