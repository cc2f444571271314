//! The requests to export and import volumes and to keep their standby copies, and why they are refused.

use std::io;

use mesh_model::standby::Message;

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

/// The stream to the leader for the rounds of a standby copy. Reading ends before each message. It may block.
pub trait StandbyLink: io::Read + io::Write + Send {
    /// Sends a message after all that has been written.
    ///
    /// # Errors
    /// The stream has closed.
    fn tell(&mut self, message: Message) -> io::Result<()>;

    /// Waits for the next message.
    ///
    /// # Errors
    /// The stream has closed, or has something else.
    fn hear(&mut self) -> io::Result<Message>;
}

/// The remedies for a pause that is too short, by whether the file system clones files.
const WITH_CLONES: &str = "it needs a faster disk or more cores, or the database's own replication";
const WITHOUT_CLONES: &str =
    "it needs more cores and memory for those files, or XFS or Btrfs, on which they are not read whole";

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
         meanwhile"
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
    #[error(
        "a container has started with the volume during its export, or a round has renewed that standby copy: try again"
    )]
    Started,
    #[error("this node runs {0} exports and imports already: try again later")]
    Busy(usize),
    #[error("its changed files take more than a pause of one second: {}", if *clones { WITH_CLONES } else { WITHOUT_CLONES })]
    Slow { clones: bool },
    #[error("its volumes have no files")]
    Emptied,
    #[error("its volumes were replaced")]
    Replaced,
    #[error("the disk has no room for {mib} MiB")]
    Full { mib: u64 },
    #[error("something else has used volume {0} meanwhile")]
    Superseded(String),
    #[error("volume {0} is a standby copy, to which only mesh writes: mount it read-only, or export it")]
    Standby(String),
    #[error("volume {0} is in the middle of a round: try again")]
    InRound(String),
    #[error("this node takes part in {0} standby copies already")]
    TooManyStandbys(usize),
    #[error("keep a temporary file")]
    Spool(#[source] io::Error),
    #[error("talk to the leader")]
    Link(#[source] io::Error),
    #[error(transparent)]
    Files(#[from] mesh_transfer::Error),
}
