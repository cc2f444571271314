//! Runs a manager: Raft, the store, the management port and, on the leader, the controllers.

mod admission;
pub(crate) mod backups;
pub(crate) mod divergence;
pub(crate) mod fencing;
pub(crate) mod former_hostnames;
pub(crate) mod handover;
mod health;
pub(crate) mod presence;
pub(crate) mod pushed_images;
mod resignation;
pub(crate) mod roles;
pub(crate) mod rotation;
pub(crate) mod unregistered;
mod volume_moves;

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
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
use crate::manager::autoscaler;
use crate::manager::dispatcher::{Dispatcher, Presence};
use crate::model::clock::Clock;
use crate::model::cluster::{Cluster, SharedKey};
use crate::model::id::{NodeId, TaskId};
use crate::model::payload::Payload;
use crate::report::chain;
use crate::requests::{Answers, Nodes};
use crate::store::{Store, View, conversion};
use crate::supervisor::Supervisor;

/// Rotation interval of gossip and IPsec keys.
const KEY_ROTATION_INTERVAL: Duration = Duration::from_hours(12);
/// Keys kept per subsystem.
const KEYRING_SIZE: usize = 3;
/// Interval between checks for a due key rotation or backup.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(60);
/// Delay before the leader components restart, and between reads without a quorum.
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

/// The components that run only on the leader.
struct Leader {
    nodes: Nodes,
    raft: Raft,
    store: Store,
    dispatcher: Dispatcher,
    members: watch::Receiver<Arc<gossip::Members>>,
    clock: Clock,
    /// The term in which the dispatcher accepts sessions.
    leads: watch::Sender<Option<u64>>,
    /// Hands a view to the node, as [`ManagerEvent::Confirmed`].
    confirms: mpsc::Sender<View>,
    supervisor: Supervisor,
}

impl Leader {
    /// Starts and stops the components as leadership changes.
    async fn run(self) {
        let mut status = self.raft.watch();
        let mut term = None;
        let mut duties: JoinSet<()> = JoinSet::new();
        let this = Arc::new(self);
        while let Some(now) = status.next().await {
            if now.leads() == term {
                continue;
            }
            // Stop the previous term's components first.
            duties.shutdown().await;
            term = now.leads();
            if term.is_none() {
                this.leads.send_replace(None);
            }
            if let Some(term) = term {
                tracing::info!(term, "this manager is now the leader");
                let duty = Arc::clone(&this);
                duties.spawn(async move {
                    // Restarts failed components until the term ends.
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
        // Apply all entries of earlier terms first. Otherwise decisions would use stale state, and a new manager could
        // be told that it is a worker.
        let view = match self.store.fresh_view().await {
            Ok(view) => view,
            Err(error) => return tracing::warn!(error = chain(&error), "leader failed to catch up with the Raft log"),
        };
        if let Err(error) = self.convert(view, term).await {
            return tracing::warn!(error = chain(&error), "leader failed to convert the state of an earlier version");
        }
        let adoption = self.dispatcher.adopt_tasks(term);
        self.leads.send_replace(Some(term));
        let ids = Box::new(|| TaskId::random(&mut rand::rng()));
        let (presence, members) = (watch::Sender::new(Presence::default()), self.members.clone());
        let ask = |question| {
            let (nodes, view) = (self.nodes.clone(), self.store.view());
            async move { nodes.survey(&view, &question).await }
        };
        let controllers = async {
            adoption.await?;
            crate::manager::lead(&self.store, term, &self.clock, ids, ask).await
        };
        let ended = tokio::select! {
            ended = controllers => ended,
            ended = self.dispatcher.supervise(term, presence.subscribe()) => ended,
            ended = autoscaler::lead(&self.store, term, &self.clock, self.dispatcher.loads()) => ended,
            ended = roles::lead(&self.raft, &self.store, term) => ended,
            ended = rotation::lead(&self.store, term, &self.clock) => ended,
            ended = maintain(&self.store, term, &self.clock) => ended,
            () = handover::lead(&self.raft, &self.dispatcher, &self.leads, term) => Ok(()),
            () = volume_moves::lead(&self.store, term, &self.nodes) => Ok(()),
            () = presence::watch(members, &self.store, &presence) => Ok(()),
        };
        if let Err(error) = ended {
            tracing::info!(error = chain(&error), term, "leader components stopped");
        }
    }

    /// Converts what an earlier version has stored. The node gets the view first, so that the version can read the backup of this upgrade.
    async fn convert(&self, view: View, term: u64) -> Result<(), crate::store::Error> {
        if !conversion::is_due(&view) {
            return Ok(());
        }
        tracing::info!("converting the state of an earlier version");
        // This fails only while the manager stops.
        let _stopping = self.confirms.send(view).await;
        conversion::convert(&self.store, Some(term)).await
    }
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

/// Rotates gossip and IPsec keys when they are due, and drops the images and revisions that have expired.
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
            Err(error) => tracing::warn!(error = chain(&error), "failed to rotate the network keys"),
            Ok(()) => {}
        }
        if let Err(error) = store.update_fenced(Some(term), |tx| pushed_images::remove_expired(tx, now)).await {
            tracing::warn!(error = chain(&error), "failed to remove expired images and revisions");
        }
        tokio::time::sleep(MAINTENANCE_INTERVAL).await;
    }
}

/// Adds a key for each subsystem whose newest is old or missing. None if nothing is due.
pub(crate) fn renewed(keys: &[SharedKey], now: Timestamp) -> Option<Vec<SharedKey>> {
    let mut all = Vec::new();
    let mut is_new = false;
    for subsystem in [SharedKey::GOSSIP, SharedKey::ESP_PAIRS] {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_ring_gets_a_key_twice_a_day_and_keeps_three() {
        let mut keys = Vec::new();
        for (hour, expected) in [(0, &[1][..]), (11, &[1]), (12, &[1, 2]), (24, &[1, 2, 3]), (36, &[2, 3, 4])] {
            keys = renewed(&keys, Timestamp::from_second(hour * 3600).unwrap()).unwrap_or(keys);
            for subsystem in [SharedKey::GOSSIP, SharedKey::ESP_PAIRS] {
                let ring = keys.iter().filter(|key| key.subsystem == subsystem);
                assert_eq!(Vec::from_iter(ring.map(|key| key.generation)), expected, "{subsystem} at {hour}");
            }
        }
    }
}
