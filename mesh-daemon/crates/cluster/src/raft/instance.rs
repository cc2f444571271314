//! A manager's Raft instance: startup, status and shutdown.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_model::clock::Clock;
use mesh_store::{Replica, Store};
use openraft::async_runtime::WatchReceiver;
use openraft::{Config, RaftMetrics, ServerState, SnapshotPolicy};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use super::divergence::{DIVERGED, RETIRED};
use super::election::ElectionTimeout;
use super::engine::{Engine, Follower};
use super::epoch::Epoch;
use super::log::{Log, sync_when_idle};
use super::messages::IncomingSnapshot;
use super::older_managers::OlderManagers;
use super::purge;
use super::state_machine::StateMachine;
use super::storage::{Failure, Storage, StorageError};
use super::transport::{RpcClient, Transport};
use super::types::{RaftId, RaftMember, Types};

/// Maximum pending proposals per manager.
pub(super) const MAX_PENDING: usize = 8192;

/// Raft timeouts and log retention.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timing {
    /// The leader's heartbeat interval.
    pub heartbeat: Duration,
    /// Minimum election timeout. It is randomised up to twice this, and grows after late heartbeats.
    pub election: Duration,
    /// A pending write checks for a quorum at this interval.
    pub timeout: Duration,
    /// A pending write fails after this time.
    pub deadline: Duration,
    /// Log entries between snapshots.
    pub snapshot_entries: u64,
    /// Log entries kept before a snapshot, for slow followers.
    pub kept_entries: u64,
}

impl Default for Timing {
    /// Followers notice a leader's crash after 600 ms, since openraft first waits for the maximum election timeout; the
    /// election takes another 300 to 600 ms. The snapshot settings are Swarm's.
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election: Duration::from_millis(300),
            timeout: Duration::from_millis(1400),
            deadline: Duration::from_secs(20),
            snapshot_entries: 10_000,
            kept_entries: 500,
        }
    }
}

/// Errors of starting Raft.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The storage is unusable.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The timing is inconsistent.
    #[error("invalid Raft timing")]
    Timing(#[source] openraft::ConfigError),
    /// openraft failed to start.
    #[error("start Raft: {0}")]
    Engine(String),
    /// See [`Raft::retire`].
    #[error("{0}")]
    Retired(String),
}

/// A handle to this manager's Raft instance. Clones share the instance.
#[derive(Clone)]
pub struct Raft {
    pub(super) inner: Arc<Inner>,
}

pub(super) struct Inner {
    pub(super) id: RaftId,
    pub(super) engine: Engine,
    pub(super) client: RpcClient,
    pub(super) replica: Replica,
    pub(super) storage: Storage,
    pub(super) timing: Timing,
    pub(super) proposal_slots: Semaphore,
    pub(super) incoming_snapshot: tokio::sync::Mutex<Option<IncomingSnapshot>>,
    /// Write-locked while a snapshot is installed, read-locked while entries are appended.
    pub(super) installing: tokio::sync::RwLock<()>,
    /// Held during a disk health check.
    pub(super) syncing: Arc<tokio::sync::Mutex<()>>,
    pub(super) election_timeout: Arc<ElectionTimeout>,
    pub(super) older_managers: OlderManagers,
    /// The election gate and log compaction; aborted on drop.
    _background: JoinSet<()>,
}

impl Raft {
    /// Starts Raft from the storage, which may be empty.
    ///
    /// # Errors
    ///
    /// If the storage is damaged or the timing is inconsistent.
    pub async fn start(
        id: RaftId,
        storage: Storage,
        transport: Arc<dyn Transport>,
        timing: Timing,
    ) -> Result<Self, StartError> {
        if let Some(reason) = storage.file().metadata(RETIRED)? {
            return Err(StartError::Retired(reason));
        }
        let replica = Replica::default();
        let machine = StateMachine::open(storage.clone(), replica.clone())?;
        let epoch = Arc::new(Epoch::open(storage.clone())?);
        let client = RpcClient {
            me: id,
            epoch,
            divergence: Arc::clone(&machine.divergence),
            transport,
            replica: replica.clone(),
            metrics: Arc::default(),
        };
        let config = Arc::new(configured(&timing)?);
        storage.set_starting(true);
        let engine = Engine::new(id, config, client.clone(), Log::new(storage.clone()), machine).await;
        storage.set_starting(false);
        let engine = engine.map_err(|error| match storage.full() {
            Some(full) => StartError::Storage(full),
            None => StartError::Engine(error.to_string()),
        })?;
        client.metrics.get_or_init(|| engine.metrics());
        let (proposal_slots, incoming_snapshot) = (Semaphore::new(MAX_PENDING), tokio::sync::Mutex::new(None));
        let (election_timeout, mut background) = (Arc::new(ElectionTimeout::default()), JoinSet::new());
        background.spawn(Arc::clone(&election_timeout).gate_elections(
            engine.clone(),
            timing.heartbeat,
            timing.election,
        ));
        background.spawn(purge::compact_when_large(engine.clone(), storage.clone(), replica.clone()));
        background.spawn(sync_when_idle(engine.clone(), storage.clone()));
        let inner = Inner {
            id,
            engine,
            client,
            replica,
            storage,
            timing,
            proposal_slots,
            incoming_snapshot,
            installing: Default::default(),
            syncing: Arc::default(),
            election_timeout,
            older_managers: OlderManagers::default(),
            _background: background,
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// This manager's Raft id.
    #[must_use]
    pub fn id(&self) -> RaftId {
        self.inner.id
    }

    /// The cluster's objects, read here and written through the leader.
    #[must_use]
    pub fn store(&self, clock: Clock) -> Store {
        Store::new(self.inner.replica.clone(), Arc::new(self.clone()), clock)
    }

    /// The current Raft status.
    #[must_use]
    pub fn status(&self) -> Status {
        let diverged = self.inner.client.divergence.is_found().then(|| DIVERGED.to_owned());
        Status::of(&self.inner.engine.metrics().borrow_watched(), diverged.or_else(|| self.inner.storage.failure()))
    }

    /// Watches [`Raft::status`].
    #[must_use]
    pub fn watch(&self) -> StatusWatch {
        let (metrics, failure) = (self.inner.engine.metrics(), self.inner.storage.watch_failure());
        StatusWatch { raft: self.clone(), metrics, failure, last: None }
    }

    /// Whether any other manager has reached this one, ever.
    #[must_use]
    pub fn was_contacted(&self) -> bool {
        self.inner.client.epoch.is_begun()
    }

    /// The replication state of the followers; empty unless this manager leads.
    #[must_use]
    pub fn followers(&self) -> BTreeMap<RaftId, Follower> {
        Follower::all(&self.inner.engine.metrics().borrow_watched())
    }

    /// Triggers a snapshot, after which older entries are purged except for [`Timing::kept_entries`].
    ///
    /// # Errors
    ///
    /// If this manager has stopped.
    pub async fn compact(&self) -> Result<(), StartError> {
        let done = self.inner.engine.trigger().snapshot().await;
        done.map_err(|error| StartError::Engine(error.to_string()))
    }

    /// Shuts Raft down. Acknowledged writes are already on disk.
    pub async fn stop(&self) {
        // It fails only if it has stopped already.
        let _ = self.inner.engine.shutdown().await;
    }

    /// Waits until this manager finds that it differs from its leader, and returns its own state. It then neither sends nor answers
    /// requests. Cancel-safe.
    pub async fn diverged(&self) -> mesh_store::View {
        let mut found = self.inner.client.divergence.watch();
        let view = found.wait_for(Option::is_some).await.ok().and_then(|view| view.clone());
        match view {
            Some(view) => view,
            None => std::future::pending().await,
        }
    }

    /// Makes every later start from this storage fail with this reason.
    ///
    /// # Errors
    ///
    /// On an I/O error.
    pub async fn retire(&self, reason: String) -> std::io::Result<()> {
        self.inner.storage.run(move |file| file.write(|tx| tx.put_metadata(RETIRED, &reason))).await
    }
}

fn configured(timing: &Timing) -> Result<Config, StartError> {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let config = Config {
        cluster_name: "mesh".to_owned(),
        heartbeat_interval: millis(timing.heartbeat),
        election_timeout_min: millis(timing.election),
        election_timeout_max: millis(timing.election).saturating_mul(2),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(timing.snapshot_entries),
        max_in_snapshot_log_to_keep: timing.kept_entries,
        replication_lag_threshold: timing.kept_entries.max(1),
        enable_pre_vote: Some(true),
        // A restarted leader that resumes its old term does not know its commit index and serves stale reads, so it
        // must win a new election.
        enable_leader_restore: Some(false),
        // A follower restored from a machine image has lost entries that it acknowledged. Replicate them again; by
        // default the leader would panic.
        allow_log_reversion: Some(true),
        install_snapshot_timeout: 120_000,
        ..Config::default()
    };
    config.validate().map_err(StartError::Timing)
}

/// A manager's view of the Raft cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// This manager's Raft id.
    pub id: RaftId,
    /// The current term.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<RaftId>,
    /// Whether this manager is the leader of `term`.
    pub is_leader: bool,
    /// The voting members.
    pub voters: BTreeMap<RaftId, RaftMember>,
    /// The members that replicate the log without voting.
    pub learners: BTreeMap<RaftId, RaftMember>,
    /// Whether the cluster is in joint consensus, which also needs a majority of the old voters.
    pub is_changing: bool,
    /// Index of the last applied entry.
    pub applied: u64,
    /// Index of the last log entry.
    pub last: u64,
    /// Index of the last entry in the snapshot.
    pub snapshot: u64,
    /// The reason if this manager is not participating: it has stopped or diverged, or its disk is full.
    pub stopped: Option<String>,
}

impl Status {
    fn of(metrics: &RaftMetrics<Types>, failure: Option<String>) -> Self {
        let members = metrics.membership_config.membership();
        let voters: std::collections::BTreeSet<RaftId> = members.voter_ids().collect();
        let (mut with, mut without) = (BTreeMap::new(), BTreeMap::new());
        for (id, member) in members.nodes() {
            let map = if voters.contains(id) { &mut with } else { &mut without };
            map.insert(*id, *member);
        }
        let stopped = metrics.running_state.as_ref().err().map(ToString::to_string);
        Self {
            id: metrics.id,
            term: metrics.current_term,
            leader: metrics.current_leader,
            is_leader: metrics.state == ServerState::Leader && metrics.current_leader == Some(metrics.id),
            voters: with,
            learners: without,
            is_changing: members.get_joint_config().len() > 1,
            applied: metrics.last_applied.as_ref().map_or(0, |log_id| log_id.index),
            last: metrics.last_log_index.unwrap_or(0),
            snapshot: metrics.snapshot.as_ref().map_or(0, |log_id| log_id.index),
            stopped: failure.or(stopped),
        }
    }

    /// The term in which this manager leads now; None if it does not.
    #[must_use]
    pub fn leads(&self) -> Option<u64> {
        (self.is_leader && self.stopped.is_none()).then_some(self.term)
    }
}

/// Watches a manager's [`Status`].
pub struct StatusWatch {
    raft: Raft,
    metrics: openraft::alias::WatchReceiverOf<Types, RaftMetrics<Types>>,
    failure: watch::Receiver<Option<Failure>>,
    last: Option<Status>,
}

impl StatusWatch {
    /// Returns the current status first, then each change; None after shutdown.
    pub async fn next(&mut self) -> Option<Status> {
        loop {
            let status = self.raft.status();
            if self.last.as_ref() != Some(&status) {
                self.last = Some(status.clone());
                return Some(status);
            }
            tokio::select! {
                changed = self.metrics.changed() => changed.ok()?,
                // Cannot fail: `self` keeps the storage alive.
                Ok(()) = self.failure.changed() => {}
            }
        }
    }

    /// Waits for a status that satisfies the predicate; None after shutdown.
    pub async fn until(&mut self, is: impl Fn(&Status) -> bool) -> Option<Status> {
        loop {
            let status = self.next().await?;
            if is(&status) {
                return Some(status);
            }
        }
    }
}
