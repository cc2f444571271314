//! The API sockets that containers have mounted.
//!
//! A mount of a socket's file stays with the inode, and no daemon can listen on the inode of its predecessor. So each daemon
//! mounts its new sockets in place of the old ones. That needs nothing of the previous daemon, whatever its version and however
//! it ended.

mod remount;
mod source;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use self::source::Source;
use super::config::Config;
use crate::doctor::Finding;
use crate::report::chain;
use crate::runtime::mount_table::MountEntry;
use crate::runtime::{DOCKER_SOCKETS, MountedSocket, Runtime, State};

/// How long `doctor` waits for the list of containers.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Why the containers could not be examined.
#[derive(Debug, thiserror::Error)]
enum ExamineError {
    #[error(transparent)]
    List(#[from] crate::runtime::RuntimeError),
    #[error(transparent)]
    Thread(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Timeout(#[from] tokio::time::error::Elapsed),
}

/// Keeps the mounts of a node's sockets working, and reports those that do not.
#[derive(Clone)]
pub(crate) struct SocketMounts {
    runtime: Arc<Runtime>,
    /// The socket with full access, and the read-only one.
    sockets: Vec<PathBuf>,
    mounted: MountedSocket,
}

/// A mount in a running container.
struct ContainerMount {
    container: String,
    pid: u32,
    entry: MountEntry,
}

impl SocketMounts {
    pub(crate) fn new(config: &Config, runtime: Arc<Runtime>) -> Self {
        let sockets = std::iter::once(&config.listeners.socket).chain(&config.listeners.read_only.socket);
        Self { runtime, sockets: sockets.cloned().collect(), mounted: config.runtime.mounted_socket }
    }

    /// Gives containers the sockets that this daemon has bound. Failures are logged, and `doctor` reports what they leave.
    pub(crate) async fn renew(self) {
        let renewed = self.with_containers(|this, containers| {
            for socket in &this.sockets {
                for ContainerMount { container, pid, entry } in stale(socket, containers) {
                    match remount::replace(pid, &entry, socket) {
                        Ok(()) => tracing::info!(container, "mounted the new API socket"),
                        Err(error) => {
                            tracing::warn!(container, error = chain(&error), "failed to mount the new API socket")
                        }
                    }
                }
            }
        });
        if let Err(error) = renewed.await {
            tracing::warn!(error = chain(&error), "failed to find the containers that mount the API socket");
        }
    }

    /// Names the containers that have a dead socket, or Docker's although nobody chose that.
    pub(crate) async fn findings(&self) -> Vec<Finding> {
        let found = self.clone().with_containers(|this, containers| {
            let dead = this.sockets.iter().flat_map(|socket| stale(socket, containers)).map(|mount| {
                let found = format!("{} has a dead socket at {}", mount.container, mount.entry.point.display());
                Finding::broken("api socket", found, "restart the container; the daemon's log says why it kept the old socket")
            });
            let foreign = this.of_docker(containers).into_iter().map(|mount| {
                let found = format!("{} has Docker's socket, and does not see this swarm", mount.container);
                let fix = "set `mounted-socket = \"mesh\"` in meshd.toml, then restart meshd and replace the container; or \"docker\" if it is meant to have Docker's";
                Finding::warning("api socket", found, fix)
            });
            dead.chain(foreign).collect()
        });
        let found = tokio::time::timeout(CHECK_TIMEOUT, found).await.unwrap_or_else(|late| Err(late.into()));
        found.unwrap_or_else(|why| {
            vec![Finding::warning("api socket", format!("failed to list containers: {}", chain(&why)), "")]
        })
    }

    fn of_docker(&self, containers: &[(String, u32)]) -> Vec<ContainerMount> {
        // Docker's path may be a link to a socket of mesh.
        let own: Vec<_> = self.sockets.iter().filter_map(|socket| Source::of(socket)).collect();
        let docker = DOCKER_SOCKETS.iter().find_map(|path| Source::of(Path::new(path)));
        let docker = docker.filter(|docker| self.mounted != MountedSocket::Docker && !own.contains(docker));
        docker.map(|docker| mounts_of(&docker, containers)).unwrap_or_default()
    }

    /// Runs `work` on a blocking thread, with the name and PID of each running container.
    async fn with_containers<T: Send + 'static>(
        self,
        work: impl FnOnce(&Self, &[(String, u32)]) -> T + Send + 'static,
    ) -> Result<T, ExamineError> {
        let all = self.runtime.list().await?;
        let running = all.into_iter().filter_map(|status| match status.state {
            State::Running { pid, .. } => Some((status.name, pid)),
            State::Created | State::Exited(_) => None,
        });
        let running: Vec<_> = running.collect();
        tokio::task::spawn_blocking(move || work(&self, &running)).await.map_err(Into::into)
    }
}

/// The mounts of the files that `socket` has replaced.
fn stale(socket: &Path, containers: &[(String, u32)]) -> Vec<ContainerMount> {
    let mut mounts = Source::of(socket).map(|source| mounts_of(&source, containers)).unwrap_or_default();
    mounts.retain(|mount| mount.entry.is_deleted);
    mounts
}

fn mounts_of(source: &Source, containers: &[(String, u32)]) -> Vec<ContainerMount> {
    let of_container = |(name, pid): &(String, u32)| {
        let entries = source.mounts_in(*pid);
        entries.map(|entry| ContainerMount { container: name.clone(), pid: *pid, entry }).collect::<Vec<_>>()
    };
    containers.iter().flat_map(of_container).collect()
}
