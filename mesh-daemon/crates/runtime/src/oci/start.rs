//! Starts a prepared container through its shim. A start that fails or times out leaves an exited container.

use std::os::fd::OwnedFd;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use mesh_base::atomic_file;
use mesh_base::report::chain;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::process::{ChildStdout, Command};

use super::gates::Subject;
use super::leftovers::{KILL_TIMEOUT, kill_start};
use super::shim::{MOUNTED, STARTED};
use super::state_dir::{self, Phase, Record, StateDir};
use super::{Inner, blocking};
use crate::{ContainerId, Exit, RuntimeError, Started, State};

/// The limit for mounting and filling a container's volumes. mount.nfs alone retries for two minutes.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(600);
/// Interval for checking a start that an earlier daemon has begun.
const START_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The exit code that Docker gives a container which failed to start for a reason other than its command.
const START_FAILED: i32 = 128;

impl Inner {
    pub(super) async fn start(self: &Arc<Self>, id: &ContainerId) -> Result<Started, RuntimeError> {
        let _guard = self.locker.lock(&id.0).await;
        self.start_locked(id).await
    }

    /// The caller holds the container's lock.
    pub(super) async fn start_locked(self: &Arc<Self>, id: &ContainerId) -> Result<Started, RuntimeError> {
        let (directory, record) = self.record(id)?;
        match directory.phase()? {
            Phase::Is(State::Created) => {}
            Phase::Is(State::Running { pid, .. }) => return Ok(started(pid, &record)),
            Phase::Is(State::Exited(_)) | Phase::Lost => {
                return Err(RuntimeError::State { id: id.clone(), why: "has exited and cannot be restarted" });
            }
        }
        let (result, starting) = if directory.shim().exists() {
            (self.follow_start(&directory).await, None)
        } else {
            let starting = directory.lock_for_start()?;
            (self.launch(&directory, &record).await, Some(starting))
        };
        if let Err(error) = result {
            let exit = Exit {
                code: START_FAILED,
                oom_killed: false,
                oom_kills: 0,
                error: Some(chain(&error)),
                at: (self.clock)(),
            };
            // Recorded while the container counts as starting, so that no waiter takes it for lost. Errors recur below.
            let _ = directory.put_first_exit(&exit);
            drop(starting);
            if let Err(error) = self.cancel_start(&directory, &exit).await {
                tracing::warn!(container = %id, error = chain(&error), "failed to clean up after a failed start");
            }
            return Err(error);
        }
        drop(starting);
        if let Phase::Is(State::Running { .. }) = directory.phase()? {
            self.watch_health(&directory, &record, Duration::ZERO);
        }
        // The container may have exited already.
        let running = state_dir::read_if_valid::<state_dir::Running>(&directory.running());
        Ok(started(running.map_or(0, |running| running.pid), &record))
    }

    /// Ends a container that has not run, including a start that is under way. The caller holds the container's lock.
    pub(super) async fn cancel_start(self: &Arc<Self>, directory: &StateDir, exit: &Exit) -> Result<(), RuntimeError> {
        let id = directory.id();
        self.pending_files.take(&id);
        self.close_attach_socket(&id);
        // A shim records its session and then looks for an exit, so it either gives up or is found.
        let recorded = directory.put_first_exit(exit);
        kill_start(directory).await?;
        recorded?;
        directory.wake_waiters();
        let late = |_| RuntimeError::Timeout { act: "kill", id: id.clone(), seconds: KILL_TIMEOUT.as_secs() };
        tokio::time::timeout(KILL_TIMEOUT, self.wait(&id)).await.map_err(late)?.map(drop)
    }

    /// Mounts the container's files, spawns its shim, and waits for that to report.
    async fn launch(&self, directory: &StateDir, record: &Record) -> Result<(), RuntimeError> {
        let id = &record.id;
        let files = self.pending_files.take(id);
        let files = files.ok_or_else(|| RuntimeError::State { id: id.clone(), why: "must be prepared again" })?;
        blocking(move || files.mount()).await?;
        let passage = self.gates.pass(record.mounted.iter().cloned().map(Subject::Volume)).await;
        // A durable rename: a started container must not look new after a power loss.
        atomic_file::put(&directory.path.join("order.json"), &directory.shim())
            .map_err(RuntimeError::file("rename to", &directory.shim()))?;
        // From here on, an export sees that the container is starting.
        drop(passage);
        let Some(status) = self.spawn_shim(directory, id)? else { return Err(RuntimeError::Thread) };
        let mut lines = BufReader::new(status.take(64 << 10)).lines();
        let mut next = async |act, limit: Duration| {
            let late = |_| RuntimeError::Timeout { act, id: id.clone(), seconds: limit.as_secs() };
            let line = tokio::time::timeout(limit, lines.next_line()).await.map_err(late)?;
            line.map_err(RuntimeError::file("read the shim's status for", &directory.path))
        };
        let mut line = next("mounting the volumes", MOUNT_TIMEOUT).await?;
        if line.as_deref() == Some(MOUNTED) {
            line = next("start", self.options.start_timeout).await?;
        }
        match line.unwrap_or_else(|| "the shim exited without reporting a status".to_owned()) {
            line if line == STARTED => Ok(()),
            reason => Err(RuntimeError::Refused { act: "start", id: id.clone(), reason }),
        }
    }

    /// Returns the pipe on which the shim reports.
    fn spawn_shim(&self, directory: &StateDir, id: &ContainerId) -> Result<Option<ChildStdout>, RuntimeError> {
        let program = self.options.shim.clone();
        let mut command = Command::new(&program);
        command.args(["shim", "--directory"]).arg(&directory.path).current_dir("/");
        // Otherwise runc would wait for an sd_notify(3) message from the container.
        command.env_remove("NOTIFY_SOCKET");
        command.stdin(OwnedFd::from(self.attach_socket(directory, id)?)).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = command.spawn().map_err(|source| RuntimeError::Program { program, source })?;
        let stdout = child.stdout.take();
        // The shim may outlive the daemon, but until then the daemon must reap it.
        self.spawn(async move {
            let _ = child.wait().await;
        });
        Ok(stdout)
    }

    /// Waits for the result of a start that an earlier daemon has begun.
    async fn follow_start(&self, directory: &StateDir) -> Result<(), RuntimeError> {
        let follow = async {
            while directory.phase()? == Phase::Is(State::Created) {
                tokio::time::sleep(START_POLL_INTERVAL).await;
            }
            if directory.running().exists() {
                return Ok(());
            }
            let reason = directory.recorded_exit()?.and_then(|exit| exit.error);
            let reason = reason.unwrap_or_else(|| "the shim exited without reporting a status".to_owned());
            Err(RuntimeError::Refused { act: "start", id: directory.id(), reason })
        };
        let limit = MOUNT_TIMEOUT + self.options.start_timeout;
        let late = |_| RuntimeError::Timeout { act: "start", id: directory.id(), seconds: limit.as_secs() };
        tokio::time::timeout(limit, follow).await.map_err(late)?
    }
}

fn started(pid: u32, record: &Record) -> Started {
    let netns = record.netns.clone().unwrap_or_else(|| format!("/proc/{pid}/ns/net").into());
    Started { pid, netns, gate: None }
}
