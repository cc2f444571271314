//! openraft's network layer: sends requests to other managers over a [`Transport`].

use std::future::Future;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use mesh_model::format::FORMAT;
use mesh_model::payload::Payload;
use mesh_store::{Pending, Replica};
use openraft::async_runtime::WatchReceiver as _;
use openraft::error::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{RaftMetrics, RaftNetworkFactory, RaftNetworkV2};

use super::divergence::{DIVERGED, Divergence};
use super::epoch::Epoch;
use super::messages::{AppendReply, last_of};
use super::messages::{Envelope, Message, Reply, Request, SnapshotChunk};
use super::older_managers::needs_guard;
use super::types::{RaftId, RaftMember, Snapshot, Types, Vote};
use openraft::raft::StreamAppendError;

/// Minimum timeout of append and vote requests, overriding openraft's. With a slow disk, a shorter one causes endless retries.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);
/// Assumed minimum bandwidth, by which the timeout grows with the request's size.
const MIN_LINK_BYTES_PER_S: u64 = 128 * 1024;
/// Timeout of one snapshot chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(5);
/// Assumed minimum speed of installing a snapshot, which extends the last chunk's timeout.
const INSTALL_BYTES_PER_S: u64 = 4 * 1024 * 1024;
/// Size of a snapshot chunk on the wire.
const CHUNK_BYTES: usize = 1024 * 1024;

/// Reasons why a request got no reply.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    /// The request was certainly not sent.
    #[error("{addr} cannot be reached: {why}")]
    Unreached {
        /// The peer's address.
        addr: String,
        /// The cause.
        why: String,
    },
    /// The request may have been delivered and executed.
    #[error("no reply from {addr}: {why}")]
    Lost {
        /// The peer's address.
        addr: String,
        /// The cause.
        why: String,
    },
}

/// Sends requests to other managers. Both sides are authenticated as managers of this cluster.
pub trait Transport: Send + Sync + 'static {
    /// Calls [`super::Raft::handle`] on another manager. The caller applies the timeout.
    fn call(&self, target: RaftId, member: &RaftMember, envelope: Bytes) -> Pending<'_, Result<Bytes, TransportError>>;
}

/// Encodes Raft requests and decodes their replies.
#[derive(Clone)]
pub(super) struct RpcClient {
    pub(super) me: RaftId,
    pub(super) epoch: Arc<Epoch>,
    pub(super) divergence: Arc<Divergence>,
    pub(super) transport: Arc<dyn Transport>,
    /// Has the formats of the other managers.
    pub(super) replica: Replica,
    /// Provides current member addresses: openraft keeps its connection when a member's address changes.
    pub(super) metrics: Arc<OnceLock<WatchReceiverOf<Types, RaftMetrics<Types>>>>,
}

impl RpcClient {
    pub(super) async fn request(
        &self,
        target: RaftId,
        member: &RaftMember,
        request: Request,
    ) -> Result<Reply, TransportError> {
        self.send(target, member, self.encode(member, request)?).await
    }

    fn encode(&self, member: &RaftMember, request: Request) -> Result<Bytes, TransportError> {
        let checkpoint = self.divergence.checkpoint();
        let envelope = Envelope { epoch: self.epoch.get(), from: self.me, request, checkpoint, format: Some(FORMAT) };
        let unreached = |why: String| TransportError::Unreached { addr: member.addr.to_string(), why };
        let is_candidacy = matches!(envelope.request, Request::Vote(_) | Request::PreVote(_));
        if self.divergence.is_found() || is_candidacy && self.divergence.defers() {
            return Err(unreached(DIVERGED.to_owned()));
        }
        let is_guarded = needs_guard(&envelope, member, &self.replica.view());
        let message = if is_guarded { Message::Guarded { guarded: &envelope } } else { Message::Plain(&envelope) };
        serde_json::to_vec(&message).map(Bytes::from).map_err(|error| unreached(error.to_string()))
    }

    async fn send(&self, target: RaftId, member: &RaftMember, envelope: Bytes) -> Result<Reply, TransportError> {
        let answer = self.transport.call(target, member, envelope).await?;
        let lost = |why: String| TransportError::Lost { addr: member.addr.to_string(), why };
        serde_json::from_slice(&answer).map_err(|error| lost(error.to_string()))
    }
}

impl RaftNetworkFactory<Types> for RpcClient {
    type Network = PeerConnection;

    async fn new_client(&mut self, target: RaftId, member: &RaftMember) -> PeerConnection {
        PeerConnection { client: self.clone(), target, member: *member }
    }
}

/// openraft's connection to one other manager.
pub(super) struct PeerConnection {
    client: RpcClient,
    target: RaftId,
    member: RaftMember,
}

impl PeerConnection {
    async fn request(&self, request: Request, timeout: Duration) -> Result<Reply, RPCError<Types>> {
        let envelope = self.client.encode(&self.member, request).map_err(|error| unanswered(&error))?;
        let timeout = timeout + Duration::from_secs(envelope.len() as u64 / MIN_LINK_BYTES_PER_S);
        let members = self.client.metrics.get().map(|metrics| Arc::clone(&metrics.borrow_watched().membership_config));
        let member = members.and_then(|now| now.membership().get_node(&self.target).copied()).unwrap_or(self.member);
        let asked = self.client.send(self.target, &member, envelope);
        match tokio::time::timeout(timeout, asked).await {
            Ok(reply) => reply.map_err(|error| unanswered(&error)),
            Err(_) => Err(failed(format!("{} did not reply within {} ms", member.addr, timeout.as_millis()))),
        }
    }

    fn unexpected(&self, reply: Reply) -> RPCError<Types> {
        match reply {
            Reply::Failed(why) => failed(format!("{}: {why}", self.member.addr)),
            other => failed(format!("unexpected reply from {}: {other:?}", self.member.addr)),
        }
    }
}

fn unanswered(error: &TransportError) -> RPCError<Types> {
    match error {
        TransportError::Unreached { .. } => RPCError::Unreachable(Unreachable::new(error)),
        TransportError::Lost { .. } => RPCError::Network(NetworkError::new(error)),
    }
}

fn failed(why: String) -> RPCError<Types> {
    RPCError::Network(NetworkError::new(&io::Error::other(why)))
}

impl RaftNetworkV2<Types> for PeerConnection {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let (previous, last) = (request.prev_log_id, last_of(&request));
        match self.request(Request::Append(request), option.hard_ttl().max(CALL_TIMEOUT)).await? {
            Reply::Append(AppendReply::Success) => Ok(Ok(last)),
            Reply::Append(AppendReply::PartialSuccess(matched)) => Ok(Ok(matched)),
            Reply::Append(AppendReply::Conflict) => match previous {
                Some(previous) => Ok(Err(StreamAppendError::Conflict(previous).into())),
                None => Err(failed("the follower reports a conflict before the first entry".to_owned())),
            },
            Reply::Append(AppendReply::HigherVote(vote)) => Ok(Err(StreamAppendError::HigherVote(vote).into())),
            other => Err(self.unexpected(other)),
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        match self.request(Request::Vote(request), option.hard_ttl().max(CALL_TIMEOUT)).await? {
            Reply::Vote(answer) => Ok(answer),
            other => Err(self.unexpected(other)),
        }
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        match self.request(Request::PreVote(request), option.hard_ttl().max(CALL_TIMEOUT)).await? {
            Reply::Vote(answer) => Ok(answer),
            other => Err(self.unexpected(other)),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = self.send_snapshot(vote, snapshot) => sent.map_err(StreamingError::from),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        match self.request(Request::Transfer(request), CALL_TIMEOUT).await? {
            Reply::Transferred(answer) => Ok(answer),
            other => Err(self.unexpected(other)),
        }
    }
}

impl PeerConnection {
    async fn send_snapshot(&self, vote: Vote, snapshot: Snapshot) -> Result<SnapshotResponse<Types>, RPCError<Types>> {
        let mut rest = snapshot.snapshot;
        let mut offset = 0;
        loop {
            let bytes = rest.split_to(rest.len().min(CHUNK_BYTES));
            let length = bytes.len() as u64;
            let last = rest.is_empty();
            let meta = snapshot.meta.clone();
            let chunk = SnapshotChunk { vote, meta, offset, bytes: Payload(bytes.to_vec()), last };
            let install = Duration::from_secs((offset + length) / INSTALL_BYTES_PER_S);
            let timeout = if last { CHUNK_TIMEOUT + install } else { CHUNK_TIMEOUT };
            match self.request(Request::Snapshot(chunk), timeout).await? {
                Reply::Snapshot(answer) => return Ok(answer),
                Reply::Piece if !last => offset += length,
                other => return Err(self.unexpected(other)),
            }
        }
    }
}
