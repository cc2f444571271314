//! Brings questions to other managers, and their answers back.

use std::future::Future;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver as _;
use openraft::error::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{RaftMetrics, RaftNetworkFactory, RaftNetworkV2};

use super::epoch::Epoch;
use super::messages::{Envelope, Reply, Request, SnapshotChunk};
use super::types::{RaftId, RaftMember, Snapshot, Types, Vote};
use crate::model::payload::Payload;
use crate::store::Pending;

/// Entries and votes have at least so long, whatever openraft would allow: a disk may be slow, and who
/// gives up too early asks again and again.
const CALL_TIMEOUT: Duration = Duration::from_millis(500);
/// Entries get time for their size on top, for links that carry at least so many bytes a second.
const MIN_LINK_BYTES_PER_S: u64 = 128 * 1024;
/// A piece of a snapshot has so long.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(5);
/// Who has all pieces puts them in force, at least so many bytes a second.
const INSTALL_BYTES_PER_S: u64 = 4 * 1024 * 1024;
/// A snapshot travels in pieces of this size.
const CHUNK_BYTES: usize = 1024 * 1024;

/// Why a question got no answer.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    /// It was surely never asked.
    #[error("{addr} cannot be reached: {why}")]
    Unreached {
        /// Who was to be asked.
        addr: String,
        /// Why.
        why: String,
    },
    /// It may have been asked, and even done.
    #[error("the answer of {addr} was lost: {why}")]
    Lost {
        /// Who was asked.
        addr: String,
        /// Why.
        why: String,
    },
}

/// Asks other managers. Both sides have proven to each other that they are managers of this cluster.
pub trait Transport: Send + Sync + 'static {
    /// Has [`super::Raft::handle`] of another manager answer. Bounds itself in no way: callers give up.
    fn call(&self, target: RaftId, member: &RaftMember, envelope: Bytes) -> Pending<'_, Result<Bytes, TransportError>>;
}

/// Asks in the words of the log.
#[derive(Clone)]
pub(super) struct RpcClient {
    pub(super) me: RaftId,
    pub(super) epoch: Arc<Epoch>,
    pub(super) transport: Arc<dyn Transport>,
    /// Has the members of now: the engine keeps its line to one that has moved.
    pub(super) metrics: Arc<OnceLock<WatchReceiverOf<Types, RaftMetrics<Types>>>>,
}

impl RpcClient {
    pub(super) async fn request(
        &self,
        target: RaftId,
        member: &RaftMember,
        request: Request,
    ) -> Result<Reply, TransportError> {
        self.send(target, member, self.written(member, request)?).await
    }

    fn written(&self, member: &RaftMember, request: Request) -> Result<Bytes, TransportError> {
        let envelope = Envelope { epoch: self.epoch.get(), from: self.me, request };
        let unreached = |why: String| TransportError::Unreached { addr: member.addr.to_string(), why };
        serde_json::to_vec(&envelope).map(Bytes::from).map_err(|error| unreached(error.to_string()))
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

/// To one other manager.
pub(super) struct PeerConnection {
    client: RpcClient,
    target: RaftId,
    member: RaftMember,
}

impl PeerConnection {
    async fn request(&self, request: Request, timeout: Duration) -> Result<Reply, RPCError<Types>> {
        let envelope = self.client.written(&self.member, request).map_err(|error| unanswered(&error))?;
        let timeout = timeout + Duration::from_secs(envelope.len() as u64 / MIN_LINK_BYTES_PER_S);
        let members = self.client.metrics.get().map(|metrics| Arc::clone(&metrics.borrow_watched().membership_config));
        let member = members.and_then(|now| now.membership().get_node(&self.target).copied()).unwrap_or(self.member);
        let asked = self.client.send(self.target, &member, envelope);
        match tokio::time::timeout(timeout, asked).await {
            Ok(reply) => reply.map_err(|error| unanswered(&error)),
            Err(_) => Err(failed(format!("{} does not answer in {} ms", member.addr, timeout.as_millis()))),
        }
    }

    fn unexpected(&self, reply: Reply) -> RPCError<Types> {
        match reply {
            Reply::Failed(why) => failed(format!("{}: {why}", self.member.addr)),
            other => failed(format!("{} answers with {other:?}", self.member.addr)),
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
    ) -> Result<AppendEntriesResponse<Types>, RPCError<Types>> {
        match self.request(Request::Append(request), option.hard_ttl().max(CALL_TIMEOUT)).await? {
            Reply::Append(answer) => Ok(answer),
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
