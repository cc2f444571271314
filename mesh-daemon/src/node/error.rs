//! Errors of node startup and swarm commands.

use std::path::PathBuf;

use super::address::listen_addr::AddressError;
use super::address::settings::SettingsError;
use super::format::NewerError;
use crate::agent::AgentError;
use crate::api::{RemoteError, ServeError};
use crate::cluster::gossip::{GossipError, KeyRingError};
use crate::cluster::raft::{RecoveryError, StartError, StorageError};
use crate::cluster::trust::{JoinError, KeyStoreError};
use crate::runtime::RuntimeError;
use crate::{cluster, store};

/// Why a node cannot start or carry out a command.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// A state directory is unusable.
    #[error("create {}", path.display())]
    Folder {
        /// The directory.
        path: PathBuf,
        /// The cause.
        #[source]
        source: std::io::Error,
    },
    /// The running data path serves these ports, which the host's firewall would close.
    #[error(
        "from this version on the host's firewall applies to published ports, and it would close {0}: allow those that are meant to be \
         public, as with `ufw allow 80/tcp`; then run `systemctl restart meshd`, which accepts that the others close"
    )]
    ClosedPorts(String),
    /// The address hook cannot run.
    #[error("--address-hook {}: not an executable file", .0.display())]
    Hook(PathBuf),
    /// The source NAT ports cannot be used.
    #[error(transparent)]
    MasqueradePorts(#[from] crate::datapath::masquerade::StarvesHost),
    /// A file of the swarm directory could not be moved or removed.
    #[error("{action} in {}", folder.display())]
    SwarmFiles {
        /// What was tried.
        action: &'static str,
        /// The directory.
        folder: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// Automatic backups could not be removed.
    #[error("remove the backups in {}", folder.display())]
    Backups {
        /// Their directory.
        folder: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// A command has brought the node into the error state, for this reason.
    #[error("{0}")]
    Fault(String),
    /// Two daemons would write the same files.
    #[error("{} is in use by another meshd: stop that one, or choose another --root", .0.display())]
    RootInUse(PathBuf),
    /// The root is the copy that a disk has covered.
    #[error(
        "{} is an older copy, because the disk that was mounted over it is missing: mount the disk, or remove {} to \
         use this copy",
        root.display(),
        mark.display()
    )]
    CoveredRoot {
        /// The root directory.
        root: PathBuf,
        /// The file that says so.
        mark: PathBuf,
    },
    /// The stored state is from a newer version.
    #[error(transparent)]
    Format(#[from] NewerError),
    /// The management port could not be bound.
    #[error("listen on {address} (if Docker Swarm runs here too, init or join with --listen-addr 0.0.0.0:2378)")]
    Listen {
        /// The listen address.
        address: std::net::SocketAddr,
        /// The cause.
        #[source]
        source: std::io::Error,
    },
    /// The API socket could not be opened.
    #[error(transparent)]
    Serve(#[from] ServeError),
    /// The API's TCP port could not be opened.
    #[error(transparent)]
    Remote(#[from] RemoteError),
    /// The key store failed.
    #[error(transparent)]
    KeyStore(#[from] KeyStoreError),
    /// The swarm settings could not be loaded or saved.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// No usable address was found.
    #[error(transparent)]
    Address(Box<dyn std::error::Error + Send + Sync>),
    /// The host does not have the node's address.
    #[error(
        "this node joined its swarm at {0}, but no longer has that address or a similar one on the same \
         interface: restore it, or run `docker swarm leave --force` and join again"
    )]
    Moved(std::net::IpAddr),
    /// Raft storage failed.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// Raft could not start.
    #[error(transparent)]
    Raft(#[from] StartError),
    /// Disaster recovery failed.
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
    /// Gossip failed.
    #[error(transparent)]
    Gossip(#[from] GossipError),
    /// The gossip keys are invalid.
    #[error(transparent)]
    KeyRing(#[from] KeyRingError),
    /// The agent could not start.
    #[error(transparent)]
    Agent(#[from] AgentError),
    /// The container runtime failed.
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    /// `--docker-host` is invalid.
    #[error("the Docker Engine at \"{0}\" cannot be reached: --docker-host must be unix://PATH")]
    DockerHost(String),
    /// The runtime was changed under running containers.
    #[error("the former runtime ({0}) still runs containers: start with it, and drain the node before you change it")]
    RuntimeInUse(String),
    /// The runtime was changed, and the former cannot be asked for its containers.
    #[error("the former runtime ({former}) does not answer: if none of its containers runs, remove {}", note.display())]
    RuntimeSilent {
        /// `oci`, or an engine's address.
        former: String,
        /// The file that names it.
        note: PathBuf,
        /// Why it cannot be asked.
        source: Box<NodeError>,
    },
    /// Joining failed.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The CA could not be bootstrapped.
    #[error(transparent)]
    Bootstrap(#[from] cluster::trust::BootstrapError),
    /// A store operation failed.
    #[error(transparent)]
    Store(#[from] store::Error),
    /// The settings file is missing.
    #[error("this node has keys of a swarm, but {} is missing: leave the swarm and join again", .0.display())]
    NoSettings(PathBuf),
    /// A component panicked.
    #[error("a component of this node failed: {0}")]
    Broken(String),
    /// Other managers cannot reach the joining manager. The message starts with Docker's text.
    #[error(
        "could not connect to prospective new cluster member using its advertised address: no manager of the swarm \
         reached {advertise} within {} s. Open this port, or set another address with --advertise-addr; then remove the \
         half-joined node with `docker node rm --force`, and join again",
        within.as_secs()
    )]
    NotReached {
        /// The advertised address.
        advertise: std::net::SocketAddr,
        /// The timeout.
        within: std::time::Duration,
    },
    /// The leader does not accept the joining node's addresses.
    #[error(
        "the leader refuses this node: {0}. Join with another --advertise-addr or --data-path-addr, or remove that node \
         first. `docker node rm` removes the entry of this attempt"
    )]
    Refused(String),
    /// All managers left during the join.
    #[error(
        "no manager of the swarm answers any more: this node was not admitted within {} s and is not in a swarm. Join \
         again once a manager is running",
        within.as_secs()
    )]
    NoManagerLeft {
        /// The timeout.
        within: std::time::Duration,
    },
    /// Another manager is running: a restore would create a second swarm and draw workers to it.
    #[error(
        "cannot restore while manager {0} is running: run `docker swarm leave --force` and join again, or stop the \
         daemons of the other managers first"
    )]
    OthersAnswer(String),
    /// The node is already in a swarm.
    #[error(
        "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm and join another one."
    )]
    InSwarm,
    /// The Raft log could not be re-encrypted.
    #[error("re-encrypt the Raft log")]
    Seal(#[source] std::io::Error),
    /// A backup could not be read.
    #[error(transparent)]
    Backup(#[from] cluster::backup::BackupError),
    /// The command needs a manager.
    #[error("this node is not a swarm manager: run `docker swarm init --force-new-cluster` on a node that was one")]
    NotManager,
    /// The node is shutting down.
    #[error("this node is shutting down")]
    Stopping,
}

impl NodeError {
    /// Whether the daemon should keep running in the error state: a restart would fail again, and the repair needs the API.
    pub(super) fn is_permanent(&self) -> bool {
        match self {
            Self::KeyStore(_)
            | Self::Settings(_)
            | Self::Storage(_)
            | Self::Raft(_)
            | Self::Recovery(_)
            | Self::Moved(_)
            | Self::Listen { .. }
            | Self::NoSettings(_) => true,
            Self::Folder { .. }
            | Self::SwarmFiles { .. }
            | Self::Backups { .. }
            | Self::Fault(_)
            | Self::RootInUse(_)
            | Self::CoveredRoot { .. }
            | Self::ClosedPorts(_)
            | Self::Format(_)
            | Self::Serve(_)
            | Self::Remote(_)
            | Self::Address(_)
            | Self::Hook(_)
            | Self::MasqueradePorts(_)
            | Self::Gossip(_)
            | Self::KeyRing(_)
            | Self::Agent(_)
            | Self::Runtime(_)
            | Self::DockerHost(_)
            | Self::RuntimeInUse(_)
            | Self::RuntimeSilent { .. }
            | Self::Join(_)
            | Self::Bootstrap(_)
            | Self::Store(_)
            | Self::Broken(_)
            | Self::InSwarm
            | Self::OthersAnswer(_)
            | Self::NotReached { .. }
            | Self::NoManagerLeft { .. }
            | Self::Refused(_)
            | Self::Seal(_)
            | Self::Backup(_)
            | Self::NotManager
            | Self::Stopping => false,
        }
    }
}

impl From<AddressError> for NodeError {
    fn from(error: AddressError) -> Self {
        Self::Address(Box::new(error))
    }
}

/// Runs disk I/O on a blocking thread.
pub(crate) async fn blocking<T: Send + 'static>(
    what: impl FnOnce() -> Result<T, NodeError> + Send + 'static,
) -> Result<T, NodeError> {
    tokio::task::spawn_blocking(what).await.map_err(|_| NodeError::Stopping)?
}
