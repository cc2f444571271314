//! API errors: HTTP status codes and Docker's messages.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use mesh_base::report::chain;
use mesh_runtime::RuntimeError;
use mesh_runtime::images::ImageError;
use mesh_store::{self as store, Kind, ProposeError, Rejection};

use super::version::VersionError;
use crate::types::ErrorBody;

/// Why a request was refused. Texts and statuses are those of Docker, since scripts match on them.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum Error {
    /// No endpoint has this path and method.
    #[error("page not found")]
    NoPage,
    /// The client's API version is not supported.
    #[error(transparent)]
    Version(#[from] VersionError),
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
    /// A container that this node does not have.
    #[error("No such container: {0}")]
    NoContainer(String),
    /// The node is in no swarm.
    #[error(
        "This node is not a swarm manager. Use \"docker swarm init\" or \"docker swarm join\" to connect this node to swarm and try again."
    )]
    NotInSwarm,
    /// The node is a worker.
    #[error(
        "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. Please run this command on a manager node or promote the current node to a manager."
    )]
    Worker,
    /// The node's state is locked.
    #[error(
        "Swarm is encrypted and needs to be unlocked before it can be used. Please use \"docker swarm unlock\" to unlock it."
    )]
    Locked,
    /// The node's state on disk prevents it from participating in the swarm.
    #[error(
        "This node cannot participate in its swarm: {0}. Leave with \"docker swarm leave --force\" and join again; if no other manager is left, restore a backup with \"meshctl swarm restore\"."
    )]
    Broken(String),
    /// The node cannot participate in the swarm, for a reason that may be temporary.
    #[error("This node cannot participate in its swarm for now: {0}. It resumes automatically once that is resolved.")]
    Waiting(String),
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
    /// An error that dockerd itself returns.
    #[error("{message}")]
    Refused {
        /// The HTTP status code.
        status: StatusCode,
        /// The error message.
        message: String,
    },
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

    fn status(self) -> StatusCode {
        match self {
            Self::Unknown | Self::ResourceExhausted => StatusCode::INTERNAL_SERVER_ERROR,
            Self::InvalidArgument | Self::FailedPrecondition => StatusCode::BAD_REQUEST,
            Self::AlreadyExists => StatusCode::CONFLICT,
            Self::Unimplemented => StatusCode::NOT_IMPLEMENTED,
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

    /// A 400 Bad Request error.
    pub fn bad(message: impl Into<String>) -> Self {
        Self::Refused { status: StatusCode::BAD_REQUEST, message: message.into() }
    }

    /// A 503 Service Unavailable error.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::Refused { status: StatusCode::SERVICE_UNAVAILABLE, message: message.into() }
    }

    /// A 500 Internal Server Error.
    pub fn internal(message: impl Into<String>) -> Self {
        Self::Refused { status: StatusCode::INTERNAL_SERVER_ERROR, message: message.into() }
    }

    /// An object that does not exist.
    pub fn not_found(what: &'static str, name: impl Into<String>) -> Self {
        Self::NotFound { what, name: name.into() }
    }

    /// The HTTP status code.
    pub fn status(&self) -> StatusCode {
        match self {
            Self::NoPage | Self::NotFound { .. } | Self::NoContainer(_) => StatusCode::NOT_FOUND,
            Self::Version(_) | Self::Ambiguous { .. } => StatusCode::BAD_REQUEST,
            Self::NotInSwarm | Self::Worker | Self::Locked | Self::Broken(_) | Self::Waiting(_) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::NoLeader { .. } => StatusCode::INTERNAL_SERVER_ERROR,
            Self::Rpc { code, .. } => code.status(),
            Self::Refused { status, .. } => *status,
        }
    }
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let body = ErrorBody { message: self.to_string(), ..ErrorBody::default() };
        (self.status(), Json(body)).into_response()
    }
}

/// Converts a runtime error and its causes to the HTTP status that Docker clients expect.
pub fn runtime_error(error: &RuntimeError) -> Error {
    let status = match error {
        RuntimeError::Unknown { id } => return Error::NoContainer(id.to_string()),
        RuntimeError::NoFile { .. } | RuntimeError::NoVolume { .. } => StatusCode::NOT_FOUND,
        RuntimeError::State { .. } | RuntimeError::VolumeInUse { .. } => StatusCode::CONFLICT,
        RuntimeError::Spec { .. } => StatusCode::BAD_REQUEST,
        RuntimeError::Unsupported { .. } | RuntimeError::NeedsEngine { .. } => StatusCode::NOT_IMPLEMENTED,
        RuntimeError::Image(error) => status_of_image(error),
        RuntimeError::File { .. }
        | RuntimeError::Program { .. }
        | RuntimeError::Refused { .. }
        | RuntimeError::Timeout { .. }
        | RuntimeError::Stored(_)
        | RuntimeError::Json { .. }
        | RuntimeError::Engine { .. }
        | RuntimeError::Thread => StatusCode::INTERNAL_SERVER_ERROR,
    };
    Error::Refused { status, message: chain(error) }
}

fn status_of_image(error: &ImageError) -> StatusCode {
    match error {
        ImageError::Unknown { .. } | ImageError::NotFound { .. } => StatusCode::NOT_FOUND,
        ImageError::InUse { .. } | ImageError::Busy { .. } | ImageError::Incomplete { .. } => StatusCode::CONFLICT,
        ImageError::Unauthorised { .. } => StatusCode::FORBIDDEN,
        ImageError::Login { .. } => StatusCode::UNAUTHORIZED,
        ImageError::Reference { .. }
        | ImageError::Address { .. }
        | ImageError::NotADigest(_)
        | ImageError::Mismatch { .. }
        | ImageError::Length { .. }
        | ImageError::Malformed { .. }
        | ImageError::Limit { .. }
        | ImageError::Unsupported { .. }
        | ImageError::Platform { .. }
        | ImageError::NotAnImage { .. }
        | ImageError::InvalidLayer { .. }
        | ImageError::Entry { .. } => StatusCode::BAD_REQUEST,
        ImageError::Full { .. }
        | ImageError::Transfer { .. }
        | ImageError::File { .. }
        | ImageError::Unpack { .. }
        | ImageError::Unpacker { .. }
        | ImageError::Registry { .. }
        | ImageError::LoginStatus { .. }
        | ImageError::Unreachable { .. }
        | ImageError::Status { .. }
        | ImageError::TokenServer { .. }
        | ImageError::Certificate { .. }
        | ImageError::Thread => StatusCode::INTERNAL_SERVER_ERROR,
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
            store::Error::Rejected(Rejection::NameTaken { kind: Kind::Network, name }) => Self::Refused {
                status: StatusCode::CONFLICT,
                message: format!("network with name {name} already exists"),
            },
            store::Error::Rejected(rejection @ (Rejection::NameTaken { .. } | Rejection::Exists { .. })) => {
                rpc(Code::AlreadyExists, rejection.to_string())
            }
            store::Error::Rejected(rejection @ (Rejection::TaskWentBack { .. } | Rejection::TermEnded { .. })) => {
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
