//! Why a change is refused.

use mesh_store::{self as store, Kind, ProposeError, Rejection};

/// Why a change was refused. The texts are those of Docker, because scripts match on them.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum Error {
    /// An object that does not exist.
    #[error("{what} {name} not found")]
    NotFound {
        /// The object type.
        what: &'static str,
        /// The name or id in the request.
        name: String,
    },
    /// A prefix that several objects share.
    #[error("{what} {name} is ambiguous ({matches} matches found)")]
    Ambiguous {
        /// The object type.
        what: &'static str,
        /// The name or id in the request.
        name: String,
        /// The number of matching objects.
        matches: usize,
    },
    /// The Raft cluster has no leader.
    #[error(
        "rpc error: code = Unknown desc = The swarm does not have a leader. It's possible that too few managers are online. Make sure more than half of the managers are online.{}",
        unreachable_managers(.missing)
    )]
    NoLeader {
        /// Names of the unreachable managers.
        missing: Vec<String>,
    },
    /// An error that SwarmKit returns as a gRPC status.
    #[error("rpc error: code = {} desc = {desc}", .code.name())]
    Rpc {
        /// The gRPC status code.
        code: Code,
        /// The error message.
        desc: String,
    },
    /// A value that dockerd itself refuses, before SwarmKit sees it.
    #[error("{0}")]
    Bad(String),
    /// Another object has the name.
    #[error("{0}")]
    Conflict(String),
    /// The write was fenced to a term in which another manager has become the leader.
    #[error("the leadership of term {term} has ended")]
    TermEnded {
        /// The term of the write.
        term: u64,
    },
    /// A value cannot be encoded, or a stored one cannot be decoded.
    #[error("{0}")]
    Encoding(String),
}

fn unreachable_managers(names: &[String]) -> String {
    if names.is_empty() {
        return String::new();
    }
    // The previous leader may have the entry in its log.
    format!(" Unreachable managers: {}. The request may still take effect once they are back.", names.join(", "))
}

/// The gRPC status codes that SwarmKit uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    /// Any other error, including an update out of sequence.
    Unknown,
    /// The request is invalid regardless of the cluster state.
    InvalidArgument,
    /// The cluster state does not allow the request.
    FailedPrecondition,
    /// A name is taken.
    AlreadyExists,
    /// Swarm mode does not support the operation.
    Unimplemented,
    /// The request exceeds a limit of this daemon.
    ResourceExhausted,
}

impl Code {
    fn name(self) -> &'static str {
        match self {
            Self::Unknown => "Unknown",
            Self::InvalidArgument => "InvalidArgument",
            Self::FailedPrecondition => "FailedPrecondition",
            Self::AlreadyExists => "AlreadyExists",
            Self::Unimplemented => "Unimplemented",
            Self::ResourceExhausted => "ResourceExhausted",
        }
    }
}

impl Error {
    /// An `InvalidArgument` error in SwarmKit's format.
    pub fn invalid(desc: impl Into<String>) -> Self {
        Self::Rpc { code: Code::InvalidArgument, desc: desc.into() }
    }

    /// A `FailedPrecondition` error in SwarmKit's format.
    pub fn precondition(desc: impl Into<String>) -> Self {
        Self::Rpc { code: Code::FailedPrecondition, desc: desc.into() }
    }

    /// An [`Error::Bad`].
    pub fn bad(message: impl Into<String>) -> Self {
        Self::Bad(message.into())
    }

    /// An object that does not exist.
    pub fn not_found(what: &'static str, name: impl Into<String>) -> Self {
        Self::NotFound { what, name: name.into() }
    }
}

impl From<serde_json::Error> for Error {
    fn from(error: serde_json::Error) -> Self {
        Self::Encoding(format!("invalid JSON: {error}"))
    }
}

impl From<store::Error> for Error {
    fn from(error: store::Error) -> Self {
        let rpc = |code, desc: String| Self::Rpc { code, desc };
        match error {
            store::Error::NotFound { kind, id } => Self::not_found(kind.as_str(), id),
            store::Error::OutOfSequence | store::Error::Rejected(Rejection::OutOfSequence { .. }) => {
                rpc(Code::Unknown, "update out of sequence".to_owned())
            }
            // SwarmKit has a separate message for service names.
            store::Error::Rejected(Rejection::NameTaken { kind: Kind::Service, name }) => rpc(
                Code::AlreadyExists,
                format!("name conflicts with an existing object: service {name} already exists"),
            ),
            store::Error::Rejected(Rejection::NameTaken { kind: Kind::Network, name }) => {
                Self::Conflict(format!("network with name {name} already exists"))
            }
            store::Error::Rejected(rejection @ (Rejection::NameTaken { .. } | Rejection::Exists { .. })) => {
                rpc(Code::AlreadyExists, rejection.to_string())
            }
            store::Error::Rejected(Rejection::TermEnded { term }) => Self::TermEnded { term },
            store::Error::Rejected(rejection @ Rejection::TaskWentBack { .. }) => {
                rpc(Code::FailedPrecondition, rejection.to_string())
            }
            store::Error::Propose(ProposeError::NoQuorum { missing, .. }) => Self::NoLeader { missing },
            store::Error::Propose(ProposeError::Late { .. }) => Self::NoLeader { missing: Vec::new() },
            store::Error::TooManyChanges | store::Error::TooManyBytes { .. } => {
                rpc(Code::ResourceExhausted, error.to_string())
            }
            store::Error::Encode { .. }
            | store::Error::Convert { .. }
            | store::Error::Refused(_)
            | store::Error::Propose(_) => rpc(Code::Unknown, error.to_string()),
        }
    }
}
