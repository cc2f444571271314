//! The settings that a node needs to rejoin its swarm (`node.json`): its addresses and the known managers.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::listen_addr::{self, AddressError, InterfaceAddr};
use super::relocation::{Origin, follow};
use crate::atomic_file::{self, ReadError};
use crate::cluster::rpc::ManagerAddr;
pub use crate::model::cluster::PublishedAt;
use crate::model::cluster::{MANAGEMENT_PORT, RecoveryProof, SharedKey};
use crate::model::id::NodeId;

/// Why the settings could not be loaded or saved.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    /// Reading failed.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// Writing failed.
    #[error("write {}", path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        source: std::io::Error,
    },
}

/// A node's saved swarm settings.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Settings {
    /// The listen address, used if the node is a manager.
    pub(crate) listen: SocketAddr,
    /// The advertised address.
    pub(crate) advertise: SocketAddr,
    /// The local tunnel endpoint.
    pub(crate) data_path: IpAddr,
    /// The address that a 1:1 NAT maps to `data_path`, if tunnels cross it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) public_data_path: Option<IpAddr>,
    /// The VXLAN port. A joining node learns it from the managers.
    pub(crate) data_path_port: Option<u16>,
    /// The Raft id, if the node is a manager.
    pub(crate) raft_id: Option<u64>,
    /// The gossip boot id, which grows with every start.
    #[serde(rename = "life")]
    pub(crate) boot_id: u64,
    /// The last known managers.
    pub(crate) managers: Vec<KnownManager>,
    /// Where ports are published, unless the swarm or a daemon flag overrides it.
    #[serde(default)]
    pub(crate) published_at: PublishedAt,
    /// The swarm's override.
    pub(crate) swarm_published_at: Option<PublishedAt>,
    /// The gossip port, if the default was in use when the node joined.
    pub(crate) gossip_port: Option<u16>,
    /// The keys of gossip, so that it works after a restart without a leader. A sealed manager has them only in its log.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) gossip_keys: Vec<SharedKey>,
    /// The last recovery of the swarm.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) recovery: Option<RecoveryProof>,
    /// Where `advertise` comes from; None behind a NAT.
    pub(crate) advertise_origin: Option<Origin>,
    /// What `advertise` was before the interface last got a new address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) former_advertise: Option<SocketAddr>,
    /// Where `data_path` comes from.
    pub(crate) data_path_origin: Option<Origin>,
}

/// A known manager.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KnownManager {
    pub(crate) node: Option<NodeId>,
    pub(crate) address: String,
    pub(crate) leader: bool,
}

impl KnownManager {
    /// `node` is None until the manager's id is known.
    pub(crate) fn new(node: Option<NodeId>, address: String, leader: bool) -> Self {
        Self { node, address, leader }
    }
}

impl From<&ManagerAddr> for KnownManager {
    fn from(reach: &ManagerAddr) -> Self {
        Self::new(Some(reach.node), reach.address.clone(), reach.leader)
    }
}

impl Settings {
    /// Settings of a node that has not contacted its swarm yet.
    pub(crate) fn new(listen: SocketAddr, advertise: SocketAddr, data_path: IpAddr) -> Self {
        Self {
            listen,
            advertise,
            data_path,
            public_data_path: None,
            data_path_port: None,
            raft_id: None,
            boot_id: 0,
            managers: Vec::new(),
            published_at: PublishedAt::DataPath,
            swarm_published_at: None,
            gossip_port: None,
            gossip_keys: Vec::new(),
            advertise_origin: None,
            former_advertise: None,
            recovery: None,
            data_path_origin: None,
        }
    }

    /// Resolves and validates the addresses that the user gave.
    pub(crate) async fn chosen(listen: &str, advertise: SocketAddr, data_path: &str) -> Result<Self, AddressError> {
        let listen = listen_addr::listen(listen, advertise.port())?;
        let vtep = if data_path.is_empty() { advertise.ip() } else { listen_addr::choose(data_path, 0)?.ip() };
        let mut settings = Self { gossip_port: listen_addr::other_gossip_port(), ..Self::new(listen, advertise, vtep) };
        settings.set_vtep(vtep).await?;
        Ok(settings)
    }

    /// The tunnel endpoint as other nodes see it.
    pub(crate) fn vtep(&self) -> IpAddr {
        self.public_data_path.unwrap_or(self.data_path)
    }

    async fn set_vtep(&mut self, vtep: IpAddr) -> Result<(), AddressError> {
        let local = listen_addr::data_path(vtep, self.listen.ip()).await?;
        if local != vtep {
            tracing::warn!(public = %vtep, %local, "the data path address is not local; assuming 1:1 NAT");
        }
        self.public_data_path = (local != vtep).then_some(vtep);
        (self.data_path, self.data_path_origin) = (local, None);
        Ok(())
    }

    /// Replaces the addresses that are given. Clients send the default listen address unasked, so that one counts as not given. A
    /// loopback or NAT address moves with the advertised one, because it has no interface to follow.
    pub(crate) async fn set_addresses(
        &mut self,
        listen: &str,
        advertise: &str,
        data_path: &str,
    ) -> Result<(), AddressError> {
        let listen = listen_addr::listen(listen, MANAGEMENT_PORT)?;
        let is_default = listen.ip().is_unspecified() && listen.port() == MANAGEMENT_PORT;
        if !is_default {
            if self.advertise.port() == self.listen.port() {
                self.advertise.set_port(listen.port());
            }
            self.listen = listen;
        }
        let advertise =
            if advertise.is_empty() { self.advertise } else { listen_addr::choose(advertise, self.listen.port())? };
        let leaves_loopback = self.advertise.ip().is_loopback() && !advertise.ip().is_loopback();
        if is_default && leaves_loopback && self.listen.ip().is_loopback() {
            self.listen.set_ip(listen.ip());
        }
        if !data_path.is_empty() {
            self.set_vtep(listen_addr::choose(data_path, 0)?.ip()).await?;
        } else if self.data_path.is_loopback() || self.public_data_path == Some(self.advertise.ip()) {
            self.set_vtep(advertise.ip()).await?;
        }
        (self.advertise, self.advertise_origin) = (advertise, None);
        Ok(())
    }

    /// The settings adjusted to the host's current addresses.
    pub(crate) fn relocated(mut self, own: &[InterfaceAddr]) -> Self {
        let (advertise, data_path) = (self.advertise, self.data_path);
        self.advertise.set_ip(follow(advertise.ip(), &mut self.advertise_origin, own));
        if self.advertise != advertise {
            self.former_advertise = Some(advertise);
        }
        self.data_path = follow(data_path, &mut self.data_path_origin, own);
        if self.listen.ip() == advertise.ip() {
            self.listen.set_ip(self.advertise.ip());
        } else if self.listen.ip() == data_path {
            self.listen.set_ip(self.data_path);
        }
        for known in self.managers.iter_mut().filter(|known| known.address == advertise.to_string()) {
            known.address = self.advertise.to_string();
        }
        self
    }

    pub(crate) fn load(path: &Path) -> Result<Option<Self>, SettingsError> {
        Ok(atomic_file::read_json(path)?)
    }

    /// Saves the settings atomically.
    pub(crate) fn save(&self, path: &Path) -> Result<(), SettingsError> {
        let json = serde_json::to_vec_pretty(self).map_err(std::io::Error::other);
        let written = json.and_then(|json| atomic_file::write(path, &json, 0o600));
        written.map_err(|source| SettingsError::Write { path: path.to_owned(), source })
    }
}

#[tokio::test]
async fn a_forced_new_cluster_takes_the_addresses_that_are_given() {
    for (given, expected) in [
        (["0.0.0.0:2377", "", ""], "127.0.0.1:3000 127.0.0.1:3000 127.0.0.1"),
        (["0.0.0.0:4000", "", ""], "[::]:4000 127.0.0.1:4000 127.0.0.1"),
        (["", "::ffff:192.0.2.1", "127.0.0.2"], "[::]:3000 192.0.2.1:3000 127.0.0.2"),
    ] {
        let old: SocketAddr = "127.0.0.1:3000".parse().unwrap();
        let mut settings = Settings::new(old, old, old.ip());
        settings.set_addresses(given[0], given[1], given[2]).await.unwrap();
        assert_eq!(format!("{} {} {}", settings.listen, settings.advertise, settings.vtep()), expected);
    }
}
