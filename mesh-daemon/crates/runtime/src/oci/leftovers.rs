//! Ends what a shim has left: the processes of a start or of the container, and then the mounts. Until that is done, the
//! container does not count as exited.

use std::sync::Arc;
use std::time::Duration;

use mesh_base::report::chain;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::state_dir::{self, Phase, StateDir};
use super::{Inner, blocking, mounting, shim_session};
use crate::{ContainerId, RuntimeError};

/// How long a process may take to exit after SIGKILL.
pub(super) const KILL_TIMEOUT: Duration = Duration::from_secs(10);
const KILL_INTERVAL: Duration = Duration::from_millis(10);

impl Inner {
    /// Turns a [lost](Phase::Lost) container into an exited one. After a failure it is still lost.
    pub(super) async fn end_lost(self: &Arc<Self>, directory: &StateDir) -> Result<(), RuntimeError> {
        let id = directory.id();
        // Not the container's own lock, whose holders wait for this.
        let guard = self.locker.lock(format!("end of {id}")).await;
        if directory.phase()? != Phase::Lost {
            return Ok(());
        }
        let (exit, has_mounts) = (state_dir::lost((self.clock)()), directory.has_mounts());
        if has_mounts {
            // A shim that is only late finds the exit and starts nothing. A failure is reported below.
            let _ = directory.put_first_exit(&exit);
        }
        if !directory.running().exists() {
            kill_start(directory).await?;
        }
        let deleted = self.control.delete(&id).await;
        // An OCI runtime that was killed during the start may not know its container.
        let (inner, group) = (Arc::clone(self), self.group(&id));
        kill_all(&id, move || inner.hierarchies.processes(&group)).await?;
        self.hierarchies.remove_empty(&self.group(&id));
        if let Err(error) = deleted {
            tracing::warn!(container = %id, error = chain(&error), "failed to delete the state of an ended container");
        }
        let directory = directory.clone();
        blocking(move || {
            let _guard = guard;
            directory.put_first_exit(&exit)?;
            if has_mounts {
                mounting::release(&directory)?;
            }
            directory.wake_waiters();
            Ok(())
        })
        .await
    }
}

/// Kills a shim and the programs that it runs to start its container.
pub(super) async fn kill_start(directory: &StateDir) -> Result<(), RuntimeError> {
    let of = directory.clone();
    kill_all(&directory.id(), move || shim_session::members(&of)).await
}

/// Kills processes until `list` finds none.
async fn kill_all(id: &ContainerId, list: impl Fn() -> Vec<i32> + Send + 'static) -> Result<(), RuntimeError> {
    let late = RuntimeError::Timeout { act: "kill", id: id.clone(), seconds: KILL_TIMEOUT.as_secs() };
    blocking(move || {
        for _ in 0..KILL_TIMEOUT.as_millis() / KILL_INTERVAL.as_millis() {
            let pids = list();
            if pids.is_empty() {
                return Ok(());
            }
            // A cgroup lists the processes of other PID namespaces as 0, which kill(2) takes for the caller's group.
            for pid in pids.into_iter().filter(|pid| *pid > 0) {
                // Fails for one that has just exited.
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
            std::thread::sleep(KILL_INTERVAL);
        }
        Err(late)
    })
    .await
}
