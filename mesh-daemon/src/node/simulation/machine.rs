//! A simulated machine: its files, and a daemon without containers, data path or gossip.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::net::{Host, Net};
use crate::agent;
use crate::cluster::ca::NodeFiles;
use crate::cluster::raft::Raft;
use crate::cluster::rpc::{Network, Peers};
use crate::cluster::trust::{self, Joined, KeyStore, Opened, Renewal};
use crate::model::assignment::{Announcement, NodeRecord};
use crate::model::clock::Clock;
use crate::model::cluster::Cluster;
use crate::model::format::FORMAT;
use crate::model::id::{ClusterId, NodeId};
use crate::node::address::remotes::Remotes;
use crate::node::address::settings::{KnownManager, Settings};
use crate::node::manager::ManagerConfig;
use crate::node::member::local_role::LocalRole;
use crate::node::paths::Paths;
use crate::node::streams::relay::NodeStreams;
use crate::node::swarm::recovery;
use crate::store::Store;
use crate::supervisor::Supervisor;

/// An operator's access to a manager.
#[derive(Clone)]
pub(super) struct Console {
    pub(super) raft: Raft,
    pub(super) store: Store,
    pub(super) node_streams: NodeStreams,
}

struct Daemon {
    renewal: Arc<Renewal>,
    console: watch::Receiver<Option<Console>>,
    stop: CancellationToken,
    running: JoinSet<()>,
}

pub(super) struct Machine {
    pub(super) address: SocketAddr,
    /// Its node id; None outside a swarm.
    pub(super) node: Option<NodeId>,
    network: Arc<dyn Network>,
    clock: Clock,
    disk: tempfile::TempDir,
    daemon: Option<Daemon>,
}

impl Machine {
    pub(super) fn new(number: u8, net: &Arc<Net>, clock: &Clock) -> Self {
        let address = SocketAddr::from(([192, 0, 2, number], 2377));
        let network = Arc::new(Host(Arc::clone(net), address.ip()));
        Self { address, node: None, network, clock: clock.clone(), disk: tempfile::tempdir().unwrap(), daemon: None }
    }

    fn paths(&self) -> Paths {
        Paths { root: self.disk.path().to_owned(), run: self.disk.path().to_owned() }
    }

    pub(super) fn console(&self) -> Option<Console> {
        self.daemon.as_ref()?.console.borrow().clone()
    }

    pub(super) fn renew(&self) {
        self.daemon.iter().for_each(|daemon| daemon.renewal.renew_now());
    }

    /// `docker swarm init`.
    pub(super) async fn init(&mut self) {
        let (mut cluster, node) = (Cluster::new(ClusterId::from_u128(1)), NodeId::from_u128(1));
        let (root_ca, joined) =
            trust::bootstrap(cluster.id, node, cluster.spec.ca.node_cert_expiry, &self.clock).unwrap();
        (cluster.root_ca, cluster.last_raft_id) = (root_ca, 1);
        let own = recovery::only_manager(node, 1, self.address, self.adopt(joined, self.address).to_record());
        self.start_with(async |role| {
            let manager = role.manage(1).await.unwrap();
            manager.bootstrap(node, own.manager.as_ref().unwrap().addr, 1).await.unwrap();
            manager.store.update(|tx| tx.create(cluster.clone()).and_then(|()| tx.create(own.clone()))).await.unwrap();
        })
        .await;
    }

    /// `docker swarm join`, which may fail.
    pub(super) async fn join(&mut self, at: SocketAddr, token: &str) {
        let (remotes, deadline) = ([at.to_string()], Duration::from_secs(5));
        if let Ok(joined) = trust::join(&self.network, &remotes, token, "", None, &self.clock, deadline).await {
            self.adopt(joined, at);
            self.start().await;
        }
    }

    fn adopt(&mut self, joined: Joined, manager: SocketAddr) -> KeyStore {
        let key_store = KeyStore::adopt(NodeFiles::new(self.paths().swarm()), joined, self.clock.clone()).unwrap();
        self.node = Some(key_store.credentials().identity().node);
        let settings = Settings {
            managers: vec![KnownManager::new(None, manager.to_string(), false)],
            // The session checks that the host has the data path address.
            ..Settings::new(self.address, self.address, [127, 0, 0, 1].into())
        };
        settings.save(&self.paths().settings()).unwrap();
        key_store
    }

    /// Starts the daemon of a node from its files, unless it runs.
    pub(super) async fn start(&mut self) {
        if self.node.is_some() && self.daemon.is_none() {
            self.start_with(async |_| {}).await;
        }
    }

    async fn start_with(&mut self, first: impl AsyncFnOnce(&mut LocalRole)) {
        let (paths, clock) = (self.paths(), self.clock.clone());
        let Ok(Opened::Ready(key_store)) = KeyStore::open(NodeFiles::new(paths.swarm()), clock.clone()) else {
            panic!()
        };
        let settings = Settings::load(&paths.settings()).unwrap().unwrap();
        let peers = Arc::new(Peers::with_network(Arc::clone(&self.network), key_store.credentials()));
        let remotes = Arc::new(Remotes::new(Arc::clone(&peers), paths.settings(), settings.clone()));
        let ((gossip, members), supervisor) = (watch::channel(Arc::default()), Supervisor::default());
        let parts = ManagerConfig {
            key_store: Arc::new(key_store),
            peers,
            remotes: Arc::clone(&remotes),
            members,
            clock,
            supervisor,
        };
        let mut role = LocalRole::new(parts, paths, watch::Sender::new(None));
        if let Some(raft_id) = settings.raft_id {
            role.try_to_manage(raft_id).await.unwrap();
        }
        first(&mut role).await;
        let mut announcement = Announcement { listens: Some(self.address), ..Announcement::default() };
        announcement.description.format = FORMAT;
        let ((record_sender, records), (show, console)) = (mpsc::channel(16), watch::channel(None));
        let (renewal, stop, mut running) = (Arc::clone(&role.renewal), CancellationToken::new(), JoinSet::new());
        let (renewing, stopping) = (Arc::clone(&renewal), stop.clone());
        running.spawn(async move {
            tokio::select! {
                () = follow(role, records, show, stopping) => drop(gossip),
                () = renewing.run(CancellationToken::new()) => {}
                () = agent::simulated::run(remotes, announcement, record_sender) => {}
            }
        });
        self.daemon = Some(Daemon { renewal, console, stop, running });
    }

    /// Stops the daemon without notifying its peers.
    pub(super) async fn stop(&mut self) {
        if let Some(daemon) = self.daemon.take() {
            daemon.stop.cancel();
            daemon.running.join_all().await;
        }
    }

    /// Reinstalls the machine.
    pub(super) async fn wipe(&mut self) {
        self.stop().await;
        (self.node, self.disk) = (None, tempfile::tempdir().unwrap());
    }
}

async fn follow(
    mut role: LocalRole,
    mut records: mpsc::Receiver<NodeRecord>,
    show: watch::Sender<Option<Console>>,
    stop: CancellationToken,
) {
    let mut tick = tokio::time::interval(Duration::from_secs(1));
    loop {
        let manager = role.manager.as_ref();
        show.send_replace(manager.map(|it| Console {
            raft: it.raft.clone(),
            store: it.store.clone(),
            node_streams: it.node_streams.clone(),
        }));
        tokio::select! {
            () = stop.cancelled() => return role.stop().await,
            Some(own) = records.recv() => role.set_desired(own).await.unwrap(),
            _ = tick.tick() => role.tick().await.unwrap(),
            cause = role.wait_for_failure() => panic!("a manager has failed: {cause}"),
        }
    }
}
