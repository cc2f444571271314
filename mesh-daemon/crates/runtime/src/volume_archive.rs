//! The requests to export and import volumes, and why they are refused.

use crate::FileStream;

/// Asks for one instant of some volumes as a tar archive.
#[derive(Debug, Clone)]
pub struct ExportRequest {
    /// Their names.
    pub volumes: Vec<String>,
    /// Whether the caller ends the writers once it has its answer, in place of a pause. No container starts until the instant is taken.
    pub stops_writers: bool,
}

/// An export that is under way.
pub struct Exported {
    /// The further named volumes to which the same containers write.
    pub left_out: Vec<String>,
    /// It fails before its end marker unless it is whole.
    pub archive: FileStream,
}

/// Asks to fill a volume from a tar archive.
#[derive(Debug, Clone)]
pub struct ImportRequest {
    /// Its name.
    pub volume: String,
    /// The directory of the archive that has its files.
    pub directory: Option<String>,
    /// Whether it may have files, which then go to another volume.
    pub replaces: bool,
}

/// Each is a sentence for the user, with its remedy.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages say it")]
pub enum ArchiveError {
    #[error("volume {0} has options, so its files are on a disk or share of their own")]
    Elsewhere(String),
    #[error("container {container} uses volume {volume}: scale its service to 0, or stop it")]
    InUse { volume: String, container: String },
    #[error("volume {0} has files: add --replace, which keeps them under another name")]
    HasFiles(String),
    #[error(
        "the changed files cannot be copied within a pause of one second, and the service goes on: add --stop, which stops it \
         meanwhile. On XFS and Btrfs, the pause does not grow with the size of the files"
    )]
    TooLarge,
    #[error(
        "the disk has no room for a copy of {mib} MiB, which an export of a volume in use needs: free some, or add --stop, which \
         then stops the service for the whole export"
    )]
    NoRoom { mib: u64 },
    #[error("the containers that write to the volume cannot be paused: {0}")]
    NoPause(String),
    #[error("container {0} has not stopped or finished starting in time")]
    Restless(String),
    #[error("a container has started with the volume during its export: try again")]
    Started,
    #[error("this node runs {0} exports and imports already: try again later")]
    Busy(usize),
    #[error(transparent)]
    Files(#[from] mesh_transfer::Error),
}
