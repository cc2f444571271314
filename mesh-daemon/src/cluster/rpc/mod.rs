//! The wire between nodes: gRPC over mutual TLS 1.3.
//!
//! What a manager does for its peers is one trait a service: [`Trust`], [`Raft`], [`Dispatcher`],
//! [`Relay`], [`Health`]. Who implements one knows no gRPC and no TLS; a method gets the [`Peer`] that calls, and is
//! called only by those who may: all but the joining part of `Trust` need a certificate, `Raft` a
//! manager's. [`Server`] is the port of a manager. [`Peers`] gives a [`ManagerClient`] to one by address, on which all calls
//! are methods. Both show and check what [`Credentials`] hold at the time.
//!
//! A failure is a [`RpcError`], with gRPC's code and a text that users of Docker know. Streams end with an error if
//! they are incomplete. Dropping a stream or a call ends it on the other side as well.
//!
//! The bounds: [`MAX_MESSAGE`], [`MAX_RAFT_MESSAGE`], [`MAX_TRUST_MESSAGE`] and the rest of `limits`; at each the caller
//! gets a refusal that says so, or the connection is closed and a line of the log says why.
//!
//! [`Peer`]: crate::cluster::ca::Peer

mod client;
mod convert;
mod limits;
mod network;
mod relays;
mod server;
mod service_traits;
mod status;
#[cfg(test)]
mod tests;
mod tls;

pub use client::{Checked, ManagerClient, Peers};
pub use limits::{MAX_MESSAGE, MAX_RAFT_MESSAGE, MAX_TRUST_MESSAGE};
pub use network::{Listener, Network, Socket, tcp};
pub use relays::{Invitation, Relays};
pub use server::{Authorizer, Server, Services};
pub use service_traits::{
    AgentMessage, CertRequest, CertStatus, Dispatcher, Health, Hello, IssuedCert, JoinProof, ManagerAddr,
    ManagerMessage, PayloadChunk, Raft, Relay, Stream, Trust,
};
pub use status::{Code, REMOVED, RpcError};
pub use tls::{Credentials, TlsError};
/// For implementations of the traits here, whose methods wait.
pub use tonic::async_trait;

/// What crosses the wire; see `proto/mesh.proto`.
mod proto {
    #![expect(unreachable_pub, clippy::too_many_lines, reason = "generated code is as it is")]
    #![expect(clippy::allow_attributes_without_reason, reason = "generated code has its own exceptions")]
    tonic::include_proto!("mesh.v1");
}
