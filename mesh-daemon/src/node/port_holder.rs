//! Keeps the node's place while its daemon is away: `meshd hold`.
//!
//! The holder is a small process beside the daemon that has its listening socket of membership too, and takes
//! nothing from it. As long as it lives, the kernel takes connections there, by which other nodes know that
//! this machine and its processes are there ([`crate::cluster::gossip`]). When the daemon has ended, the holder
//! waits for the next one, gives it the sockets of the tasks' resolvers ([`dns::SocketStore`]), and ends. It ends too when the
//! time is over: then nobody has the socket, and all others know at once that the node is given up. What ends all processes
//! of the node ends it as well, and so does the end of the node's last task: there is nothing left to wait for.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use crate::agent;
use crate::dns::{self, SocketStore, TaskSockets};
use crate::model::state::TaskState;

/// How often it looks whether a task still runs, while the daemon is away.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Why a place is not held.
#[derive(Debug, thiserror::Error)]
pub enum PortHolderError {
    /// The socket by which the next daemon finds the holder.
    #[error("listen on {}", path.display())]
    Listen {
        /// Where.
        path: PathBuf,
        /// Why not.
        #[source]
        source: io::Error,
    },
    /// The process.
    #[error("start the holder of this node's place")]
    Start(#[source] io::Error),
}

/// Is the holder: its input ends with the daemon, its output is the socket that it holds.
///
/// # Errors
/// The next daemon would not find it.
pub fn run(socket: &Path, assignments: &Path, absence: Duration) -> Result<(), PortHolderError> {
    // Whoever stops the daemon's process group does not mean us. Ours alone already: fine.
    let _ = nix::unistd::setsid();
    let failed = |source| PortHolderError::Listen { path: socket.to_owned(), source };
    let _earlier = std::fs::remove_file(socket);
    let listener = UnixListener::bind(socket).map_err(failed)?;
    let (tell, told) = mpsc::channel();
    let by_time = tell.clone();
    let held = Arc::new(Mutex::new(TaskSockets::new()));
    let (holds, assignments) = (Arc::clone(&held), assignments.to_owned());
    std::thread::spawn(move || {
        if let Ok(daemon) = io::stdin().as_fd().try_clone_to_owned() {
            dns::follow(&daemon.into(), &holds);
        }
        let (since, tasks) = (Instant::now(), processes(&assignments).unwrap_or_default());
        while since.elapsed() < absence && (tasks.is_empty() || tasks.iter().any(|pid| is_alive(*pid))) {
            std::thread::sleep(POLL_INTERVAL);
        }
        let _told = by_time.send(None);
    });
    // The next daemon's connection ends with this process.
    std::thread::spawn(move || {
        let next = listener.accept().ok();
        let _told = tell.send(next.map(|(stream, _)| stream));
    });
    let next: Option<UnixStream> = told.recv().ok().flatten();
    if let Some(next) = &next {
        // An older daemon does not ask for them.
        let _given = dns::send_all(next, &held);
    }
    let _gone = std::fs::remove_file(socket);
    Ok(())
}

/// The first processes of the node's tasks; None if one may run whose process is not recorded yet, or none is meant to last.
fn processes(assignments: &Path) -> Option<Vec<u32>> {
    let assignments = agent::load_assignments(assignments).ok()?;
    let tasks = assignments.tasks.values().map(|assigned| &assigned.task);
    // One that is only to be ready has no process.
    let live = tasks.filter(|task| task.status.state.is_on_node() && task.desired_state >= TaskState::Running);
    live.clone().find(|task| task.service_id.is_some() && task.desired_state == TaskState::Running)?;
    live.map(|task| task.status.container.as_ref().map(|container| container.pid).filter(|pid| *pid != 0)).collect()
}

/// A zombie is not, unless its other threads run on (proc_pid_status(5)).
fn is_alive(pid: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"));
    status.is_ok_and(|status| !(status.contains("\nState:\tZ") && status.contains("\nThreads:\t1\n")))
}

/// Has the holder of the daemon before this one go, if there is one, and takes what it kept. May block, for a moment.
pub(super) fn take_over(socket: &Path) -> TaskSockets {
    UnixStream::connect(socket).map(|holder| dns::inherit(&holder)).unwrap_or_default()
}

/// The holder of this daemon's place.
pub(super) struct PortHolder {
    listener: OwnedFd,
    resolvers: SocketStore,
    assignments: PathBuf,
    socket: PathBuf,
    absence: Duration,
    /// It lives as long as `resolvers` has the other end of its input.
    running: Option<Child>,
}

impl PortHolder {
    /// Starts it. A node without one works; but its daemon's end is taken for the node's.
    pub(super) fn start(
        listener: OwnedFd,
        resolvers: SocketStore,
        socket: PathBuf,
        assignments: &Path,
        absence: Duration,
    ) -> Self {
        // It works in another folder.
        let assignments = std::path::absolute(assignments).unwrap_or_default();
        let mut holder = Self { listener, resolvers, assignments, socket, absence, running: None };
        holder.ensure_running();
        holder
    }

    /// Starts it again, if it has ended.
    pub(super) fn ensure_running(&mut self) {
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
                    "a restart of this daemon will be taken for the node's end"
                );
            }
        }
    }

    fn begin(&self) -> Result<Child, PortHolderError> {
        let (theirs, ours) = UnixStream::pair().map_err(PortHolderError::Start)?;
        let listener = self.listener.try_clone().map_err(PortHolderError::Start)?;
        // The file of this program may have been replaced.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("meshd").arg("hold").arg("--socket").arg(&self.socket);
        command.arg("--assignments").arg(&self.assignments);
        command.arg("--seconds").arg(self.absence.as_secs().to_string());
        command.stdin(OwnedFd::from(theirs)).stdout(listener).stderr(Stdio::null()).current_dir("/");
        let child = command.spawn().map_err(PortHolderError::Start)?;
        self.resolvers.by(ours);
        Ok(child)
    }

    /// Gives the place up: the node leaves.
    pub(super) fn end(mut self) {
        if let Some(mut child) = self.running.take() {
            // It fails only for one that has ended already.
            let _ = child.kill();
            let _ = child.wait();
        }
        let _gone = std::fs::remove_file(&self.socket);
    }
}
