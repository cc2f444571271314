//! The agent's session with the leader's dispatcher. Reconnects for as long as the node runs.
//!
//! Each agent keeps one stream to the leader. Assignments flow down in versioned batches, and statuses flow up. Versions start
//! from the leader's term, so that acknowledgements of different leaders cannot be confused. Reconnecting restarts no task. If only
//! followers answer, one of them forwards the stream (`detour`).
//!
//! - Tasks are announced as soon as they are assigned, and while their node is down, so that their own connections get replies.
//!   They are neither balanced nor in DNS then.
//! - A node programs its own data path before it reports a task as running.
//! - A node fetches only the secrets and configs of its own tasks, and keeps them in memory. It saves the other assignments in
//!   `assignments.json`.

mod detour;
mod inventory;
pub(crate) mod load;
pub(crate) mod managers;
pub(crate) mod reporter;
pub(crate) mod status;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use mesh_base::report::chain;
use mesh_cluster::rpc::{AgentMessage, Code, Hello, ManagerAddr, ManagerClient, ManagerMessage, RpcError};
use mesh_model::assignment::{Announcement, Assignments, Batch, ItemKey, NodeRecord, UnknownItem};
use mesh_model::autoscale::LoadReport;
use mesh_model::digest::Offer;
use mesh_model::format::{OLDEST_PEER, UPGRADE_STEP};
use mesh_model::node::Role;
use mesh_runtime::{Runtime, State};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use self::managers::Managers;
use self::reporter::StatusReporter;
use self::status::{Removal, SessionStatus, Standing};
use crate::assignments::payloads::Leader;
use crate::https::status::Proxies;
use crate::snapshot::part::set_field;

/// Maximum number of statuses per report.
const MAX_STATUSES: usize = 1000;
/// The first reconnect delay. It doubles with each round, up to [`MAX_BACKOFF`].
const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// "Unknown CA" failures since the last session after which the node counts as removed. During a root rotation a
/// manager may briefly reject a certificate that another one signed.
const MAX_UNKNOWN_CA_FAILURES: u32 = 10;
/// Refusals as a duplicate since the last session after which this host no longer competes for the session. They span more time than
/// the leader needs to see that the session of a rebooted host is dead.
const MAX_DUPLICATE_REFUSALS: u32 = 10;
/// The least time between two log lines with the same reason during an outage.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Timeout for opening a session.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause before each call to the manager of a recovery.
const SUCCESSOR_INTERVAL: Duration = Duration::from_secs(2);
/// Capacity of the outgoing queue.
const SEND_QUEUE: usize = 64;

/// Other nodes tried per round besides the known managers. Each can delay the next round.
const MAX_CANDIDATES: usize = 2;

/// A message from the session to the agent.
#[derive(Debug)]
pub(super) enum SessionMessage {
    /// A complete set of assignments follows.
    Reset,
    /// The new version, the changes, and the items that keep their old value because they cannot be decoded.
    Change(u64, Batch, Vec<ItemKey>),
    /// The managers' record of this node (JSON).
    NodeRecord(Bytes),
    /// Gossip and IPsec keys (JSON).
    Keys(Bytes),
    /// Roots to trust (PEM), and whether to renew at once.
    Renew(Bytes, bool),
    /// A manager requests a stream.
    Invitation(u64, Bytes, ManagerClient),
}

/// Keeps a session until the agent is dropped.
#[derive(Clone)]
pub(super) struct Session {
    pub(super) managers: Arc<dyn Managers>,
    /// The runtime, for the inventory. A simulation has none.
    pub(super) runtime: Option<Arc<Runtime>>,
    pub(super) announcement: watch::Receiver<Announcement>,
    pub(super) reporter: StatusReporter,
    /// The version that the data path has applied.
    pub(super) applied: watch::Receiver<u64>,
    /// The proxies for sites, which choose tasks as the data path does.
    pub(super) proxies: watch::Receiver<Proxies>,
    pub(super) messages: mpsc::Sender<SessionMessage>,
    /// The manager of the session, while there is one.
    pub(super) leader: watch::Sender<Leader>,
    pub(super) status: watch::Sender<SessionStatus>,
    pub(super) assignments: watch::Receiver<Assignments>,
    pub(super) load: watch::Receiver<LoadReport>,
    /// "Unknown CA" failures since the last session.
    pub(super) unknown_ca_failures: u32,
    /// Refusals as a duplicate since the last session.
    pub(super) duplicate_refusals: u32,
    /// The session to resume.
    pub(super) name: String,
    pub(super) version: u64,
    /// The assignments that all attempts since the last session have offered. Later changes do no harm: the leader compares.
    pub(super) offer: Option<Offer>,
}

/// What the attempts since the last session have in common.
struct Outage {
    /// The pause after this round.
    wait: Duration,
    last_error: String,
    /// When each reason, or a detour through each follower, was logged.
    logged: BTreeMap<String, Instant>,
}

impl Session {
    /// A session that is connected to no other component. It needs `announcement` and `applied` from living senders before it runs.
    pub(super) fn new(managers: Arc<dyn Managers>, messages: mpsc::Sender<SessionMessage>) -> Self {
        Self {
            managers,
            runtime: None,
            announcement: watch::Sender::default().subscribe(),
            reporter: StatusReporter::default(),
            applied: watch::Sender::default().subscribe(),
            proxies: watch::Sender::default().subscribe(),
            messages,
            leader: watch::Sender::default(),
            status: watch::Sender::default(),
            assignments: watch::Sender::default().subscribe(),
            load: watch::Sender::default().subscribe(),
            unknown_ca_failures: 0,
            duplicate_refusals: 0,
            name: String::new(),
            version: 0,
            offer: None,
        }
    }

    /// Tries the managers in turn until the agent stops.
    pub(super) async fn run(mut self) {
        let mut outage = Outage { wait: MIN_BACKOFF, last_error: String::new(), logged: BTreeMap::new() };
        while !self.messages.is_closed() {
            // Without its address the node would get tasks that are unreachable.
            let managers = if self.managers.has_advertise_addr() { self.managers.known() } else { Vec::new() };
            let is_lost = self.status.borrow().warning().is_some();
            let guesses = if is_lost { self.candidates(&managers) } else { Vec::new() };
            outage.logged.retain(|_, at| at.elapsed() < LOG_INTERVAL);
            let mut followers = Vec::new();
            for manager in managers.iter().chain(&guesses) {
                // A session has replaced the list.
                if !guesses.contains(manager) && !self.managers.known().contains(manager) {
                    continue;
                }
                let began = Instant::now();
                let ended = async { self.run_once(manager, self.managers.link(manager)?).await }.await;
                if ended.as_ref().is_err_and(|error| error.code == Code::FailedPrecondition) {
                    followers.push(manager.as_str());
                }
                let reason = match ended {
                    Err(_) if !self.managers.known().contains(manager) && guesses.contains(manager) => {
                        outage.last_error.clone()
                    }
                    ended => self.explain(ended),
                };
                self.note_end(&mut outage, manager, began, reason);
                if self.messages.is_closed() {
                    return;
                }
            }
            self.run_detour(&followers, &mut outage).await;
            tokio::time::sleep(outage.wait).await;
            outage.wait = (outage.wait * 2).min(MAX_BACKOFF);
        }
    }

    /// Keeps a session through one of these followers, for as long as the leader does not answer directly.
    async fn run_detour(&mut self, followers: &[&str], outage: &mut Outage) {
        let managers = Arc::clone(&self.managers);
        let is_due = self.status.borrow().is_unmanaged_for(detour::DELAY);
        let Some(leader) = managers.known().into_iter().next().filter(|_| is_due) else { return };
        let Some((follower, link)) = detour::find(&*managers, followers).await else { return };
        if outage.logged.insert(follower.to_owned(), Instant::now()).is_none() {
            tracing::warn!(leader, follower, "the leader does not answer; opening the session through a follower");
        }
        let began = Instant::now();
        let reason = tokio::select! {
            ended = self.run_once(&leader, link) => self.explain(ended),
            () = detour::until_needless(managers) => "the leader answers directly again".to_owned(),
        };
        self.note_end(outage, follower, began, reason);
    }

    /// Why an attempt has ended. A failure may change the node's standing.
    fn explain(&mut self, ended: Result<(), RpcError>) -> String {
        let Err(rpc_error) = ended else { return "the session ended".to_owned() };
        self.note_failure(&rpc_error);
        chain(&rpc_error)
    }

    fn note_end(&self, outage: &mut Outage, manager: &str, began: Instant, reason: String) {
        if self.leader.send_replace(None).is_some() {
            outage.logged.clear();
        }
        self.status.send_modify(|status| {
            status.standing.has_session = false;
            status.disconnected_at.get_or_insert_with(Instant::now);
            status.last_error.clone_from(&reason);
        });
        if began.elapsed() > MAX_BACKOFF {
            outage.wait = MIN_BACKOFF;
        }
        // While the leader refuses this node, the answers of its followers are no news.
        let is_due = !outage.logged.contains_key(&reason) && !self.messages.is_closed();
        if is_due && reason != outage.last_error && self.status.borrow().refusal.is_none() {
            tracing::info!(%manager, reason, "no session with the manager");
            outage.logged.insert(reason.clone(), began);
        }
        outage.last_error = reason;
    }

    fn note_failure(&mut self, rpc_error: &RpcError) {
        self.unknown_ca_failures += u32::from(rpc_error.is_unknown_ca());
        if rpc_error.is_node_removed_by_user() {
            set_field(&self.status, |status| &mut status.standing.removal, Some(Removal::ByUser));
        } else if rpc_error.is_node_removed() || self.unknown_ca_failures >= MAX_UNKNOWN_CA_FAILURES {
            set_field(&self.status, |status| &mut status.standing.removal, Some(Removal::Other));
        }
        let is_duplicate = rpc_error.code == Code::AlreadyExists;
        self.duplicate_refusals = self.duplicate_refusals.saturating_add(is_duplicate.into());
        if is_duplicate {
            set_field(&self.status, |status| &mut status.standing.is_duplicate, true);
        }
        if let Some(reason) = rpc_error.refusal().filter(|why| self.status.borrow().refusal.as_deref() != Some(why)) {
            tracing::warn!(reason, "the leader refuses this node");
            set_field(&self.status, |status| &mut status.refusal, Some(reason.to_owned()));
        }
    }

    /// A random sample of other nodes: all managers may have been replaced while this node was down.
    fn candidates(&self, known: &[String]) -> Vec<String> {
        let Some(port) = known.iter().find_map(|address| address.rsplit(':').next()?.parse().ok()) else {
            return Vec::new();
        };
        let others = Vec::from_iter(self.assignments.borrow().members.values().filter_map(|member| member.gossip));
        let others = others.into_iter().map(|at| std::net::SocketAddr::new(at.ip(), port).to_string());
        rand::seq::IteratorRandom::sample(
            others.filter(|address| !known.contains(address)),
            &mut rand::rng(),
            MAX_CANDIDATES,
        )
    }

    async fn run_once(&mut self, manager: &str, link: ManagerClient) -> Result<(), RpcError> {
        let (up, sent) = mpsc::channel(SEND_QUEUE);
        let is_duplicate = self.duplicate_refusals >= MAX_DUPLICATE_REFUSALS;
        let description = json(&Announcement { is_duplicate, ..self.announcement.borrow_and_update().clone() });
        let (session, version) = (self.name.clone(), self.version);
        let assignments = || self.assignments.borrow().clone();
        let digest = self.offer.get_or_insert_with(|| Offer::of(assignments())).digest.clone();
        let hello = Hello { description, session, version, digest, reads_zstd: true, source: None };
        // Cannot fail: the queue is empty.
        let _queued = up.try_send(AgentMessage::Hello(hello));
        let sent = futures_util::stream::unfold(sent, |mut sent| async move { Some((sent.recv().await?, sent)) });
        let mut down = link.session(sent, REGISTER_TIMEOUT).await?;
        let mut heartbeat = tokio::time::interval(Duration::from_secs(1));
        heartbeat.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        self.load.mark_unchanged();
        // Statuses sent in the previous session may be lost.
        let (mut reported, mut acknowledged) = (0, 0);
        let mut successor = std::pin::pin!(find_successor(Arc::clone(&self.managers), manager, None));

        self.report(&up, &mut reported).await;
        loop {
            tokio::select! {
                next = down.next() => match next {
                    None => return Ok(()),
                    Some(next) => {
                        if let Ok(ManagerMessage::Node(record)) = &next {
                            let record = serde_json::from_slice(record).ok();
                            successor.set(find_successor(Arc::clone(&self.managers), manager, record));
                        }
                        self.receive(next?, &link, &up, &mut heartbeat).await?;
                        // Send the statuses that did not fit into the previous report.
                        self.report(&up, &mut reported).await;
                    }
                },
                successor = &mut successor => {
                    let text = format!("following the recovery at {}", successor.address);
                    self.managers.learn(vec![successor]);
                    return Err(RpcError::new(Code::Unavailable, text));
                }
                _ = heartbeat.tick() => {
                    if !self.managers.has_advertise_addr() {
                        return Err(RpcError::new(Code::Unavailable, "this node has lost its advertised address"));
                    }
                    send(&up, AgentMessage::Heartbeat).await;
                }
                () = self.reporter.wait_for_pending() => self.report(&up, &mut reported).await,
                changed = self.applied.changed() => if changed.is_ok() {
                    self.acknowledge(&up, &mut acknowledged).await;
                },
                Ok(()) = self.proxies.changed() => self.acknowledge(&up, &mut acknowledged).await,
                Ok(()) = self.load.changed() => {
                    let report = json(&*self.load.borrow_and_update());
                    send(&up, AgentMessage::Load(report)).await;
                }
                changed = self.announcement.changed() => if changed.is_ok() {
                    let description = json(&*self.announcement.borrow_and_update());
                    send(&up, AgentMessage::Description(description)).await;
                },
            }
        }
    }

    /// Tells the leader the version by which this node chooses tasks for new clients, if that has risen.
    async fn acknowledge(&mut self, up: &mpsc::Sender<AgentMessage>, acknowledged: &mut u64) {
        let of_proxies = self.proxies.borrow_and_update().version();
        let version = of_proxies.min(*self.applied.borrow_and_update());
        // Each leader has its own versions: a version ahead of the session's belongs to the previous leader.
        if version > *acknowledged && version <= self.version {
            *acknowledged = version;
            send(up, AgentMessage::Applied(version)).await;
        }
    }

    async fn receive(
        &mut self,
        received: ManagerMessage,
        link: &ManagerClient,
        up: &mpsc::Sender<AgentMessage>,
        heartbeat: &mut tokio::time::Interval,
    ) -> Result<(), RpcError> {
        let message = match received {
            ManagerMessage::Welcome { session, heartbeat_ms, format } => {
                if session != self.name {
                    (self.name, self.version) = (session, 0);
                }
                *heartbeat = tokio::time::interval(Duration::from_millis(heartbeat_ms.max(100).into()));
                return match format {
                    Some(format) if format < OLDEST_PEER => Err(older_leader()),
                    // The leader's first assignments tell whether it is of 0.4. A session that is resumed has passed that test.
                    None if self.version == 0 => Ok(()),
                    Some(_) | None => {
                        self.follow(link);
                        Ok(())
                    }
                };
            }
            ManagerMessage::Assignments { version, since, body } => {
                let (mut batch, unread) = Batch::read(&body)
                    .map_err(|error| RpcError::new(Code::Internal, format!("assignments: {error}")))?;
                if self.leader.borrow().is_none() {
                    // No leader before 0.4 answers a digest.
                    if batch.differing.is_none() {
                        return Err(older_leader());
                    }
                    self.follow(link);
                }
                if let Some((offer, differing)) = self.offer.take().zip(batch.differing.take()) {
                    batch.set.extend(offer.kept(&differing));
                }
                for UnknownItem { key, error } in &unread {
                    tracing::warn!(item = ?key, %error, "skipping an assignment from a newer manager that this version cannot decode");
                }
                if since == 0 && self.messages.send(SessionMessage::Reset).await.is_err() {
                    return Ok(());
                }
                // A session cannot resume from a partly received set.
                if since == 0 {
                    self.version = 0;
                }
                if !batch.more {
                    self.version = version;
                }
                SessionMessage::Change(version, batch, unread.into_iter().filter_map(|unread| unread.key).collect())
            }
            ManagerMessage::Managers(managers) => {
                if self.leader.borrow().is_some() {
                    self.managers.learn(managers);
                } else {
                    self.managers.add_candidates(managers);
                }
                return Ok(());
            }
            ManagerMessage::StatusesTaken(number) => {
                self.reporter.acknowledge(number);
                return Ok(());
            }
            ManagerMessage::InventoryRequest => return self.send_inventory(up).await,
            ManagerMessage::NetworkKeys(body) => SessionMessage::Keys(body),
            ManagerMessage::Node(body) => SessionMessage::NodeRecord(body),
            ManagerMessage::Renew { roots, now } => SessionMessage::Renew(roots, now),
            ManagerMessage::Unknown => {
                tracing::info!("skipping an unknown message from a newer manager");
                return Ok(());
            }
            ManagerMessage::Invitation { relay, request } => SessionMessage::Invitation(relay, request, link.clone()),
        };
        // A send error means that the agent is shutting down.
        let _gone = self.messages.send(message).await;
        Ok(())
    }

    /// Takes the manager of this session as the node's leader.
    fn follow(&mut self, link: &ManagerClient) {
        self.leader.send_replace(Some(Arc::new(link.clone())));
        let standing = Standing { has_session: true, ..Standing::default() };
        self.status.send_replace(SessionStatus { standing, connected_at: Some(Instant::now()), ..Default::default() });
        (self.unknown_ca_failures, self.duplicate_refusals) = (0, 0);
    }

    async fn send_inventory(&self, up: &mpsc::Sender<AgentMessage>) -> Result<(), RpcError> {
        let all = if let Some(runtime) = &self.runtime { runtime.list().await } else { Ok(Vec::new()) };
        let all = all.map_err(|error| RpcError::new(Code::Internal, chain(&error)))?;
        let running = all.iter().filter(|container| matches!(container.state, State::Running { .. }));
        let running = running.filter_map(|container| container.task);
        let assignments = self.assignments.borrow().clone();
        let inventory = inventory::of(&assignments, running.collect());
        send(up, AgentMessage::Inventory(json(&inventory))).await;
        Ok(())
    }

    async fn report(&self, up: &mpsc::Sender<AgentMessage>, reported: &mut u64) {
        while let Some((batch, report)) = self.reporter.report(MAX_STATUSES) {
            if batch <= *reported {
                return;
            }
            *reported = batch;
            send(up, AgentMessage::Statuses { batch, body: json(&report) }).await;
        }
    }
}

/// Waits until the recovered swarm admits a worker that the `current` manager's side has drained for it. The worker would have gone there
/// by itself, had it not reached the former managers first.
async fn find_successor(managers: Arc<dyn Managers>, current: &str, record: Option<NodeRecord>) -> ManagerAddr {
    let address =
        record.filter(|record| record.role == Role::Worker).and_then(|record| Some(record.replaced_by?.to_string()));
    let Some(address) = address.filter(|address| address != current) else { return std::future::pending().await };
    loop {
        tokio::time::sleep(SUCCESSOR_INTERVAL).await;
        if managers.known().contains(&address)
            && let Ok(link) = managers.link(&address)
            && let Ok(checked) = link.check(REGISTER_TIMEOUT).await
            && checked.serving
        {
            return ManagerAddr { node: checked.node, address, leader: true };
        }
    }
}

/// The node reports this like a refusal by the leader, because it lasts until the user has acted.
fn older_leader() -> RpcError {
    RpcError::refused(&format!("the leader runs a meshd older than 0.4, and this node a later one: {UPGRADE_STEP}"))
}

/// Ignores errors: the receiving side detects a closed session.
async fn send(up: &mpsc::Sender<AgentMessage>, what: AgentMessage) {
    let _ended = up.send(what).await;
}

fn json(value: &impl serde::Serialize) -> Bytes {
    serde_json::to_vec(value).unwrap_or_default().into()
}

#[cfg(test)]
mod tests {
    use mesh_model::clock::Clock;
    use mesh_model::format::FORMAT;

    use super::*;

    /// The test hands the session its messages, so nothing is dialled.
    struct NoManagers;

    impl Managers for NoManagers {
        fn known(&self) -> Vec<String> {
            Vec::new()
        }

        fn learn(&self, _: Vec<ManagerAddr>) {}

        fn add_candidates(&self, _: Vec<ManagerAddr>) {}

        fn has_advertise_addr(&self) -> bool {
            true
        }

        fn link(&self, address: &str) -> Result<ManagerClient, RpcError> {
            ManagerClient::insecure(&mesh_cluster::rpc::tcp(), address, &Clock::new(|| jiff::Timestamp::UNIX_EPOCH))
        }

        fn dedicated_link(&self, address: &str) -> Result<ManagerClient, RpcError> {
            self.link(address)
        }
    }

    #[tokio::test]
    async fn a_node_takes_no_assignments_from_a_leader_that_is_older_than_the_previous_release() {
        assert!(!Offer::of(Assignments::default()).digest.is_empty(), "a new node asks too");
        for (what, format, differing, is_followed) in [
            ("0.3", None, None, false),
            ("0.4", None, Some(vec![0]), true),
            ("a format below the oldest", Some(OLDEST_PEER - 1), Some(vec![0]), false),
            ("this version", Some(FORMAT), None, true),
        ] {
            let ((messages, received), (up, _sent)) = (mpsc::channel(2), mpsc::channel(1));
            let (mut session, link) =
                (Session::new(Arc::new(NoManagers), messages), NoManagers.link("192.0.2.1:2377").unwrap());
            let mut heartbeat = tokio::time::interval(Duration::from_secs(1));
            let welcome = ManagerMessage::Welcome { session: "s".to_owned(), heartbeat_ms: 1000, format };
            let body = json(&Batch { differing, ..Batch::default() });
            let opened = async {
                session.receive(welcome, &link, &up, &mut heartbeat).await?;
                session
                    .receive(ManagerMessage::Assignments { version: 1, since: 0, body }, &link, &up, &mut heartbeat)
                    .await
            };
            let ended = opened.await;
            session.explain(ended);
            assert_eq!((session.leader.borrow().is_some(), !received.is_empty()), (is_followed, is_followed), "{what}");
            assert_eq!(
                session.status.borrow().refusal.as_ref().is_some_and(|why| why.ends_with(UPGRADE_STEP)),
                !is_followed,
                "{what}"
            );
        }
    }
}
