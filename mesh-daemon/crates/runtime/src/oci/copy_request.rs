//! What `docker cp` asks of the helper in a container's file system.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The direction of a copy.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum CopyAction {
    /// Write an archive of the path to stdout.
    Read,
    /// Extract an archive from stdin into the directory. The numbers are the uid and gid of the container's user.
    Write(FileOwner, (u32, u32)),
}

/// To whom uploaded files belong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileOwner {
    /// Their owners in the archive.
    Archive,
    /// The container's user.
    User,
    /// What exists keeps its owner and mode. A new file belongs to the container's user, or to its directory's owner if that user is root,
    /// because a database starts as root and goes on as another.
    Place,
}

/// The request to the copy process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CopyRequest {
    /// The host path of the container's root.
    pub root: PathBuf,
    /// The init PID. None if the container is not running.
    pub pid: Option<u32>,
    /// The container's volumes, which the daemon keeps mounted.
    #[serde(default)]
    pub volumes: Vec<VolumeSource>,
    /// The path inside the container.
    pub path: PathBuf,
    /// The operation.
    pub act: CopyAction,
}

/// Where the files of a container's volume are.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VolumeSource {
    pub(super) target: PathBuf,
    pub(super) root: PathBuf,
    pub(super) subpath: PathBuf,
}
