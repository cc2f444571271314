//! One trait per RPC service. Implementations see no gRPC, TLS or sockets, and are called only for authorised peers.

use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;
use futures_util::stream::BoxStream;
use mesh_model::id::NodeId;
use mesh_model::node::Role;
use mesh_model::payload::{Payload, PayloadId};
use tonic::async_trait;

use super::status::RpcError;
use crate::ca::{Peer, UnlockKey};

/// A stream from or to a peer. It ends with the connection, at the latest.
pub type Stream<T> = BoxStream<'static, Result<T, RpcError>>;

/// Joining and certificates. `root`, and `issue` with a token, need no client certificate.
#[async_trait]
pub trait Trust: Send + Sync {
    /// The roots of the cluster, in PEM; the first is the one that join tokens name.
    async fn root(&self) -> Result<Bytes, RpcError>;

    /// Issues a certificate, for a join or a renewal.
    async fn issue(&self, request: CertRequest) -> Result<IssuedCert, RpcError>;

    /// The status of a peer's certificate.
    async fn status(&self, from: Peer) -> Result<CertStatus, RpcError>;
}

/// A request for a certificate.
#[derive(Debug, Clone)]
pub struct CertRequest {
    /// PEM; only its public key is used.
    pub csr: String,
    /// The requester's credential.
    pub proof: JoinProof,
    /// The source address, for rate limiting.
    pub from: SocketAddr,
}

/// The credential that authorises a certificate request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JoinProof {
    /// A join token, with the new node's settings.
    Token {
        /// The unparsed token.
        token: String,
        /// The initial availability: "active", "pause", "drain", or "" for the default.
        availability: String,
        /// The node's VTEP address, if it sent one.
        data_path: Option<IpAddr>,
        /// The newest cluster format that the node supports.
        format: u32,
    },
    /// The client certificate, for a renewal.
    Certificate(Peer),
}

/// A certificate that was issued.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssuedCert {
    /// The node's id.
    pub node: NodeId,
    /// PEM: the node's certificate, then the intermediates.
    pub chain: Bytes,
    /// PEM: all roots to trust.
    pub roots: Bytes,
    /// The unlock key, if the certificate is a manager's and the swarm has one.
    pub lock: Option<UnlockKey>,
}

/// The status of a node's certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertStatus {
    /// The role that the node should have.
    pub role: Role,
    /// Whether it should be renewed at once.
    pub renew: bool,
    /// PEM: all roots to trust.
    pub roots: Bytes,
}

/// Raft messages between managers. The bodies are opaque here.
#[async_trait]
pub trait Raft: Send + Sync {
    /// Handles one request of the given `kind`.
    async fn call(&self, from: Peer, kind: u32, body: Bytes) -> Result<Bytes, RpcError>;
}

/// One session per node: the manager sends assignments, the agent reports task statuses.
#[async_trait]
pub trait Dispatcher: Send + Sync {
    /// Runs a session until either stream ends. `up` always starts with `AgentMessage::Hello`.
    async fn session(&self, from: Peer, up: Stream<AgentMessage>) -> Result<Stream<ManagerMessage>, RpcError>;

    /// Handles a node's request about one of its standalone containers, and returns the container's state.
    async fn standalone(&self, from: Peer, container_request: Bytes) -> Result<Bytes, RpcError>;

    /// Returns the chunk at `offset` of a secret or config, if a task of the node uses it.
    async fn payload(&self, from: Peer, id: PayloadId, offset: u64) -> Result<PayloadChunk, RpcError>;

    /// Returns the [protections](mesh_model::volume::Protection) of those of the node's volumes that have one.
    async fn protections(&self, from: Peer, volumes: Vec<String>) -> Result<Bytes, RpcError>;
}

/// A chunk of a secret's or config's data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PayloadChunk {
    /// The bytes.
    pub data: Payload,
    /// Size of the whole payload.
    pub size: u64,
    /// Whether the payload is a template that is expanded for each task.
    pub is_template: bool,
}

/// A session message from agent to manager.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AgentMessage {
    /// The first message.
    Hello(Hello),
    /// Task statuses. A batch is resent in the next session until it is acknowledged.
    Statuses {
        /// The batch's sequence number.
        batch: u64,
        /// The statuses.
        body: Bytes,
    },
    /// The node has applied the assignments of this version.
    Applied(u64),
    /// The agent is alive.
    Heartbeat,
    /// The node description (resources, engine labels, plugins), sent when it changes.
    Description(Bytes),
    /// The load of autoscaled services.
    Load(Bytes),
    /// The answer to [`ManagerMessage::InventoryRequest`].
    Inventory(Bytes),
    /// A message kind of a newer version; ignored.
    Unknown,
}

/// The beginning of a session.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Hello {
    /// The node description.
    pub description: Bytes,
    /// The session to resume; empty for the first one.
    pub session: String,
    /// The last assignment version applied in that session.
    pub version: u64,
    /// The [digest](mesh_model::digest) of the assignments that the node has.
    pub digest: Vec<u64>,
    /// Whether assignments may be [compressed](super::compress). The client decompresses them; that of version 0.4 cannot.
    pub reads_zstd: bool,
    /// The address that the connection comes from. It is not transmitted: the server sets it.
    pub source: Option<std::net::IpAddr>,
}

/// A session message from manager to agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ManagerMessage {
    /// Opens the session, before any assignment.
    Welcome {
        /// The session id, for the next `Hello`.
        session: String,
        /// The heartbeat interval.
        heartbeat_ms: u32,
        /// The newest cluster format that the leader reads. Version 0.4 does not say.
        format: Option<u32>,
    },
    /// The node's assignments, complete or incremental.
    Assignments {
        /// The version after this batch.
        version: u64,
        /// The version that this batch is a delta to; 0 if it is complete.
        since: u64,
        /// The assignments.
        body: Bytes,
    },
    /// The current managers.
    Managers(Vec<ManagerAddr>),
    /// Keys for gossip and encrypted networks.
    NetworkKeys(Bytes),
    /// Roots to trust (PEM), and whether to renew the certificate at once.
    Renew {
        /// All trusted roots.
        roots: Bytes,
        /// Renew immediately instead of on schedule.
        now: bool,
    },
    /// Acknowledges all status batches up to this one.
    StatusesTaken(u64),
    /// Asks the node to open a stream: see [`Relay`].
    Invitation {
        /// The number with which to open the stream.
        relay: u64,
        /// The encoded stream request.
        request: Bytes,
    },
    /// The managers' record of this node.
    Node(Bytes),
    /// Asks what the node runs, after a recovery.
    InventoryRequest,
    /// A message kind of a newer version; ignored.
    Unknown,
}

/// A manager and its address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ManagerAddr {
    /// The manager's node id.
    pub node: NodeId,
    /// Host and port.
    pub address: String,
    /// Whether it leads.
    pub leader: bool,
}

/// Streams of bytes that nodes open after an invitation: logs, exec, attach.
#[async_trait]
pub trait Relay: Send + Sync {
    /// Matches a node's stream `up` with its invitation, and returns the stream to the node.
    async fn open(&self, from: Peer, relay: u64, up: Stream<Bytes>) -> Result<Stream<Bytes>, RpcError>;

    /// Connects another manager to a node whose session is here: sends `down` and returns the node's stream.
    async fn reach(&self, node: NodeId, request: Bytes, down: Stream<Bytes>) -> Result<Stream<Bytes>, RpcError>;
}

/// The blobs of pushed images.
#[async_trait]
pub trait Blobs: Send + Sync {
    /// Streams a blob, if a node of this role may have it.
    async fn read(&self, node: NodeId, role: Role, digest: String) -> Result<Stream<Bytes>, RpcError>;

    /// Fetches the blobs that this manager lacks from the others. [`NotFound`](super::Code::NotFound) means that it has all that
    /// they have.
    async fn replicate(&self, digests: Vec<String>) -> Result<(), RpcError>;
}

/// A manager's health check.
#[async_trait]
pub trait Health: Send + Sync {
    /// Whether it has caught up and serves.
    async fn serving(&self) -> bool;
}
