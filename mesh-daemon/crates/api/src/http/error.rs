//! API errors: HTTP status codes and Docker's messages.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use mesh_base::report::chain;
use mesh_control::{self as control, Code};
use mesh_images::ImageError;
use mesh_requests::Refusal;
use mesh_runtime::RuntimeError;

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
    /// A rule or the store has refused the request.
    #[error(transparent)]
    Control(#[from] control::Error),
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
    /// An error that dockerd itself returns.
    #[error("{message}")]
    Refused {
        /// The HTTP status code.
        status: StatusCode,
        /// The error message.
        message: String,
    },
}

impl Error {
    /// An `InvalidArgument` error in SwarmKit's format.
    pub fn invalid(desc: impl Into<String>) -> Self {
        control::Error::invalid(desc).into()
    }

    /// A `FailedPrecondition` error in SwarmKit's format.
    pub fn precondition(desc: impl Into<String>) -> Self {
        control::Error::precondition(desc).into()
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
        control::Error::not_found(what, name).into()
    }

    /// This manager reaches no leader, and does not know which managers are missing.
    pub(crate) fn no_leader() -> Self {
        control::Error::NoLeader { missing: Vec::new() }.into()
    }

    /// The HTTP status code.
    pub fn status(&self) -> StatusCode {
        match self {
            Self::NoPage | Self::NoContainer(_) => StatusCode::NOT_FOUND,
            Self::Version(_) => StatusCode::BAD_REQUEST,
            Self::NotInSwarm | Self::Worker | Self::Locked | Self::Broken(_) | Self::Waiting(_) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::Control(error) => status_of_rule(error),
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
        RuntimeError::State { .. } | RuntimeError::VolumeInUse { .. } | RuntimeError::Archive(_) => {
            StatusCode::CONFLICT
        }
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

fn status_of_rule(error: &control::Error) -> StatusCode {
    match error {
        control::Error::NotFound { .. } => StatusCode::NOT_FOUND,
        control::Error::Ambiguous { .. }
        | control::Error::Bad(_)
        | control::Error::TermEnded { .. }
        | control::Error::Rpc { code: Code::InvalidArgument | Code::FailedPrecondition, .. } => StatusCode::BAD_REQUEST,
        control::Error::Conflict(_) | control::Error::Rpc { code: Code::AlreadyExists, .. } => StatusCode::CONFLICT,
        control::Error::Rpc { code: Code::Unimplemented, .. } => StatusCode::NOT_IMPLEMENTED,
        control::Error::NoLeader { .. }
        | control::Error::Encoding(_)
        | control::Error::Rpc { code: Code::Unknown | Code::ResourceExhausted, .. } => {
            StatusCode::INTERNAL_SERVER_ERROR
        }
    }
}

impl From<mesh_store::Error> for Error {
    fn from(error: mesh_store::Error) -> Self {
        Self::Control(error.into())
    }
}

impl From<Refusal> for Error {
    fn from(Refusal { status, message }: Refusal) -> Self {
        Self::Refused { status: StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY), message }
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        Self { status: error.status().as_u16(), message: error.to_string() }
    }
}
