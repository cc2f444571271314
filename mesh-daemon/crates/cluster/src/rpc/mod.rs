//! RPC between nodes: gRPC over mutual TLS 1.3.
//!
//! Each service of a manager is a trait: [`Trust`], [`Raft`], [`Dispatcher`], [`Relay`], [`Blobs`], [`Health`].
//! Implementations see neither gRPC nor TLS, only the authorised [`Peer`]. All calls except those for joining need a certificate;
//! `Raft` needs a manager's. [`Server`] serves the management port, and [`Peers`] pools a [`ManagerClient`] per
//! address. Both use the current [`Credentials`]. A follower forwards the calls of [`ManagerClient::to_leader`].
//!
//! An [`RpcError`] has a gRPC code and a text familiar from Docker. An incomplete stream ends with an error. Dropping a
//! stream or call cancels it on the other side.
//!
//! At each limit ([`MAX_MESSAGE`], [`MAX_RAFT_MESSAGE`], [`MAX_TRUST_MESSAGE`] and the rest of `limits`), either the
//! caller gets an error, or the connection is closed and the reason logged.
//!
//! [`Peer`]: crate::ca::Peer

mod client;
mod compression;
mod convert;
mod limits;
mod network;
mod path;
mod relays;
mod server;
mod service_traits;
mod status;
#[cfg(test)]
mod tests;
mod tls;

pub use client::{Checked, ManagerClient, Peers};
pub use compression::{compress, decompress};
pub use limits::{MAX_MESSAGE, MAX_RAFT_MESSAGE, MAX_TRUST_MESSAGE};
pub use network::{Listener, Network, Socket, tcp};
pub use relays::{Invitation, Relays};
pub use server::{Authorizer, LeaderRoute, Server, Services};
pub use service_traits::{
    AgentMessage, Blobs, CertRequest, CertStatus, Dispatcher, Health, Hello, IssuedCert, JoinProof, ManagerAddr,
    ManagerMessage, PayloadChunk, Raft, Relay, Stream, Trust,
};
pub use status::{Code, REFUSED, RpcError};
pub use tls::{Credentials, TlsError};
/// Re-exported for implementations of the service traits.
pub use tonic::async_trait;

/// Generated from `proto/mesh.proto`.
mod proto {
    #![expect(unreachable_pub, clippy::too_many_lines, reason = "generated code is as it is")]
    #![expect(clippy::allow_attributes_without_reason, reason = "generated code has its own exceptions")]
    tonic::include_proto!("mesh.v1");
}
