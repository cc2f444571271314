//! Decides when each session gets its next update. It does no I/O and reads no clock.
//!
//! A session requests an update once it has sent the previous one, so a node that does not read holds up no other. A round answers all
//! requests. Nodes are then at the same version, and [share](super::updates) their changes. Rounds pause for a time that grows with
//! the swarm, so that a burst of changes shares a message. No change waits longer than one pause for its round.
//!
//! A few nodes are answered between two rounds: one whose tasks must stop or start, and one that has just missed a round. A new task
//! always waits, because its peers must learn its address when its node does.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use mesh_model::id::NodeId;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::feed::Feed;
use super::updates::{Reader, Update};

/// The pause between two rounds, for each node of the swarm.
pub(super) const PAUSE_PER_NODE: Duration = Duration::from_micros(200);
/// The timer would round a shorter pause up, so it is skipped.
const MIN_PAUSE: Duration = Duration::from_millis(2);
/// The updates between two rounds. Each is encoded for one node; further nodes wait for the round.
pub(super) const MAX_EARLY_UPDATES: usize = 32;

/// A session's request for its next update.
pub(super) struct Request {
    pub(super) reader: Reader,
    pub(super) reply: oneshot::Sender<Update>,
}

/// The requests of all sessions, of which each has at most one.
#[derive(Default)]
pub(super) struct Rounds {
    /// By node and number of the session.
    waiting: BTreeMap<(NodeId, u64), Request>,
    /// The nodes whose requests are new since the last plan.
    arrived: BTreeSet<NodeId>,
    /// No waiting request is of an earlier version.
    lowest: Option<u64>,
    /// The requests to answer now.
    ready: VecDeque<Request>,
    /// The version of the last round.
    version: u64,
    /// The updates since the last round.
    early_updates: usize,
    begun_at: Option<Instant>,
    drained_at: Option<Instant>,
    /// Since when a request has lacked a change.
    behind_since: Option<Instant>,
}

impl Rounds {
    pub(super) fn request(&mut self, session: u64, request: Request) {
        let Reader { node, since, .. } = request.reader;
        self.lowest = Some(self.lowest.map_or(since, |lowest| lowest.min(since)));
        self.arrived.insert(node);
        self.waiting.insert((node, session), request);
    }

    pub(super) fn cancel(&mut self, node: NodeId, session: u64) {
        self.waiting.remove(&(node, session));
    }

    /// Notes the end of a drain. In an update a stop, a start and the next drain follow, which should share a round.
    pub(super) fn note_drained(&mut self, now: Instant) {
        self.drained_at = Some(now);
    }

    /// Chooses the requests to answer now, and returns when the next round is due. `touched` are the nodes whose tasks have changed since
    /// the last call.
    pub(super) fn plan(
        &mut self,
        feed: &Feed,
        mut touched: BTreeSet<NodeId>,
        nodes: usize,
        now: Instant,
    ) -> Option<Instant> {
        touched.append(&mut self.arrived);
        self.lowest.filter(|lowest| *lowest < feed.version)?;
        let pause = PAUSE_PER_NODE * nodes as u32;
        let rested = self.begun_at.map(|at| at + pause).max(self.drained_at.map(|at| at + pause / 2));
        let due = rested.unwrap_or(now).min(*self.behind_since.get_or_insert(now) + pause);
        if due <= now + MIN_PAUSE {
            self.begin_round(feed.version, now);
            return None;
        }
        for node in touched {
            self.answer_early(feed, node);
        }
        Some(due)
    }

    /// The next request to answer.
    pub(super) fn take_ready(&mut self) -> Option<Request> {
        self.ready.pop_front()
    }

    fn begin_round(&mut self, version: u64, now: Instant) {
        let before = self.ready.len();
        let behind = self.waiting.extract_if(.., |_, request| request.reader.since < version);
        self.ready.extend(behind.map(|(_, request)| request));
        (self.lowest, self.behind_since) = (self.waiting.values().map(|request| request.reader.since).min(), None);
        // All that were behind may have been answered early.
        if self.ready.len() > before {
            (self.version, self.early_updates, self.begun_at) = (version, 0, Some(now));
        }
    }

    fn answer_early(&mut self, feed: &Feed, node: NodeId) {
        let is_urgent = |since| since < self.version || feed.has_only_progress(node, since);
        let urgent =
            self.waiting.extract_if((node, 0)..=(node, u64::MAX), |_, request| is_urgent(request.reader.since));
        for (_, request) in urgent.take(MAX_EARLY_UPDATES - self.early_updates) {
            self.early_updates += 1;
            self.ready.push_back(request);
        }
    }
}
