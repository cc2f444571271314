//! What of a container lies on disk, and what that says of its state.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::atomic_file::{self, ReadError};
use crate::model::id::TaskId;
use crate::model::meta::Labels;
use crate::runtime::health::Check;
use crate::runtime::images::Digest;
use crate::runtime::{ContainerId, Exit, RuntimeError, State};

/// Environments of containers stand in these files: they are root's to read.
const MODE: u32 = 0o600;

/// The directory of a container.
#[derive(Clone, Debug)]
pub(super) struct StateDir {
    pub(super) path: PathBuf,
}

/// A container as it was prepared. Holds nothing secret.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) id: ContainerId,
    pub(super) task: TaskId,
    pub(super) name: String,
    pub(super) labels: Labels,
    pub(super) image: String,
    pub(super) image_id: Digest,
    pub(super) manifest: Digest,
    pub(super) command: Vec<String>,
    #[serde(default)]
    pub(super) ports: Vec<String>,
    #[serde(default)]
    pub(super) tty: bool,
    pub(super) created: Timestamp,
    pub(super) stop_signal: String,
    pub(super) grace_ms: u64,
    pub(super) check: Option<Check>,
    pub(super) netns: Option<PathBuf>,
    /// Volumes that go with it.
    pub(super) volumes: Vec<String>,
    /// All volumes that it has.
    #[serde(default)]
    pub(super) mounted: Vec<String>,
}

/// What a shim says when its container runs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Running {
    pub(super) pid: u32,
    pub(super) since: Timestamp,
}

/// How far a container is, as far as files can say it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Known.
    Is(State),
    /// It was started, and the shim that watched it is gone without a word.
    Lost,
}

impl StateDir {
    /// Its name is the container's id.
    pub(super) fn id(&self) -> ContainerId {
        ContainerId(self.path.file_name().unwrap_or_default().to_string_lossy().into_owned())
    }
    pub(super) fn record(&self) -> PathBuf {
        self.path.join("record.json")
    }
    pub(super) fn bundle(&self) -> PathBuf {
        self.path.join("bundle")
    }
    pub(super) fn configuration(&self) -> PathBuf {
        self.path.join("bundle/config.json")
    }
    pub(super) fn rootfs(&self) -> PathBuf {
        self.path.join("bundle/rootfs")
    }
    /// What the container changes of its image.
    pub(super) fn upper(&self) -> PathBuf {
        self.path.join("upper")
    }
    pub(super) fn work(&self) -> PathBuf {
        self.path.join("work")
    }
    /// Memory with its secrets, configs, hosts and resolv.conf.
    pub(super) fn files(&self) -> PathBuf {
        self.path.join("files")
    }
    /// What its volumes' driver has mounted for it.
    pub(super) fn mounts(&self) -> PathBuf {
        self.path.join("mounts")
    }
    pub(super) fn logs(&self) -> PathBuf {
        self.path.join("log")
    }
    pub(super) fn shim(&self) -> PathBuf {
        self.path.join("shim.json")
    }
    pub(super) fn running(&self) -> PathBuf {
        self.path.join("running.json")
    }
    pub(super) fn exit(&self) -> PathBuf {
        self.path.join("exit.json")
    }
    /// Locked by the shim until it has said how the container ended.
    pub(super) fn lock(&self) -> PathBuf {
        self.path.join("lock")
    }
    /// A FIFO that the shim holds open as long; its readers see the end of it.
    pub(super) fn alive(&self) -> PathBuf {
        self.path.join("alive")
    }
    /// Where the shim takes who attaches.
    pub(super) const ATTACH_SOCKET: &str = "attach";

    /// Has all look again who wait for the end of a container that was never started: to them it is as if a shim had
    /// come and gone.
    pub(super) fn wake_waiters(&self) {
        // Where there is no FIFO, nobody waits.
        let _ = File::options().read(true).write(true).open(self.alive());
    }

    /// The phase: an exit that was told, else what the shim's lock and its word say.
    pub(super) fn phase(&self) -> Result<Phase, RuntimeError> {
        let shim_lives = self.shim_lives()?;
        match read(&self.exit()) {
            Ok(Some(exit)) => return Ok(Phase::Is(State::Exited(exit))),
            Ok(None) => {
                if let Some(exit) = read_if_valid(&self.exit_in_memory()) {
                    return Ok(Phase::Is(State::Exited(exit)));
                }
            }
            Err(RuntimeError::Stored(error @ (ReadError::Damaged { .. } | ReadError::Version { .. }))) => {
                let at = fs::metadata(self.exit()).and_then(|of| of.modified()).ok();
                let at = at.and_then(|at| at.try_into().ok()).unwrap_or_default();
                let error = Some(format!("how it ended is not known: {error}"));
                return Ok(Phase::Is(State::Exited(Exit { error, ..lost(at) })));
            }
            Err(other) => return Err(other),
        }
        match (self.read_running(), shim_lives) {
            (Some(Running { pid, since }), true) => Ok(Phase::Is(State::Running { pid, since })),
            (None, false) if !self.shim().exists() => Ok(Phase::Is(State::Created)),
            // Between its start and its word.
            (None, true) => Ok(Phase::Is(State::Created)),
            (_, false) => Ok(Phase::Lost),
        }
    }

    /// Says how it ended. On a full disk that is kept in memory, beside its secrets.
    pub(super) fn put_exit(&self, exit: &Exit) -> Result<(), RuntimeError> {
        write(&self.exit(), exit).or_else(|error| write_volatile(&self.exit_in_memory(), exit).map_err(|_| error))
    }

    fn exit_in_memory(&self) -> PathBuf {
        self.files().join("exit.json")
    }

    /// What the shim said; of a word that cannot be read the number of the process is left.
    fn read_running(&self) -> Option<Running> {
        read_if_valid(&self.running()).or_else(|| {
            let since = fs::metadata(self.running()).ok()?.modified().ok()?.try_into().ok()?;
            let pid = fs::read_to_string(self.path.join("pid")).ok()?.trim().parse().ok()?;
            Some(Running { pid, since })
        })
    }

    fn shim_lives(&self) -> Result<bool, RuntimeError> {
        let path = self.lock();
        let file = match File::open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(error) => return Err(RuntimeError::file("open", &path)(error)),
        };
        match file.try_lock_shared() {
            Ok(()) => Ok(false),
            Err(TryLockError::WouldBlock) => Ok(true),
            Err(TryLockError::Error(error)) => Err(RuntimeError::file("lock", &path)(error)),
        }
    }
}

/// Reads a file of ours; None if there is none.
pub(super) fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, RuntimeError> {
    Ok(atomic_file::read_json(path)?)
}

/// As [`read`]; one that cannot be read says as little as one that is not there.
pub(super) fn read_if_valid<T: DeserializeOwned>(path: &Path) -> Option<T> {
    atomic_file::read_json(path).ok().flatten()
}

/// Writes what is to outlive a loss of power.
pub(super) fn write(path: &Path, value: &impl Serialize) -> Result<(), RuntimeError> {
    atomic_file::write(path, &json(path, value)?, MODE).map_err(RuntimeError::file("write", path))
}

/// Writes what is said of a container that runs: with the power that ends too.
pub(super) fn write_volatile(path: &Path, value: &impl Serialize) -> Result<(), RuntimeError> {
    atomic_file::write_volatile(path, &json(path, value)?, MODE).map_err(RuntimeError::file("write", path))
}

fn json(path: &Path, value: &impl Serialize) -> Result<Vec<u8>, RuntimeError> {
    serde_json::to_vec(value).map_err(|source| RuntimeError::Json { what: path.display().to_string(), source })
}

/// How a container ended whose shim cannot say it.
pub(super) fn lost(at: Timestamp) -> Exit {
    let error = Some("it was lost sight of: its shim was killed, or the node was restarted".to_owned());
    Exit { code: 137, oom_killed: false, error, at }
}
