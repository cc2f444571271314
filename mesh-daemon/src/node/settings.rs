//! What a node must know of its swarm before anybody tells it: where it listens, and whom to ask.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::listen_addr::{self, AddressError};
use super::relocation::Origin;
use crate::atomic_file::{self, ReadError};
use crate::cluster::rpc::ManagerAddr;
pub use crate::model::cluster::PublishedAt;
use crate::model::id::NodeId;

/// Why they cannot be read or kept.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    /// What is there.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// What is to be there.
    #[error("write {}", path.display())]
    Write {
        /// Which.
        path: PathBuf,
        /// Why not.
        #[source]
        source: std::io::Error,
    },
}

/// A node's place in a swarm, as it is kept on disk.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Settings {
    /// Where this node listens for others, should it be a manager.
    pub(super) listen: SocketAddr,
    /// Where others find it.
    pub(super) advertise: SocketAddr,
    /// Where its tunnels end.
    pub(super) data_path: IpAddr,
    /// The UDP port of tunnels, once it is known: who joins is told it.
    pub(super) data_path_port: Option<u16>,
    /// Its number among managers, if it is one.
    pub(super) raft_id: Option<u64>,
    /// Counts the starts of this node, for membership.
    pub(super) life: u64,
    /// Managers that were seen last.
    pub(super) managers: Vec<KnownManager>,
    /// Where published ports answer, unless the swarm or the daemon is told otherwise.
    #[serde(default)]
    pub(super) published_at: PublishedAt,
    /// What the swarm is told.
    pub(super) swarm_published_at: Option<PublishedAt>,
    /// The port of membership, where the usual one was taken when the node joined.
    pub(super) gossip_port: Option<u16>,
    /// Where `advertise` comes from; None behind a NAT.
    pub(super) advertise_origin: Option<Origin>,
    /// Where `data_path` comes from.
    pub(super) data_path_origin: Option<Origin>,
}

/// A manager that was seen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KnownManager {
    pub(super) node: Option<NodeId>,
    pub(super) address: String,
    pub(super) leader: bool,
}

impl KnownManager {
    /// A manager as its node and its address are known.
    pub(super) fn new(node: Option<NodeId>, address: String, leader: bool) -> Self {
        Self { node, address, leader }
    }
}

impl From<&ManagerAddr> for KnownManager {
    fn from(reach: &ManagerAddr) -> Self {
        Self::new(Some(reach.node), reach.address.clone(), reach.leader)
    }
}

impl Settings {
    /// Of a node that has heard nothing of its swarm yet.
    pub(super) fn new(listen: SocketAddr, advertise: SocketAddr, data_path: IpAddr) -> Self {
        Self {
            listen,
            advertise,
            data_path,
            data_path_port: None,
            raft_id: None,
            life: 0,
            managers: Vec::new(),
            published_at: PublishedAt::DataPath,
            swarm_published_at: None,
            gossip_port: None,
            advertise_origin: None,
            data_path_origin: None,
        }
    }

    /// As a user names them, if this machine can be a node there.
    pub(super) async fn chosen(listen: &str, advertise: SocketAddr, data_path: &str) -> Result<Self, AddressError> {
        let (listen, data_path) =
            (listen_addr::listen(listen, advertise)?, listen_addr::data_path(data_path, advertise).await?);
        Ok(Self { gossip_port: listen_addr::other_gossip_port(), ..Self::new(listen, advertise, data_path) })
    }

    pub(super) fn load(path: &Path) -> Result<Option<Self>, SettingsError> {
        Ok(atomic_file::read_json(path)?)
    }

    /// Keeps them, whole or not at all.
    pub(super) fn save(&self, path: &Path) -> Result<(), SettingsError> {
        let json = serde_json::to_vec_pretty(self).map_err(std::io::Error::other);
        let written = json.and_then(|json| atomic_file::write(path, &json, 0o600));
        written.map_err(|source| SettingsError::Write { path: path.to_owned(), source })
    }
}
