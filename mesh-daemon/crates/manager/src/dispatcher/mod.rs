//! The dispatcher: sends assignments to nodes and receives task statuses.
//!
//! Each node has one session with the leader. The leader sends incremental changes; the node reports statuses and the
//! version that it has applied. An interrupted session resumes. A new leader sends a complete set, which restarts
//! nothing because the agent compares it with its own state.
//!
//! A task is drained before it stops: its node stops it once all nodes have taken it out of load balancing, or after `MAX_DRAIN`.

mod assignments;
mod chunks;
mod claims;
mod duplicates;
mod feed;
mod inventories;
mod json;
mod liveness;
mod payloads;
mod rounds;
mod session;
mod status_updates;
mod supervision;
#[cfg(test)]
mod tests;
mod updates;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::OptionFuture;
use mesh_cluster::ca::Peer;
use mesh_cluster::rpc::{
    self, AgentMessage, Code, ManagerAddr, ManagerMessage, PayloadChunk, Relays, RpcError, Stream, async_trait,
};
use mesh_model::clock::Clock;
use mesh_model::cluster::{Cluster, DispatcherSpec};
use mesh_model::id::{NodeId, TaskId};
use mesh_model::meta::Version;
use mesh_model::node::{Node, NodeState};
use mesh_model::payload::PayloadId;
use mesh_model::silence::{HEARTBEAT_INTERVAL, RECENT_HEARTBEAT};
use mesh_store::{Key, Store, Tables, WATCH_BATCHES, Watch, WatchEvent};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, RwLock, mpsc, watch};
use tokio::time::Instant;

use self::assignments::AssignmentSet;
pub use self::liveness::Gossip;
use self::rounds::{Request, Rounds};
use self::session::Session;
pub use self::supervision::Presence;
use self::updates::Encoder;
use super::{autoscaler, standalone};

/// How long a drain waits for nodes that are silent or have not applied any version.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a drain waits for slow but live nodes, whose connections would be refused after the stop.
const MAX_DRAIN: Duration = Duration::from_secs(10);
/// Interval between checks of drains. Each scans all nodes, so acknowledgements trigger none.
const DRAIN_INTERVAL: Duration = Duration::from_millis(10);
/// Interval between attempts to forget removed assignments.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(1);
/// A round lets other tasks run after it has answered so many requests, or encoded so many changes.
const MAX_WORK_PER_TURN: usize = 256;
/// Changes of the store wait for the end of a round, so that all nodes get the same version, unless they are more than these.
const MAX_BACKLOG: usize = WATCH_BATCHES / 4;
/// Capacity of a session's invitation queue.
const MAX_INVITATIONS: usize = 64;
/// Time for a node to accept an invitation.
const RELAY_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of statuses per report.
pub const MAX_STATUSES: usize = 10_000;

/// The dispatcher's record of a session.
struct SessionState {
    /// Distinguishes successive sessions of a node.
    number: u64,
    connected: bool,
    /// The address that it comes from.
    source: Option<IpAddr>,
    /// The run of the daemon that has it.
    boot_id: u64,
    last_seen: Instant,
    applied: u64,
    invite: mpsc::Sender<ManagerMessage>,
}

struct Inner {
    store: Store,
    /// The term in which this manager leads.
    leading: watch::Receiver<Option<u64>>,
    /// The leader's address, for redirects.
    leader: Box<dyn Fn() -> Option<String> + Send + Sync>,
    clock: Clock,
    /// Unique id of this run of the manager.
    run: u64,
    assignment_set: Mutex<AssignmentSet>,
    /// Held while a session's first update is encoded. A thousand at once would keep Raft and the keepalives from running for seconds.
    encoder: tokio::sync::Mutex<()>,
    common: Mutex<(Version, Arc<Common>)>,
    /// Locked after `assignment_set`.
    rounds: Mutex<Rounds>,
    /// Tells [`Dispatcher::run`] of a new request for an update.
    requested: Notify,
    /// Tells the sessions that wait for the end of an adoption.
    adopted: watch::Sender<()>,
    sessions: Mutex<Sessions>,
    drains: Mutex<HashMap<TaskId, Instant>>,
    /// Held while an announcement is judged and stored; exclusively if it claims an address.
    claims: RwLock<()>,
    loads: autoscaler::Reports,
    /// Some while the leader adopts tasks.
    answers: Mutex<Option<inventories::Answers>>,
}

/// Cluster state sent to all nodes besides assignments. It is built once per change and keeps its `Arc` while equal, so
/// that a thousand sessions can compare it cheaply.
#[derive(Default)]
struct Common {
    cluster: Option<Arc<Cluster>>,
    managers: Vec<ManagerAddr>,
}

#[derive(Default)]
struct Sessions {
    last: u64,
    of: HashMap<NodeId, SessionState>,
    /// When this manager first saw each node.
    known: HashMap<NodeId, Instant>,
    /// Rate limit: the earliest time for each node's next description write.
    describes_at: HashMap<NodeId, Instant>,
    /// When a second host last tried to be each node.
    duplicated_at: HashMap<NodeId, Instant>,
}

impl Sessions {
    fn refresh(&mut self, view: &Tables) {
        if self.known.len() > view.nodes().len() {
            self.known.retain(|node, _| view.nodes().get(*node).is_some());
            self.of.retain(|node, live| live.connected || self.known.contains_key(node));
            self.describes_at.retain(|node, _| self.known.contains_key(node));
            self.duplicated_at.retain(|node, _| self.known.contains_key(node));
        }
        for node in view.nodes().iter() {
            self.known.entry(node.id).or_insert_with(Instant::now);
        }
    }

    /// Whether any node but the leader's own has a session.
    fn has_others(&self, leader: Option<NodeId>) -> bool {
        self.of
            .iter()
            .any(|(node, live)| Some(*node) != leader && live.connected && live.last_seen.elapsed() < RECENT_HEARTBEAT)
    }

    /// The lowest applied version among live sessions that have applied any.
    fn slowest(&self) -> Option<u64> {
        let there = self.of.values().filter(|live| live.connected && live.last_seen.elapsed() < RECENT_HEARTBEAT);
        there.map(|live| live.applied).filter(|applied| *applied > 0).min()
    }
}

/// How long a drain of this version may take.
fn drain_timeout(since: u64, slowest: Option<u64>) -> Duration {
    if slowest.is_some_and(|applied| applied < since) { MAX_DRAIN } else { DRAIN_TIMEOUT }
}

/// The sessions of all nodes.
#[derive(Clone)]
pub struct Dispatcher {
    inner: Arc<Inner>,
    relays: Relays,
}

impl Dispatcher {
    /// Creates a dispatcher. `run` must be unique to this run of the manager. The caller must drive [`Dispatcher::run`].
    #[must_use]
    pub fn new(
        store: Store,
        leading: watch::Receiver<Option<u64>>,
        leader: impl Fn() -> Option<String> + Send + Sync + 'static,
        clock: Clock,
        relays: Relays,
        run: u64,
    ) -> Self {
        let inner = Inner {
            store,
            leading,
            leader: Box::new(leader),
            clock,
            run,
            assignment_set: Mutex::default(),
            encoder: tokio::sync::Mutex::default(),
            common: Mutex::default(),
            rounds: Mutex::default(),
            requested: Notify::new(),
            adopted: watch::Sender::default(),
            sessions: Mutex::default(),
            drains: Mutex::default(),
            claims: RwLock::default(),
            loads: autoscaler::Reports::default(),
            answers: Mutex::default(),
        };
        Self { inner: Arc::new(inner), relays }
    }

    /// Watches the store, completes drains and encodes the sessions' updates, until the store closes.
    pub async fn run(&self) {
        let inner = &self.inner;
        let (view, mut watch) = inner.store.watch();
        inner.assignment_set().rebuild(&view);
        let [mut poll, mut compaction] = [DRAIN_INTERVAL, COMPACTION_INTERVAL].map(tokio::time::interval);
        poll.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let next_round = inner.plan_round();
            inner.answer_requests(&watch).await;
            let is_draining = inner.assignment_set().draining().next().is_some() || !inner.drains.lock().is_empty();
            tokio::select! {
                watch_event = watch.next() => match watch_event {
                    None => return,
                    Some(watch_event) => inner.follow(&mut watch, watch_event),
                },
                () = inner.requested.notified() => {}
                Some(()) = OptionFuture::from(next_round.map(tokio::time::sleep_until)) => {}
                _ = poll.tick(), if is_draining => inner.end_drains(),
                _ = compaction.tick() => {
                    // No node reads the feed of a follower.
                    let is_read = inner.leading.borrow().is_some();
                    let applied = if is_read { inner.applied_everywhere(&inner.sessions()) } else { u64::MAX };
                    inner.assignment_set().compact(applied);
                }
            }
            // Later events wait for the next turn, so that a busy store holds up no round.
            for _ in 0..watch.backlog() {
                let Some(watch_event) = watch.try_next() else { break };
                inner.follow(&mut watch, watch_event);
                tokio::task::coop::consume_budget().await;
            }
        }
    }

    /// The load that nodes have reported.
    #[must_use]
    pub fn loads(&self) -> &autoscaler::Reports {
        &self.inner.loads
    }

    /// Whether other nodes get through to this leader.
    #[must_use]
    pub fn is_reached(&self) -> bool {
        self.inner.sessions().has_others(self.inner.leader_node())
    }

    /// Invites a node to open a stream: sends `down` and returns the node's output.
    ///
    /// # Errors
    ///
    /// If the node has no session here, or does not respond.
    pub async fn stream(
        &self,
        node: NodeId,
        request: bytes::Bytes,
        down: Stream<bytes::Bytes>,
    ) -> Result<Stream<bytes::Bytes>, RpcError> {
        let invited = self.relays.invite(node)?;
        let away = || {
            let why = match self.inner.store.view().nodes().get(node) {
                Some(known) => format!("node {} does not answer", known.name_or_id()),
                None => format!("node {node} has been removed from the swarm"),
            };
            RpcError::new(Code::Unavailable, why)
        };
        let invite = self.inner.sessions().of.get(&node).filter(|live| live.connected).map(|live| live.invite.clone());
        let invitation = ManagerMessage::Invitation { relay: invited.number(), request };
        invite.ok_or_else(away)?.send(invitation).await.map_err(|_| away())?;
        invited.accept(down, RELAY_TIMEOUT).await
    }
}

#[async_trait]
impl rpc::Dispatcher for Dispatcher {
    async fn session(&self, from: Peer, mut up: Stream<AgentMessage>) -> Result<Stream<ManagerMessage>, RpcError> {
        let inner = &self.inner;
        let leading = *inner.leading.borrow();
        let Some(term) = leading else { return Ok(inner.redirect()) };
        let first = up.next().await.transpose()?;
        let Some(AgentMessage::Hello(hello)) = first else {
            return Err(RpcError::new(Code::InvalidArgument, "the first message of a session must be Hello"));
        };
        let announcement = status_updates::description(&hello.description)?;
        let boot_id = announcement.boot_id;
        if inner.leader_node() == Some(from.node) {
            // A leader deposed during a partition must refuse its own agent, which then finds the new leader.
            inner.store.fresh_view().await.map_err(|_| inner.not_leading())?;
        }
        inner.refuse_duplicate(from.node, &announcement, hello.source).await?;
        inner.announce(from.node, announcement, hello.source).await?;
        inner.assignment_set().start_term(term);
        let (invite, invitations) = mpsc::channel(MAX_INVITATIONS);
        let number = {
            let mut sessions = inner.sessions();
            sessions.last += 1;
            let number = sessions.last;
            // Received does not mean applied: wait for the node's acknowledgement.
            let live = SessionState {
                number,
                connected: true,
                source: hello.source,
                boot_id,
                last_seen: Instant::now(),
                applied: 0,
                invite,
            };
            sessions.of.insert(from.node, live);
            number
        };
        Ok(Session::new(Arc::clone(inner), from.node, number, up, invitations, &hello).into_stream())
    }

    async fn payload(&self, from: Peer, id: PayloadId, offset: u64) -> Result<PayloadChunk, RpcError> {
        payloads::chunk(&self.inner.store.view(), from.node, id, offset)
    }

    async fn protections(&self, from: Peer, volumes: Vec<String>) -> Result<bytes::Bytes, RpcError> {
        if volumes.len() > mesh_model::volume::MAX_PROTECTIONS {
            return Err(RpcError::new(Code::ResourceExhausted, "too many volumes in one question"));
        }
        let view =
            self.inner.store.fresh_view().await.map_err(|error| RpcError::new(Code::Unavailable, error.to_string()))?;
        Ok(json::write(&mesh_volume::Registry::new(&view).protections(from.node, &volumes)))
    }

    async fn standalone(&self, from: Peer, container_request: bytes::Bytes) -> Result<bytes::Bytes, RpcError> {
        let container_request = json::read(&container_request, "standalone container")?;
        let inner = &self.inner;
        Ok(json::write(&standalone::execute(&inner.store, from.node, container_request, inner.clock.now()).await?))
    }
}

#[async_trait]
impl rpc::Relay for Dispatcher {
    async fn open(&self, from: Peer, relay: u64, up: Stream<bytes::Bytes>) -> Result<Stream<bytes::Bytes>, RpcError> {
        self.relays.open(from, relay, up).await
    }

    async fn reach(
        &self,
        node: NodeId,
        request: bytes::Bytes,
        down: Stream<bytes::Bytes>,
    ) -> Result<Stream<bytes::Bytes>, RpcError> {
        self.stream(node, request, down).await
    }
}

impl Inner {
    /// A follower's response: the manager list, then an error. The node may know no other manager, because it joined
    /// through this one or the others are gone.
    fn redirect(&self) -> Stream<ManagerMessage> {
        let messages = [Ok(ManagerMessage::Managers(managers(&self.store.view()))), Err(self.not_leading())];
        futures_util::stream::iter(messages).boxed()
    }

    fn assignment_set(&self) -> MutexGuard<'_, AssignmentSet> {
        self.assignment_set.lock()
    }

    fn common(&self, view: &Tables) -> Arc<Common> {
        let mut common = self.common.lock();
        if common.0 < view.version() {
            let (cluster, managers) = (view.cluster().cloned(), managers(view));
            let is_same = match (&cluster, &common.1.cluster) {
                (Some(now), Some(before)) => Arc::ptr_eq(now, before),
                (now, before) => now.is_none() && before.is_none(),
            };
            common.0 = view.version();
            if !is_same || managers != common.1.managers {
                common.1 = Arc::new(Common { cluster, managers });
            }
        }
        Arc::clone(&common.1)
    }

    fn sessions(&self) -> MutexGuard<'_, Sessions> {
        self.sessions.lock()
    }

    fn follow(&self, watch: &mut Watch, watch_event: WatchEvent) {
        match watch_event {
            WatchEvent::Transaction(transaction) => {
                self.assignment_set().handle_event(&transaction.view, &transaction.events);
            }
            WatchEvent::Resync => {
                let view;
                (view, *watch) = self.store.watch();
                self.assignment_set().catch_up(&view);
            }
        }
    }

    /// Chooses the requests to answer now, and returns when the next round is due.
    fn plan_round(&self) -> Option<Instant> {
        let nodes = self.store.view().nodes().len();
        let mut assignment_set = self.assignment_set();
        let touched = assignment_set.take_touched();
        self.rounds.lock().plan(assignment_set.feed(), touched, nodes, Instant::now())
    }

    /// Answers the requests that are ready. Those that a long backlog interrupts stay ready.
    async fn answer_requests(&self, watch: &Watch) {
        let (mut encoder, mut work) = (Encoder::default(), 0);
        loop {
            let Some(Request { reader, reply }) = self.rounds.lock().take_ready() else { return };
            let update = encoder.update(self.assignment_set().feed(), reader);
            // The session may have ended meanwhile.
            let _ended = reply.send(update);
            work += 1 + std::mem::take(&mut encoder.encoded);
            if work >= MAX_WORK_PER_TURN {
                work = 0;
                tokio::task::yield_now().await;
                if watch.backlog() > MAX_BACKLOG {
                    return;
                }
            }
        }
    }

    /// The session id, valid for one term of one leader. It includes the run, because terms restart after a restore.
    fn name(&self) -> String {
        self.leading.borrow().map_or_else(String::new, |term| format!("{term}-{:016x}", self.run))
    }

    fn heartbeat_ms(&self) -> u32 {
        u32::try_from(period(&self.store.view()).min(HEARTBEAT_INTERVAL).as_millis()).unwrap_or(1000)
    }

    fn not_leading(&self) -> RpcError {
        let leader = (self.leader)().unwrap_or_default();
        RpcError::new(
            Code::FailedPrecondition,
            format!("this manager is not the leader; the leader is at \"{leader}\""),
        )
    }

    fn record_heartbeat(&self, node: NodeId, number: u64) {
        if let Some(live) = self.sessions().of.get_mut(&node).filter(|live| live.number == number) {
            live.last_seen = Instant::now();
        }
    }

    /// The leader according to the store.
    fn leader_node(&self) -> Option<NodeId> {
        let view = self.store.view();
        let leads = |node: &&Arc<Node>| node.manager.as_ref().is_some_and(|manager| manager.leader);
        view.nodes().by_key(Key::Manager).find(leads).map(|node| node.id)
    }

    fn ended(&self, node: NodeId, number: u64) {
        if let Some(live) = self.sessions().of.get_mut(&node).filter(|live| live.number == number) {
            live.connected = false;
        }
        self.rounds.lock().cancel(node, number);
    }

    fn applied(&self, node: NodeId, number: u64, version: u64) {
        if let Some(live) = self.sessions().of.get_mut(&node).filter(|live| live.number == number) {
            live.applied = live.applied.max(version);
        }
    }

    /// The version that all ready nodes have applied. A ready node without a session counts as 0.
    fn applied_everywhere(&self, sessions: &Sessions) -> u64 {
        let view = self.store.view();
        let there = view.nodes().iter().filter(|node| node.status.state == NodeState::Ready);
        let applied =
            there.map(|node| sessions.of.get(&node.id).filter(|live| live.connected).map_or(0, |live| live.applied));
        applied.min().unwrap_or(u64::MAX)
    }

    /// Completes the drains that all ready nodes have applied, or that have timed out.
    fn end_drains(&self) {
        let (everywhere, slowest) = {
            let sessions = self.sessions();
            (self.applied_everywhere(&sessions), sessions.slowest())
        };
        let mut assignment_set = self.assignment_set();
        if assignment_set.applied_everywhere(everywhere) {
            self.rounds.lock().note_drained(Instant::now());
        }
        let draining: HashMap<_, _> = assignment_set.draining().collect();
        let mut drains = self.drains.lock();
        drains.retain(|task, _| draining.contains_key(task));
        for (task, version) in draining {
            let begun = *drains.entry(task).or_insert_with(Instant::now);
            if begun.elapsed() >= drain_timeout(version, slowest) {
                assignment_set.let_stop(task);
            }
        }
    }
}

/// The heartbeat period that is set for the swarm.
fn period(view: &Tables) -> Duration {
    let default = DispatcherSpec::default().heartbeat_period;
    view.cluster().map_or(default, |cluster| cluster.spec.dispatcher.heartbeat_period)
}

/// The addresses of all managers.
fn managers(view: &Tables) -> Vec<ManagerAddr> {
    let managers = view.nodes().by_key(Key::Manager).filter_map(|node| {
        let manager = node.manager.as_ref()?;
        Some(ManagerAddr { node: node.id, address: manager.addr.to_string(), leader: manager.leader })
    });
    managers.collect()
}
