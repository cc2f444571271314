//! The listeners of the Docker API and of the metrics.

use std::net::SocketAddr;
use std::path::PathBuf;

use crate::api::{self, Access, Listener, Remote};
use crate::node::error::NodeError;

/// The group whose members may use the socket.
const GROUP: &str = "mesh";

/// Where a node serves.
#[derive(Debug, Clone)]
pub struct Listeners {
    /// The socket of the Docker API.
    pub socket: PathBuf,
    /// Optional TCP listener of the Docker API.
    pub remote: Option<Remote>,
    /// The read-only API.
    pub read_only: ReadOnly,
    /// Where metrics are served.
    pub metrics: Option<SocketAddr>,
    /// Where health checks are served.
    pub health: Option<SocketAddr>,
}

/// Settings of the read-only API.
#[derive(Debug, Clone)]
pub struct ReadOnly {
    /// Its socket.
    pub socket: Option<PathBuf>,
    /// The group whose members may use that socket.
    pub group: String,
    /// Its TCP listener.
    pub remote: Option<Remote>,
    /// Whether it serves the logs of containers.
    pub logs: bool,
}

impl Listeners {
    /// Validates the TLS files, and that readers get no full access.
    pub(crate) fn check(&self) -> Result<(), NodeError> {
        if self.read_only.socket.as_ref() == Some(&self.socket) {
            return Err(api::ServeError::Shared(self.socket.clone()).into());
        }
        if let Some(folder) = self.read_only_folder().filter(|folder| self.socket.starts_with(folder)) {
            tracing::warn!(folder = %folder.display(), "the read-only socket's directory holds the full socket too: do not mount it for readers");
        }
        self.remote.iter().chain(&self.read_only.remote).try_for_each(Remote::check)?;
        if let (Some(full), Some(read_only)) = (&self.remote, &self.read_only.remote) {
            read_only.check_apart_from(full)?;
        }
        Ok(())
    }

    fn read_only_folder(&self) -> Option<&std::path::Path> {
        self.read_only.socket.as_deref()?.parent()
    }

    /// Binds all listeners.
    pub(crate) async fn bind(&self) -> Result<Vec<Listener>, NodeError> {
        self.check()?;
        let read = if self.read_only.logs { Access::ReadWithLogs } else { Access::Read };
        let mut listeners = vec![api::listen(&self.socket, GROUP)?];
        if let Some(socket) = &self.read_only.socket {
            listeners.push(api::listen(socket, &self.read_only.group)?.with_access(read));
            // Whoever can replace the socket configures the proxies that read it.
            self.read_only_folder().into_iter().for_each(super::permissions::protect);
        }
        for (remote, access) in [(&self.remote, Access::Full), (&self.read_only.remote, read)] {
            let Some(remote) = remote else { continue };
            let listener = api::listen_remote(remote).await?.with_access(access);
            tracing::info!(address = ?listener.address(), ?access, "serving the Docker API over mutual TLS");
            listeners.push(listener);
        }
        if let Some(address) = self.metrics {
            listeners.push(api::listen_metrics(address).await?);
        }
        if let Some(address) = self.health {
            listeners.push(api::listen_health(address).await?);
        }
        Ok(listeners)
    }
}
