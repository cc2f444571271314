//! Whether nodes are there: from their sessions, from membership, and from how long they have said nothing.

use std::time::Duration;

use crate::model::node::{Node, NodeState};

/// A session was silent for less than this: its node is there.
pub(super) const RECENT_HEARTBEAT: Duration = Duration::from_millis(2500);
/// So many periods may pass in silence: as in Swarm.
const MAX_MISSED_HEARTBEATS: u32 = 3;

/// A place is held for so long (`--absence`, unless it is set).
const RESTART_GRACE: Duration = Duration::from_secs(60);

/// What is known of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Heartbeats {
    /// Whether it has a session.
    pub(super) connected: bool,
    /// How long ago it was heard in a session, or its session ended; None: it has had none with this leader.
    pub(super) heard: Option<Duration>,
    /// Whether membership holds it for dead.
    pub(super) dead: bool,
    /// Whether membership says that its daemon is away, and will be back.
    pub(super) away: bool,
    /// How long this manager has led, and known the node.
    pub(super) known: Duration,
    /// The heartbeat period that is set for the swarm.
    pub(super) period: Duration,
}

/// What the node's state becomes, and why; None: it stays.
///
/// Whether traffic goes to it is no matter of this: membership says that, within a second. This is about its tasks, which are
/// made anew elsewhere: a link that fails for a moment, or a machine that is busy, is no reason for that.
pub(super) fn evaluate(node: &Node, heartbeats: Heartbeats) -> Option<(NodeState, &'static str)> {
    // With the default of 5 s the tasks of a dead machine run elsewhere within 5 s.
    let timeout = if heartbeats.dead { heartbeats.period * 4 / 5 } else { heartbeats.period * MAX_MISSED_HEARTBEATS }
        .max(RECENT_HEARTBEAT);
    let now = match heartbeats.heard {
        Some(heard) if heartbeats.connected && heard < RECENT_HEARTBEAT => (NodeState::Ready, ""),
        // Its tasks run and its packet path is in force: as long as its place is held it keeps them, and gets no more.
        heard if heartbeats.away => {
            let is_short = heard.unwrap_or(heartbeats.known) < heartbeats.period;
            if is_short || node.status.state == NodeState::Down {
                return None;
            }
            (NodeState::Disconnected, "its daemon is away, and its tasks run on")
        }
        Some(heard) if heartbeats.connected && heard < timeout => (NodeState::Ready, ""),
        // Another leader knew that its place is held. Membership may have forgotten it, if all daemons have started anew since.
        None if node.status.state == NodeState::Disconnected
            && !heartbeats.dead
            && heartbeats.known < RESTART_GRACE =>
        {
            return None;
        }
        heard if heard.unwrap_or(heartbeats.known) < timeout => return None,
        _ if heartbeats.dead => (NodeState::Down, "membership reports the node dead"),
        Some(_) if heartbeats.connected => (NodeState::Down, "heartbeat failure"),
        Some(_) => (NodeState::Down, "heartbeat failure: the session ended"),
        None => (NodeState::Down, "the node has not come to the leader"),
    };
    (now.0 != node.status.state).then_some(now)
}

/// The same of a node that lives, by a leader whom nobody reaches: the silence is likely the leader's fault.
pub(super) fn evaluate_isolated(judged: (NodeState, &'static str)) -> (NodeState, &'static str) {
    let unreached = (NodeState::Disconnected, "no node reaches the leader: is its port (2377/tcp) open?");
    if judged.0 == NodeState::Down { unreached } else { judged }
}
