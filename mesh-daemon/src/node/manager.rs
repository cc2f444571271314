//! A node as a manager: its log and store, the management port, and, while it leads, the controllers.

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::relay::NodeStreams;
use super::remotes::{Remotes, Serving};
use super::{NodeError, Paths, backups, handover, presence, roles, rotation};
use crate::cluster::RpcTransport;
use crate::cluster::ca::UnlockKey;
use crate::cluster::gossip;
use crate::cluster::raft::{Raft, RaftMember, StartError, Status, Storage, StorageError, Timing};
use crate::cluster::rpc::{Peers, Relays, Server, Services};
use crate::cluster::trust::{Authority, KeyStore};
use crate::manager::dispatcher::{Dispatcher, Presence};
use crate::model::clock::Clock;
use crate::model::cluster::{Cluster, SharedKey};
use crate::model::id::{NodeId, TaskId};
use crate::model::payload::Payload;
use crate::store::{Store, View};
use crate::supervisor::Supervisor;

/// Keys that nodes share are changed so often.
const KEY_ROTATION_INTERVAL: Duration = Duration::from_hours(12);
/// How many of each use are kept.
const KEYRING_SIZE: usize = 3;
/// Between attempts to do a leader's upkeep.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(60);
/// Between two attempts to do a leader's duties.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A running manager.
pub(super) struct Manager {
    pub(super) raft: Raft,
    pub(super) store: Store,
    /// To nodes, by whoever leads.
    pub(super) node_streams: NodeStreams,
    disk: Storage,
    stop: CancellationToken,
    tasks: JoinSet<()>,
}

/// What a manager is made of.
#[derive(Clone)]
pub(super) struct ManagerConfig {
    pub(super) key_store: Arc<KeyStore>,
    pub(super) peers: Arc<Peers>,
    pub(super) remotes: Arc<Remotes>,
    pub(super) members: watch::Receiver<Arc<gossip::Members>>,
    pub(super) clock: Clock,
    pub(super) supervisor: Supervisor,
}

impl Manager {
    /// Opens the log and the port.
    pub(super) async fn start(parts: ManagerConfig, paths: &Paths, raft_id: u64) -> Result<Self, NodeError> {
        let settings = parts.remotes.settings();
        let (path, key_store) = (paths.log(), Arc::clone(&parts.key_store));
        let is_known = settings.raft_id == Some(raft_id);
        let opened = tokio::task::spawn_blocking(move || -> Result<Storage, NodeError> {
            if is_known {
                check_log_exists(&path)?;
            }
            Ok(Storage::open(&path, key_store.cipher()?)?)
        });
        let disk = opened.await.map_err(|_| NodeError::Stopping)??;
        let listener = parts.peers.network().listen(settings.listen).await;
        let listener = listener.map_err(|source| NodeError::Listen { address: settings.listen, source })?;
        let (file, ending) = (disk.clone(), disk.clone());
        let wire = Arc::new(RpcTransport::new(Arc::clone(&parts.peers)));
        let raft = Raft::start(raft_id, disk, wire, Timing::default()).await?;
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
        let services = Services {
            trust: Arc::clone(&authority) as _,
            raft: Arc::new(raft.clone()),
            dispatcher: Arc::new(dispatcher.clone()),
            relay: Arc::new(dispatcher.clone()),
            health: Arc::new(Serving { raft: raft.clone() }),
        };
        let server = Arc::new(Server::new(parts.key_store.credentials(), authority, services));
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        tasks.spawn(server.serve(listener, stop.clone()));
        let following = dispatcher.clone();
        tasks.spawn(async move { following.run().await });
        tasks.spawn(backups::run(store.clone(), paths.backups(), parts.clock.clone()));
        let leader = Leader {
            raft: raft.clone(),
            store: store.clone(),
            dispatcher: dispatcher.clone(),
            members: parts.members,
            clock: parts.clock,
            leads,
            supervisor: parts.supervisor.clone(),
        };
        tasks.spawn(leader.run());
        let locking = store.clone();
        tasks.spawn(async move {
            // Its user must hear of a failure: the former key is still needed then.
            let begin = || follow_autolock(locking.clone(), Arc::clone(&parts.key_store), file.clone());
            parts
                .supervisor
                .supervise("the change of the unlock key (keep the former one)", &CancellationToken::new(), begin)
                .await;
        });
        let node_streams = NodeStreams::new(dispatcher, raft.clone(), parts.peers);
        Ok(Self { raft, store, node_streams, disk: ending, stop, tasks })
    }

    /// Begins the log of a new cluster, with this manager alone.
    pub(super) async fn bootstrap(&self, own: NodeId, addr: std::net::SocketAddr, epoch: u64) -> Result<(), NodeError> {
        let mut status = self.raft.watch();
        let leads = async {
            self.raft.bootstrap(RaftMember { node_id: own, addr }, epoch).await?;
            match self.raft.watch().until(|status| status.leads().is_some()).await {
                Some(_) => Ok(()),
                None => Err(NodeError::Stopping),
            }
        };
        tokio::select! {
            leads = leads => leads,
            // The disk is full, say: nobody waits for that.
            Some(Status { stopped: Some(why), .. }) = status.until(|status| status.stopped.is_some()) => {
                Err(StartError::Engine(why).into())
            }
        }
    }

    /// Waits until a part of it ends, which none does while the manager runs, and says how.
    pub(super) async fn wait_for_failure(&mut self) -> String {
        match self.tasks.join_next().await {
            Some(Err(error)) => error.to_string(),
            // They follow the log.
            Some(Ok(())) => "its log has ended".to_owned(),
            None => std::future::pending().await,
        }
    }

    pub(super) async fn stop(mut self) {
        self.stop.cancel();
        self.disk.end();
        self.tasks.shutdown().await;
        self.raft.stop().await;
    }
}

/// A log that is lost is not begun anew in silence: others count on what this manager has promised in it.
pub(super) fn check_log_exists(path: &Path) -> Result<(), StorageError> {
    let what = match std::fs::metadata(path) {
        Ok(file) if file.len() == 0 => "it is empty",
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => "it is missing",
        // What else is wrong is seen when it is opened.
        Ok(_) | Err(_) => return Ok(()),
    };
    Err(StorageError::Damaged { path: path.to_owned(), what: what.to_owned() })
}

/// What runs while this manager leads.
struct Leader {
    raft: Raft,
    store: Store,
    dispatcher: Dispatcher,
    members: watch::Receiver<Arc<gossip::Members>>,
    clock: Clock,
    /// The term in which nodes are told what to do.
    leads: watch::Sender<Option<u64>>,
    supervisor: Supervisor,
}

impl Leader {
    /// Follows who leads, for as long as the manager runs.
    async fn run(self) {
        let mut status = self.raft.watch();
        let mut term = None;
        let mut duties: JoinSet<()> = JoinSet::new();
        let this = Arc::new(self);
        while let Some(now) = status.next().await {
            if now.leads() == term {
                continue;
            }
            // What the last term began is dropped before this one begins.
            duties.shutdown().await;
            term = now.leads();
            if term.is_none() {
                this.leads.send_replace(None);
            }
            if let Some(term) = term {
                tracing::info!(term, "this manager leads");
                let duty = Arc::clone(&this);
                duties.spawn(async move {
                    // Ends when the term does; a duty that failed before that is begun again.
                    let lead = || async {
                        duty.lead(term).await;
                        Ok::<_, Infallible>(())
                    };
                    loop {
                        duty.supervisor.supervise("the leader of the swarm", &CancellationToken::new(), lead).await;
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                });
            }
        }
    }

    async fn lead(&self, term: u64) {
        // Until everything of the terms before is here, decisions would rest on what is no longer so, and a manager
        // would be told that it is none yet.
        if let Err(error) = self.store.fresh_view().await {
            return tracing::warn!(%error, "no lead before the log is read");
        }
        self.leads.send_replace(Some(term));
        let ids = Box::new(|| TaskId::random(&mut rand::rng()));
        let (presence, members) = (watch::Sender::new(Presence::default()), self.members.clone());
        let ended = tokio::select! {
            ended = crate::manager::lead(&self.store, term, &self.clock, ids) => ended,
            ended = self.dispatcher.supervise(term, presence.subscribe()) => ended,
            ended = roles::lead(&self.raft, &self.store, term) => ended,
            ended = rotation::lead(&self.store, term, &self.clock) => ended,
            ended = maintain(&self.store, term, &self.clock) => ended,
            () = handover::lead(&self.raft, &self.dispatcher, &self.leads, term) => Ok(()),
            () = presence::watch(members, &self.store, &presence) => Ok(()),
        };
        if let Err(error) = ended {
            tracing::info!(%error, term, "a leader's duties ended");
        }
    }
}

/// Without a quorum it is asked again after this which key is in force.
const AUTOLOCK_RETRY_DELAY: std::time::Duration = std::time::Duration::from_secs(5);

/// Locks this manager's keys as the cluster wants it, whenever that changes.
async fn follow_autolock(store: Store, key_store: Arc<KeyStore>, disk: Storage) -> Result<(), NodeError> {
    let (mut view, mut watch) = store.watch();
    let mut locked = None;
    loop {
        let differs = |view: &View| view.cluster().is_some_and(|cluster| locked.as_ref() != Some(&cluster.unlock_key));
        if differs(&view) {
            // A new manager carries out the log from its start. Keys of the past are none of its business: it would be locked
            // by one that nobody has any more, should it die then.
            let Ok(now) = store.fresh_view().await else {
                tokio::time::sleep(AUTOLOCK_RETRY_DELAY).await;
                continue;
            };
            view = now;
        }
        if let Some(cluster) = view.cluster().filter(|_| differs(&view)) {
            let wanted = cluster.unlock_key.clone();
            let key = <[u8; 32]>::try_from(wanted.0.as_slice()).ok().map(UnlockKey::from_bytes);
            lock(&key_store, &disk, key).await?;
            locked = Some(wanted);
        }
        match watch.next().await {
            Some(crate::store::WatchEvent::Transaction(transaction)) => view = Arc::clone(&transaction.view),
            Some(crate::store::WatchEvent::Resync) => (view, watch) = store.watch(),
            None => return Ok(()),
        }
    }
}

/// Each new lock changes the key of the data too; what the one before sealed is sealed anew, so that it can be
/// forgotten.
async fn lock(key_store: &Arc<KeyStore>, disk: &Storage, key: Option<UnlockKey>) -> Result<(), NodeError> {
    let locks = Arc::clone(key_store);
    tokio::task::spawn_blocking(move || locks.lock(key)).await.map_err(|_| NodeError::Stopping)??;
    if key_store.has_old_keys() {
        disk.rotate_key().await.map_err(NodeError::Seal)?;
        let forgets = Arc::clone(key_store);
        tokio::task::spawn_blocking(move || forgets.forget_old()).await.map_err(|_| NodeError::Stopping)??;
    }
    Ok(())
}

/// Keys that nodes share, changed in time.
async fn maintain(store: &Store, term: u64, clock: &Clock) -> Result<(), crate::store::Error> {
    loop {
        let now = clock.now();
        let done = store.update_fenced(Some(term), |tx| {
            let Some(cluster) = tx.cluster().cloned() else { return Ok(()) };
            let Some(keys) = renewed(&cluster.shared_keys, now) else { return Ok(()) };
            tx.modify::<Cluster>(cluster.id, |cluster| cluster.shared_keys = keys)
        });
        match done.await {
            Err(error @ crate::store::Error::Rejected(crate::store::Rejection::TermEnded { .. })) => return Err(error),
            Err(error) => tracing::warn!(%error, "keys that nodes share were not changed"),
            Ok(()) => {}
        }
        tokio::time::sleep(MAINTENANCE_INTERVAL).await;
    }
}

/// The keys with a new one for each use whose newest is old or missing.
pub(super) fn renewed(keys: &[SharedKey], now: Timestamp) -> Option<Vec<SharedKey>> {
    let mut all = Vec::new();
    let mut is_new = false;
    for subsystem in [SharedKey::GOSSIP, SharedKey::ESP] {
        let mut keys: Vec<_> = keys.iter().filter(|key| key.subsystem == subsystem).cloned().collect();
        let newest = keys.iter().max_by_key(|key| key.generation);
        let is_fresh = |key: &SharedKey| now.duration_since(key.created_at).unsigned_abs() < KEY_ROTATION_INTERVAL;
        if !newest.is_some_and(is_fresh) {
            let (generation, secret) = (newest.map_or(1, |key| key.generation + 1), rand::random::<[u8; 32]>());
            let key = Payload(secret.to_vec());
            keys.push(SharedKey { subsystem: subsystem.to_owned(), generation, key, created_at: now });
            is_new = true;
        }
        all.extend(keys.split_off(keys.len().saturating_sub(KEYRING_SIZE)));
    }
    is_new.then_some(all)
}
