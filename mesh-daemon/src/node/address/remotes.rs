//! The known managers (SwarmKit's remotes).

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::listen_addr;
use super::settings::{KnownManager, Settings, SettingsError};
use crate::agent::Managers;
use crate::cluster::rpc::{Code, ManagerAddr, ManagerClient, Peers, RpcError};
use crate::model::standalone::ContainerRequest;
use crate::model::task::TaskStatus;
use crate::model::volume::Protections;

/// Limit on candidate addresses. The leader's list is not limited.
const MAX_MANAGERS: usize = 64;
/// Long enough for a manager to watch a container before it responds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for one manager to say which volumes are needed.
const PROTECTIONS_TIMEOUT: Duration = Duration::from_secs(5);

/// The known managers, saved with the node's settings.
pub(crate) struct Remotes {
    peers: Arc<Peers>,
    path: PathBuf,
    settings: Mutex<RemotesState>,
}

/// The settings, whether they are saved, and whether a failure to save was logged.
struct RemotesState {
    settings: Settings,
    is_written: bool,
    is_logged: bool,
}

impl Remotes {
    /// Saves the settings at once. A failure, e.g. on a full disk, is retried later.
    pub(crate) fn new(peers: Arc<Peers>, path: PathBuf, settings: Settings) -> Self {
        let remotes =
            Self { peers, path, settings: Mutex::new(RemotesState { settings, is_written: false, is_logged: false }) };
        remotes.update(|_| {});
        remotes
    }

    pub(crate) fn settings(&self) -> Settings {
        self.settings.lock().settings.clone()
    }

    /// Changes and saves the settings; also retries a failed save.
    pub(crate) fn update(&self, change: impl FnOnce(&mut Settings)) {
        let mut state = self.settings.lock();
        let before = state.settings.clone();
        change(&mut state.settings);
        if state.is_written && state.settings == before {
            return;
        }
        let written = state.settings.save(&self.path);
        // Log once, not on every retry.
        if let Err(error) = &written
            && !state.is_logged
        {
            tracing::warn!(error = error as &dyn std::error::Error, "failed to save the node's swarm settings");
        }
        (state.is_written, state.is_logged) = (written.is_ok(), written.is_err());
    }

    /// Unlike other settings, this one changes only if it can be saved.
    pub(crate) fn save_raft_id(&self, raft_id: Option<u64>) -> Result<(), SettingsError> {
        let mut state = self.settings.lock();
        Settings { raft_id, ..state.settings.clone() }.save(&self.path)?;
        state.settings.raft_id = raft_id;
        Ok(())
    }

    /// Sends a standalone container request to the managers in turn.
    ///
    /// # Errors
    ///
    /// The error of the first reachable manager.
    pub(crate) async fn standalone(&self, container_request: &ContainerRequest) -> Result<TaskStatus, RpcError> {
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

    /// Asks the managers in turn which of these volumes this node must keep.
    ///
    /// # Errors
    ///
    /// None of them can tell.
    pub(crate) async fn protections(&self, volumes: &[String]) -> Result<Protections, RpcError> {
        let mut rpc_error = RpcError::new(Code::Unavailable, "this node knows no manager");
        for manager in self.known() {
            match self.link(&manager)?.protections(volumes.to_vec(), PROTECTIONS_TIMEOUT).await {
                Ok(all) => {
                    return serde_json::from_slice(&all)
                        .map_err(|error| RpcError::new(Code::Internal, error.to_string()));
                }
                Err(other) => rpc_error = other,
            }
        }
        Err(rpc_error)
    }

    /// The address to connect to. The node reaches itself where it listens, since not every NAT supports hairpinning.
    pub(crate) fn dial_addr(&self, address: &str) -> String {
        let Settings { mut listen, advertise, data_path, advertise_origin, .. } = self.settings();
        if listen.ip().is_unspecified() {
            listen.set_ip(if advertise_origin.is_some() { advertise.ip() } else { data_path });
        }
        if address == advertise.to_string() { listen.to_string() } else { address.to_owned() }
    }

    /// The managers whose node id is known.
    pub(crate) fn manager_addrs(&self) -> Vec<ManagerAddr> {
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
        // If the interfaces cannot be listed, assume that it does.
        !matches!(listen_addr::interface_of(address), Ok(None))
    }

    /// Accepts any node id: the manager at this address may have been replaced.
    fn link(&self, address: &str) -> Result<ManagerClient, RpcError> {
        self.peers.to(&self.dial_addr(address), None)
    }

    fn dedicated_link(&self, address: &str) -> Result<ManagerClient, RpcError> {
        self.peers.dedicated(&self.dial_addr(address), None)
    }
}

/// Appends `port` unless the address has one.
pub(crate) fn with_port(remote: &str, port: u16) -> String {
    if remote.parse::<SocketAddr>().is_ok() {
        return remote.to_owned();
    }
    match remote.trim_matches(['[', ']']).parse::<std::net::IpAddr>() {
        Ok(address) => SocketAddr::new(address, port).to_string(),
        Err(_) if remote.contains(':') => remote.to_owned(),
        Err(_) => format!("{remote}:{port}"),
    }
}
