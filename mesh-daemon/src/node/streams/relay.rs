//! Streams from any manager to any node, relayed by the leader.
//!
//! Workers have no management port, only a session with the leader. So the leader invites the node to open a stream and
//! relays it. A stream carries task logs, a report, the files of a volume, or a connection to the container endpoints of the node's Docker
//! API.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{SinkExt as _, StreamExt as _};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::{CopyToBytes, SinkWriter, StreamReader};
use tokio_util::sync::PollSender;

use super::logs;
use crate::api::Connection;
use crate::cluster::raft::{self, Raft, RaftId};
use crate::cluster::rpc::{Code, Peers, RpcError, Stream};
use crate::manager::dispatcher::Dispatcher;
use crate::model::id::NodeId;

/// Timeout for opening a stream.
pub(crate) const OPEN_TIMEOUT: Duration = Duration::from_secs(6);
/// Ping timeout for a manager; long enough for a busy host.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// Capacity of a connection's send queue.
const CHUNK_QUEUE: usize = 16;

/// What a manager requests from a node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum StreamRequest {
    /// Task logs.
    Logs(logs::LogRequest),
    /// A doctor report.
    Doctor,
    /// Traffic counters.
    Usage,
    /// A connection to the Docker API.
    Containers,
    /// What its links say of an address.
    Survey(std::net::IpAddr),
    /// Who has talked to whom in so many seconds, or ever.
    Flows(Option<u64>),
    /// The images and listeners of its tasks.
    Inspection,
    /// A step of a move of volumes.
    VolumeMove(crate::agent::volume_moves::MoveRequest),
}

/// Opens streams from this manager to nodes.
#[derive(Clone)]
pub(crate) struct NodeStreams {
    dispatcher: Dispatcher,
    raft: Raft,
    peers: Arc<Peers>,
}

impl NodeStreams {
    pub(crate) fn new(dispatcher: Dispatcher, raft: Raft, peers: Arc<Peers>) -> Self {
        Self { dispatcher, raft, peers }
    }

    /// The node's Raft id, if it is a voter.
    pub(crate) fn vote(&self, node: NodeId) -> Option<RaftId> {
        self.raft.status().voters.iter().find(|(_, member)| member.node_id == node).map(|(id, _)| *id)
    }

    /// Checks that a quorum of the remaining managers responds if this node is demoted.
    ///
    /// # Errors
    ///
    /// If the demotion would lose the quorum.
    pub(crate) async fn check_demotion(&self, node: NodeId) -> Result<(), raft::MemberChangeError> {
        match self.vote(node) {
            Some(id) => self.raft.keeps_quorum_without(id, PING_TIMEOUT).await,
            None => Ok(()),
        }
    }

    /// Opens a stream to a node: sends `down` and returns the node's output.
    ///
    /// # Errors
    ///
    /// If there is no leader, or the node does not respond.
    pub(crate) async fn stream(
        &self,
        node: NodeId,
        wanted: &StreamRequest,
        down: Stream<Bytes>,
    ) -> Result<Stream<Bytes>, RpcError> {
        let encoded = serde_json::to_vec(wanted).map_err(|error| RpcError::new(Code::Internal, error.to_string()))?;
        let status = self.raft.status();
        if status.is_leader {
            return self.dispatcher.stream(node, encoded.into(), down).await;
        }
        let leader = status.leader.and_then(|leader| status.voters.get(&leader));
        let leader = leader.ok_or_else(|| {
            RpcError::new(Code::Unavailable, format!("cannot reach node {node}: the swarm has no leader"))
        })?;
        self.peers
            .to(&leader.addr.to_string(), Some(leader.node_id))?
            .reach(node, encoded.into(), down, OPEN_TIMEOUT)
            .await
    }

    /// Opens a stream on which only the node speaks. Dropping it closes it at the node, which serves only so many.
    ///
    /// # Errors
    ///
    /// As [`Self::stream`].
    pub(crate) async fn answer(&self, node: NodeId, wanted: &StreamRequest) -> Result<Stream<Bytes>, RpcError> {
        let (open, down) = channel();
        let up = self.stream(node, wanted, down).await?;
        Ok(up
            .inspect(move |_| {
                let _kept = &open;
            })
            .boxed())
    }
}

/// A connection to the Docker API of another node.
///
/// # Errors
///
/// As [`NodeStreams::stream`].
pub(crate) async fn to_containers(node_streams: &NodeStreams, node: NodeId) -> Result<Box<dyn Connection>, RpcError> {
    let (outgoing, down) = channel();
    let up = node_streams.stream(node, &StreamRequest::Containers, down).await?;
    Ok(Box::new(connection(up, outgoing)))
}

/// A channel whose receiver is an RPC stream.
pub(crate) fn channel() -> (mpsc::Sender<Bytes>, Stream<Bytes>) {
    let (outgoing, chunks) = mpsc::channel(CHUNK_QUEUE);
    (outgoing, ReceiverStream::new(chunks).map(Ok).boxed())
}

/// Joins two streams into a connection that reads `from` and writes `to`. Each direction closes separately.
pub(crate) fn connection(from: Stream<Bytes>, to: mpsc::Sender<Bytes>) -> impl Connection {
    let reader = StreamReader::new(from.map(|chunk| chunk.map_err(io::Error::other)));
    let sink = PollSender::new(to).sink_map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe));
    tokio::io::join(reader, SinkWriter::new(CopyToBytes::new(sink)))
}
