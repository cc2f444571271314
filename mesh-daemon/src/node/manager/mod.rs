//! Runs a manager: Raft, the store, the management port and the runner of the leader's duties.

mod admission;
pub(crate) mod backups;
pub(crate) mod divergence;
pub(crate) mod fencing;
mod health;
pub(crate) mod pushed_images;
mod resignation;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::admission::Admission;
use self::fencing::Fencing;
use self::health::Health;
use self::pushed_images::BlobReplica;
use self::resignation::ResignError;
use super::address::remotes::Remotes;
use super::error::{NodeError, blocking};
use super::membership::files::SwarmFiles;
use super::membership::plan::{File, FileStep};
use super::paths::Paths;
use super::streams::relay::NodeStreams;
use crate::cluster::raft::{Raft, Storage, StorageError, Timing};
use crate::cluster::rpc::{LeaderRoute, ManagerAddr, Peers, Relays, Server, Services};
use crate::cluster::trust::{Authority, KeyStore};
use crate::cluster::{RpcTransport, gossip};
use crate::images::BlobStore;
use crate::manager::dispatcher::Dispatcher;
use crate::manager::leader::Leader;
use crate::model::clock::Clock;
use crate::model::id::NodeId;
use crate::requests::{Answers, Nodes};
use crate::store::{Store, View};
use crate::supervisor::Supervisor;

/// Interval between checks for a due backup.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(60);
/// Delay between reads without a quorum.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A running manager.
pub(crate) struct Manager {
    pub(crate) raft: Raft,
    pub(crate) store: Store,
    /// Opens streams to nodes through the leader.
    pub(crate) node_streams: NodeStreams,
    pub(crate) disk: Storage,
    confirmed: mpsc::Receiver<View>,
    resigning: JoinSet<Result<(), ResignError>>,
    stop: CancellationToken,
    tasks: JoinSet<()>,
}

/// What a manager tells its node.
pub(crate) enum ManagerEvent {
    /// A view that a quorum has confirmed, for sealing and backups.
    Confirmed(View),
    /// Its state, which differs from the leader's.
    Diverged(View),
    /// The outcome of [`Manager::resign`].
    Resigned(Result<(), ResignError>),
}

/// Dependencies of a manager.
#[derive(Clone)]
pub(crate) struct ManagerConfig {
    pub(crate) key_store: Arc<KeyStore>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) remotes: Arc<Remotes>,
    pub(crate) members: watch::Receiver<Arc<gossip::Members>>,
    pub(crate) blobs: Arc<BlobStore>,
    /// What this node answers when it asks itself as the leader.
    pub(crate) answers: Arc<dyn Answers>,
    pub(crate) clock: Clock,
    pub(crate) supervisor: Supervisor,
}

impl Manager {
    /// Opens the Raft log and the management port.
    pub(crate) async fn start(parts: ManagerConfig, paths: &Paths, raft_id: u64) -> Result<Self, NodeError> {
        let settings = parts.remotes.settings();
        let disk = open_log(paths, Arc::clone(&parts.key_store), raft_id, settings.raft_id).await?;
        let listener = parts.peers.network().listen(settings.listen).await;
        let listener = listener.map_err(|source| NodeError::Listen { address: settings.listen, source })?;
        let wire = Arc::new(RpcTransport::new(Arc::clone(&parts.peers)));
        let raft = Raft::start(raft_id, disk.clone(), wire, Timing::default()).await?;
        let store = raft.store(parts.clock.clone());
        let relays = Relays::new(rand::random::<u64>);
        let (leads, leading) = watch::channel(None);
        let remotes = Arc::clone(&parts.remotes);
        let leader = move || remotes.manager_addrs().into_iter().find(|reach| reach.leader).map(|reach| reach.address);
        let (clock, run) = (parts.clock.clone(), rand::random());
        let dispatcher = Dispatcher::new(store.clone(), leading, leader, clock, relays.clone(), run);
        let remotes = Arc::clone(&parts.remotes);
        let named = move || remotes.manager_addrs().into_iter().map(|reach| reach.node).collect();
        let draw = || NodeId::random(&mut rand::rng());
        let authority = Arc::new(Authority::new(Arc::new(store.clone()), parts.clock.clone(), draw, named));
        let own = parts.key_store.credentials().identity().node;
        let (remotes, members, clock) = (Arc::clone(&parts.remotes), parts.members.clone(), parts.clock.clone());
        let fencing = Arc::new(Fencing { own, raft: raft.clone(), store: store.clone(), remotes, members, clock });
        let replica = BlobReplica { own, blobs: parts.blobs, store: store.clone(), remotes: parts.remotes };
        let address = settings.advertise;
        let (unknown_callers, callers) = mpsc::channel(admission::MAX_NEWER_NODES);
        let admission = Arc::new(Admission {
            authority,
            dispatcher: dispatcher.clone(),
            store: store.clone(),
            address,
            unknown_callers,
        });
        let services = Services {
            trust: Arc::clone(&admission.authority) as _,
            raft: Arc::clone(&fencing) as _,
            dispatcher: Arc::clone(&admission) as _,
            relay: Arc::new(dispatcher.clone()),
            health: Arc::new(Health::new(raft.clone(), store.clone())),
            blobs: Arc::new(replica.clone()),
        };
        let route = leader_route(&raft, &parts.peers);
        let server = Arc::new(Server::new(parts.key_store.credentials(), admission, services, route));
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        tasks.spawn(server.serve(listener, stop.clone()));
        let following = dispatcher.clone();
        tasks.spawn(async move { following.run().await });
        let (confirms, confirmed) = mpsc::channel(1);
        tasks.spawn(confirm_views(store.clone(), confirms.clone()));
        tasks.spawn(replica.run());
        tasks.spawn(fencing.run());
        tasks.spawn(admission::record_newer_nodes(store.clone(), callers));
        let node_streams = NodeStreams::new(dispatcher.clone(), raft.clone(), store.clone(), parts.peers);
        let leader = Leader {
            nodes: Nodes { relay: Some(Arc::new(node_streams.clone())), own: Some(own), answers: parts.answers },
            raft: raft.clone(),
            store: store.clone(),
            dispatcher,
            members: parts.members,
            clock: parts.clock,
            leads,
            confirms,
            supervisor: parts.supervisor,
        };
        tasks.spawn(leader.run());
        Ok(Self { raft, store, node_streams, disk, confirmed, resigning: JoinSet::new(), stop, tasks })
    }

    /// Begins to give up the vote of this node.
    pub(crate) fn resign(&mut self, own: NodeId) {
        self.resigning.spawn(resignation::resign(
            own,
            self.raft.clone(),
            self.store.clone(),
            self.node_streams.clone(),
        ));
    }

    /// Waits for the next event. Cancel-safe.
    ///
    /// # Errors
    ///
    /// If a component has ended, which is always a failure.
    pub(crate) async fn next(&mut self) -> Result<ManagerEvent, NodeError> {
        let failed = |error: tokio::task::JoinError| NodeError::Broken(error.to_string());
        tokio::select! {
            biased;
            view = self.raft.diverged() => Ok(ManagerEvent::Diverged(view)),
            Some(view) = self.confirmed.recv() => Ok(ManagerEvent::Confirmed(view)),
            Some(resigned) = self.resigning.join_next() => resigned.map(ManagerEvent::Resigned).map_err(failed),
            // Components only return when Raft stops.
            ended = self.tasks.join_next() => {
                ended.transpose().map_err(failed)?;
                Err(NodeError::Broken("Raft has stopped".to_owned()))
            }
        }
    }

    pub(crate) async fn stop(mut self) {
        self.stop.cancel();
        self.disk.end();
        self.resigning.shutdown().await;
        self.tasks.shutdown().await;
        self.raft.stop().await;
    }
}

fn leader_route(raft: &Raft, peers: &Arc<Peers>) -> LeaderRoute {
    let raft = raft.clone();
    let leader = move || {
        let status = raft.status();
        let leader = status.voters.get(&status.leader?)?;
        Some(ManagerAddr { node: leader.node_id, address: leader.addr.to_string(), leader: true })
    };
    LeaderRoute { peers: Arc::clone(peers), leader: Box::new(leader) }
}

/// Opens the log of the manager `raft_id`. It must exist if that is the `saved` id.
async fn open_log(
    paths: &Paths,
    key_store: Arc<KeyStore>,
    raft_id: u64,
    saved: Option<u64>,
) -> Result<Storage, NodeError> {
    let (path, files) = (paths.log(), SwarmFiles::new(paths.swarm()));
    blocking(move || {
        if saved == Some(raft_id) {
            check_log_exists(&path)?;
        } else if !path.exists() {
            create_log(&files, &key_store)?;
        }
        Ok(Storage::open(&path, key_store.cipher()?)?)
    })
    .await
}

/// Creates an empty log atomically. In place, a crash would leave a file that counts as damaged.
fn create_log(files: &SwarmFiles, key_store: &KeyStore) -> Result<(), NodeError> {
    let staging = files.stage()?;
    drop(Storage::open(&staging.path(File::Log), key_store.cipher()?)?);
    files.apply(FileStep::Install(File::Log))
}

/// A lost log must not be silently recreated: Raft relies on the votes and entries that it held.
pub(crate) fn check_log_exists(path: &Path) -> Result<(), StorageError> {
    let what = match std::fs::metadata(path) {
        Ok(file) if file.len() == 0 => "it is empty",
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => "it is missing",
        // Opening the log reports other problems.
        Ok(_) | Err(_) => return Ok(()),
    };
    Err(StorageError::Damaged { path: path.to_owned(), what: what.to_owned() })
}

/// Sends a current view at intervals, and whenever the unlock key changes.
///
/// A new manager replays the log from its start. A view from that time would make a stale backup, or seal the keys with an
/// unlock key that the user no longer has.
async fn confirm_views(store: Store, confirmed: mpsc::Sender<View>) {
    let unlock_key = |view: &View| view.cluster().map(|cluster| cluster.unlock_key.clone());
    loop {
        let Some(view) = store.fresh_view().await.ok().filter(|view| view.cluster().is_some()) else {
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        };
        let key = unlock_key(&view);
        if confirmed.send(view).await.is_err() {
            return;
        }
        let changed = async {
            let (_, mut watch) = store.watch();
            while unlock_key(&store.view()) == key {
                if let crate::store::WatchEvent::Resync = watch.next().await? {
                    (_, watch) = store.watch();
                }
            }
            Some(())
        };
        if tokio::time::timeout(MAINTENANCE_INTERVAL, changed).await == Ok(None) {
            return;
        }
    }
}
