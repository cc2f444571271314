//! Feeds `liveness` while this manager leads, and stores its verdicts.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use mesh_base::report::chain;
use mesh_model::id::NodeId;
use mesh_model::node::{Availability, Node};
use mesh_model::silence::{Ladder, Stage};
use mesh_store::{Error, Key};
use tokio::sync::watch;
use tokio::time::Instant;

use super::liveness::{Gossip, Liveness, RECONNECT_TIMEOUT, Signs, Verdict};
use super::{Dispatcher, Inner, period};
use crate::orchestrator::later;

/// Interval between looks at the nodes.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A timer this late means that the manager was stalled and could not receive heartbeats.
const STALL_THRESHOLD: Duration = Duration::from_millis(500);
/// A slower quorum read suggests that this manager was partitioned.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The stored end of a brake may be this far off.
const BRAKE_TOLERANCE: Duration = Duration::from_secs(2);

/// The nodes that gossip knows.
pub type Presence = BTreeMap<NodeId, Gossip>;

impl Dispatcher {
    /// Updates node states while this manager is leader.
    ///
    /// # Errors
    ///
    /// If leadership is lost.
    pub async fn supervise(&self, term: u64, presence: watch::Receiver<Presence>) -> Result<(), Error> {
        let (mut liveness, mut since) = (Liveness::default(), Instant::now());
        loop {
            let slept = Instant::now();
            tokio::time::sleep(POLL_INTERVAL).await;
            let late = slept.elapsed().saturating_sub(POLL_INTERVAL);
            if late > STALL_THRESHOLD {
                self.inner.extend_deadline(late);
                // Nodes could not register during the stall either.
                since += late;
            }
            if self.inner.leading.borrow().is_none() {
                // Sessions are being refused, so silence means nothing.
                since = Instant::now() + RECONNECT_TIMEOUT;
                continue;
            }
            let now = self.inner.clock.now();
            let changes = self.inner.changes(&mut liveness, since, &presence.borrow(), now);
            if changes.is_empty() {
                continue;
            }
            // A partitioned leader gets no heartbeats. Confirm the quorum first, or the write would commit after the
            // partition heals and reschedule healthy tasks.
            let asked = Instant::now();
            let gives_up = changes.iter().any(|(_, verdict)| verdict.stage > Stage::Absent || verdict.brake.is_some());
            if gives_up && (self.inner.store.fresh_view().await.is_err() || asked.elapsed() > RESPONSE_TIMEOUT) {
                tracing::info!("other managers are slow or unreachable; suspending heartbeat timeouts");
                since = Instant::now() + RECONNECT_TIMEOUT;
                self.inner.release_leader();
                continue;
            }
            let written = self.inner.store.batch(Some(term), &changes, |tx, (node, verdict)| {
                if tx.nodes().get(*node).is_none() {
                    return Ok(());
                }
                tx.modify::<Node>(*node, |node| {
                    node.status.enter(verdict.stage, now);
                    verdict.reason.clone_into(&mut node.status.message);
                    node.status.brake_until = verdict.brake.map(|left| later(now, left));
                    tracing::info!(node = %node.id, state = ?node.status.state, stage = ?verdict.stage, message = verdict.reason, "node");
                })
            });
            match written.await {
                Err((_, error @ Error::Rejected(mesh_store::Rejection::TermEnded { .. }))) => return Err(error),
                Err((_, error)) => tracing::warn!(error = chain(&error), "failed to update node states"),
                Ok(()) => {}
            }
        }
    }
}

impl Inner {
    /// The verdicts that differ from the store. Silence counts from `since` at the earliest.
    fn changes(
        &self,
        liveness: &mut Liveness,
        since: Instant,
        presence: &Presence,
        now: Timestamp,
    ) -> Vec<(NodeId, Verdict)> {
        let (view, mut sessions) = (self.store.view(), self.sessions());
        sessions.refresh(&view);
        let signs = Vec::from_iter(view.nodes().iter().map(|node| {
            let live = sessions.of.get(&node.id);
            let tasks = || view.tasks().by_key(Key::Node(node.id));
            Signs {
                is_draining: node.availability() == Availability::Drain
                    && tasks().any(|task| task.service_id.is_some() && task.status.state.is_on_node()),
                node: node.id,
                stage: node.status.stage(),
                leads: node.manager.as_ref().is_some_and(|manager| manager.leader),
                is_connected: live.is_some_and(|live| live.connected),
                heard_at: live.map(|live| live.last_seen).filter(|last_seen| *last_seen >= since),
                known_at: sessions.known.get(&node.id).copied().unwrap_or(since).max(since),
                gossip: presence.get(&node.id).copied(),
            }
        }));
        let verdicts = liveness.judge(&Ladder::of(period(&view)), &signs, Instant::now());
        let changes = view.nodes().iter().zip(verdicts).filter_map(|(node, verdict)| {
            let cleared = Verdict { stage: node.status.stage(), reason: "", brake: None };
            let verdict = verdict.filter(|verdict| is_news(node, verdict, now));
            Some((node.id, verdict.or_else(|| sessions.has_lost_duplicate(node).then_some(cleared))?))
        });
        changes.collect()
    }

    /// Closes the session of the local agent, so that it looks for a newer leader.
    fn release_leader(&self) {
        if let Some(node) = self.leader_node() {
            self.sessions().of.remove(&node);
        }
    }

    /// Extends all heartbeat deadlines by the time that this manager was stalled.
    fn extend_deadline(&self, late: Duration) {
        let now = Instant::now();
        self.sessions().of.values_mut().for_each(|live| live.last_seen = (live.last_seen + late).min(now));
    }
}

fn is_news(node: &Node, verdict: &Verdict, now: Timestamp) -> bool {
    let has_moved = match (node.status.brake_until, verdict.brake) {
        (Some(stored), Some(left)) => stored.duration_since(later(now, left)).unsigned_abs() > BRAKE_TOLERANCE,
        (stored, left) => stored.is_some() != left.is_some(),
    };
    verdict.stage != node.status.stage() || has_moved
}
