//! Why a node does not run, or does not do as it is told.

use std::path::PathBuf;

use super::format::NewerError;
use super::listen_addr::AddressError;
use super::settings::SettingsError;
use crate::agent::AgentError;
use crate::api::{RemoteError, ServeError};
use crate::cluster;
use crate::cluster::gossip::{GossipError, KeyRingError};
use crate::cluster::raft::{RecoveryError, StartError, StorageError};
use crate::cluster::trust::{JoinError, KeyStoreError};
use crate::runtime::RuntimeError;
use crate::store;

/// Why a node does not run.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// A folder of its own.
    #[error("make {}", path.display())]
    Folder {
        /// Which.
        path: PathBuf,
        /// Why not.
        #[source]
        source: std::io::Error,
    },
    /// Two daemons would write the same files.
    #[error("{} is in use by another meshd: stop that one, or choose another --root", .0.display())]
    RootInUse(PathBuf),
    /// What it has kept.
    #[error(transparent)]
    Format(#[from] NewerError),
    /// The management port.
    #[error("listen on {address} (beside Docker's Swarm, init or join with --listen-addr 0.0.0.0:2378)")]
    Listen {
        /// Where.
        address: std::net::SocketAddr,
        /// Why not.
        #[source]
        source: std::io::Error,
    },
    /// The socket of the Docker API.
    #[error(transparent)]
    Serve(#[from] ServeError),
    /// The port of the Docker API.
    #[error(transparent)]
    Remote(#[from] RemoteError),
    /// Keys.
    #[error(transparent)]
    KeyStore(#[from] KeyStoreError),
    /// The place in the swarm.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// Addresses.
    #[error(transparent)]
    Address(Box<dyn std::error::Error + Send + Sync>),
    /// It has another address than the one that others know, or none yet.
    #[error(
        "this node joined its swarm at {0}, which is none of its addresses now, and has no other of its kind at that \
         interface: give it back, or run `docker swarm leave --force` and join again"
    )]
    Moved(std::net::IpAddr),
    /// The log's file.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The log.
    #[error(transparent)]
    Raft(#[from] StartError),
    /// A log that was to begin anew.
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
    /// Membership.
    #[error(transparent)]
    Gossip(#[from] GossipError),
    /// Its keys.
    #[error(transparent)]
    KeyRing(#[from] KeyRingError),
    /// The agent.
    #[error(transparent)]
    Agent(#[from] AgentError),
    /// Containers.
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    /// The engine's address.
    #[error("the Docker Engine at \"{0}\" cannot be reached: --docker-host must be unix://PATH")]
    DockerHost(String),
    /// Joining.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The founding of a swarm.
    #[error(transparent)]
    Found(#[from] cluster::trust::BootstrapError),
    /// The store.
    #[error(transparent)]
    Store(#[from] store::Error),
    /// Its settings are missing.
    #[error("this node has keys of a swarm, but {} is missing: leave the swarm and join again", .0.display())]
    NoSettings(PathBuf),
    /// A part of it panicked.
    #[error("a part of this node broke off: {0}")]
    Broken(String),
    /// Other managers do not reach it. Docker's words.
    #[error(
        "could not connect to prospective new cluster member using its advertised address: no manager of the swarm \
         reached {advertise} within {} s. Open this port, or name another address by --advertise-addr; then remove the \
         node that was begun with `docker node rm --force`, and join again",
        within.as_secs()
    )]
    NotReached {
        /// Where they looked for it.
        advertise: std::net::SocketAddr,
        /// How long.
        within: std::time::Duration,
    },
    /// All managers left while it joined.
    #[error(
        "no manager of the swarm answers any more: the last have not taken this node in within {} s, and it is in no swarm. Join \
         again once one runs",
        within.as_secs()
    )]
    Forsaken {
        /// How long it waited for one.
        within: std::time::Duration,
    },
    /// A restored swarm would be a second one, and workers would go over to it.
    #[error(
        "manager {0} of this swarm answers: the node can leave (`docker swarm leave --force`) and join again. To restore the \
         backup all the same, end the daemons of the other managers first"
    )]
    OthersAnswer(String),
    /// It is in one already.
    #[error(
        "This node is already part of a swarm. Use \"docker swarm leave\" to leave this swarm and join another one."
    )]
    InSwarm,
    /// The log, whose key changes.
    #[error("seal the log with another key")]
    Seal(#[source] std::io::Error),
    /// A backup.
    #[error(transparent)]
    Backup(#[from] cluster::backup::BackupError),
    /// Only a manager has what this needs.
    #[error(
        "this node is not a swarm manager: a swarm is begun anew on one that was, with `docker swarm init --force-new-cluster`"
    )]
    NotManager,
    /// It is about to end.
    #[error("this node stops")]
    Stopping,
}

impl NodeError {
    /// Whether the node is to run without its part in the swarm: a start would fail as long as nobody does something about it,
    /// for which the API is needed.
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
            | Self::RootInUse(_)
            | Self::Format(_)
            | Self::Serve(_)
            | Self::Remote(_)
            | Self::Address(_)
            | Self::Gossip(_)
            | Self::KeyRing(_)
            | Self::Agent(_)
            | Self::Runtime(_)
            | Self::DockerHost(_)
            | Self::Join(_)
            | Self::Found(_)
            | Self::Store(_)
            | Self::Broken(_)
            | Self::InSwarm
            | Self::OthersAnswer(_)
            | Self::NotReached { .. }
            | Self::Forsaken { .. }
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
