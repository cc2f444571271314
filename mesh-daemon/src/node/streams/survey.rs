//! Asks a node what its links say of an address that is to float.

use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};

use super::relay::{NodeStreams, StreamRequest};
use crate::agent::{self, FloatingConfig};
use crate::cluster::rpc::{Code, RpcError, Stream};
use crate::model::floating::Survey;
use crate::model::id::NodeId;

/// Timeout per node.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// Streams this node's survey as a single chunk.
pub(crate) fn surveyed(address: IpAddr, config: FloatingConfig) -> Stream<Bytes> {
    let chunk = async move {
        let json = agent::survey(address, &config).await.and_then(|survey| Ok(serde_json::to_vec(&survey)?));
        json.map(Bytes::from).map_err(|error| RpcError::new(Code::Internal, format!("look for {address}: {error}")))
    };
    stream::once(chunk).boxed()
}

pub(crate) async fn request(node_streams: &NodeStreams, node: NodeId, address: IpAddr) -> Result<Survey, RpcError> {
    let silent = || RpcError::new(Code::Unavailable, format!("node {node} has not said whether it can hold {address}"));
    let asked = async {
        let mut chunks = node_streams.stream(node, &StreamRequest::Survey(address), stream::pending().boxed()).await?;
        serde_json::from_slice(&chunks.next().await.ok_or_else(silent)??).map_err(|_| silent())
    };
    tokio::time::timeout(NODE_TIMEOUT, asked).await.map_err(|_| silent())?
}
