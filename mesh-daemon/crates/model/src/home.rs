//! Which mounts tie a slot to a node, and what the label `mesh.volumes` asks for. The node with a slot's [volumes](super::volume) is its
//! home.

use super::constraint::Constraint;
use super::container::{Mount, MountKind, VolumeOptions};
use super::meta::Labels;
use super::service::ServiceSpec;
use super::standby::STANDBY_LABEL;
use super::task::Task;
use super::volume::Contents;

/// Service label that selects the [`Policy`].
pub const VOLUMES_LABEL: &str = "mesh.volumes";
/// The values of [`VOLUMES_LABEL`].
pub const POLICIES: &[&str] = &["move", "wait", "ignore"];

/// Higher slots have no home.
pub const MAX_HOMES: u64 = 1024;

/// What a slot does if its home cannot take its task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Policy {
    /// Without a label: its task stays pending if the slot has [files](Contents::Files) there, and moves otherwise.
    Keep,
    /// It moves, as in Swarm, and says that its data stayed behind.
    Move,
    /// Its task stays pending, whatever its mounts hold.
    Wait,
}

impl Policy {
    /// The policy that a service's labels ask for. None for `ignore`.
    #[must_use]
    pub fn of(labels: &Labels) -> Option<Self> {
        match labels.get(VOLUMES_LABEL).map(String::as_str) {
            Some("ignore") => None,
            Some("move") => Some(Self::Move),
            Some("wait") => Some(Self::Wait),
            Some(_) | None => Some(Self::Keep),
        }
    }

    /// Whether a slot waits for its data rather than start without it.
    #[must_use]
    pub const fn keeps_data(self) -> bool {
        match self {
            Self::Keep | Self::Wait => true,
            Self::Move => false,
        }
    }
}

impl ServiceSpec {
    /// None if its slots have no homes: it has no data on a node, the label says `ignore`, or a node is the slot.
    #[must_use]
    pub fn home_policy(&self) -> Option<Policy> {
        self.data_sources().next().filter(|_| !self.mode.is_global())?;
        Policy::of(&self.annotations.labels)
    }

    /// Whether the label says `wait`.
    #[must_use]
    pub fn waits(&self) -> bool {
        Policy::of(&self.annotations.labels) == Some(Policy::Wait)
    }

    /// Whether its slots have homes, and [keep their data](Policy::keeps_data).
    #[must_use]
    pub fn keeps_data(&self) -> bool {
        self.home_policy().is_some_and(Policy::keeps_data)
    }

    /// The [directories](Mount::data_directory) of a service with `wait`.
    pub fn data_directories(&self) -> impl Iterator<Item = &str> {
        self.task.container.mounts.iter().filter(|_| self.waits()).filter_map(Mount::data_directory)
    }

    /// The sources of the mounts that [tie](Mount::ties) a slot to its node.
    pub fn data_sources(&self) -> impl Iterator<Item = &str> {
        let policy = Policy::of(&self.annotations.labels).unwrap_or(Policy::Move);
        let tying = self.task.container.mounts.iter().filter(move |mount| mount.ties(policy, self.mode.is_job()));
        tying.map(|mount| mount.source.as_str())
    }
}

/// Those of a service's labels that decide on the data of its tasks. They reach a running task, since a change of labels replaces none.
pub const DATA_LABELS: [&str; 2] = [VOLUMES_LABEL, STANDBY_LABEL];

impl Task {
    /// Whether files that go while it runs are a loss. A database that began afresh would soon have replaced its standby copy.
    #[must_use]
    pub fn guards_files(&self) -> bool {
        self.is_exclusive() || self.service_labels.contains_key(STANDBY_LABEL)
    }

    /// Whether its service has said that it keeps data. Two slots of such services never write to one place on a node at the same time.
    #[must_use]
    pub fn is_exclusive(&self) -> bool {
        Policy::of(&self.service_labels) == Some(Policy::Wait)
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
            || self.kept_mounts().any(|mount| self.contents_at(&mount.target) == Some(Contents::Files))
    }

    /// Whether its slot waits for the data that it may write.
    #[must_use]
    pub fn keeps_data(&self) -> bool {
        self.is_exclusive() || self.kept_mounts().next().is_some()
    }

    /// The writable mounts whose files a replica waits for.
    pub fn kept_mounts(&self) -> impl Iterator<Item = &Mount> {
        let policy = Policy::of(&self.service_labels).filter(|policy| policy.keeps_data());
        let is_job = self.job_iteration.is_some();
        self.data_mounts().filter(move |mount| policy.is_some_and(|policy| mount.ties(policy, is_job)))
    }

    /// What its node has last found in the writable mount at this target. None before it has a container.
    #[must_use]
    pub fn contents_at(&self, target: &str) -> Option<Contents> {
        Some(self.status.container.as_ref()?.contents.get(target).copied().unwrap_or(Contents::Files))
    }

    /// The mounts in which it may keep data: writable named volumes and bind mounts.
    pub fn data_mounts(&self) -> impl Iterator<Item = &Mount> {
        let is_ignored = Policy::of(&self.service_labels).is_none();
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
    /// Whether it can tie a slot to its node. With `wait` the user has said that all mounts do, because a node that is cut off may still
    /// write to a shared disk. A job's directory holds its output, which its next run does not need.
    #[must_use]
    pub fn ties(&self, policy: Policy, is_job: bool) -> bool {
        let outlasts_task = self.is_passed_on() || self.kind == MountKind::Bind;
        is_local_volume(self)
            || match policy {
                Policy::Move => false,
                Policy::Keep => outlasts_task && !is_job && self.data_directory().is_some(),
                Policy::Wait => outlasts_task,
            }
    }

    /// The directory or [disk](is_disk) of the host to which it can write, as a bind mount or by the options of its volume.
    #[must_use]
    pub fn data_directory(&self) -> Option<&str> {
        let [source, device, _] = Some(self).filter(|it| !it.read_only)?.location();
        let directory = match self.kind {
            MountKind::Bind => source,
            _ => match bound_directory(&self.volume.as_ref()?.driver_options) {
                Some(directory) => directory,
                None => return is_disk(device).then_some(device),
            },
        };
        // Such as /dev/shm.
        (!is_disk(directory) && !directory.ends_with(".sock")).then_some(directory)
    }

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
