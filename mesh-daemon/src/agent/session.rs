//! The link to the managers: one session at a time, with the leader, for as long as the node lives.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use tokio::sync::{mpsc, watch};

use super::payloads::Leader;
use super::reporter::StatusReporter;
use super::snapshot::AgentSnapshot;
use crate::cluster::rpc::{AgentMessage, Code, Hello, ManagerAddr, ManagerClient, ManagerMessage, RpcError};
use crate::model::assignment::{Announcement, Batch, ItemKey, UnknownItem};
use crate::report::chain;

/// So many statuses go in one report.
const MAX_STATUSES: usize = 1000;
/// Between attempts, at first and at most.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
/// A node that managers took so often for a stranger, with no session in between, is none of the swarm's. While a root changes,
/// a manager may for a moment not know what another has signed.
const MAX_UNKNOWN_CA_FAILURES: u32 = 10;
/// A manager is given so long to take a session.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(3);
/// So much waits to go up.
const SEND_QUEUE: usize = 64;

/// Finds ways to managers.
pub trait Managers: Send + Sync {
    /// Where managers are (host and port), the likeliest leader first.
    fn known(&self) -> Vec<String>;

    /// These are the managers now: the leader says so.
    fn learn(&self, managers: Vec<ManagerAddr>);

    /// There are these too, says a manager that does not lead, and may be behind.
    fn add_candidates(&self, managers: Vec<ManagerAddr>);

    /// Whether this machine still has the address at which others look for the node.
    fn has_advertise_addr(&self) -> bool;

    /// The connection to the manager at an address.
    ///
    /// # Errors
    ///
    /// If it cannot be made.
    fn link(&self, address: &str) -> Result<ManagerClient, RpcError>;
}

/// Nodes that are asked in one round beside the managers that are known: each may keep those waiting.
const MAX_CANDIDATES: usize = 2;

/// What the session tells the rest of the agent.
#[derive(Debug)]
pub(super) enum SessionMessage {
    /// Forget the picture: a complete one follows.
    Reset,
    /// A change of the picture that leads to this version, and items that stay as they are: they cannot be read.
    Change(u64, Batch, Vec<ItemKey>),
    /// What the managers hold of the node itself (JSON).
    Own(Bytes),
    /// Keys that nodes share (JSON).
    Keys(Bytes),
    /// Roots to trust (PEM), and whether to renew at once.
    Renew(Bytes, bool),
    /// A manager would like a stream.
    Invitation(u64, Bytes, ManagerClient),
}

/// Keeps a session until the agent is dropped.
#[derive(Clone)]
pub(super) struct Session {
    pub(super) managers: Arc<dyn Managers>,
    pub(super) announcement: watch::Receiver<Announcement>,
    pub(super) reporter: StatusReporter,
    /// The version in force on this node.
    pub(super) applied: watch::Receiver<u64>,
    pub(super) told: mpsc::Sender<SessionMessage>,
    /// The manager of the session, while there is one.
    pub(super) leader: watch::Sender<Leader>,
    pub(super) snapshot: AgentSnapshot,
    /// How often managers took this node for a stranger since its last session.
    pub(super) strange: u32,
    /// The session to go on from.
    pub(super) name: String,
    pub(super) version: u64,
}

impl Session {
    /// Tries manager after manager, for ever.
    pub(super) async fn run(mut self) {
        let mut wait = BACKOFF.0;
        let mut said = String::new();
        loop {
            // Managers would give it tasks that nobody reaches.
            let managers = if self.managers.has_advertise_addr() { self.managers.known() } else { Vec::new() };
            let guesses =
                if self.snapshot.disconnected_warning().is_some() { self.candidates(&managers) } else { Vec::new() };
            for manager in managers.iter().chain(&guesses) {
                let began = tokio::time::Instant::now();
                let rpc_error = match self.run_once(manager).await {
                    Ok(()) => "the session ended".to_owned(),
                    Err(_) if !self.managers.known().contains(manager) && guesses.contains(manager) => said.clone(),
                    Err(rpc_error) => {
                        self.strange += u32::from(rpc_error.is_unknown_ca());
                        if rpc_error.is_node_removed() || self.strange >= MAX_UNKNOWN_CA_FAILURES {
                            self.snapshot.put_removed(true);
                        }
                        chain(&rpc_error)
                    }
                };
                self.leader.send_replace(None);
                self.snapshot.lose_session();
                if self.told.is_closed() {
                    return;
                }
                if began.elapsed() > BACKOFF.1 {
                    wait = BACKOFF.0;
                }
                // Said once per distinct reason.
                if rpc_error != said {
                    tracing::info!(%manager, reason = rpc_error, "no session with the manager");
                    said = rpc_error;
                }
            }
            tokio::time::sleep(wait).await;
            wait = (wait * 2).min(BACKOFF.1);
        }
    }

    /// Some other nodes: all managers may have been replaced while this one was away.
    fn candidates(&self, known: &[String]) -> Vec<String> {
        let Some(port) = known.iter().find_map(|address| address.rsplit(':').next()?.parse().ok()) else {
            return Vec::new();
        };
        let others = self.snapshot.members().into_iter().filter_map(|member| member.gossip);
        let others = others.map(|at| std::net::SocketAddr::new(at.ip(), port).to_string());
        rand::seq::IteratorRandom::sample(
            others.filter(|address| !known.contains(address)),
            &mut rand::rng(),
            MAX_CANDIDATES,
        )
    }

    async fn run_once(&mut self, manager: &str) -> Result<(), RpcError> {
        let link = self.managers.link(manager)?;
        let (up, sent) = mpsc::channel(SEND_QUEUE);
        let description = json(&*self.announcement.borrow_and_update());
        let (session, version) = (self.name.clone(), self.version);
        let hello = Hello { description, session, version, fetches_payloads: true };
        // There is room: nothing has been sent yet.
        let _queued = up.try_send(AgentMessage::Hello(hello));
        let sent = futures_util::stream::unfold(sent, |mut sent| async move { Some((sent.recv().await?, sent)) });
        let mut down = link.session(sent, REGISTER_TIMEOUT).await?;
        let mut heartbeat = tokio::time::interval(Duration::from_secs(1));
        heartbeat.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // What was sent before may be lost.
        let (mut reported, mut said) = (0, 0);
        self.report(&up, &mut reported).await;
        loop {
            tokio::select! {
                next = down.next() => match next {
                    None => return Ok(()),
                    Some(next) => {
                        self.receive(next?, &link, &mut heartbeat).await?;
                        // What did not fit into the report before.
                        self.report(&up, &mut reported).await;
                    }
                },
                _ = heartbeat.tick() => {
                    if !self.managers.has_advertise_addr() {
                        return Err(RpcError::new(Code::Unavailable, "others look for this node at an address that it has lost"));
                    }
                    send(&up, AgentMessage::Heartbeat).await;
                }
                () = self.reporter.wait_for_pending() => self.report(&up, &mut reported).await,
                changed = self.applied.changed() => if changed.is_ok() {
                    let version = *self.applied.borrow_and_update();
                    // Versions are counted anew by another leader: one that is ahead is of the one before.
                    if version > said && version <= self.version {
                        said = version;
                        send(&up, AgentMessage::Applied(version)).await;
                    }
                },
                changed = self.announcement.changed() => if changed.is_ok() {
                    let description = json(&*self.announcement.borrow_and_update());
                    send(&up, AgentMessage::Description(description)).await;
                },
            }
        }
    }

    async fn receive(
        &mut self,
        said: ManagerMessage,
        link: &ManagerClient,
        heartbeat: &mut tokio::time::Interval,
    ) -> Result<(), RpcError> {
        let told = match said {
            ManagerMessage::Welcome { session, heartbeat_ms } => {
                if session != self.name {
                    (self.name, self.version) = (session, 0);
                }
                *heartbeat = tokio::time::interval(Duration::from_millis(heartbeat_ms.max(100).into()));
                self.leader.send_replace(Some(Arc::new(link.clone())));
                self.snapshot.put_removed(false);
                self.snapshot.gain_session();
                self.strange = 0;
                return Ok(());
            }
            ManagerMessage::Assignments { version, since, body } => {
                let (batch, unread) = Batch::read(&body)
                    .map_err(|error| RpcError::new(Code::Internal, format!("assignments: {error}")))?;
                for UnknownItem { key, error } in &unread {
                    tracing::warn!(item = ?key, %error, "passed over: a newer manager says what this version cannot read");
                }
                if since == 0 && self.told.send(SessionMessage::Reset).await.is_err() {
                    return Ok(());
                }
                // A complete picture that breaks off halfway is no base for changes.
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
            ManagerMessage::NetworkKeys(body) => SessionMessage::Keys(body),
            ManagerMessage::Node(body) => SessionMessage::Own(body),
            ManagerMessage::Renew { roots, now } => SessionMessage::Renew(roots, now),
            ManagerMessage::Unknown => {
                tracing::info!("passed over: a newer manager says what this version does not know");
                return Ok(());
            }
            ManagerMessage::Invitation { relay, request } => SessionMessage::Invitation(relay, request, link.clone()),
        };
        // The agent is gone: this future is dropped next.
        let _gone = self.told.send(told).await;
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

/// A session that ends is noticed by what comes down.
async fn send(up: &mpsc::Sender<AgentMessage>, what: AgentMessage) {
    let _ended = up.send(what).await;
}

fn json(value: &impl serde::Serialize) -> Bytes {
    serde_json::to_vec(value).unwrap_or_default().into()
}
