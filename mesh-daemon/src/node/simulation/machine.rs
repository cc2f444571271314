//! A simulated machine: its files, and a daemon without containers, data path or gossip.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::net::{Net, SimulatedHost};
use crate::agent;
use crate::cluster::ca::NodeFiles;
use crate::cluster::gossip::Members;
use crate::cluster::raft::{Raft, RecoveredState};
use crate::cluster::rpc::{Network, Peers};
use crate::cluster::trust::{self, Joined, KeyStore, Opened, Renewal};
use crate::model::assignment::{Announcement, NodeRecord};
use crate::model::clock::Clock;
use crate::model::cluster::Cluster;
use crate::model::id::{ClusterId, NodeId};
use crate::node::address::remotes::Remotes;
use crate::node::address::settings::{KnownManager, Settings};
use crate::node::error::NodeError;
use crate::node::manager::ManagerConfig;
use crate::node::member::local_role::LocalRole;
use crate::node::membership::files::{Staging, SwarmFiles};
use crate::node::membership::plan::{self, File, NodeStep, Step};
use crate::node::membership::{self, Owner};
use crate::node::paths::Paths;
use crate::node::streams::relay::NodeStreams;
use crate::node::swarm::recovery;
use crate::store::{Local, Store};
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
        let network = Arc::new(SimulatedHost(Arc::clone(net), address.ip()));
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
        let (staging, key_store, settings) = self.stage(joined);
        let own = recovery::only_manager(node, 1, self.address, key_store.to_record());
        let state = RecoveredState::default();
        let store = Store::new(state.replica.clone(), Arc::new(Local::new(state.replica.clone())), self.clock.clone());
        store.update(|tx| tx.create(cluster.clone()).and_then(|()| tx.create(own.clone()))).await.unwrap();
        recovery::commit(staging, Arc::new(key_store), state, Settings { raft_id: Some(1), ..settings }).await.unwrap();
        self.start().await;
        // Until the daemon has shown its console.
        tokio::task::yield_now().await;
        self.console().unwrap().raft.watch().until(|status| status.leads().is_some()).await;
    }

    /// `docker swarm join`, which may fail.
    pub(super) async fn join(&mut self, at: SocketAddr, token: &str) {
        let (remotes, deadline) = ([at.to_string()], Duration::from_secs(5));
        if let Ok(joined) = trust::join(&self.network, &remotes, token, "", None, &self.clock, deadline).await {
            let (staging, _, mut settings) = self.stage(joined);
            settings.managers = vec![KnownManager::new(None, at.to_string(), false)];
            settings.save(&staging.path(File::Settings)).unwrap();
            staging.commit().unwrap();
            self.start().await;
        }
    }

    fn stage(&mut self, joined: Joined) -> (Staging, KeyStore, Settings) {
        let staging = SwarmFiles::new(self.paths().swarm()).stage().unwrap();
        let key_store = KeyStore::adopt(staging.keys(), joined, self.clock.clone()).unwrap();
        self.node = Some(key_store.credentials().identity().node);
        // The session checks that the host has the data path address.
        (staging, key_store, Settings::new(self.address, self.address, [127, 0, 0, 1].into()))
    }

    /// Starts the daemon of a node from its files, unless it runs.
    pub(super) async fn start(&mut self) {
        if self.node.is_none() || self.daemon.is_some() {
            return;
        }
        let (paths, network, clock) = (self.paths(), Arc::clone(&self.network), self.clock.clone());
        let (files, gossip) = (SwarmFiles::new(paths.swarm()), watch::Sender::default());
        let mut node = Node { files, paths, network, clock, gossip, member: None };
        membership::reconcile(&mut node).await.unwrap();
        let announcement = Announcement { listens: Some(self.address), ..Announcement::default() };
        let ((record_sender, records), (show, console)) = (mpsc::channel(16), watch::channel(None));
        let (role, remotes) = node.member.as_ref().unwrap();
        let (renewal, remotes) = (Arc::clone(&role.renewal), Arc::clone(remotes));
        let (stop, mut running) = (CancellationToken::new(), JoinSet::new());
        let (renewing, stopping) = (Arc::clone(&renewal), stop.clone());
        running.spawn(async move {
            tokio::select! {
                () = follow(node, records, show, stopping) => {}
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

/// The owner of a simulated node's membership.
struct Node {
    files: SwarmFiles,
    paths: Paths,
    network: Arc<dyn Network>,
    clock: Clock,
    gossip: watch::Sender<Arc<Members>>,
    member: Option<(LocalRole, Arc<Remotes>)>,
}

impl Node {
    fn resume(&mut self) {
        let Ok(Opened::Ready(key_store)) = KeyStore::open(NodeFiles::new(self.paths.swarm()), self.clock.clone())
        else {
            panic!()
        };
        let settings = Settings::load(&self.paths.settings()).unwrap().unwrap();
        let peers = Arc::new(Peers::with_network(Arc::clone(&self.network), key_store.credentials()));
        let remotes = Arc::new(Remotes::new(Arc::clone(&peers), self.paths.settings(), settings));
        let parts = ManagerConfig {
            key_store: Arc::new(key_store),
            peers,
            remotes: Arc::clone(&remotes),
            members: self.gossip.subscribe(),
            blobs: crate::images::BlobStore::new(self.paths.pushed()),
            answers: Arc::new(Silent),
            clock: self.clock.clone(),
            supervisor: Supervisor::default(),
        };
        let seal_after = watch::channel(tokio::time::Instant::now()).1;
        self.member = Some((LocalRole::new(parts, self.paths.clone(), watch::Sender::new(None), seal_after), remotes));
    }

    fn role(&mut self) -> &mut LocalRole {
        &mut self.member.as_mut().unwrap().0
    }
}

/// A simulated node has no runtime and no data path to tell of.
struct Silent;

impl crate::requests::Answers for Silent {}

impl Owner for Node {
    fn files(&self) -> &SwarmFiles {
        &self.files
    }

    fn daemon(&self) -> plan::Daemon {
        self.member.as_ref().map_or(plan::Daemon::Stopped, |(role, _)| plan::Daemon::Member(role.facts()))
    }

    async fn apply(&mut self, step: Step) -> Result<(), NodeError> {
        match step {
            Step::File(step) => self.files.apply(step)?,
            Step::Role(step) => self.role().apply(step).await?,
            Step::Node(NodeStep::Resume) => self.resume(),
            // The machine has no containers, and enters a swarm before its daemon starts.
            Step::Node(_) => {}
        }
        Ok(())
    }
}

async fn follow(
    mut node: Node,
    mut records: mpsc::Receiver<NodeRecord>,
    show: watch::Sender<Option<Console>>,
    stop: CancellationToken,
) {
    let mut tick = tokio::time::interval(Duration::from_secs(1));
    loop {
        let role = node.role();
        show.send_replace(role.manager.as_ref().map(|it| Console {
            raft: it.raft.clone(),
            store: it.store.clone(),
            node_streams: it.node_streams.clone(),
        }));
        tokio::select! {
            () = stop.cancelled() => return role.stop().await,
            Some(own) = records.recv() => role.set_record(&own),
            _ = tick.tick() => role.tick(),
            changed = role.changed() => changed.unwrap(),
        }
        membership::reconcile(&mut node).await.unwrap();
    }
}
