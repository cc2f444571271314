//! Errors of store transactions.

use mesh_model::state::TaskState;

use super::object::Kind;
use super::proposer::ProposeError;
use super::{MAX_BYTES, MAX_CHANGES};

/// Reasons why a transaction failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// There is no such object.
    #[error("{kind} {id} not found")]
    NotFound {
        /// The object's kind.
        kind: Kind,
        /// The id or name that was looked up.
        id: String,
    },
    /// The object changed after the writer read it.
    #[error("update out of sequence")]
    OutOfSequence,
    /// The transaction has too many changes.
    #[error("the transaction exceeds the limit of {MAX_CHANGES} changes")]
    TooManyChanges,
    /// The transaction is too large.
    #[error("the transaction has {bytes} bytes: the limit is {MAX_BYTES}")]
    TooManyBytes {
        /// The encoded size.
        bytes: usize,
    },
    /// An object cannot be written as JSON.
    #[error("write {kind} as JSON")]
    Encode {
        /// The object's kind.
        kind: Kind,
        /// The cause.
        source: serde_json::Error,
    },
    /// A field that an earlier version has stored cannot be decoded.
    #[error("convert {kind} {id} from an earlier format")]
    Convert {
        /// The object's kind.
        kind: Kind,
        /// The object's id.
        id: String,
        /// The cause.
        source: serde_json::Error,
    },
    /// The transaction's closure refused, with a message for the user.
    #[error("{0}")]
    Refused(String),
    /// The changes conflict with the current state.
    #[error(transparent)]
    Rejected(Rejection),
    /// Consensus failed.
    #[error(transparent)]
    Propose(ProposeError),
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(rejection)
    }
}

impl From<ProposeError> for Error {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::Rejected(rejection) => Self::Rejected(rejection),
            other => Self::Propose(other),
        }
    }
}

/// A conflict with the current state. Deterministic: every replica rejects alike.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, serde::Serialize, serde::Deserialize)]
pub enum Rejection {
    /// Another writer came first.
    #[error("update out of sequence: {kind} {id} has changed")]
    OutOfSequence {
        /// The object's kind.
        kind: Kind,
        /// The object's id.
        id: String,
    },
    /// An object with this id exists.
    #[error("{kind} {id} already exists")]
    Exists {
        /// The object's kind.
        kind: Kind,
        /// The object's id.
        id: String,
    },
    /// An object of this kind has the name.
    #[error("{kind} {name} already exists")]
    NameTaken {
        /// The object's kind.
        kind: Kind,
        /// The name.
        name: String,
    },
    /// A task's state would move backwards.
    #[error("task {id} cannot go from {from} back to {to}")]
    TaskWentBack {
        /// The task's id.
        id: String,
        /// The current state.
        from: TaskState,
        /// The requested state.
        to: TaskState,
    },
    /// Another manager leads now.
    #[error("the leadership of term {term} has ended")]
    TermEnded {
        /// The term to which the transaction was fenced.
        term: u64,
    },
}

impl Rejection {
    /// Whether a retry on the current state may succeed.
    #[must_use]
    pub fn is_race(&self) -> bool {
        match self {
            Self::OutOfSequence { .. } => true,
            Self::Exists { .. } | Self::NameTaken { .. } | Self::TaskWentBack { .. } | Self::TermEnded { .. } => false,
        }
    }
}
