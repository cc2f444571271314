//! Streams between the manager that a user asks and the node that has the task.
//!
//! Nodes listen on nothing, and each has its one session with the leader: so a manager has the leader invite the
//! node, and what they say to each other goes through the leader. A stream carries the output of a task, or a
//! connection to the node's Docker API, of which only containers can be asked there.

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{SinkExt as _, StreamExt as _};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::{CopyToBytes, SinkWriter, StreamReader};
use tokio_util::sync::PollSender;

use super::{NodeContext, doctor, logs, usage};
use crate::api::Connection;
use crate::cluster::raft::{self, Raft, RaftId};
use crate::cluster::rpc::{Code, ManagerClient, Peers, RpcError, Stream};
use crate::manager::dispatcher::Dispatcher;
use crate::model::id::NodeId;

/// A node opens a stream, and a leader joins one to it, within this time.
const OPEN_TIMEOUT: Duration = Duration::from_secs(6);
/// A manager that is there answers within this time, on a busy machine too.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// Pieces of a connection that wait to be sent.
const CHUNK_QUEUE: usize = 16;

/// What a manager would like of a node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum StreamRequest {
    /// What a task wrote.
    Logs(logs::LogRequest),
    /// Its report on itself and on its ways to others.
    Doctor,
    /// What its packet path counted.
    Usage,
    /// A connection to the Docker API.
    Containers,
}

/// From a manager to every node.
#[derive(Clone)]
pub(super) struct NodeStreams {
    dispatcher: Dispatcher,
    raft: Raft,
    peers: Arc<Peers>,
}

impl NodeStreams {
    pub(super) fn new(dispatcher: Dispatcher, raft: Raft, peers: Arc<Peers>) -> Self {
        Self { dispatcher, raft, peers }
    }

    /// The number under which a node has a vote.
    pub(super) fn vote(&self, node: NodeId) -> Option<RaftId> {
        self.raft.status().voters.iter().find(|(_, member)| member.node_id == node).map(|(id, _)| *id)
    }

    /// Looks whether most of the managers that stay answer if this one loses its vote.
    ///
    /// # Errors
    ///
    /// If they do not.
    pub(super) async fn check_demotion(&self, node: NodeId) -> Result<(), raft::MemberChangeError> {
        match self.vote(node) {
            Some(id) => self.raft.keeps_quorum_without(id, PING_TIMEOUT).await,
            None => Ok(()),
        }
    }

    /// Has a node open a stream: `down` is sent to it, what it sends is returned.
    ///
    /// # Errors
    ///
    /// Nobody leads, or the node does not come.
    pub(super) async fn stream(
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
            RpcError::new(Code::Unavailable, format!("node {node} is reached by the leader, and no manager leads now"))
        })?;
        self.peers
            .to(&leader.addr.to_string(), Some(leader.node_id))?
            .reach(node, encoded.into(), down, OPEN_TIMEOUT)
            .await
    }
}

/// A connection to the Docker API of another node.
///
/// # Errors
///
/// As [`NodeStreams::stream`].
pub(super) async fn to_containers(node_streams: &NodeStreams, node: NodeId) -> Result<Box<dyn Connection>, RpcError> {
    let (outgoing, down) = channel();
    let up = node_streams.stream(node, &StreamRequest::Containers, down).await?;
    Ok(Box::new(connection(up, outgoing)))
}

/// Comes to an invitation, and gives what it asks for.
pub(super) async fn answer(context: Arc<NodeContext>, number: u64, request: Bytes, link: ManagerClient) {
    let answered = match serde_json::from_slice(&request) {
        Ok(StreamRequest::Logs(wanted)) => {
            let up = logs::written(context.runtime.as_ref(), wanted).await;
            link.relay(number, up, OPEN_TIMEOUT).await.map(|down| (down, None))
        }
        Ok(StreamRequest::Doctor) => {
            let doctor = context.doctor.borrow().clone();
            let up = doctor.map_or_else(|| futures_util::stream::empty().boxed(), doctor::reported);
            link.relay(number, up, OPEN_TIMEOUT).await.map(|down| (down, None))
        }
        Ok(StreamRequest::Usage) => link
            .relay(number, usage::counted(context.packets.pins.clone()), OPEN_TIMEOUT)
            .await
            .map(|down| (down, None)),
        Ok(StreamRequest::Containers) => {
            let (outgoing, up) = channel();
            link.relay(number, up, OPEN_TIMEOUT).await.map(|down| (down, Some(outgoing)))
        }
        Err(error) => {
            let text = format!("the request is not understood: {error}");
            let up = futures_util::stream::iter([Err(RpcError::new(Code::InvalidArgument, text))]).boxed();
            link.relay(number, up, OPEN_TIMEOUT).await.map(|down| (down, None))
        }
    };
    match answered {
        // Lasts until the manager has enough.
        Ok((mut down, None)) => while down.next().await.is_some() {},
        Ok((down, Some(outgoing))) => {
            if let Some(api) = context.api.get().and_then(Weak::upgrade) {
                api.serve_manager(connection(down, outgoing)).await;
            }
        }
        Err(error) => tracing::debug!(error = &error as &dyn std::error::Error, "a stream to a manager ended"),
    }
}

/// What is written to the one comes out of the other.
fn channel() -> (mpsc::Sender<Bytes>, Stream<Bytes>) {
    let (outgoing, chunks) = mpsc::channel(CHUNK_QUEUE);
    (outgoing, ReceiverStream::new(chunks).map(Ok).boxed())
}

/// Two streams as one connection: its end of input is the end of `from`, its shutdown that of `to`.
fn connection(from: Stream<Bytes>, to: mpsc::Sender<Bytes>) -> impl Connection {
    let reader = StreamReader::new(from.map(|chunk| chunk.map_err(io::Error::other)));
    let sink = PollSender::new(to).sink_map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe));
    tokio::io::join(reader, SinkWriter::new(CopyToBytes::new(sink)))
}
