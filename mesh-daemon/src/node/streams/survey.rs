//! Asks a node what its links say of an address that is to float.

use std::net::IpAddr;

use bytes::Bytes;

use super::query;
use super::relay::{NodeStreams, StreamRequest};
use crate::agent::{self, FloatingConfig};
use crate::cluster::rpc::{Code, RpcError, Stream};
use crate::model::floating::Survey;
use crate::model::id::NodeId;

/// Streams this node's survey.
pub(crate) fn surveyed(address: IpAddr, config: FloatingConfig) -> Stream<Bytes> {
    let failed = move |error| RpcError::new(Code::Internal, format!("look for {address}: {error}"));
    query::answer(async move { agent::survey(address, &config).await.map_err(failed) })
}

pub(crate) async fn request(node_streams: &NodeStreams, node: NodeId, address: IpAddr) -> Result<Survey, RpcError> {
    query::ask(node_streams, node, StreamRequest::Survey(address)).await.map_err(|error| {
        RpcError::new(error.code, format!("node {node} has not said whether it can hold {address}: {}", error.text))
    })
}
