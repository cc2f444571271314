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
    AddressesRefused,
    UnknownCa,
    UnknownRequest,
}

const CAUSE_HEADER: &str = "mesh-cause";
const CAUSES: [(Cause, &str); 3] = [
    (Cause::Removed, "removed"),
    (Cause::RemovedByUser, "removed-by-user"),
    (Cause::AddressesRefused, "addresses-refused"),
];

/// Texts of a handshake that failed on an untrusted root: the peer's alerts (RFC 8446 section 6.2, as rustls names
/// them), and the local error.
const UNKNOWN_CA: [&str; 4] = [
    "received fatal alert: DecryptError",
    "received fatal alert: UnknownCA",
    "received fatal alert: BadCertificate",
    "certificate signed by unknown authority",
];

/// Suffix of the error that a manager returns to a removed node. Older nodes match on it.
const REMOVED: &str = "was removed from the swarm";
/// Prefix of that error after `docker node rm`.
const REMOVED_BY_USER: &str = "Permission denied after `docker node rm`";
/// Precedes the reason why a node may not have its addresses. Older nodes match on it.
pub const REFUSED: &str = "the node is refused: ";

impl RpcError {
    /// Whether the manager reports that this node was removed from the swarm.
    pub fn is_node_removed(&self) -> bool {
        matches!(self.cause(), Some(Cause::Removed | Cause::RemovedByUser))
    }

    /// Whether that was `docker node rm`, and not a recovery.
    pub fn is_node_removed_by_user(&self) -> bool {
        self.cause() == Some(Cause::RemovedByUser)
    }

    /// Why the leader refuses a session: the node's addresses belong to another, or another host is this node.
    pub fn refusal(&self) -> Option<&str> {
        (self.code == Code::AlreadyExists || self.cause() == Some(Cause::AddressesRefused))
            .then(|| self.text.trim_start_matches(REFUSED))
    }

    /// Whether this node and the manager share no root. All members renew before an old root is dropped, so a node that
    /// missed a rotation is no longer a member.
    pub fn is_unknown_ca(&self) -> bool {
        self.cause() == Some(Cause::UnknownCa)
    }

    /// Whether the peer is too old to decode the request.
    pub fn is_unknown_request(&self) -> bool {
        self.cause() == Some(Cause::UnknownRequest)
    }

    /// Older versions and the TLS library give only a text. No other function looks into it.
    fn cause(&self) -> Option<Cause> {
        let is_removed = self.code == Code::PermissionDenied && self.text.ends_with(REMOVED);
        let signs = [
            (Cause::RemovedByUser, is_removed && self.text.starts_with(REMOVED_BY_USER)),
            (Cause::Removed, is_removed),
            (Cause::AddressesRefused, self.text.starts_with(REFUSED)),
            (Cause::UnknownCa, UNKNOWN_CA.iter().any(|words| self.text.contains(words))),
            (Cause::UnknownRequest, self.text.contains("unknown variant")),
        ];
        self.cause.or(signs.into_iter().find_map(|(cause, is_seen)| is_seen.then_some(cause)))
    }

    /// The answer to a node that a recovery has left out.
    pub fn removed(node: impl fmt::Display) -> Self {
        Self {
            cause: Some(Cause::Removed),
            ..Self::new(Code::PermissionDenied, format!("Permission denied: node {node} {REMOVED}"))
        }
    }

    /// The answer to a node after `docker node rm`.
    pub fn removed_by_user(node: impl fmt::Display) -> Self {
        Self {
            cause: Some(Cause::RemovedByUser),
            ..Self::new(Code::PermissionDenied, format!("{REMOVED_BY_USER}: node {node} {REMOVED}"))
        }
    }

    /// The answer to a node that may not have its addresses.
    pub fn addresses_refused(why: &str) -> Self {
        Self { cause: Some(Cause::AddressesRefused), ..Self::new(Code::FailedPrecondition, format!("{REFUSED}{why}")) }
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
        // A local status says only "transport error"; its sources have the details.
        let mut text = status.message().to_owned();
        let (mut cause, mut unsent) = (std::error::Error::source(&status), false);
        while let Some(because) = cause {
            unsent |= because.is::<DialError>();
            let detail = because.to_string();
            if !text.contains(&detail) {
                text = format!("{text}: {detail}");
            }
            cause = because.source();
        }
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
fn a_removal_is_known_by_its_cause_or_by_the_text_of_an_older_manager() {
    let error = RpcError::removed_by_user("n");
    for sent in [RpcError { text: "scrambled".to_owned(), ..error.clone() }, RpcError { cause: None, ..error }] {
        assert!(RpcError::from(tonic::Status::from(sent)).is_node_removed_by_user());
    }
}
