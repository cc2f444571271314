//! RPC errors, and their conversion to and from a gRPC status.

use std::fmt;
use std::time::Duration;

use tonic::Code as Grpc;

use crate::ca::PeerError;

/// The gRPC status codes, whose names appear in Swarm's messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Code {
    /// The caller cancelled the call.
    Cancelled,
    /// The request is invalid in any state.
    InvalidArgument,
    /// The call timed out.
    DeadlineExceeded,
    /// The object does not exist.
    NotFound,
    /// The object already exists.
    AlreadyExists,
    /// The caller is not authorised.
    PermissionDenied,
    /// The caller has no valid credentials.
    Unauthenticated,
    /// A size, rate or count limit was reached.
    ResourceExhausted,
    /// The server is in the wrong state: not the leader, locked or paused.
    FailedPrecondition,
    /// A concurrent change won; retry from the start.
    Aborted,
    /// An offset is past the end.
    OutOfRange,
    /// This version does not support the call.
    Unimplemented,
    /// A server fault.
    Internal,
    /// The server is temporarily unreachable; retry.
    Unavailable,
    /// Data is lost.
    DataLoss,
    /// No other code applies.
    Unknown,
}

/// Each code with tonic's equivalent and its printed name.
const CODES: &[(Code, Grpc, &str)] = &[
    (Code::Cancelled, Grpc::Cancelled, "Canceled"),
    (Code::InvalidArgument, Grpc::InvalidArgument, "InvalidArgument"),
    (Code::DeadlineExceeded, Grpc::DeadlineExceeded, "DeadlineExceeded"),
    (Code::NotFound, Grpc::NotFound, "NotFound"),
    (Code::AlreadyExists, Grpc::AlreadyExists, "AlreadyExists"),
    (Code::PermissionDenied, Grpc::PermissionDenied, "PermissionDenied"),
    (Code::Unauthenticated, Grpc::Unauthenticated, "Unauthenticated"),
    (Code::ResourceExhausted, Grpc::ResourceExhausted, "ResourceExhausted"),
    (Code::FailedPrecondition, Grpc::FailedPrecondition, "FailedPrecondition"),
    (Code::Aborted, Grpc::Aborted, "Aborted"),
    (Code::OutOfRange, Grpc::OutOfRange, "OutOfRange"),
    (Code::Unimplemented, Grpc::Unimplemented, "Unimplemented"),
    (Code::Internal, Grpc::Internal, "Internal"),
    (Code::Unavailable, Grpc::Unavailable, "Unavailable"),
    (Code::DataLoss, Grpc::DataLoss, "DataLoss"),
    (Code::Unknown, Grpc::Unknown, "Unknown"),
];

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(CODES.iter().find(|(code, ..)| code == self).map_or("Unknown", |(_, _, name)| name))
    }
}

/// An error from the peer or the transport. Formatted as in Swarm:
/// `rpc error: code = InvalidArgument desc = A valid join token is necessary to join this cluster`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("rpc error: code = {code} desc = {text}")]
pub struct RpcError {
    /// The status code.
    pub code: Code,
    /// The message for users.
    pub text: String,
    unsent: bool,
    cause: Option<Cause>,
}

/// What the caller has to tell apart within a [`Code`]. It travels in the header [`CAUSE_HEADER`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cause {
    /// A recovery has left the node out.
    Removed,
    RemovedByUser,
    /// The leader gives the node no session.
    Refused,
}

const CAUSE_HEADER: &str = "mesh-cause";
const CAUSES: [(Cause, &str); 3] =
    [(Cause::Removed, "removed"), (Cause::RemovedByUser, "removed-by-user"), (Cause::Refused, "addresses-refused")];

/// Texts of a handshake that failed on an untrusted root: the peer's alerts (RFC 8446 section 6.2, as rustls names
/// them), and the local error.
const UNKNOWN_CA: [&str; 4] = [
    "received fatal alert: DecryptError",
    "received fatal alert: UnknownCA",
    "received fatal alert: BadCertificate",
    "certificate signed by unknown authority",
];

/// Precedes the reason why a node gets no session. A node that is refused for its age recognises the refusal by this text.
pub const REFUSED: &str = "the node is refused: ";

impl RpcError {
    /// Whether the manager reports that this node was removed from the swarm.
    pub fn is_node_removed(&self) -> bool {
        matches!(self.cause, Some(Cause::Removed | Cause::RemovedByUser))
    }

    /// Whether that was `docker node rm`, and not a recovery.
    pub fn is_node_removed_by_user(&self) -> bool {
        self.cause == Some(Cause::RemovedByUser)
    }

    /// Why the leader refuses a session: the node's addresses belong to another, another host is this node, or their versions do not mix.
    pub fn refusal(&self) -> Option<&str> {
        (self.code == Code::AlreadyExists || self.cause == Some(Cause::Refused))
            .then(|| self.text.trim_start_matches(REFUSED))
    }

    /// Whether this node and the manager share no root. All members renew before an old root is dropped, so a node that
    /// missed a rotation is no longer a member. The TLS library tells that only by a text.
    pub fn is_unknown_ca(&self) -> bool {
        UNKNOWN_CA.iter().any(|words| self.text.contains(words))
    }

    /// The answer to a node that a recovery has left out.
    pub fn removed(node: impl fmt::Display) -> Self {
        Self {
            cause: Some(Cause::Removed),
            ..Self::new(Code::PermissionDenied, format!("Permission denied: node {node} was removed from the swarm"))
        }
    }

    /// The answer to a node after `docker node rm`.
    pub fn removed_by_user(node: impl fmt::Display) -> Self {
        Self {
            cause: Some(Cause::RemovedByUser),
            ..Self::new(
                Code::PermissionDenied,
                format!("Permission denied after `docker node rm`: node {node} was removed from the swarm"),
            )
        }
    }

    /// The answer to a node that gets no session until the user has done something.
    pub fn refused(why: &str) -> Self {
        Self { cause: Some(Cause::Refused), ..Self::new(Code::FailedPrecondition, format!("{REFUSED}{why}")) }
    }

    /// Creates an error.
    pub fn new(code: Code, text: impl Into<String>) -> Self {
        Self { code, text: text.into(), unsent: false, cause: None }
    }

    /// Whether the call failed before a connection existed. It is then safe to retry, even if it is not idempotent.
    pub fn was_never_sent(&self) -> bool {
        self.unsent
    }
}

/// Errors of opening a connection.
#[derive(Debug, thiserror::Error)]
pub(super) enum DialError {
    #[error("dial {address}")]
    Connect {
        address: String,
        #[source]
        source: std::io::Error,
    },
    #[error("{address}: {reason}")]
    Handshake { address: String, reason: String },
    #[error("{address}: invalid peer certificate")]
    Peer {
        address: String,
        #[source]
        source: PeerError,
    },
    #[error("{address} is {found}, not {wanted}")]
    Another { address: String, found: String, wanted: String },
    #[error("{address} could not be reached ({reason}); the next attempt is in {left:?}")]
    Waiting { address: String, reason: String, left: Duration },
}

impl From<tonic::Status> for RpcError {
    fn from(status: tonic::Status) -> Self {
        let received =
            CODES.iter().find(|(_, grpc, _)| *grpc == status.code()).map_or(Code::Unknown, |(code, ..)| *code);
        // A status from the peer has no source, so a source means that the connection was lost.
        let lost = matches!(received, Code::Cancelled | Code::Unknown) && std::error::Error::source(&status).is_some();
        let code = if lost { Code::Unavailable } else { received };
        let causes = || std::iter::successors(std::error::Error::source(&status), |cause| cause.source());
        let dial = causes().find(|cause| cause.is::<DialError>());
        // The words of a local status are those of hyper and h2. Only the system's own error tells a user something.
        let text = match (dial, causes().last()) {
            (Some(dial), _) => mesh_base::report::chain(dial),
            (None, Some(root)) if root.is::<std::io::Error>() => format!("the connection was lost: {root}"),
            (None, Some(_)) => "the connection was lost".to_owned(),
            (None, None) => status.message().to_owned(),
        };
        let unsent = dial.is_some();
        let sent = status.metadata().get(CAUSE_HEADER);
        let cause = CAUSES.into_iter().find_map(|(cause, name)| (sent? == name).then_some(cause));
        Self { code, text, unsent, cause }
    }
}

impl From<RpcError> for tonic::Status {
    fn from(rpc_error: RpcError) -> Self {
        let code = CODES.iter().find(|(code, ..)| *code == rpc_error.code).map_or(Grpc::Unknown, |(_, grpc, _)| *grpc);
        let mut status = Self::new(code, rpc_error.text);
        if let Some((_, name)) = CAUSES.into_iter().find(|(cause, _)| Some(*cause) == rpc_error.cause) {
            status.metadata_mut().insert(CAUSE_HEADER, tonic::metadata::MetadataValue::from_static(name));
        }
        status
    }
}

#[test]
fn a_removal_is_known_by_its_cause_and_not_by_its_text() {
    let error = RpcError::removed_by_user("n");
    let is_known = |sent: RpcError| RpcError::from(tonic::Status::from(sent)).is_node_removed_by_user();
    assert!(is_known(RpcError { text: "scrambled".to_owned(), ..error.clone() }));
    assert!(!is_known(RpcError { cause: None, ..error }));
}

#[test]
fn a_lost_connection_is_not_told_in_the_words_of_a_library() {
    let reset = std::io::Error::from(std::io::ErrorKind::ConnectionReset);
    let errors: [Box<dyn std::error::Error + Send + Sync>; 2] = [Box::new(std::fmt::Error), Box::new(reset)];
    let texts = errors.map(|error| RpcError::from(tonic::Status::from_error(error)).text);
    assert_eq!(texts, ["the connection was lost", "the connection was lost: connection reset"]);
}
