//! Volumes as objects of the cluster, and what nodes record of their copies. docs/design/volumes.md has the states and invariants.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::id::{NodeId, ServiceId, TaskId, VolumeId, VolumeMoveId};
use super::meta::{Meta, Version};
use super::standby::{self, Standby};

/// A stamp takes in no further epochs. It then includes fewer others, which can only add doubt.
const MAX_EPOCHS: usize = 64;
/// A mark forgets its oldest uses above this.
const MAX_USES: usize = 32;
/// A group takes in no further services once it has so many volumes and constraints.
const MAX_GROUP: usize = 256;

/// The files that one node has under one name. It keeps its id when it is [moved](super::volume_move), and outlives its services.
/// A slot that starts elsewhere without the files gets another volume.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Volume {
    /// Its id.
    pub id: VolumeId,
    /// Version and timestamps.
    #[serde(default)]
    pub meta: Meta,
    /// Its name, or the path of a directory or disk.
    pub source: String,
    /// The node that has it.
    pub node: NodeId,
    /// That node's name, which outlives its removal.
    pub hostname: String,
    /// The slots that use it or have used it.
    pub claims: Vec<Claim>,
    /// Set if it is the first volume of a slot that has a standby copy, or should have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<Standby>,
}

impl Volume {
    /// The name of the volume that has its standby copy on another node.
    #[must_use]
    pub fn standby_name(&self) -> String {
        format!("{}{}{:.8}", self.source, standby::INFIX, self.id.to_string())
    }
}

/// Ties a slot to a volume. It goes by the service's name, so a service that is created again gets its volumes back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The slot, with the stamp of the last task that is known to have started here.
    pub user: Use,
    /// The service's id at that time, for events.
    pub service_id: Option<ServiceId>,
    /// Its state.
    pub state: ClaimState,
    /// That the slot runs without some of its data. It stays until the user forces an update.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notice: Option<String>,
    /// What the slot's last task here has found in it. None if no task has said, which counts as files where the slot can write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contents: Option<Contents>,
    /// The record of `meshctl volume choose`: the slot is to have this copy, whatever is in it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_chosen: bool,
    /// Whether the slot's last task has waited on this node for its files.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_missing: bool,
}

impl Claim {
    /// A claim of which no task has reported yet.
    #[must_use]
    pub const fn new(user: Use, service_id: Option<ServiceId>, state: ClaimState) -> Self {
        Self { user, service_id, state, notice: None, contents: None, is_chosen: false, is_missing: false }
    }
}

/// What a mount holds for the task that has it. The later kinds tie a replica more to its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Contents {
    /// Nothing that would outlast a reboot.
    Empty,
    /// It is on a network file system.
    Shared,
    /// Whatever it has, the task has changed nothing: it only reads, or its directory has nothing newer than its container.
    Untouched,
    /// Files that only this node has.
    Files,
}

/// What the managers tell a node about a task's data when they assign it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Clearance {
    /// The service's last [confirmation](super::service::Service::confirmed).
    pub confirmed: Option<Version>,
    /// Whether files that the node once had are not to be waited for: the user has chosen this copy, or no slot has data there.
    pub may_start_empty: bool,
    /// The targets at which the slot has its data on a network file system. A node without that one must reject the task.
    pub shares: BTreeSet<String>,
}

/// Volumes that services need together, with the constraints of those services.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeGroup {
    /// Their names.
    pub volumes: BTreeSet<String>,
    /// What a node must meet to run all the services.
    pub constraints: BTreeSet<String>,
}

impl VolumeGroup {
    /// Adds the groups that share a volume with it, directly or through others.
    #[must_use]
    pub fn connected<'a>(mut self, others: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut apart = Vec::from_iter(others);
        while self.volumes.len() + self.constraints.len() < MAX_GROUP
            && let Some(at) = apart.iter().position(|other| !other.volumes.is_disjoint(&self.volumes))
        {
            let other = apart.swap_remove(at);
            self.volumes.extend(other.volumes.iter().cloned());
            self.constraints.extend(other.constraints.iter().cloned());
        }
        self
    }
}

/// The volumes that a node asks about at a time.
pub const MAX_PROTECTIONS: usize = 256;

/// The volumes that a node must keep, by their names.
pub type Protections = BTreeMap<String, Protection>;

/// Why a node must keep a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Protection {
    /// It is, or may be, the latest copy of the service with this name. Nothing removes it.
    Latest(String),
    /// It is outdated or has diverged. The user can remove it by its name, and a prune leaves it.
    Superseded,
}

/// What is known of a slot's data in a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClaimState {
    /// The slot has gone on to another volume.
    Left,
    /// A task was sent here, and is not known to have served.
    Assigned,
    /// The slot's data is here.
    Bound,
    /// The user has chosen this copy, and no task has served with it since.
    Chosen,
    /// A move has stopped the slot, which waits for this volume until a task has served again.
    Moved,
    /// Only a backup says that the slot's data is here.
    Unverified,
    /// A task has run on here after its successor had begun elsewhere.
    Diverged,
}

impl ClaimState {
    /// Whether the volume is the slot's own.
    #[must_use]
    pub fn is_held(self) -> bool {
        self >= Self::Bound
    }

    /// Whether another node may have later data.
    #[must_use]
    pub fn is_in_doubt(self) -> bool {
        self >= Self::Unverified
    }
}

/// Ranks the users of a volume. A backup that ran on the wrong node must not lead a database there.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Rank {
    /// A job.
    Job,
    /// A service without `mesh.volumes=wait`, or a standalone container.
    #[default]
    Service,
    /// A service with it.
    Labelled,
}

impl Rank {
    /// That of a service, by whether it has `mesh.volumes=wait` and whether it is a job.
    #[must_use]
    pub const fn of(waits: bool, is_job: bool) -> Self {
        match (waits, is_job) {
            (_, true) => Self::Job,
            (false, false) => Self::Service,
            (true, false) => Self::Labelled,
        }
    }
}

/// A point in the swarm's history, as a version vector: the store's version in each epoch that has led to it. A recovery begins an
/// epoch, so what it has forgotten is neither before nor after what follows it. No clock is involved.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stamp(BTreeMap<u64, u64>);

impl Stamp {
    /// The stamp of one version of the store, without ancestors.
    #[must_use]
    pub fn new(epoch: u64, version: u64) -> Self {
        Self([(epoch, version)].into())
    }

    /// Whether it says nothing, as for what version 0.3 has started.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether it is the other, or descends from it.
    #[must_use]
    pub fn includes(&self, other: &Self) -> bool {
        other.0.iter().all(|(epoch, version)| self.0.get(epoch) >= Some(version))
    }

    /// Whether it descends from the other.
    #[must_use]
    pub fn follows(&self, other: &Self) -> bool {
        self != other && self.includes(other)
    }

    /// Makes it include the other.
    pub fn merge(&mut self, other: &Self) {
        for (epoch, version) in &other.0 {
            if self.0.len() < MAX_EPOCHS || self.0.contains_key(epoch) {
                let own = self.0.entry(*epoch).or_default();
                *own = (*version).max(*own);
            }
        }
    }
}

/// The last start of a slot with a volume. All standalone containers count as one slot, which has no service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Use {
    /// The service's name.
    pub service: String,
    /// The slot's number.
    pub slot: u64,
    /// The service's rank.
    pub rank: Rank,
    /// The task's [stamp](super::task::Task::stamp).
    pub stamp: Stamp,
}

impl Use {
    /// Whether both are of one slot.
    #[must_use]
    pub fn is_alike(&self, other: &Self) -> bool {
        self.slot == other.slot && self.service == other.service
    }

    /// The source of a mount as other services would spell it: without a final slash, and with the templates expanded that need no node.
    /// This is a replacement of text, because it runs for each task in each pass.
    #[must_use]
    pub fn spell(&self, source: &str) -> String {
        let source = source.strip_suffix('/').filter(|rest| !rest.is_empty()).unwrap_or(source);
        if !source.contains("{{") {
            return source.to_owned();
        }
        let source = source.replace(' ', "").replace("{{.Service.Name}}", &self.service);
        source.replace("{{.Task.Slot}}", &self.slot.to_string())
    }
}

/// What a node keeps beside a volume's files. It is written before a task can write to them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Mark {
    /// One for each slot, the latest last.
    pub uses: Vec<Use>,
    /// Set from the arrival of a move's files until a container starts with them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub incoming: Option<Incoming>,
    /// The name of the node to which a move has taken the files. The empty volume stays, so that no container takes it for the data.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub moved_to: Option<String>,
    /// The record of `docker volume create`: a service may start empty here. The first task of one uses it up.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_created: bool,
}

/// Identifies the files that a move has brought.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incoming {
    /// The move.
    pub id: VolumeMoveId,
    /// Its attempt.
    pub attempt: u32,
    /// The inode of the directory with the files.
    pub inode: u64,
}

impl Mark {
    /// Records a start. One without a stamp cannot be ordered, so it makes all uses unknown.
    pub fn add(&mut self, mut new: Use) {
        (self.incoming, self.moved_to) = (None, None);
        self.is_created &= new.service.is_empty();
        if new.stamp.is_empty() {
            return self.uses.retain(|_| new.service.is_empty());
        }
        self.uses
            .extract_if(.., |it| it.is_alike(&new))
            .collect::<Vec<_>>()
            .iter()
            .for_each(|it| new.stamp.merge(&it.stamp));
        self.uses.push(new);
        self.uses.drain(..self.uses.len().saturating_sub(MAX_USES));
    }
}

/// A volume as its node reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FoundCopy {
    /// Its name.
    pub name: String,
    /// Whether it has files that only this node has. A volume with a `device` has none.
    pub has_files: bool,
    /// See [`Mark::is_created`].
    pub is_created: bool,
    /// The uses in its mark.
    pub uses: Vec<Use>,
    /// The names of the containers that run with it.
    pub running: Vec<String>,
}

impl FoundCopy {
    /// The tasks of services that run with it.
    pub fn tasks(&self) -> impl Iterator<Item = TaskId> {
        self.running.iter().filter_map(|name| Some(TaskId::split_name(name)?.1))
    }

    /// A container that runs with it and is no task of a service.
    #[must_use]
    pub fn container(&self) -> Option<&String> {
        self.running.iter().find(|name| TaskId::split_name(name).is_none())
    }
}

#[test]
fn a_stamp_after_a_recovery_follows_only_what_it_has_seen() {
    let [saved, forgotten, mut restored] = [(1, 10), (1, 20), (2, 11)].map(|(epoch, at)| Stamp::new(epoch, at));
    restored.merge(&saved);
    assert!(forgotten.follows(&saved) && restored.follows(&saved) && !saved.follows(&saved));
    assert!(!restored.includes(&forgotten) && !forgotten.includes(&restored));
    restored.merge(&forgotten);
    assert!(restored.follows(&forgotten));
}
