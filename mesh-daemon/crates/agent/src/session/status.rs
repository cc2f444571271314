//! What the session tells the rest of the node about its contact with the managers.

use tokio::time::{Duration, Instant};

/// Time without a session before a warning; longer than a leader election.
const DISCONNECTED_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of the session with the leader.
#[derive(Clone, Default)]
pub(crate) struct SessionStatus {
    pub(crate) standing: Standing,
    /// When the node lost its session with the leader.
    pub(super) disconnected_at: Option<Instant>,
    /// Why the last attempt since then has failed.
    pub(super) last_error: String,
    /// When its last session began.
    pub(super) connected_at: Option<Instant>,
    /// Why the leader has refused this node since its last session.
    pub(crate) refusal: Option<String>,
}

/// Whether the managers count this node as a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// The leader has accepted the current session.
    pub has_session: bool,
    /// What the managers have said since the last session.
    pub removal: Option<Removal>,
    /// The leader has refused it since the last session, because another host has its identity.
    pub is_duplicate: bool,
    /// The agent runs no task until its next session.
    pub is_dismissed: bool,
}

/// Why the managers refuse a former member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    /// `docker node rm`.
    ByUser,
    /// A recovery has left it out, or it has missed a root rotation. Its tasks may be the only ones that still serve.
    Other,
}

impl SessionStatus {
    /// A warning, if the leader refuses the node, or it has had no session for a while.
    pub(crate) fn warning(&self) -> Option<String> {
        if let Some(why) = &self.refusal {
            return Some(format!("the leader refuses this node: {why}"));
        }
        let seconds = self.disconnected_at.filter(|since| since.elapsed() > DISCONNECTED_TIMEOUT)?.elapsed().as_secs();
        let reason = &self.last_error;
        Some(format!(
            "this node has not reached the leader of its swarm for {seconds} s: see `meshctl doctor` (last error: {reason})"
        ))
    }

    /// Whether the last session began at least so long ago.
    pub(crate) fn is_connected_for(&self, time: Duration) -> bool {
        self.connected_at.is_some_and(|at| at.elapsed() >= time)
    }

    /// Whether no manager has answered this node for so long. One that refuses it has answered.
    pub(crate) fn is_unmanaged_for(&self, time: Duration) -> bool {
        self.refusal.is_none() && self.standing.removal.is_none() && self.is_disconnected_for(time)
    }

    /// Whether this node has had no session for so long, for whatever reason.
    pub(crate) fn is_disconnected_for(&self, time: Duration) -> bool {
        self.disconnected_at.is_some_and(|since| since.elapsed() >= time)
    }
}
