//! A container's state directory: its files, and the state derived from them.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use mesh_base::atomic_file::{self, ReadError};
use mesh_base::report::chain;
use mesh_images::Digest;
use mesh_model::id::TaskId;
use mesh_model::meta::Labels;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::health::Check;
use crate::lock_guard::LockGuard;
use crate::secret_files::MemoryFiles;
use crate::{ContainerId, Exit, RuntimeError, State};

/// Only root may read these files, because they contain environment variables.
const MODE: u32 = 0o600;
/// More than an exit takes, with its error message.
const EXIT_BYTES: usize = 4096;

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
    /// Its anonymous volumes.
    pub(super) volumes: Vec<String>,
    /// All mounted volumes.
    #[serde(default)]
    pub(super) mounted: Vec<String>,
}

/// Written by the shim once the container is running.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Running {
    pub(super) pid: u32,
    pub(super) since: Timestamp,
}

/// A container's state, as derived from its files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The state is known.
    Is(State),
    /// The container was started, and its shim is gone without having recorded the exit or released the mounts. Its processes
    /// may still run.
    Lost,
}

impl StateDir {
    /// The directory name is the container id.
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
    /// The writable overlay layer.
    pub(super) fn upper(&self) -> PathBuf {
        self.path.join("upper")
    }
    pub(super) fn work(&self) -> PathBuf {
        self.path.join("work")
    }
    /// The tmpfs with secrets, configs, hosts and resolv.conf.
    pub(super) fn files(&self) -> PathBuf {
        self.path.join("files")
    }
    pub(super) fn hosts(&self) -> PathBuf {
        self.files().join("hosts")
    }
    /// Programs find their container's id by this path in /proc/self/mountinfo, as under Docker.
    pub(super) fn hostname(&self) -> PathBuf {
        self.files().join(format!("docker/containers/{}/hostname", self.id()))
    }
    /// The list of its volumes.
    pub(super) fn volumes(&self) -> PathBuf {
        self.path.join("volumes.json")
    }
    /// Mount points of volumes with a subpath. Earlier versions mounted those with driver options here too.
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
    /// Locked by the shim until it has recorded the exit and released the mounts.
    pub(super) fn lock(&self) -> PathBuf {
        self.path.join("lock")
    }
    /// A FIFO that the shim holds open as long as the lock. Readers see EOF when it exits.
    pub(super) fn alive(&self) -> PathBuf {
        self.path.join("alive")
    }
    /// File name of the attach socket.
    pub(super) const ATTACH_SOCKET: &str = "attach";

    /// Wakes the waiters of a container that never started, by opening and closing the FIFO as a shim would.
    pub(super) fn wake_waiters(&self) {
        // Without a FIFO there are no waiters.
        let _ = File::options().read(true).write(true).open(self.alive());
    }

    /// Marks the container as starting until the guard is dropped. A new shim would look lost until it takes its own lock.
    pub(super) fn lock_for_start(&self) -> Result<LockGuard, RuntimeError> {
        let file = File::open(&self.path).map_err(RuntimeError::file("open", &self.path))?;
        // Only `is_locked` competes, for an instant.
        file.lock().map_err(RuntimeError::file("lock", &self.path))?;
        Ok(LockGuard(file))
    }

    /// The current phase. A starting container counts as created.
    pub(super) fn phase(&self) -> Result<Phase, RuntimeError> {
        match self.recorded_phase()? {
            Phase::Lost if is_locked(&self.path)? => Ok(Phase::Is(State::Created)),
            // A start may have finished since the first reading.
            Phase::Lost => self.recorded_phase(),
            known @ Phase::Is(_) => Ok(known),
        }
    }

    /// Whether a shim holds its lock.
    pub(super) fn has_shim(&self) -> Result<bool, RuntimeError> {
        is_locked(&self.lock())
    }

    /// Derives the phase from the shim's lock, the recorded exit, the mounts and `running.json`.
    fn recorded_phase(&self) -> Result<Phase, RuntimeError> {
        if self.has_shim()? {
            // Without the file, the shim is still starting the container.
            let running = self.read_running().map(|Running { pid, since }| State::Running { pid, since });
            return Ok(Phase::Is(running.unwrap_or(State::Created)));
        }
        Ok(match self.recorded_exit()? {
            Some(exit) if !self.has_mounts() => Phase::Is(State::Exited(exit)),
            None if !self.shim().exists() && !self.running().exists() => Phase::Is(State::Created),
            _ => Phase::Lost,
        })
    }

    /// The state to report. A lost container counts as running until its processes and mounts are known to be gone.
    pub(super) fn state(&self) -> Result<State, RuntimeError> {
        Ok(match self.phase()? {
            Phase::Is(state) => state,
            Phase::Lost => State::Running { pid: 0, since: self.read_running().map(|it| it.since).unwrap_or_default() },
        })
    }

    /// Whether volumes or secrets may be mounted. The tmpfs is mounted first and released last, so it stands for all.
    pub(super) fn has_mounts(&self) -> bool {
        self.hosts().exists()
    }

    /// The exit, which is recorded before the mounts are released.
    pub(super) fn recorded_exit(&self) -> Result<Option<Exit>, RuntimeError> {
        match read(&self.exit()) {
            Ok(exit) => Ok(exit.or_else(|| read_if_valid(&self.exit_in_memory()))),
            Err(RuntimeError::Stored(error @ (ReadError::Damaged { .. } | ReadError::Version { .. }))) => {
                let at = fs::metadata(self.exit()).and_then(|of| of.modified()).ok();
                let at = at.and_then(|at| at.try_into().ok()).unwrap_or_default();
                let error = Some(format!("exit status unknown: {}", chain(&error)));
                Ok(Some(Exit { error, ..lost(at) }))
            }
            Err(other) => Err(other),
        }
    }

    /// Reserves the space for the exit, as white space that JSON may end with.
    pub(super) fn reserve_exit(&self) -> Result<(), RuntimeError> {
        let path = self.exit_reserve();
        atomic_file::write_volatile(&path, &[b' '; EXIT_BYTES], MODE).map_err(RuntimeError::file("write", &path))
    }

    /// Records the exit. On a full disk, uses the reserved space, or a tmpfs where overwriting needs space too.
    pub(super) fn put_exit(&self, exit: &Exit) -> Result<(), RuntimeError> {
        let in_reserve = || -> io::Result<()> {
            let mut file = File::options().write(true).open(self.exit_reserve())?;
            file.write_all(&serde_json::to_vec(exit)?)?;
            file.sync_all()?;
            atomic_file::put(&self.exit_reserve(), &self.exit())
        };
        let in_memory = || {
            if !self.has_mounts() {
                MemoryFiles::new(&self.files(), "").mount()?;
            }
            write_volatile(&self.exit_in_memory(), exit)
        };
        write(&self.exit(), exit).or_else(|error| in_reserve().or_else(|_| in_memory()).map_err(|_| error))
    }

    /// Records an exit unless there is one.
    pub(super) fn put_first_exit(&self, exit: &Exit) -> Result<(), RuntimeError> {
        if self.recorded_exit()?.is_some() { Ok(()) } else { self.put_exit(exit) }
    }

    fn exit_reserve(&self) -> PathBuf {
        self.path.join("exit.reserve")
    }

    pub(super) fn exit_in_memory(&self) -> PathBuf {
        self.files().join("exit.json")
    }

    /// Reads `running.json`, falling back to the PID file if it is corrupt.
    fn read_running(&self) -> Option<Running> {
        read_if_valid(&self.running()).or_else(|| {
            let since = fs::metadata(self.running()).ok()?.modified().ok()?.try_into().ok()?;
            let pid = fs::read_to_string(self.path.join("pid")).ok()?.trim().parse().ok()?;
            Some(Running { pid, since })
        })
    }
}

/// Whether a file or directory is locked exclusively.
fn is_locked(path: &Path) -> Result<bool, RuntimeError> {
    let probe = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(RuntimeError::file("open", path)(error)),
    };
    match probe.try_lock_shared() {
        Ok(()) => {
            drop(LockGuard(probe));
            Ok(false)
        }
        Err(TryLockError::WouldBlock) => Ok(true),
        Err(TryLockError::Error(error)) => Err(RuntimeError::file("lock", path)(error)),
    }
}

/// Reads a state file; None if it is missing.
pub(super) fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, RuntimeError> {
    Ok(atomic_file::read_json(path)?)
}

/// Like [`read`], but treats an unreadable file as missing.
pub(super) fn read_if_valid<T: DeserializeOwned>(path: &Path) -> Option<T> {
    atomic_file::read_json(path).ok().flatten()
}

/// Writes a state file that must survive a power loss.
pub(super) fn write(path: &Path, value: &impl Serialize) -> Result<(), RuntimeError> {
    atomic_file::write(path, &json(path, value)?, MODE).map_err(RuntimeError::file("write", path))
}

/// Writes without syncing, for the state of a running container, which a power loss ends anyway.
pub(super) fn write_volatile(path: &Path, value: &impl Serialize) -> Result<(), RuntimeError> {
    atomic_file::write_volatile(path, &json(path, value)?, MODE).map_err(RuntimeError::file("write", path))
}

fn json(path: &Path, value: &impl Serialize) -> Result<Vec<u8>, RuntimeError> {
    serde_json::to_vec(value).map_err(|source| RuntimeError::Json { what: path.display().to_string(), source })
}

/// The exit status of a container whose shim is lost.
pub(super) fn lost(at: Timestamp) -> Exit {
    let error = Some(Exit::LOST.to_owned());
    Exit { code: 137, oom_killed: false, oom_kills: 0, error, at }
}

#[test]
fn a_container_is_not_lost_while_its_shim_is_spawned() {
    let root = tempfile::tempdir().unwrap();
    let directory = StateDir { path: root.path().to_owned() };
    let starting = directory.lock_for_start().unwrap();
    fs::write(directory.shim(), "{}").unwrap();
    assert_eq!(directory.phase().unwrap(), Phase::Is(State::Created));
    let _inherited = starting.0.try_clone().unwrap();
    drop(starting);
    assert_eq!(directory.phase().unwrap(), Phase::Lost);
}
