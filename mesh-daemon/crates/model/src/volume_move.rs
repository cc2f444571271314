//! The move of volumes to another node. docs/design/volumes.md has the phases.

use serde::{Deserialize, Serialize};

use super::id::{NodeId, VolumeMoveId};
use super::meta::Meta;

/// A move. The API stores it, the leader's controller decides on tasks and volumes, and the leader's driver has the nodes copy.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct VolumeMove {
    /// Its id.
    pub id: VolumeMoveId,
    /// Version and timestamps.
    #[serde(default)]
    pub meta: Meta,
    /// The volumes that move together, the requested one first.
    pub volumes: Vec<String>,
    /// The node that has them.
    pub from: NodeId,
    /// The node that gets them. None until the controller has chosen one.
    pub to: Option<NodeId>,
    /// How far it has come.
    pub phase: MovePhase,
    /// Counts the connections between the nodes. The target refuses an earlier one.
    pub attempt: u32,
    /// The inodes of the volumes' directories at the source, by which that knows the old copies.
    pub inodes: Vec<u64>,
    /// The present pass.
    pub progress: MoveProgress,
    /// Why it has failed, or why its present phase is repeated.
    pub error: String,
}

/// The phases in their order. The controller ends those that say so, and the driver the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MovePhase {
    /// The controller checks it, once there is room for another move.
    Queued,
    /// The files are copied while the tasks run.
    Copying,
    /// The controller stops the tasks, once no job runs with the volumes.
    Copied,
    /// The controller waits for their end.
    Stopping,
    /// What has changed is copied.
    Syncing,
    /// The target has all files on its disk, and gives them the volumes' names.
    Installing,
    /// The controller gives the volumes their new node.
    Installed,
    /// It can no longer fail. The source renames its copies.
    Retiring,
    /// It has failed, and the target removes what it has got.
    Undoing,
    /// It has succeeded.
    Done,
    /// It has failed.
    Failed,
}

impl MovePhase {
    /// Whether a failure still leaves the volumes where they were.
    #[must_use]
    pub fn is_undecided(self) -> bool {
        self <= Self::Installed
    }

    /// Whether no task may start with the volumes.
    #[must_use]
    pub fn holds_tasks(self) -> bool {
        (Self::Stopping..=Self::Installed).contains(&self)
    }

    /// Whether nothing is left to do.
    #[must_use]
    pub fn is_final(self) -> bool {
        self >= Self::Done
    }
}

/// How far the copy has come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MoveProgress {
    /// Counts from 1. Each pass after the first sends what has changed.
    pub pass: u32,
    /// The size of the volumes.
    pub total_bytes: u64,
    /// The part of that which this pass has gone through.
    pub done_bytes: u64,
    /// The rate of this pass.
    pub bytes_per_second: u64,
}

impl VolumeMove {
    /// The name under which the target collects a volume's files.
    #[must_use]
    pub fn staging_name(id: VolumeMoveId, volume: &str) -> String {
        format!("{volume}.incoming-{:08x}", id.to_u128() & 0xffff_ffff)
    }

    /// The name that the old copy gets, so that nothing uses it by accident.
    #[must_use]
    pub fn retired_name(id: VolumeMoveId, volume: &str) -> String {
        format!("{volume}.moved-{:08x}", id.to_u128() & 0xffff_ffff)
    }

    /// Ends it with an error, unless it is decided.
    pub fn fail(&mut self, why: String) {
        if self.phase.is_undecided() {
            self.phase = if self.attempt == 0 { MovePhase::Failed } else { MovePhase::Undoing };
            self.error = why;
        }
    }
}
