//! The gRPC services: each authorises the caller, converts the messages and calls its trait.

use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use mesh_model::id::NodeId;
use mesh_model::node::Role;
use tokio::time::timeout;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming, async_trait};

use super::{Caller, Services};
use crate::ca::Peer;
use crate::rpc::convert;
use crate::rpc::limits::{CALL_TIMEOUT, MAX_MESSAGE, MAX_RAFT_MESSAGE, MAX_TRUST_MESSAGE};
use crate::rpc::proto::{self, relay_chunk};
use crate::rpc::service_traits::{self, AgentMessage, CertRequest, JoinProof};
use crate::rpc::status::{Code, RpcError};

/// All services of a manager.
pub(super) fn routes(services: Services, own: NodeId) -> Routes {
    let Services { trust, raft, dispatcher, relay, health, blobs } = services;
    let raft = proto::raft_server::RaftServer::new(RaftService(raft)).max_decoding_message_size(MAX_RAFT_MESSAGE);
    Routes::new(proto::trust_server::TrustServer::new(TrustService(trust)).max_decoding_message_size(MAX_TRUST_MESSAGE))
        .add_service(raft.max_encoding_message_size(MAX_RAFT_MESSAGE))
        .add_service(
            proto::dispatcher_server::DispatcherServer::new(DispatcherService(dispatcher))
                .max_decoding_message_size(MAX_MESSAGE),
        )
        .add_service(proto::relay_server::RelayServer::new(RelayService(relay)).max_decoding_message_size(MAX_MESSAGE))
        .add_service(
            proto::blobs_server::BlobsServer::new(BlobsService(blobs)).max_decoding_message_size(MAX_RAFT_MESSAGE),
        )
        .add_service(
            proto::health_server::HealthServer::new(HealthService { health, own })
                .max_decoding_message_size(MAX_TRUST_MESSAGE),
        )
}

/// The caller, which the server attaches to every request.
fn caller<T>(request: &Request<T>) -> Result<&Caller, RpcError> {
    request.extensions().get().ok_or_else(|| RpcError::new(Code::Internal, "call without a connection"))
}

/// Authorises any node of the cluster.
pub(super) fn authorize_node(caller: &Caller) -> Result<Peer, RpcError> {
    if caller.is_out_of_period {
        return Err(RpcError::new(Code::Unauthenticated, "x509: certificate has expired or is not yet valid"));
    }
    authorize_renewal(caller)
}

/// Like `authorize_node`, but accepts a certificate that has expired or is not yet valid.
fn authorize_renewal(caller: &Caller) -> Result<Peer, RpcError> {
    let peer =
        caller.peer.clone().ok_or_else(|| RpcError::new(Code::Unauthenticated, "no client certificates in request"))?;
    caller.authorizer.admits(&peer).inspect_err(|_| caller.authorizer.note_refusal(&peer, caller.from))?;
    Ok(peer)
}

/// Authorises managers only.
pub(super) fn authorize_manager(caller: &Caller) -> Result<Peer, RpcError> {
    let peer = authorize_node(caller)?;
    match caller.authorizer.admits(&peer)? {
        Role::Manager => Ok(peer),
        Role::Worker => {
            let text = "Permission denied: remote certificate not authorized for a manager's calls";
            Err(RpcError::new(Code::PermissionDenied, text))
        }
    }
}

/// Runs a unary call with the server-side timeout.
async fn answer<T>(call: impl Future<Output = Result<T, RpcError>> + Send) -> Result<Response<T>, Status> {
    match timeout(CALL_TIMEOUT, call).await {
        Ok(answer) => Ok(Response::new(answer?)),
        Err(_) => Err(RpcError::new(Code::DeadlineExceeded, "the call timed out").into()),
    }
}

struct TrustService(Arc<dyn service_traits::Trust>);

#[async_trait]
impl proto::trust_server::Trust for TrustService {
    async fn get_root(&self, _: Request<proto::RootRequest>) -> Result<Response<proto::RootReply>, Status> {
        answer(async { Ok(proto::RootReply { roots: self.0.root().await? }) }).await
    }

    async fn issue(&self, request: Request<proto::IssueRequest>) -> Result<Response<proto::IssueReply>, Status> {
        let from = caller(&request)?.from;
        // A token creates a new node, even if the caller has a certificate. Without a token this is a renewal.
        let known = if request.get_ref().token.is_empty() { Some(authorize_renewal(caller(&request)?)?) } else { None };
        let proto::IssueRequest { csr, token, availability, data_path, format } = request.into_inner();
        let data_path = data_path.parse().ok();
        let proof = known
            .map_or(JoinProof::Token { token, availability, data_path, format: format.max(1) }, JoinProof::Certificate);
        let csr = String::from_utf8(csr.to_vec())
            .map_err(|_| RpcError::new(Code::InvalidArgument, "certificate signing request is not PEM"))?;
        answer(async {
            let issued = self.0.issue(CertRequest { csr, proof, from }).await?;
            let unlock_key = issued.lock.map(|key| key.to_vec().into()).unwrap_or_default();
            Ok(proto::IssueReply {
                node: issued.node.to_string(),
                chain: issued.chain,
                roots: issued.roots,
                unlock_key,
            })
        })
        .await
    }

    async fn status(&self, request: Request<proto::StatusRequest>) -> Result<Response<proto::StatusReply>, Status> {
        let peer = authorize_node(caller(&request)?)?;
        answer(async {
            let cert_status = self.0.status(peer).await?;
            let role = convert::role_name(cert_status.role).to_owned();
            Ok(proto::StatusReply { role, renew: cert_status.renew, roots: cert_status.roots })
        })
        .await
    }
}

struct RaftService(Arc<dyn service_traits::Raft>);

#[async_trait]
impl proto::raft_server::Raft for RaftService {
    async fn call(&self, request: Request<proto::RaftRequest>) -> Result<Response<proto::RaftReply>, Status> {
        let peer = authorize_manager(caller(&request)?)?;
        let proto::RaftRequest { kind, body } = request.into_inner();
        answer(async { Ok(proto::RaftReply { body: self.0.call(peer, kind, body).await? }) }).await
    }
}

struct DispatcherService(Arc<dyn service_traits::Dispatcher>);

#[async_trait]
impl proto::dispatcher_server::Dispatcher for DispatcherService {
    type SessionStream = BoxStream<'static, Result<proto::ManagerMessage, Status>>;

    async fn session(
        &self,
        request: Request<Streaming<proto::AgentMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let peer = authorize_node(caller(&request)?)?;
        let source = caller(&request)?.from.ip().to_canonical();
        let mut up = convert::decode_stream::<_, AgentMessage>(request.into_inner());
        let Some(AgentMessage::Hello(mut hello)) = up.next().await.transpose()? else {
            return Err(RpcError::new(Code::InvalidArgument, "the first message of a session must be Hello").into());
        };
        hello.source = Some(source);
        let up = futures_util::stream::iter([Ok(AgentMessage::Hello(hello))]).chain(up).boxed();
        let down = self.0.session(peer, up).await?;
        Ok(Response::new(down.map(|message| message.map(Into::into).map_err(Into::into)).boxed()))
    }

    async fn standalone(
        &self,
        request: Request<proto::ContainerRequest>,
    ) -> Result<Response<proto::ContainerReply>, Status> {
        let peer = authorize_node(caller(&request)?)?;
        let container_request = request.into_inner().body;
        answer(async { Ok(proto::ContainerReply { body: self.0.standalone(peer, container_request).await? }) }).await
    }

    async fn payload(&self, request: Request<proto::PayloadRequest>) -> Result<Response<proto::PayloadChunk>, Status> {
        let peer = authorize_node(caller(&request)?)?;
        let (id, offset) = (request.get_ref().payload()?, request.get_ref().offset);
        answer(async { Ok(self.0.payload(peer, id, offset).await?.into()) }).await
    }

    async fn protections(
        &self,
        request: Request<proto::VolumeNames>,
    ) -> Result<Response<proto::VolumeProtections>, Status> {
        let peer = authorize_node(caller(&request)?)?;
        let volumes = request.into_inner().names;
        answer(async { Ok(proto::VolumeProtections { body: self.0.protections(peer, volumes).await? }) }).await
    }
}

struct RelayService(Arc<dyn service_traits::Relay>);

#[async_trait]
impl proto::relay_server::Relay for RelayService {
    type OpenStream = BoxStream<'static, Result<proto::RelayChunk, Status>>;
    type ReachStream = BoxStream<'static, Result<proto::RelayChunk, Status>>;

    async fn open(&self, request: Request<Streaming<proto::RelayChunk>>) -> Result<Response<Self::OpenStream>, Status> {
        let peer = authorize_node(caller(&request)?)?;
        let mut chunks = request.into_inner();
        let Some(relay_chunk::Of::Relay(relay)) = chunks.message().await?.and_then(|chunk| chunk.of) else {
            return Err(RpcError::new(Code::InvalidArgument, "a relay must start with its invitation number").into());
        };
        let down = self.0.open(peer, relay, convert::bytes(chunks)).await?;
        Ok(Response::new(convert::chunks(None, down).map(Ok).boxed()))
    }

    async fn reach(
        &self,
        request: Request<Streaming<proto::RelayChunk>>,
    ) -> Result<Response<Self::ReachStream>, Status> {
        authorize_manager(caller(&request)?)?;
        let mut chunks = request.into_inner();
        let Some(relay_chunk::Of::Ask(ask)) = chunks.message().await?.and_then(|chunk| chunk.of) else {
            return Err(RpcError::new(Code::InvalidArgument, "a stream to a node must start with the node id").into());
        };
        let node = convert::id(&ask.node)?;
        let up = self.0.reach(node, ask.request, convert::bytes(chunks)).await?;
        Ok(Response::new(convert::chunks(None, up).map(Ok).boxed()))
    }
}

struct BlobsService(Arc<dyn service_traits::Blobs>);

#[async_trait]
impl proto::blobs_server::Blobs for BlobsService {
    type ReadStream = BoxStream<'static, Result<proto::BlobChunk, Status>>;

    async fn read(&self, request: Request<proto::BlobRequest>) -> Result<Response<Self::ReadStream>, Status> {
        let peer = authorize_node(caller(&request)?)?;
        let role = caller(&request)?.authorizer.admits(&peer)?;
        let chunks = self.0.read(peer.node, role, request.into_inner().digest).await?;
        Ok(Response::new(chunks.map(|chunk| chunk.map(|data| proto::BlobChunk { data }).map_err(Into::into)).boxed()))
    }

    /// Has no timeout: it takes as long as the image is large, and ends with its caller's connection.
    async fn replicate(
        &self,
        request: Request<proto::ReplicateRequest>,
    ) -> Result<Response<proto::ReplicateReply>, Status> {
        authorize_manager(caller(&request)?)?;
        self.0.replicate(request.into_inner().digests).await?;
        Ok(Response::new(proto::ReplicateReply {}))
    }
}

struct HealthService {
    health: Arc<dyn service_traits::Health>,
    own: NodeId,
}

#[async_trait]
impl proto::health_server::Health for HealthService {
    async fn check(&self, request: Request<proto::CheckRequest>) -> Result<Response<proto::CheckReply>, Status> {
        authorize_node(caller(&request)?)?;
        let seen_from = caller(&request)?.from.ip().to_canonical().to_string();
        answer(async {
            Ok(proto::CheckReply { node: self.own.to_string(), serving: self.health.serving().await, seen_from })
        })
        .await
    }
}
