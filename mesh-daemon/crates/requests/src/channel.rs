//! The requests whose stream stays open.

use std::io;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{SinkExt as _, StreamExt as _};
use mesh_cluster::move_messages::MoveRequest;
use mesh_cluster::rpc::{RpcError, Stream};
use mesh_model::id::NodeId;
use mesh_model::standby::StandbyRequest;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::{CopyToBytes, SinkWriter, StreamReader};
use tokio_util::sync::PollSender;

use crate::Nodes;
use crate::logs::{self, LogLine, LogRequest};

/// Capacity of a connection's send queue.
const CHUNK_QUEUE: usize = 16;

/// A request whose stream stays open. The names and their JSON are the wire format between versions.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Channel {
    /// The logs of a task.
    Logs(LogRequest),
    /// A connection to Docker's endpoints for the node's containers, images and volumes, to which a manager proxies its clients.
    Containers,
    /// A step of a move of volumes.
    VolumeMove(MoveRequest),
    /// The rounds of a standby copy.
    Standby(StandbyRequest),
}

/// A byte stream that can carry HTTP.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Connection for T {}

impl Nodes {
    /// Streams the logs of a task from its node.
    pub async fn logs(&self, node: NodeId, request: LogRequest) -> Result<BoxStream<'static, LogLine>, RpcError> {
        self.listen(node, &Channel::Logs(request)).await.map(logs::decode)
    }

    /// Connects to Docker's endpoints on a node.
    pub async fn connect(&self, node: NodeId) -> Result<Box<dyn Connection>, RpcError> {
        let (outgoing, down) = queue();
        let up = self.open(node, &Channel::Containers, down).await?;
        Ok(Box::new(connection(up, outgoing)))
    }

    /// Has a node take part in a move or a standby copy: sends it `down`, and returns its messages.
    pub async fn transfer(
        &self,
        node: NodeId,
        request: &Channel,
        down: Stream<Bytes>,
    ) -> Result<Stream<Bytes>, RpcError> {
        self.open(node, request, down).await
    }
}

/// A queue whose receiver is an RPC stream.
pub fn queue() -> (mpsc::Sender<Bytes>, Stream<Bytes>) {
    let (outgoing, chunks) = mpsc::channel(CHUNK_QUEUE);
    (outgoing, ReceiverStream::new(chunks).map(Ok).boxed())
}

/// Joins two streams into a connection that reads `from` and writes `to`. Each direction closes separately.
pub fn connection(from: Stream<Bytes>, to: mpsc::Sender<Bytes>) -> impl Connection {
    let reader = StreamReader::new(from.map(|chunk| chunk.map_err(io::Error::other)));
    let sink = PollSender::new(to).sink_map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe));
    tokio::io::join(reader, SinkWriter::new(CopyToBytes::new(sink)))
}
