//! Derives a node's state from its session, its heartbeats and gossip.

use std::time::Duration;

use mesh_model::node::{Node, NodeState};

/// A node with a heartbeat within this time is up.
pub(super) const RECENT_HEARTBEAT: Duration = Duration::from_millis(2500);
/// Missed heartbeat periods before a node is down, as in SwarmKit.
const MAX_MISSED_HEARTBEATS: u32 = 3;

/// The default restart grace period (`--restart-grace`).
const RESTART_GRACE: Duration = Duration::from_secs(60);

/// The evidence about a node's liveness.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Heartbeats {
    /// Whether it has a session.
    pub(super) connected: bool,
    /// Time since its last message. None if it had no session with this leader.
    pub(super) silence: Option<Duration>,
    /// Whether gossip reports it dead.
    pub(super) dead: bool,
    /// Whether gossip reports its daemon as restarting.
    pub(super) away: bool,
    /// Time since gossip last did.
    pub(super) since_away: Option<Duration>,
    /// How long this manager has known the node as leader.
    pub(super) known: Duration,
    /// The heartbeat period that is set for the swarm.
    pub(super) period: Duration,
}

/// The node's new state and the reason; None if unchanged.
///
/// Gossip takes a dead node out of load balancing within a second. This state decides whether its tasks are
/// rescheduled, which a brief link failure or a busy host must not cause.
pub(super) fn evaluate(node: &Node, heartbeats: Heartbeats) -> Option<(NodeState, &'static str)> {
    // With the default of 5 s the tasks of a dead machine run elsewhere within 5 s.
    let timeout = if heartbeats.dead { heartbeats.period * 4 / 5 } else { heartbeats.period * MAX_MISSED_HEARTBEATS }
        .max(RECENT_HEARTBEAT);
    let now = match heartbeats.silence {
        Some(silence) if heartbeats.connected && silence < RECENT_HEARTBEAT => (NodeState::Ready, ""),
        // Tasks and data path still work: during the grace period the node keeps its tasks but gets no new ones.
        silence if heartbeats.away => {
            let is_short = silence.unwrap_or(heartbeats.known) < heartbeats.period;
            if is_short || node.status.state == NodeState::Down {
                return None;
            }
            (NodeState::Disconnected, "its daemon is stopped; its tasks keep running")
        }
        Some(silence) if heartbeats.connected && silence < timeout => (NodeState::Ready, ""),
        // The previous leader saw it restarting. Gossip forgets that if all daemons have restarted since.
        None if node.status.state == NodeState::Disconnected
            && !heartbeats.dead
            && heartbeats.known < RESTART_GRACE =>
        {
            return None;
        }
        // A daemon that returns is in gossip before it has its session.
        _ if !heartbeats.dead && heartbeats.since_away.is_some_and(|time| time < timeout) => return None,
        silence if silence.unwrap_or(heartbeats.known) < timeout => return None,
        _ if heartbeats.dead => (NodeState::Down, "gossip reports the node dead"),
        Some(_) if heartbeats.connected => (NodeState::Down, "heartbeat failure"),
        Some(_) => (NodeState::Down, "heartbeat failure: the session ended"),
        None => (NodeState::Down, "the node has not registered with the leader"),
    };
    (now.0 != node.status.state).then_some(now)
}

/// Softens `Down` for a live node when no node reaches the leader: the fault is probably the leader's.
pub(super) fn evaluate_isolated(verdict: (NodeState, &'static str)) -> (NodeState, &'static str) {
    let unreached = (NodeState::Disconnected, "no node reaches the leader: is its port (2377/tcp) open?");
    if verdict.0 == NodeState::Down { unreached } else { verdict }
}
