//! Tells nodes what to do, and hears what became of it.
//!
//! Each node has one session, with the leader. Down go the items of the board that the node does
//! not know; up come statuses of tasks, and the version that the node has put in force. A session that breaks
//! goes on where it was. After a change of leader everything is sent again; nothing is restarted by that, for
//! a node compares what it is told with what it has.
//!
//! A task that is to stop is first drained: its node is told to stop it when every node with a session has
//! said that it sends it nothing new, or after `MAX_DRAIN` at most.

mod assignments;
mod chunks;
mod feed;
mod liveness;
mod payloads;
mod session;
mod status_updates;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt as _;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use self::assignments::AssignmentSet;
use self::feed::AssignmentChanges;
use self::liveness::{Heartbeats, RECENT_HEARTBEAT, evaluate, evaluate_isolated};
use self::session::Session;
use super::standalone;
use crate::cluster::ca::Peer;
use crate::cluster::rpc::{
    self, AgentMessage, Code, ManagerAddr, ManagerMessage, PayloadChunk, Relays, RpcError, Stream, async_trait,
};
use crate::model::clock::Clock;
use crate::model::cluster::{Cluster, DispatcherSpec};
use crate::model::id::{NodeId, TaskId};
use crate::model::meta::Version;
use crate::model::node::{Node, NodeState};
use crate::model::payload::PayloadId;
use crate::store::{Error, Store, Tables, WatchEvent};

/// A task that is to stop waits so long for nodes of which nothing is heard, or that have put nothing in force yet.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// It waits so long for nodes that are there and slow: to stop sooner would refuse what they still send.
const MAX_DRAIN: Duration = Duration::from_secs(10);
/// A session says that it is alive so often, unless the cluster's setting is shorter.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// How often nodes and drains are looked at although nothing has happened.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A manager that wakes up so much later than it wanted to did not run, and could hear nobody.
const STALL_THRESHOLD: Duration = Duration::from_millis(500);
/// The other managers answer within this time, or this one was cut off.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Nodes find back to a manager that was cut off within this time, and the time that they have anyway.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// So many invitations wait for a session to send them.
const MAX_INVITATIONS: usize = 64;
/// A node comes to an invitation within this time.
const RELAY_TIMEOUT: Duration = Duration::from_secs(5);
/// A report has at most so many statuses.
pub const MAX_STATUSES: usize = 10_000;

/// Which nodes are there, as membership has it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Presence {
    /// Their daemons run.
    pub alive: BTreeSet<NodeId>,
    /// They are dead.
    pub dead: BTreeSet<NodeId>,
    /// Their daemons are away, and will be back.
    pub away: BTreeSet<NodeId>,
}

/// A session as the dispatcher knows it.
struct SessionState {
    /// Tells a session from the one before of the same node.
    number: u64,
    connected: bool,
    heard: Instant,
    applied: u64,
    invite: mpsc::Sender<ManagerMessage>,
}

struct Inner {
    store: Store,
    /// The term in which this manager leads.
    leading: watch::Receiver<Option<u64>>,
    /// Who leads, for those who come to the wrong manager.
    leader: Box<dyn Fn() -> Option<String> + Send + Sync>,
    clock: Clock,
    /// Tells this run of the manager from all others.
    run: u64,
    assignment_set: Mutex<AssignmentSet>,
    common: Mutex<(Version, Arc<Common>)>,
    changed: watch::Sender<u64>,
    sessions: Mutex<Sessions>,
    drains: Mutex<HashMap<TaskId, Instant>>,
}

/// What all nodes are told beside assignments. A thousand sessions look at each change: it is made once, and stays
/// the same as long as it says the same.
#[derive(Default)]
struct Common {
    cluster: Option<Arc<Cluster>>,
    managers: Vec<ManagerAddr>,
}

#[derive(Default)]
struct Sessions {
    last: u64,
    of: HashMap<NodeId, SessionState>,
    /// Since when nodes have been known here.
    known: HashMap<NodeId, Instant>,
    /// When this leader last had no session but its own.
    unreached_at: Option<Instant>,
    /// When the next description of each may be written.
    describes_at: HashMap<NodeId, Instant>,
}

impl Sessions {
    fn refresh(&mut self, view: &Tables) {
        if self.known.len() > view.nodes().len() {
            self.known.retain(|node, _| view.nodes().get(*node).is_some());
            self.of.retain(|node, live| live.connected || self.known.contains_key(node));
            self.describes_at.retain(|node, _| self.known.contains_key(node));
        }
        for node in view.nodes().iter() {
            self.known.entry(node.id).or_insert_with(Instant::now);
        }
    }

    /// Whether any node but the leader's own has a session.
    fn has_others(&self, leader: Option<NodeId>) -> bool {
        self.of
            .iter()
            .any(|(node, live)| Some(*node) != leader && live.connected && live.heard.elapsed() < RECENT_HEARTBEAT)
    }

    /// What the slowest node has in force, of those that are there and have ever put anything in force.
    fn slowest(&self) -> Option<u64> {
        let there = self.of.values().filter(|live| live.connected && live.heard.elapsed() < RECENT_HEARTBEAT);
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
    /// A dispatcher of this store; `run` is a number that no other run of a manager has. Its [`Dispatcher::run`] must run for it to know anything.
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
            common: Mutex::default(),
            changed: watch::Sender::new(0),
            sessions: Mutex::default(),
            drains: Mutex::default(),
        };
        Self { inner: Arc::new(inner), relays }
    }

    /// Follows the store and lets drained tasks stop, until the store is gone.
    pub async fn run(&self) {
        let inner = &self.inner;
        let (view, mut watch) = inner.store.watch();
        inner.assignment_set().rebuild(&view);
        inner.publish();
        let mut look = tokio::time::interval(POLL_INTERVAL);
        loop {
            tokio::select! {
                watch_event = watch.next() => match watch_event {
                    None => return,
                    Some(WatchEvent::Transaction(transaction)) => {
                        inner.assignment_set().handle_event(&transaction.view, &transaction.events);
                    }
                    Some(WatchEvent::Resync) => {
                        let view;
                        (view, watch) = inner.store.watch();
                        inner.assignment_set().rebuild(&view);
                    }
                },
                _ = look.tick() => inner.end_drains(),
            }
            inner.publish();
        }
    }

    /// Writes whether nodes are there, while this manager leads. `presence` is what membership says.
    ///
    /// # Errors
    ///
    /// If another leads now.
    pub async fn supervise(&self, term: u64, presence: watch::Receiver<Presence>) -> Result<(), Error> {
        let mut since = Instant::now();
        loop {
            let slept = Instant::now();
            tokio::time::sleep(POLL_INTERVAL).await;
            let late = slept.elapsed().saturating_sub(POLL_INTERVAL);
            if late > STALL_THRESHOLD {
                self.inner.extend_deadline(late);
                // Nobody could come either.
                since += late;
            }
            if self.inner.leading.borrow().is_none() {
                // It takes no sessions now.
                since = Instant::now() + RECONNECT_TIMEOUT;
                continue;
            }
            let changes = self.inner.evaluate_all(since, &presence.borrow());
            if changes.is_empty() {
                continue;
            }
            // Who is cut off hears nobody. What it wrote of that would be taken when the others are back, and cost them their tasks.
            let asked = Instant::now();
            let is_verdict = changes.iter().any(|(_, state, _)| *state == NodeState::Down);
            if is_verdict && (self.inner.store.fresh_view().await.is_err() || asked.elapsed() > RESPONSE_TIMEOUT) {
                tracing::info!(
                    "other managers answer late or not at all: nodes are not judged by their silence for a while"
                );
                since = Instant::now() + RECONNECT_TIMEOUT;
                self.inner.release_leader();
                continue;
            }
            let now = self.inner.clock.now();
            let written = self.inner.store.batch(Some(term), &changes, |tx, (node, state, message)| {
                if tx.nodes().get(*node).is_none() {
                    return Ok(());
                }
                tracing::info!(%node, ?state, message, "node");
                tx.modify::<Node>(*node, |node| {
                    node.status.state = *state;
                    (*message).clone_into(&mut node.status.message);
                    node.status.since = Some(now);
                })
            });
            match written.await {
                Err((_, error @ Error::Rejected(crate::store::Rejection::TermEnded { .. }))) => return Err(error),
                Err((_, error)) => tracing::warn!(%error, "states of nodes were not written"),
                Ok(()) => {}
            }
        }
    }

    /// Whether other nodes get through to this leader.
    #[must_use]
    pub fn is_reached(&self) -> bool {
        self.inner.sessions().has_others(self.inner.leader_node())
    }

    /// Has a node open a stream to this manager: `down` is sent to it, what it sends is returned.
    ///
    /// # Errors
    ///
    /// If it has no session here, or does not come.
    pub async fn stream(
        &self,
        node: NodeId,
        request: bytes::Bytes,
        down: Stream<bytes::Bytes>,
    ) -> Result<Stream<bytes::Bytes>, RpcError> {
        let invited = self.relays.invite(node)?;
        let away = || RpcError::new(Code::Unavailable, format!("node {node} has no session with this manager"));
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
            return Err(RpcError::new(Code::InvalidArgument, "a session begins with Hello"));
        };
        let announcement = status_updates::description(&hello.description)?;
        let format = announcement.description.format;
        if inner.leader_node() == Some(from.node) {
            // One that was demoted while it was cut off is told nothing: its own node looks for who leads now.
            inner.store.fresh_view().await.map_err(|_| inner.not_leading())?;
        }
        inner.announce(from.node, announcement).await?;
        inner.assignment_set().start_term(term);
        let (invite, invitations) = mpsc::channel(MAX_INVITATIONS);
        let number = {
            let mut sessions = inner.sessions();
            sessions.last += 1;
            let number = sessions.last;
            // What it was told it need not have put in force: it says so itself.
            let live = SessionState { number, connected: true, heard: Instant::now(), applied: 0, invite };
            sessions.of.insert(from.node, live);
            number
        };
        Ok(Session::new(Arc::clone(inner), from.node, number, up, invitations, &hello, format).into_stream())
    }

    async fn payload(&self, from: Peer, id: PayloadId, offset: u64) -> Result<PayloadChunk, RpcError> {
        payloads::chunk(&self.inner.store.view(), from.node, id, offset)
    }

    async fn standalone(&self, from: Peer, container_request: bytes::Bytes) -> Result<bytes::Bytes, RpcError> {
        let container_request = session::read(&container_request, "standalone container")?;
        let inner = &self.inner;
        Ok(session::write(&standalone::execute(&inner.store, from.node, container_request, inner.clock.now()).await?))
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
    /// What a manager that does not lead says to a node: who else there is, and no. The node may know no other manager: it
    /// has joined by this one, or those that it knew are gone.
    fn redirect(&self) -> Stream<ManagerMessage> {
        let said = [Ok(ManagerMessage::Managers(managers(&self.store.view()))), Err(self.not_leading())];
        futures_util::stream::iter(said).boxed()
    }

    fn assignment_set(&self) -> MutexGuard<'_, AssignmentSet> {
        self.assignment_set.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn common(&self, view: &Tables) -> Arc<Common> {
        let mut common = self.common.lock().unwrap_or_else(PoisonError::into_inner);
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
        self.sessions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn publish(&self) {
        let version = self.assignment_set().version();
        self.changed.send_if_modified(|seen| {
            let changed = *seen != version;
            *seen = version;
            changed
        });
    }

    fn changes_since(&self, node: NodeId, since: u64) -> AssignmentChanges {
        self.assignment_set().changes_since(node, since)
    }

    /// What a session goes on in: the same leader's same term. Terms are counted anew where a cluster is begun again
    /// from a backup, so the run is named too.
    fn name(&self) -> String {
        self.leading.borrow().map_or_else(String::new, |term| format!("{term}-{:016x}", self.run))
    }

    fn heartbeat_ms(&self) -> u32 {
        u32::try_from(period(&self.store.view()).min(HEARTBEAT_INTERVAL).as_millis()).unwrap_or(1000)
    }

    fn not_leading(&self) -> RpcError {
        let leader = (self.leader)().unwrap_or_default();
        RpcError::new(Code::FailedPrecondition, format!("this manager does not lead; the leader is at \"{leader}\""))
    }

    fn record_heartbeat(&self, node: NodeId, number: u64) {
        if let Some(live) = self.sessions().of.get_mut(&node).filter(|live| live.number == number) {
            live.heard = Instant::now();
        }
    }

    /// The node that leads, as it is recorded.
    fn leader_node(&self) -> Option<NodeId> {
        let view = self.store.view();
        let leads = |node: &&Arc<Node>| node.manager.as_ref().is_some_and(|manager| manager.leader);
        view.nodes().iter().find(leads).map(|node| node.id)
    }

    /// Ends the session of this manager's own node: others may know better.
    fn release_leader(&self) {
        if let Some(node) = self.leader_node() {
            self.sessions().of.remove(&node);
        }
    }

    /// This manager did not run for so long: that is no silence of the nodes.
    fn extend_deadline(&self, late: Duration) {
        let now = Instant::now();
        self.sessions().of.values_mut().for_each(|live| live.heard = (live.heard + late).min(now));
    }

    fn ended(&self, node: NodeId, number: u64) {
        if let Some(live) = self.sessions().of.get_mut(&node).filter(|live| live.number == number) {
            (live.connected, live.heard) = (false, Instant::now());
        }
    }

    fn applied(&self, node: NodeId, number: u64, version: u64) {
        let everywhere = {
            let mut sessions = self.sessions();
            if let Some(live) = sessions.of.get_mut(&node).filter(|live| live.number == number) {
                live.applied = live.applied.max(version);
            }
            // Each of all nodes says it of each change.
            if self.assignment_set().draining().next().is_none() {
                return;
            }
            self.applied_everywhere(&sessions)
        };
        if self.assignment_set().applied_everywhere(everywhere) {
            self.publish();
        }
    }

    /// What every node that is there has in force. One that is there and has no session is waited for.
    fn applied_everywhere(&self, sessions: &Sessions) -> u64 {
        let view = self.store.view();
        let there = view.nodes().iter().filter(|node| node.status.state == NodeState::Ready);
        let applied =
            there.map(|node| sessions.of.get(&node.id).filter(|live| live.connected).map_or(0, |live| live.applied));
        applied.min().unwrap_or(u64::MAX)
    }

    /// Tasks that have waited for too long may stop; a node that went away no longer holds up others.
    fn end_drains(&self) {
        if self.assignment_set().draining().next().is_none() {
            return self.drains.lock().unwrap_or_else(PoisonError::into_inner).clear();
        }
        let (everywhere, slowest) = {
            let sessions = self.sessions();
            (self.applied_everywhere(&sessions), sessions.slowest())
        };
        let mut assignment_set = self.assignment_set();
        assignment_set.applied_everywhere(everywhere);
        let draining: HashMap<_, _> = assignment_set.draining().collect();
        let mut drains = self.drains.lock().unwrap_or_else(PoisonError::into_inner);
        drains.retain(|task, _| draining.contains_key(task));
        for (task, version) in draining {
            let begun = *drains.entry(task).or_insert_with(Instant::now);
            if begun.elapsed() >= drain_timeout(version, slowest) {
                assignment_set.let_stop(task);
            }
        }
    }

    fn evaluate_all(&self, since: Instant, presence: &Presence) -> Vec<(NodeId, NodeState, &'static str)> {
        let view = self.store.view();
        let period = period(&view);
        let mut sessions = self.sessions();
        sessions.refresh(&view);
        if !sessions.has_others(self.leader_node()) {
            sessions.unreached_at = Some(Instant::now());
        }
        let is_unreached = sessions.unreached_at.is_some_and(|at| at.elapsed() < RECONNECT_TIMEOUT);
        let there = view.nodes().iter().filter(|node| sessions.of.get(&node.id).is_some_and(|live| live.connected));
        let addresses: BTreeSet<_> = there.filter_map(|node| node.gossip_addr).collect();
        let judged = view.nodes().iter().filter_map(|node| {
            let live = sessions.of.get(&node.id);
            // A manager may lead again: what it heard when it led before, or did not hear since, says nothing of now.
            let heard = live.map(|live| live.heard).filter(|heard| *heard >= since);
            let known = sessions.known.get(&node.id).copied().unwrap_or(since).max(since);
            let heartbeats = Heartbeats {
                connected: live.is_some_and(|live| live.connected),
                heard: heard.map(|heard| heard.elapsed()),
                dead: presence.dead.contains(&node.id),
                away: presence.away.contains(&node.id),
                known: known.elapsed(),
                period,
            };
            // Who judges is there, however late its own agent's words come.
            let leads = node.manager.as_ref().is_some_and(|manager| manager.leader);
            // A machine that has lost its files comes as another node, and answers for the former one too.
            let is_replaced =
                !heartbeats.connected && node.gossip_addr.is_some_and(|address| addresses.contains(&address));
            let judged = if is_replaced {
                let replaced = (NodeState::Down, "another node has joined at its address");
                (node.status.state != NodeState::Down).then_some(replaced)
            } else if is_unreached && presence.alive.contains(&node.id) {
                evaluate(node, heartbeats).map(evaluate_isolated).filter(|(state, _)| *state != node.status.state)
            } else {
                evaluate(node, heartbeats)
            };
            let judged = judged.filter(|(state, _)| *state != NodeState::Down || !leads);
            judged.map(|(state, message)| (node.id, state, message))
        });
        judged.collect()
    }
}

/// The heartbeat period that is set for the swarm.
fn period(view: &Tables) -> Duration {
    let default = DispatcherSpec::default().heartbeat_period;
    view.cluster().map_or(default, |cluster| cluster.spec.dispatcher.heartbeat_period)
}

/// The managers, where nodes find them.
fn managers(view: &Tables) -> Vec<ManagerAddr> {
    let managers = view.nodes().iter().filter_map(|node| {
        let manager = node.manager.as_ref()?;
        Some(ManagerAddr { node: node.id, address: manager.addr.to_string(), leader: manager.leader })
    });
    managers.collect()
}
