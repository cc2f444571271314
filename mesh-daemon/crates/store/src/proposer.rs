//! The store's interface to consensus.

use std::future::Future;
use std::pin::Pin;

use mesh_model::format::UPGRADE_STEP;
use mesh_model::meta::Version;

use super::change::Proposal;
use super::error::Rejection;

/// A boxed future.
pub type Pending<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Commits transactions and applies them to this manager's replica.
pub trait Proposer: Send + Sync {
    /// Commits a transaction and returns the resulting version.
    fn propose(&self, proposal: Proposal) -> Pending<'_, Result<Version, ProposeError>>;

    /// Returns when the replica of this manager holds everything that was acknowledged before the call.
    fn barrier(&self) -> Pending<'_, Result<(), ProposeError>>;
}

/// Reasons why a proposal failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The transaction conflicts with the current state.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// There is no quorum. The proposal may still commit later.
    #[error("the swarm does not have a leader: {needed} of {total} managers must answer, and {} {}", missing_names(missing), if missing.len() == 1 { "does not" } else { "do not" })]
    NoQuorum {
        /// The quorum size.
        needed: usize,
        /// The number of voters.
        total: usize,
        /// Address and node id of each unreachable manager.
        missing: Vec<String>,
    },
    /// The proposal timed out although managers answer. It may still commit later.
    #[error(
        "the swarm did not reach consensus within {waited_ms} ms: its managers are electing a leader, or it is overloaded"
    )]
    Late {
        /// The time waited.
        waited_ms: u64,
    },
    /// The leader was lost during the request; the outcome is unknown.
    #[error("the leader was lost during the request: the change may or may not have happened")]
    Interrupted,
    /// This manager has stopped, for this reason.
    #[error("this manager has stopped: {reason}")]
    Stopped {
        /// The cause.
        reason: String,
    },
    /// This manager refuses the others, which are too old or have not raised the swarm's format.
    #[error("another manager runs a meshd older than 0.4, or the swarm's upgrade to 0.4 is unfinished: {UPGRADE_STEP}")]
    OlderManager,
    /// Too many proposals are pending.
    #[error("too many pending transactions: the limit is {limit}")]
    Overloaded {
        /// The maximum number of pending proposals.
        limit: usize,
    },
    /// The leader sent an unexpected reply.
    #[error("unexpected reply from the leader: {what}")]
    Garbled {
        /// The reply.
        what: String,
    },
}

fn missing_names(missing: &[String]) -> String {
    if missing.is_empty() { "some".to_owned() } else { missing.join(", ") }
}
