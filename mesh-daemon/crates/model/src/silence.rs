//! How far a silent node is given up, and after how long. The harder a step is to undo, the longer it waits.
//!
//! Only the dispatcher moves a node along the [`Ladder`]. Controllers read its [`Stage`], and have no timers of their own for it.
//! Traffic does not wait for any of this: gossip steers it away within a second.

use std::time::Duration;

use jiff::Timestamp;

use super::node::{NodeState, NodeStatus};

/// Agents send a heartbeat at least this often.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// A node with a heartbeat within this time is up, however short the period is.
pub const RECENT_HEARTBEAT: Duration = Duration::from_millis(2500);
/// Missed periods before a node is down, as in SwarmKit.
const MAX_MISSED_HEARTBEATS: u32 = 3;

/// How far a node is given up. Each stage includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// It has not registered.
    Unknown,
    /// It is ready.
    Present,
    /// It gets no new tasks.
    Absent,
    /// Its stateless replicas are replaced.
    Unreachable,
    /// All its tasks are replaced, but a slot with a local volume waits for it.
    Down,
    /// Slots leave their volumes behind, if their policy allows that.
    Lost,
}

/// The silence after which a node reaches each [`Stage`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ladder {
    /// The swarm's heartbeat period.
    pub period: Duration,
    /// [`Stage::Unreachable`], if gossip misses the node too. A host that says it has no daemon is then [`Stage::Down`].
    pub unreachable: Duration,
    /// [`Stage::Down`]. The last heartbeat may be a whole interval older than the outage.
    pub down: Duration,
    /// The same for a node that has had no session with this leader. SwarmKit doubles the time too.
    pub down_unheard: Duration,
    /// [`Stage::Lost`].
    pub lost: Duration,
}

impl Ladder {
    /// The ladder of a heartbeat period: 4, 16, 32 and 60 s for the default.
    #[must_use]
    pub fn of(period: Duration) -> Self {
        let missed = period.saturating_mul(MAX_MISSED_HEARTBEATS).max(RECENT_HEARTBEAT);
        let down = missed.saturating_add(HEARTBEAT_INTERVAL);
        Self {
            period,
            unreachable: (period / 5 * 4).max(RECENT_HEARTBEAT),
            down,
            down_unheard: down.saturating_mul(2),
            lost: missed.saturating_mul(4),
        }
    }
}

impl NodeStatus {
    /// The node's stage. Versions that know no stages write [`Stage::Absent`] and [`Stage::Lost`], and mean them.
    #[must_use]
    pub const fn stage(&self) -> Stage {
        match self.state {
            NodeState::Unknown => Stage::Unknown,
            NodeState::Ready => Stage::Present,
            NodeState::Disconnected if self.is_unreachable => Stage::Unreachable,
            NodeState::Disconnected => Stage::Absent,
            NodeState::Down if self.keeps_homes => Stage::Down,
            NodeState::Down => Stage::Lost,
        }
    }

    /// Sets the stage, without a brake.
    pub fn enter(&mut self, stage: Stage, now: Timestamp) {
        let state = match stage {
            Stage::Unknown => NodeState::Unknown,
            Stage::Present => NodeState::Ready,
            Stage::Absent | Stage::Unreachable => NodeState::Disconnected,
            Stage::Down | Stage::Lost => NodeState::Down,
        };
        if self.state != state {
            (self.state, self.since) = (state, Some(now));
        }
        (self.is_unreachable, self.keeps_homes) = (stage == Stage::Unreachable, stage == Stage::Down);
        (self.brake_until, self.has_duplicate) = (None, false);
    }
}

#[test]
fn the_steps_keep_their_order_at_every_period() {
    for (period_ms, expected_ms) in [
        (5000, [4000, 16_000, 32_000, 60_000]),
        (15_000, [12_000, 46_000, 92_000, 180_000]),
        (1, [2500, 3500, 7000, 10_000]),
    ] {
        let Ladder { unreachable, down, down_unheard, lost, .. } = Ladder::of(Duration::from_millis(period_ms));
        assert_eq!([unreachable, down, down_unheard, lost].map(|time| time.as_millis()), expected_ms);
    }
    assert_eq!(Ladder::of(Duration::MAX).lost, Duration::MAX);
}
