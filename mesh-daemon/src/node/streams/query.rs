//! A stream that carries one answer, as JSON.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::relay::{NodeStreams, StreamRequest};
use crate::cluster::rpc::{Code, RpcError, Stream};
use crate::model::id::NodeId;

/// Timeout per node.
const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// The node's side.
pub(crate) fn answer<T: Serialize>(value: impl Future<Output = Result<T, RpcError>> + Send + 'static) -> Stream<Bytes> {
    let encode = |value| serde_json::to_vec(&value).map_err(|error| RpcError::new(Code::Internal, error.to_string()));
    stream::once(async move { value.await.and_then(encode).map(Bytes::from) }).boxed()
}

/// The manager's side.
pub(crate) async fn ask<T: DeserializeOwned>(
    streams: &NodeStreams,
    node: NodeId,
    request: StreamRequest,
) -> Result<T, RpcError> {
    let silent = |why: &str| RpcError::new(Code::Unavailable, why);
    let asked = async {
        let mut chunks = streams.answer(node, &request).await?;
        let json = chunks.next().await.ok_or_else(|| silent("it has closed the connection"))??;
        serde_json::from_slice(&json).map_err(|_| silent("its answer cannot be decoded"))
    };
    match tokio::time::timeout(NODE_TIMEOUT, asked).await {
        Ok(answer) => answer,
        Err(_) => Err(silent(&format!("no answer within {NODE_TIMEOUT:?}"))),
    }
}
