//! Ways to managers, and whether this one can be worked with.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;

use super::listen_addr;
use super::settings::{KnownManager, Settings};
use crate::agent::Managers;
use crate::cluster::raft::Raft;
use crate::cluster::rpc::{self, Code, ManagerAddr, ManagerClient, Peers, RpcError, async_trait};
use crate::model::standalone::ContainerRequest;
use crate::model::task::TaskStatus;

/// What is heard of more managers than these is forgotten until the leader names them.
const MAX_MANAGERS: usize = 64;
/// A manager may watch a container for a while before it answers.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Says whether this manager can be worked with.
pub(super) struct Serving {
    pub(super) raft: Raft,
}

#[async_trait]
impl rpc::Health for Serving {
    async fn serving(&self) -> bool {
        let status = self.raft.status();
        status.leader.is_some() && status.stopped.is_none()
    }
}

/// The managers that are known, on disk too.
pub(super) struct Remotes {
    peers: Arc<Peers>,
    path: PathBuf,
    settings: Mutex<RemotesState>,
}

/// What is known, whether the disk has it, and whether it was said that it has not.
struct RemotesState {
    settings: Settings,
    is_written: bool,
    is_told: bool,
}

impl Remotes {
    /// Writes them at once. Where that fails, for want of room say, the node goes on, and it is tried again.
    pub(super) fn new(peers: Arc<Peers>, path: PathBuf, settings: Settings) -> Self {
        let remotes =
            Self { peers, path, settings: Mutex::new(RemotesState { settings, is_written: false, is_told: false }) };
        remotes.update(|_| {});
        remotes
    }

    pub(super) fn settings(&self) -> Settings {
        self.settings.lock().unwrap_or_else(PoisonError::into_inner).settings.clone()
    }

    /// Changes what is kept, and writes what could not be written before.
    pub(super) fn update(&self, change: impl FnOnce(&mut Settings)) {
        let mut kept = self.settings.lock().unwrap_or_else(PoisonError::into_inner);
        let before = kept.settings.clone();
        change(&mut kept.settings);
        if kept.is_written && kept.settings == before {
            return;
        }
        let written = kept.settings.save(&self.path);
        // Once, not at each attempt.
        if let Err(error) = &written
            && !kept.is_told
        {
            tracing::warn!(error = error as &dyn std::error::Error, "the place in the swarm is not kept");
        }
        (kept.is_written, kept.is_told) = (written.is_ok(), written.is_err());
    }

    /// Asks the managers, one after the other, for one of this node's standalone containers.
    ///
    /// # Errors
    ///
    /// As the first one says that can be reached.
    pub(super) async fn standalone(&self, container_request: &ContainerRequest) -> Result<TaskStatus, RpcError> {
        let text = |error: serde_json::Error| RpcError::new(Code::Internal, error.to_string());
        let body = Bytes::from(serde_json::to_vec(container_request).map_err(text)?);
        let mut rpc_error = RpcError::new(Code::Unavailable, "this node knows no manager");
        for manager in self.known() {
            match self.link(&manager)?.standalone(body.clone(), RESPONSE_TIMEOUT).await {
                Ok(status) => return serde_json::from_slice(&status).map_err(text),
                Err(other) if other.code == Code::Unavailable => rpc_error = other,
                Err(other) => return Err(other),
            }
        }
        Err(rpc_error)
    }

    /// Where a manager is dialled. This node dials itself inside: not every NAT leads back.
    pub(super) fn dial_addr(&self, address: &str) -> String {
        let Settings { mut listen, advertise, data_path, advertise_origin, .. } = self.settings();
        if listen.ip().is_unspecified() {
            listen.set_ip(data_path);
        }
        if advertise_origin.is_none() && address == advertise.to_string() {
            listen.to_string()
        } else {
            address.to_owned()
        }
    }

    /// For log and API: where managers are.
    pub(super) fn manager_addrs(&self) -> Vec<ManagerAddr> {
        let known = self.settings().managers;
        known
            .into_iter()
            .filter_map(|known| Some(ManagerAddr { node: known.node?, address: known.address, leader: known.leader }))
            .collect()
    }
}

impl Managers for Remotes {
    fn known(&self) -> Vec<String> {
        let mut known = self.settings().managers;
        known.sort_by_key(|known| !known.leader);
        known.into_iter().map(|known| known.address).collect()
    }

    fn learn(&self, managers: Vec<ManagerAddr>) {
        if !managers.is_empty() {
            self.update(|settings| settings.managers = managers.iter().map(KnownManager::from).collect());
        }
    }

    fn add_candidates(&self, managers: Vec<ManagerAddr>) {
        self.update(|settings| {
            for manager in managers.iter().map(KnownManager::from) {
                let is_it = |known: &KnownManager| {
                    known.address == manager.address && known.node.is_none_or(|it| Some(it) == manager.node)
                };
                match settings.managers.iter().position(is_it) {
                    Some(at) => settings.managers[at] = manager,
                    None if settings.managers.len() < MAX_MANAGERS => settings.managers.push(manager),
                    None => {}
                }
            }
        });
    }

    fn has_advertise_addr(&self) -> bool {
        let address = self.settings().data_path;
        // A machine that cannot say so has it.
        address.is_loopback() || !matches!(listen_addr::interface_of(address), Ok(None))
    }

    /// Whichever node it is: the manager that was there may have been replaced while this node was away.
    fn link(&self, address: &str) -> Result<ManagerClient, RpcError> {
        self.peers.to(&self.dial_addr(address), None)
    }
}

/// As it is dialled: the port of managers, unless the user gave one.
pub(super) fn with_port(remote: &str, port: u16) -> String {
    if remote.parse::<SocketAddr>().is_ok() {
        return remote.to_owned();
    }
    match remote.parse::<std::net::IpAddr>() {
        Ok(address) => SocketAddr::new(address, port).to_string(),
        Err(_) if remote.contains(':') => remote.to_owned(),
        Err(_) => format!("{remote}:{port}"),
    }
}
