//! The client side of each RPC to a manager.

use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use mesh_model::format::FORMAT;
use mesh_model::id::NodeId;
use mesh_model::payload::PayloadId;
use tokio::time::timeout;
use tonic::Status;

use super::ManagerClient;
use crate::ca::UnlockKey;
use crate::rpc::convert;
use crate::rpc::limits::{MAX_MESSAGE, MAX_RAFT_MESSAGE};
use crate::rpc::proto::{self, relay_chunk};
use crate::rpc::service_traits::{AgentMessage, CertStatus, IssuedCert, ManagerMessage, PayloadChunk, Stream};
use crate::rpc::status::{Code, RpcError};

/// The reply to a health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checked {
    /// The manager's node id.
    pub node: NodeId,
    /// Whether the manager is serving.
    pub serving: bool,
    /// This node's source address, as the manager sees it.
    pub seen_from: Option<IpAddr>,
}

/// Awaits a call with a deadline.
async fn within<T>(
    deadline: Duration,
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, RpcError> {
    match timeout(deadline, call).await {
        Ok(answer) => Ok(answer?.into_inner()),
        Err(_) => Err(RpcError::new(Code::DeadlineExceeded, format!("no answer within {deadline:?}"))),
    }
}

impl ManagerClient {
    /// Fetches the cluster's roots, PEM. Over an insecure connection the caller must verify them: see
    /// [`crate::trust`].
    ///
    /// # Errors
    /// If the call times out.
    pub async fn root(&self, deadline: Duration) -> Result<Bytes, RpcError> {
        let mut client = proto::trust_client::TrustClient::new(self.service());
        Ok(within(deadline, client.get_root(proto::RootRequest {})).await?.roots)
    }

    /// Requests a certificate for a CSR (PEM) with a join token. `data_path` is the node's VTEP address.
    ///
    /// # Errors
    /// If the manager returns an error or the call times out.
    pub async fn join(
        &self,
        csr: &str,
        token: &str,
        availability: &str,
        data_path: Option<IpAddr>,
        deadline: Duration,
    ) -> Result<IssuedCert, RpcError> {
        let request = proto::IssueRequest {
            csr: Bytes::copy_from_slice(csr.as_bytes()),
            token: token.to_owned(),
            availability: availability.to_owned(),
            data_path: data_path.map(|address| address.to_string()).unwrap_or_default(),
            format: FORMAT,
        };
        self.issue(request, deadline).await
    }

    /// Requests a certificate for a CSR (PEM), authenticated by the current certificate.
    ///
    /// # Errors
    /// If the manager returns an error or the call times out.
    pub async fn renew(&self, csr: &str, deadline: Duration) -> Result<IssuedCert, RpcError> {
        let csr = Bytes::copy_from_slice(csr.as_bytes());
        self.issue(proto::IssueRequest { csr, ..proto::IssueRequest::default() }, deadline).await
    }

    async fn issue(&self, request: proto::IssueRequest, deadline: Duration) -> Result<IssuedCert, RpcError> {
        let mut client = proto::trust_client::TrustClient::new(self.service());
        let proto::IssueReply { node, chain, roots, unlock_key } = within(deadline, client.issue(request)).await?;
        Ok(IssuedCert { node: convert::id(&node)?, chain, roots, lock: UnlockKey::from_slice(&unlock_key) })
    }

    /// Fetches the status of this node's certificate.
    ///
    /// # Errors
    /// If the manager returns an error or the call times out.
    pub async fn status(&self, deadline: Duration) -> Result<CertStatus, RpcError> {
        let mut client = proto::trust_client::TrustClient::new(self.service());
        let proto::StatusReply { role, renew, roots } =
            within(deadline, client.status(proto::StatusRequest {})).await?;
        Ok(CertStatus { role: convert::role(&role)?, renew, roots })
    }

    /// Sends a Raft request and returns the reply.
    ///
    /// # Errors
    /// If the manager returns an error or the call times out.
    pub async fn raft(&self, kind: u32, body: Bytes, deadline: Duration) -> Result<Bytes, RpcError> {
        let mut client = proto::raft_client::RaftClient::new(self.service())
            .max_decoding_message_size(MAX_RAFT_MESSAGE)
            .max_encoding_message_size(MAX_RAFT_MESSAGE);
        Ok(within(deadline, client.call(proto::RaftRequest { kind, body })).await?.body)
    }

    /// Opens a dispatcher session, which lasts until either stream ends.
    ///
    /// # Errors
    /// If the manager refuses the session or does not accept it in time.
    pub async fn session(
        &self,
        up: impl futures_util::Stream<Item = AgentMessage> + Send + 'static,
        deadline: Duration,
    ) -> Result<Stream<ManagerMessage>, RpcError> {
        let mut client =
            proto::dispatcher_client::DispatcherClient::new(self.service()).max_decoding_message_size(MAX_MESSAGE);
        let down = within(deadline, client.session(up.map(proto::AgentMessage::from))).await?;
        Ok(convert::decode_stream(down))
    }

    /// Sends a request about one of this node's standalone containers, and returns the container's state.
    ///
    /// # Errors
    /// If the manager returns an error or the call times out.
    pub async fn standalone(&self, container_request: Bytes, deadline: Duration) -> Result<Bytes, RpcError> {
        let mut client = proto::dispatcher_client::DispatcherClient::new(self.service());
        Ok(within(deadline, client.standalone(proto::ContainerRequest { body: container_request })).await?.body)
    }

    /// Fetches the chunk at `offset` of a secret or config that a task of this node uses.
    ///
    /// # Errors
    /// If the manager returns an error or the call times out.
    pub async fn payload(&self, id: PayloadId, offset: u64, deadline: Duration) -> Result<PayloadChunk, RpcError> {
        let mut client = proto::dispatcher_client::DispatcherClient::new(self.service());
        Ok(within(deadline, client.payload(proto::PayloadRequest::new(id, offset))).await?.into())
    }

    /// Asks which of these volumes this node must keep.
    ///
    /// # Errors
    /// If the manager returns an error or the call times out.
    pub async fn protections(&self, names: Vec<String>, deadline: Duration) -> Result<Bytes, RpcError> {
        let mut client = proto::dispatcher_client::DispatcherClient::new(self.service());
        Ok(within(deadline, client.protections(proto::VolumeNames { names })).await?.body)
    }

    /// Opens the stream for an invitation: sends `up` and returns the manager's stream.
    ///
    /// # Errors
    /// If the manager refuses the stream or does not accept it in time.
    pub async fn relay(&self, relay: u64, up: Stream<Bytes>, deadline: Duration) -> Result<Stream<Bytes>, RpcError> {
        let mut client = proto::relay_client::RelayClient::new(self.service()).max_decoding_message_size(MAX_MESSAGE);
        let head = proto::RelayChunk { of: Some(relay_chunk::Of::Relay(relay)) };
        let down = within(deadline, client.open(convert::chunks(Some(head), up))).await?;
        Ok(convert::bytes(down))
    }

    /// Opens a stream to a node through the manager that holds its session: sends `down` and returns the node's stream.
    /// Only managers may call it.
    ///
    /// # Errors
    /// If the manager refuses, or the node does not open the stream in time.
    pub async fn reach(
        &self,
        node: NodeId,
        request: Bytes,
        down: Stream<Bytes>,
        deadline: Duration,
    ) -> Result<Stream<Bytes>, RpcError> {
        let mut client = proto::relay_client::RelayClient::new(self.service()).max_decoding_message_size(MAX_MESSAGE);
        let ask = proto::Ask { node: node.to_string(), request };
        let head = proto::RelayChunk { of: Some(relay_chunk::Of::Ask(ask)) };
        let up = within(deadline, client.reach(convert::chunks(Some(head), down))).await?;
        Ok(convert::bytes(up))
    }

    /// Streams a blob of a pushed image.
    ///
    /// # Errors
    /// If the manager lacks or refuses it, or does not begin in time. The stream fails if it pauses for as long.
    pub async fn blob(&self, digest: String, deadline: Duration) -> Result<Stream<Bytes>, RpcError> {
        let mut client = proto::blobs_client::BlobsClient::new(self.service());
        let chunks = within(deadline, client.read(proto::BlobRequest { digest })).await?;
        let next = move |(mut chunks, client): (tonic::Streaming<proto::BlobChunk>, _)| async move {
            let chunk = within(deadline, async { chunks.message().await.map(tonic::Response::new) }).await?;
            Ok(chunk.map(|chunk| (chunk.data, (chunks, client))))
        };
        Ok(futures_util::stream::try_unfold((chunks, client), next).boxed())
    }

    /// Waits until the manager has these blobs. Only managers may call it.
    ///
    /// # Errors
    /// If it cannot get or store one.
    pub async fn replicate(&self, digests: Vec<String>) -> Result<(), RpcError> {
        let mut client = proto::blobs_client::BlobsClient::new(self.service());
        Ok(client.replicate(proto::ReplicateRequest { digests }).await.map(drop)?)
    }

    /// Checks that the manager is reachable and serving.
    ///
    /// # Errors
    /// If the call times out.
    pub async fn check(&self, deadline: Duration) -> Result<Checked, RpcError> {
        let mut client = proto::health_client::HealthClient::new(self.service());
        let proto::CheckReply { node, serving, seen_from } =
            within(deadline, client.check(proto::CheckRequest {})).await?;
        Ok(Checked { node: convert::id(&node)?, serving, seen_from: seen_from.parse().ok() })
    }
}
