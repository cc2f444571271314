//! What containers and volumes take of a node's disk, as runtimes report it.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::{ContainerId, Volume};

/// The size of the files below a directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TreeSize {
    /// The bytes that were counted.
    pub bytes: u64,
    /// Whether files were left out, so that `bytes` is a lower bound.
    pub is_partial: bool,
}

/// A volume with its size and last user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeUsage {
    /// The volume.
    pub volume: Volume,
    /// None if its data is on another file system.
    pub size: Option<TreeSize>,
    /// None if no container is known to have run with it.
    pub last_user: Option<VolumeUser>,
    /// The last task of each slot that has run with it. A container that only looks at the data does not hide these.
    pub last_tasks: Vec<VolumeUser>,
}

/// A container that has run with a volume. It may have been removed since.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeUser {
    /// The container id.
    pub id: ContainerId,
    /// The container name, which for a service is that of the task.
    pub name: String,
    /// When it was created, which a restart does not change. None in the files of earlier versions.
    pub created: Option<Timestamp>,
    /// When it ended. None while it runs.
    pub until: Option<Timestamp>,
}

/// The logs of all containers of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogUsage {
    /// Their size at the last check.
    pub bytes: u64,
    /// The bytes removed for the node's limit since the daemon started.
    pub trimmed_bytes: u64,
}
