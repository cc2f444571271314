//! Handles damaged swarm files: reconstructs lost settings, and decides whether a backup may replace them.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::Node;
use crate::agent;
use crate::atomic_file::ReadError;
use crate::cluster::ca::Peer;
use crate::cluster::raft::{RecoveredState, Storage};
use crate::cluster::trust::KeyStore;
use crate::model::cluster::MANAGEMENT_PORT;
use crate::model::id::NodeId;
use crate::model::node::Role;
use crate::node::address::listen_addr;
use crate::node::address::settings::{KnownManager, Settings, SettingsError};
use crate::node::error::{NodeError, blocking};
use crate::node::manager::check_log_exists;

/// Timeout for connecting to another manager.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of members to try as managers.
const MAX_PROBED: usize = 64;

impl Node {
    /// Loads the settings. If they are lost, rebuilds them from the Raft log, or on a worker from the saved assignments.
    pub(crate) async fn settings(&self, key_store: &Arc<KeyStore>) -> Result<Settings, NodeError> {
        let path = self.context.paths.settings();
        let lost = match Settings::load(&path) {
            Ok(Some(settings)) => return Ok(settings),
            Ok(None) => NodeError::NoSettings(path),
            Err(error @ SettingsError::Read(ReadError::Damaged { .. })) => error.into(),
            Err(error) => return Err(error.into()),
        };
        let own = key_store.credentials().identity();
        let found = match own.role {
            Role::Manager => {
                let (log, key_store) = (self.context.paths.log(), Arc::clone(key_store));
                blocking(move || of_log(&log, &key_store, own.node)).await?
            }
            Role::Worker => self.of_assignments(&own),
        };
        let settings = found.ok_or(lost)?;
        let advertise = settings.advertise;
        tracing::warn!(%advertise, "reconstructed the node's lost swarm settings; using the default listen address");
        Ok(settings)
    }

    /// Rebuilds the settings from the saved assignments.
    fn of_assignments(&self, own: &Peer) -> Option<Settings> {
        let members = agent::load_assignments(&self.context.paths.assignments()).ok()?.members;
        let port = MANAGEMENT_PORT;
        let address = |ip: IpAddr| SocketAddr::new(ip, port);
        let here = members.values().find(|member| member.id == own.node)?;
        let advertise = address(here.gossip?.ip());
        let others = members.values().filter(|member| member.id != own.node);
        let managers = others.filter_map(|member| {
            Some(KnownManager::new(Some(member.id), address(member.gossip?.ip()).to_string(), false))
        });
        let data_path = here.vteps.first().copied().unwrap_or(advertise.ip());
        let managers = managers.take(MAX_PROBED).collect();
        let listen = listen_addr::listen("", port).ok()?;
        let gossip_port = here.gossip.map(|at| at.port());
        Some(Settings { managers, gossip_port, ..Settings::new(listen, advertise, data_path) })
    }

    /// A restore over damaged files would create a second swarm beside a manager that still runs.
    pub(super) async fn check_no_other_manager(&self) -> Result<(), NodeError> {
        let known = match self.member() {
            Some(member) => Some(member.remotes.settings()),
            None => Settings::load(&self.context.paths.settings()).ok().flatten(),
        };
        if let Some(known) = known
            && let Some(manager) = other_manager(known).await
        {
            return Err(NodeError::OthersAnswer(manager));
        }
        Ok(())
    }
}

/// The address of another known manager that accepts connections.
pub(crate) async fn other_manager(settings: Settings) -> Option<String> {
    let own = settings.advertise.to_string();
    let others = settings.managers.into_iter().map(|manager| manager.address).filter(|address| *address != own);
    let answers = others.map(|address| async move {
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, tokio::net::TcpStream::connect(&address)).await;
        matches!(connected, Ok(Ok(_))).then_some(address)
    });
    futures_util::future::join_all(answers).await.into_iter().flatten().next()
}

/// Rebuilds the settings from the Raft log.
fn of_log(path: &Path, key_store: &KeyStore, own: NodeId) -> Result<Option<Settings>, NodeError> {
    check_log_exists(path)?;
    let recovered = RecoveredState::of_log(&Storage::open(path, key_store.cipher()?)?)?;
    let view = recovered.replica.view();
    let Some((node, cluster)) = view.nodes().get(own).zip(view.cluster()) else { return Ok(None) };
    let Some(manager) = &node.manager else { return Ok(None) };
    let known = view.nodes().iter().filter_map(|node| {
        let manager = node.manager.as_ref()?;
        Some(KnownManager::new(Some(node.id), manager.addr.to_string(), manager.leader))
    });
    let data_path = node.vteps.first().copied().unwrap_or(manager.addr.ip());
    Ok(Some(Settings {
        data_path_port: Some(cluster.data_path_port),
        raft_id: Some(manager.raft_id),
        managers: known.collect(),
        gossip_port: node.gossip_addr.map(|at| at.port()),
        ..Settings::new(listen_addr::listen("", manager.addr.port())?, manager.addr, data_path)
    }))
}
