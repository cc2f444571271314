//! Moves silent nodes along the [ladder](mesh_model::silence), by their sessions and by gossip. It does no I/O and reads no clock.
//!
//! If several nodes fall silent together, the network is the likelier cause. A brake then holds the steps back:
//!
//! | Silent nodes | Effect |
//! |---|---|
//! | two or more | no replica is replaced early |
//! | also most of the swarm | `Down` waits as long as volumes otherwise do, and volumes wait that long again |
//!
//! When the brake is released, the nodes that are still silent get their times anew: they are probably about to return too.

use std::collections::HashMap;
use std::time::Duration;

use mesh_model::id::NodeId;
use mesh_model::silence::{Ladder, RECENT_HEARTBEAT, Stage};
use tokio::time::Instant;

/// The default restart grace period (`--restart-grace`).
const RESTART_GRACE: Duration = Duration::from_secs(60);
/// The time that a node has for its session once gossip hears it again, or once this leader can be reached again.
pub(super) const RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);

const AWAY: &str = "its daemon is stopped; its tasks keep running";
const BRAKED: &str = "several nodes fell silent together, so the network is suspected; its tasks stay";
const UNREACHABLE: &str = "its host does not answer; only stateless replicas are replaced";
const DEAD: &str = "gossip reports the node dead";
const LEADER_UNREACHED: &str = "no node reaches the leader: is its port (2377/tcp) open?";

/// What gossip says of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Gossip {
    /// Its daemon answers.
    Alive,
    /// Its daemon is restarting.
    Away,
    /// Its host does not answer.
    Silent,
    /// It has left, its host refuses the gossip port, or its restart grace is over.
    Ended,
}

/// What the leader knows of one node.
#[derive(Debug, Clone, Copy)]
pub(super) struct Signs {
    pub(super) node: NodeId,
    pub(super) stage: Stage,
    pub(super) leads: bool,
    /// Whether the user has drained it, and successors still wait for its tasks.
    pub(super) is_draining: bool,
    /// Whether it has a session.
    pub(super) is_connected: bool,
    /// Its last message. None if it had no session with this leader.
    pub(super) heard_at: Option<Instant>,
    /// Since when this manager has known it as leader.
    pub(super) known_at: Instant,
    pub(super) gossip: Option<Gossip>,
}

/// The stage that a node should have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Verdict {
    pub(super) stage: Stage,
    pub(super) reason: &'static str,
    /// The time until `Down`, while the brake holds the node back.
    pub(super) brake: Option<Duration>,
}

/// What a leader remembers between two looks at its nodes.
#[derive(Debug, Default)]
pub(super) struct Liveness {
    /// When gossip last reported each node as [`Gossip::Away`]. A held port is a sign of life.
    away_at: HashMap<NodeId, Instant>,
    /// The same for [`Gossip::Silent`].
    silent_at: HashMap<NodeId, Instant>,
    /// When two or more nodes were last silent.
    several_at: Option<Instant>,
    /// When they were also most of the swarm.
    most_at: Option<Instant>,
    /// When this leader last had no session but its own.
    unreached_at: Option<Instant>,
}

impl Signs {
    fn silence(&self, now: Instant) -> Duration {
        now - self.heard_at.unwrap_or(self.known_at)
    }

    fn is_heard(&self, now: Instant) -> bool {
        self.is_connected && self.heard_at.is_some() && self.silence(now) < RECENT_HEARTBEAT
    }
}

impl Liveness {
    /// A verdict for each node; None leaves it as it is.
    pub(super) fn judge(&mut self, ladder: &Ladder, nodes: &[Signs], now: Instant) -> Vec<Option<Verdict>> {
        self.observe(ladder, nodes, now);
        nodes.iter().map(|signs| self.verdict(ladder, signs, now)).collect()
    }

    fn observe(&mut self, ladder: &Ladder, nodes: &[Signs], now: Instant) {
        for (times, gossip) in [(&mut self.away_at, Gossip::Away), (&mut self.silent_at, Gossip::Silent)] {
            times.retain(|_, at| now - *at <= ladder.lost);
            times.extend(nodes.iter().filter(|signs| signs.gossip == Some(gossip)).map(|signs| (signs.node, now)));
        }
        if !nodes.iter().any(|signs| !signs.leads && signs.is_heard(now)) {
            self.unreached_at = Some(now);
        }
        let members = || nodes.iter().filter(|signs| (Stage::Present..Stage::Down).contains(&signs.stage));
        // Heartbeats count too, because a leader that is cut off takes seconds to miss all nodes in gossip.
        let is_missed = |signs: &&Signs| match signs.gossip {
            Some(Gossip::Silent) => true,
            Some(Gossip::Alive) | None => signs.heard_at.is_some() && !signs.leads,
            Some(Gossip::Away | Gossip::Ended) => false,
        };
        let silent = members().filter(is_missed).filter(|it| self.quiet(it, now) >= ladder.unreachable / 2).count();
        if silent >= 2 {
            self.several_at = Some(now);
            self.most_at = if 2 * silent > members().count() { Some(now) } else { self.most_at };
        }
    }

    /// The time since the last sign of life.
    fn quiet(&self, signs: &Signs, now: Instant) -> Duration {
        signs.silence(now).min(since(self.away_at.get(&signs.node).copied(), now))
    }

    fn verdict(&self, ladder: &Ladder, signs: &Signs, now: Instant) -> Option<Verdict> {
        let to = |stage, reason| Verdict { stage, reason, brake: None };
        if signs.is_heard(now) {
            return Some(to(Stage::Present, ""));
        }
        let silence = signs.silence(now);
        let verdict = match signs.gossip {
            // The leader is up, however late its own agent's heartbeats are.
            _ if signs.leads => return None,
            Some(Gossip::Away) => {
                return (silence >= ladder.period && signs.stage < Stage::Down).then(|| to(Stage::Absent, AWAY));
            }
            Some(Gossip::Ended) if silence >= ladder.lost => to(Stage::Lost, DEAD),
            Some(Gossip::Ended) => (silence >= ladder.unreachable).then(|| to(Stage::Down, DEAD))?,
            Some(Gossip::Silent) if signs.is_draining && signs.stage < Stage::Down => {
                (self.quiet(signs, now) >= ladder.unreachable).then(|| to(Stage::Down, DEAD))?
            }
            Some(Gossip::Silent) => self.climb(ladder, signs, now)?,
            // The previous leader saw it restarting. Gossip forgets that if all daemons have restarted since.
            _ if signs.heard_at.is_none() && signs.stage == Stage::Absent && silence < RESTART_GRACE => return None,
            None => self.climb(ladder, signs, now)?,
            Some(Gossip::Alive) => {
                let has_returned = since(self.silent_at.get(&signs.node).copied(), now) < RECONNECT_TIMEOUT;
                let verdict = self.climb(ladder, signs, now).filter(|_| !has_returned || silence >= ladder.lost)?;
                if since(self.unreached_at, now) < RECONNECT_TIMEOUT {
                    to(Stage::Absent, LEADER_UNREACHED)
                } else {
                    verdict
                }
            }
        };
        (verdict.stage >= signs.stage).then_some(verdict)
    }

    /// The highest step that the node's silence has reached.
    fn climb(&self, ladder: &Ladder, signs: &Signs, now: Instant) -> Option<Verdict> {
        let (quiet, is_silent) = (self.quiet(signs, now), signs.gossip == Some(Gossip::Silent));
        let released = quiet.min(since(self.most_at, now));
        let (down, reason) = match (signs.heard_at, signs.is_connected) {
            (None, _) => (ladder.down_unheard, "the node has not registered with the leader"),
            (Some(_), true) => (ladder.down, "heartbeat failure"),
            (Some(_), false) => (ladder.down, "heartbeat failure: the session ended"),
        };
        let reason = if is_silent { DEAD } else { reason };
        let until_down = if self.most_at == Some(now) { Duration::MAX } else { down.saturating_sub(released) };
        let until_down = until_down.min(ladder.lost.saturating_sub(quiet));
        let (stage, reason, brake) = if released >= ladder.lost {
            (Stage::Lost, reason, None)
        } else if until_down.is_zero() {
            (Stage::Down, reason, None)
        } else if quiet < if is_silent { ladder.unreachable } else { down } {
            return None;
        } else if is_silent && since(self.several_at, now) >= ladder.unreachable {
            (Stage::Unreachable, UNREACHABLE, None)
        } else {
            (Stage::Absent, BRAKED, Some(until_down))
        };
        Some(Verdict { stage, reason, brake })
    }
}

fn since(then: Option<Instant>, now: Instant) -> Duration {
    then.map_or(Duration::MAX, |then| now - then)
}
