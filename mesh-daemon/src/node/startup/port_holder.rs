//! The port holder (`meshd hold`), which keeps the node alive to its peers during a daemon restart.
//!
//! This small process shares the daemon's gossip TCP listener and never accepts from it. While it lives, the kernel
//! completes handshakes, which shows peers that the host and its processes are up ([`crate::cluster::gossip`]). It
//! passes the DNS sockets of tasks ([`dns::SocketStore`]) to the next daemon and exits.
//!
//! It also exits when the grace period ends, when the node's last task exits, or when all the node's processes are
//! killed. The port then closes, and peers mark the node down at once and take its floating addresses.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::agent;
use crate::dns::{self, SocketStore, TaskSockets};
use crate::model::state::TaskState;

/// Interval between checks for running tasks while the daemon is stopped.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Why the port holder failed.
#[derive(Debug, thiserror::Error)]
pub enum PortHolderError {
    /// The handover socket could not be bound.
    #[error("listen on {}", path.display())]
    Listen {
        /// The socket path.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The process could not be spawned.
    #[error("start the port holder")]
    Start(#[source] io::Error),
}

/// Runs the holder. Its stdin closes when the daemon exits; its stdout is the held listener.
///
/// # Errors
///
/// If the handover socket cannot be bound.
pub fn run(socket: &Path, assignments: &Path, restart_grace: Duration) -> Result<(), PortHolderError> {
    // Leave the daemon's process group to escape its signals. Fails harmlessly for a group leader.
    let _ = nix::unistd::setsid();
    let failed = |source| PortHolderError::Listen { path: socket.to_owned(), source };
    let _earlier = std::fs::remove_file(socket);
    let listener = UnixListener::bind(socket).map_err(failed)?;
    let (sender, receiver) = mpsc::channel();
    let by_time = sender.clone();
    let held = Arc::new(Mutex::new(TaskSockets::new()));
    let (holds, assignments) = (Arc::clone(&held), assignments.to_owned());
    std::thread::spawn(move || {
        if let Ok(daemon) = io::stdin().as_fd().try_clone_to_owned() {
            dns::follow(&daemon.into(), &holds);
        }
        let (since, tasks) = (Instant::now(), processes(&assignments).unwrap_or_default());
        while since.elapsed() < restart_grace && (tasks.is_empty() || tasks.iter().any(|pid| is_alive(*pid))) {
            std::thread::sleep(POLL_INTERVAL);
        }
        let _sent = by_time.send(None);
    });
    // The next daemon's connection ends with this process.
    std::thread::spawn(move || {
        let next = listener.accept().ok();
        let _sent = sender.send(next.map(|(stream, _)| stream));
    });
    let next: Option<UnixStream> = receiver.recv().ok().flatten();
    if let Some(next) = &next {
        let _given = dns::send_all(next, &held);
    } else {
        crate::datapath::floating::release_all();
    }
    let _gone = std::fs::remove_file(socket);
    Ok(())
}

/// The PIDs of the node's tasks. None if a live task has no recorded PID yet, or no service task is meant to keep running.
fn processes(assignments: &Path) -> Option<Vec<u32>> {
    let assignments = agent::load_assignments(assignments).ok()?;
    let tasks = assignments.tasks.values().map(|assigned| &assigned.task);
    // A task with desired state `Ready` has no process.
    let live =
        Vec::from_iter(tasks.filter(|task| task.status.state.is_on_node() && task.desired_state >= TaskState::Running));
    live.iter().find(|task| task.service_id.is_some() && task.desired_state == TaskState::Running)?;
    live.iter()
        .map(|task| task.status.container.as_ref().map(|container| container.pid).filter(|pid| *pid != 0))
        .collect()
}

/// A zombie counts as dead unless it has other threads (proc_pid_status(5)).
fn is_alive(pid: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"));
    status.is_ok_and(|status| !(status.contains("\nState:\tZ") && status.contains("\nThreads:\t1\n")))
}

/// Takes the sockets of the previous holder, if any, which then exits. May block briefly.
pub(crate) fn take_over(socket: &Path) -> TaskSockets {
    UnixStream::connect(socket).map(|holder| dns::inherit(&holder)).unwrap_or_default()
}

/// The daemon's handle to its port holder.
pub(crate) struct PortHolder {
    listener: OwnedFd,
    resolvers: SocketStore,
    assignments: PathBuf,
    socket: PathBuf,
    restart_grace: Duration,
    /// Runs at least as long as `resolvers` holds the other end of its stdin.
    running: Option<Child>,
}

impl PortHolder {
    /// Spawns the holder. Without one the node works, but peers treat a daemon restart as a node failure.
    pub(crate) fn start(
        listener: OwnedFd,
        resolvers: SocketStore,
        socket: PathBuf,
        assignments: &Path,
        restart_grace: Duration,
    ) -> Self {
        // The holder has another working directory.
        let assignments = std::path::absolute(assignments).unwrap_or_default();
        let mut holder = Self { listener, resolvers, assignments, socket, restart_grace, running: None };
        holder.ensure_running();
        holder
    }

    /// Respawns the holder if it has exited.
    pub(crate) fn ensure_running(&mut self) {
        if let Some(child) = &mut self.running
            && matches!(child.try_wait(), Ok(None))
        {
            return;
        }
        match self.begin() {
            Ok(running) => self.running = Some(running),
            Err(error) => {
                tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    "no port holder: other nodes will treat a daemon restart as a node failure"
                );
            }
        }
    }

    fn begin(&self) -> Result<Child, PortHolderError> {
        let (theirs, ours) = UnixStream::pair().map_err(PortHolderError::Start)?;
        let listener = self.listener.try_clone().map_err(PortHolderError::Start)?;
        // An upgrade may have replaced the binary on disk.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("meshd").arg("hold").arg("--socket").arg(&self.socket);
        command.arg("--assignments").arg(&self.assignments);
        command.arg("--seconds").arg(self.restart_grace.as_secs().to_string());
        command.stdin(OwnedFd::from(theirs)).stdout(listener).stderr(Stdio::null()).current_dir("/");
        let child = command.spawn().map_err(PortHolderError::Start)?;
        self.resolvers.by(ours);
        Ok(child)
    }

    /// Kills the holder when the node leaves the swarm.
    pub(crate) fn end(mut self) {
        if let Some(mut child) = self.running.take() {
            // Fails only if it has already exited.
            let _ = child.kill();
            let _ = child.wait();
        }
        let _gone = std::fs::remove_file(&self.socket);
    }
}
