//! The link to the managers: one session at a time, with the leader, for as long as the node lives.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use tokio::sync::{mpsc, watch};

use super::payloads::Leader;
use super::reporter::Outbox;
use super::snapshot::Shown;
use crate::cluster::rpc::{Code, Downward, Hello, Link, Reach, Refusal, Upward};
use crate::model::assignment::{Announcement, Batch, ItemKey, Unread};
use crate::report::chain;

/// So many statuses go in one report.
const REPORT: usize = 1000;
/// Between attempts, at first and at most.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
/// A node that managers took so often for a stranger, with no session in between, is none of the swarm's. While a root changes,
/// a manager may for a moment not know what another has signed.
const STRANGE: u32 = 10;
/// A manager is given so long to take a session.
const TAKE: Duration = Duration::from_secs(3);
/// So much waits to go up.
const UPWARD_QUEUE: usize = 64;

/// Finds ways to managers.
pub trait Managers: Send + Sync {
    /// Where managers are (host and port), the likeliest leader first.
    fn known(&self) -> Vec<String>;

    /// These are the managers now: the leader says so.
    fn learn(&self, managers: Vec<Reach>);

    /// There are these too, says a manager that does not lead, and may be behind.
    fn hear_of(&self, managers: Vec<Reach>);

    /// Whether this machine still has the address at which others look for the node.
    fn is_in_place(&self) -> bool;

    /// The connection to the manager at an address.
    ///
    /// # Errors
    ///
    /// If it cannot be made.
    fn link(&self, address: &str) -> Result<Link, Refusal>;
}

/// Nodes that are asked in one round beside the managers that are known: each may keep those waiting.
const GUESSES: usize = 2;

/// What the session tells the rest of the agent.
#[derive(Debug)]
pub(super) enum Told {
    /// Forget the picture: a complete one follows.
    Anew,
    /// A change of the picture that leads to this version, and items that stay as they are: they cannot be read.
    Change(u64, Batch, Vec<ItemKey>),
    /// What the managers hold of the node itself (JSON).
    Own(Bytes),
    /// Keys that nodes share (JSON).
    Keys(Bytes),
    /// Roots to trust (PEM), and whether to renew at once.
    Renew(Bytes, bool),
    /// A manager would like a stream.
    Invitation(u64, Bytes, Link),
}

/// Keeps a session until the agent is dropped.
#[derive(Clone)]
pub(super) struct Session {
    pub(super) managers: Arc<dyn Managers>,
    pub(super) announcement: watch::Receiver<Announcement>,
    pub(super) outbox: Outbox,
    /// The version in force on this node.
    pub(super) applied: watch::Receiver<u64>,
    pub(super) told: mpsc::Sender<Told>,
    /// The manager of the session, while there is one.
    pub(super) leader: watch::Sender<Leader>,
    pub(super) shown: Shown,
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
            let managers = if self.managers.is_in_place() { self.managers.known() } else { Vec::new() };
            let guesses = if self.shown.cut_off().is_some() { self.guesses(&managers) } else { Vec::new() };
            for manager in managers.iter().chain(&guesses) {
                let began = tokio::time::Instant::now();
                let refusal = match self.once(manager).await {
                    Ok(()) => "the session ended".to_owned(),
                    Err(_) if !self.managers.known().contains(manager) && guesses.contains(manager) => said.clone(),
                    Err(refusal) => {
                        self.strange += u32::from(refusal.is_of_a_stranger());
                        if refusal.is_of_removed() || self.strange >= STRANGE {
                            self.shown.put_removed(true);
                        }
                        chain(&refusal)
                    }
                };
                self.leader.send_replace(None);
                self.shown.lose_session();
                if self.told.is_closed() {
                    return;
                }
                if began.elapsed() > BACKOFF.1 {
                    wait = BACKOFF.0;
                }
                // Said once per distinct reason.
                if refusal != said {
                    tracing::info!(%manager, reason = refusal, "no session with the manager");
                    said = refusal;
                }
            }
            tokio::time::sleep(wait).await;
            wait = (wait * 2).min(BACKOFF.1);
        }
    }

    /// Some other nodes: all managers may have been replaced while this one was away.
    fn guesses(&self, known: &[String]) -> Vec<String> {
        let Some(port) = known.iter().find_map(|address| address.rsplit(':').next()?.parse().ok()) else {
            return Vec::new();
        };
        let others = self.shown.members().into_iter().filter_map(|member| member.gossip);
        let others = others.map(|at| std::net::SocketAddr::new(at.ip(), port).to_string());
        rand::seq::IteratorRandom::sample(others.filter(|address| !known.contains(address)), &mut rand::rng(), GUESSES)
    }

    async fn once(&mut self, manager: &str) -> Result<(), Refusal> {
        let link = self.managers.link(manager)?;
        let (up, sent) = mpsc::channel(UPWARD_QUEUE);
        let description = json(&*self.announcement.borrow_and_update());
        let (session, version) = (self.name.clone(), self.version);
        let hello = Hello { description, session, version, fetches_payloads: true };
        // There is room: nothing has been sent yet.
        let _queued = up.try_send(Upward::Hello(hello));
        let sent = futures_util::stream::unfold(sent, |mut sent| async move { Some((sent.recv().await?, sent)) });
        let mut down = link.session(sent, TAKE).await?;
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
                        self.hear(next?, &link, &mut heartbeat).await?;
                        // What did not fit into the report before.
                        self.report(&up, &mut reported).await;
                    }
                },
                _ = heartbeat.tick() => {
                    if !self.managers.is_in_place() {
                        return Err(Refusal::new(Code::Unavailable, "others look for this node at an address that it has lost"));
                    }
                    send(&up, Upward::Heartbeat).await;
                }
                () = self.outbox.news() => self.report(&up, &mut reported).await,
                changed = self.applied.changed() => if changed.is_ok() {
                    let version = *self.applied.borrow_and_update();
                    // Versions are counted anew by another leader: one that is ahead is of the one before.
                    if version > said && version <= self.version {
                        said = version;
                        send(&up, Upward::Applied(version)).await;
                    }
                },
                changed = self.announcement.changed() => if changed.is_ok() {
                    let description = json(&*self.announcement.borrow_and_update());
                    send(&up, Upward::Description(description)).await;
                },
            }
        }
    }

    async fn hear(
        &mut self,
        said: Downward,
        link: &Link,
        heartbeat: &mut tokio::time::Interval,
    ) -> Result<(), Refusal> {
        let told = match said {
            Downward::Welcome { session, heartbeat_ms } => {
                if session != self.name {
                    (self.name, self.version) = (session, 0);
                }
                *heartbeat = tokio::time::interval(Duration::from_millis(heartbeat_ms.max(100).into()));
                self.leader.send_replace(Some(Arc::new(link.clone())));
                self.shown.put_removed(false);
                self.shown.gain_session();
                self.strange = 0;
                return Ok(());
            }
            Downward::Assignments { version, since, body } => {
                let (batch, unread) = Batch::read(&body)
                    .map_err(|error| Refusal::new(Code::Internal, format!("assignments: {error}")))?;
                for Unread { key, error } in &unread {
                    tracing::warn!(item = ?key, %error, "passed over: a newer manager says what this version cannot read");
                }
                if since == 0 && self.told.send(Told::Anew).await.is_err() {
                    return Ok(());
                }
                // A complete picture that breaks off halfway is no base for changes.
                if since == 0 {
                    self.version = 0;
                }
                if !batch.more {
                    self.version = version;
                }
                Told::Change(version, batch, unread.into_iter().filter_map(|unread| unread.key).collect())
            }
            Downward::Managers(managers) => {
                if self.leader.borrow().is_some() {
                    self.managers.learn(managers);
                } else {
                    self.managers.hear_of(managers);
                }
                return Ok(());
            }
            Downward::StatusesTaken(number) => {
                self.outbox.taken(number);
                return Ok(());
            }
            Downward::NetworkKeys(body) => Told::Keys(body),
            Downward::Node(body) => Told::Own(body),
            Downward::Renew { roots, now } => Told::Renew(roots, now),
            Downward::Unknown => {
                tracing::info!("passed over: a newer manager says what this version does not know");
                return Ok(());
            }
            Downward::Invitation { relay, request } => Told::Invitation(relay, request, link.clone()),
        };
        // The agent is gone: this future is dropped next.
        let _gone = self.told.send(told).await;
        Ok(())
    }

    async fn report(&self, up: &mpsc::Sender<Upward>, reported: &mut u64) {
        while let Some((batch, report)) = self.outbox.report(REPORT) {
            if batch <= *reported {
                return;
            }
            *reported = batch;
            send(up, Upward::Statuses { batch, body: json(&report) }).await;
        }
    }
}

/// A session that ends is noticed by what comes down.
async fn send(up: &mpsc::Sender<Upward>, what: Upward) {
    let _ended = up.send(what).await;
}

fn json(value: &impl serde::Serialize) -> Bytes {
    serde_json::to_vec(value).unwrap_or_default().into()
}
