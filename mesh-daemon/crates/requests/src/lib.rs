//! What a manager asks of a node. This is the only way to do that, and each request is declared once.
//!
//! A [`Question`] has one answer. [`Nodes`] has a method for each, and a node implements [`Answers`]. A [`Channel`] stays open instead.
//! Both travel by a [`Relay`], because workers have no port of their own. `evidence` and `volumes` ask many nodes at once.

mod channel;
mod evidence;
pub mod logs;
mod proxies;
mod questions;
#[cfg(test)]
mod tests;
pub mod v0_4;
mod volumes;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use mesh_api_types as types;
use mesh_cluster::rpc::{Code, MAX_MESSAGE, RpcError, Stream};
use mesh_model::id::NodeId;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use self::channel::{Channel, Connection, connection, queue};
pub use self::questions::{Answer, Answers, EngineCall, Question, Refusal};
pub use self::volumes::has_prefix;

/// The size limit of an answer. The largest are those of a Docker Engine.
const MAX_ANSWER_BYTES: usize = 64 << 20;
/// An answer travels in parts of this size, which leaves room for the fields around them.
const PART_BYTES: usize = MAX_MESSAGE - 1024;
/// The nodes that are asked at a time.
const MAX_IN_FLIGHT: usize = 64;

/// The way from a manager to the other nodes.
pub trait Relay: Send + Sync {
    /// Opens a stream to a node: sends the encoded `request` and then `down`, and returns the node's output.
    fn open(&self, node: NodeId, request: Bytes, down: Stream<Bytes>) -> Answer<'_, Stream<Bytes>>;

    /// The newest cluster format that a node reads. None if the node is unknown.
    fn format(&self, node: NodeId) -> Option<u32>;
}

/// Asks the nodes of the swarm.
#[derive(Clone)]
pub struct Nodes {
    /// None unless this node is a manager.
    pub relay: Option<Arc<dyn Relay>>,
    /// This node, which answers without a leader, and in its own time.
    pub own: Option<NodeId>,
    /// This node's answers.
    pub answers: Arc<dyn Answers>,
}

impl Nodes {
    async fn open(
        &self,
        node: NodeId,
        request: &(impl Serialize + Sync),
        down: Stream<Bytes>,
    ) -> Result<Stream<Bytes>, RpcError> {
        let relay = self.relay.as_ref().ok_or_else(|| unavailable("this node is not a manager"))?;
        relay.open(node, encode(request)?, down).await
    }

    /// Opens a stream on which only the node speaks. Dropping it closes it at the node, which serves only so many.
    async fn listen(&self, node: NodeId, request: &(impl Serialize + Sync)) -> Result<Stream<Bytes>, RpcError> {
        let (keeps_open, down) = queue();
        let up = self.open(node, request, down).await?;
        let keep_open = move |_: &_| {
            let _kept = &keeps_open;
        };
        Ok(up.inspect(keep_open).boxed())
    }

    async fn ask<T: DeserializeOwned>(&self, node: NodeId, question: Question, limit: Duration) -> Result<T, RpcError> {
        let answer = tokio::time::timeout(limit, self.fetch(node, question)).await;
        let json = answer.map_err(|_| unavailable(format!("no answer within {limit:?}")))??;
        if json.is_empty() {
            return Err(unavailable("it has closed the connection"));
        }
        serde_json::from_slice(&json).map_err(|error| unavailable(format!("its answer cannot be decoded: {error}")))
    }

    /// Returns the answer as JSON. It is boxed, so that each type of answer does not compile it again.
    fn fetch(&self, node: NodeId, question: Question) -> BoxFuture<'_, Result<Vec<u8>, RpcError>> {
        Box::pin(async move {
            if let Some(json) = v0_4::ask(self, node, &question).await {
                return json;
            }
            let (mut parts, mut json) = (self.listen(node, &question).await?, Vec::new());
            while let Some(part) = parts.next().await {
                json.extend_from_slice(&part?);
                if json.len() > MAX_ANSWER_BYTES {
                    return Err(unavailable(format!("its answer is longer than {MAX_ANSWER_BYTES} bytes")));
                }
            }
            Ok(json)
        })
    }
}

impl Question {
    /// The node's side: streams the answer.
    pub fn answer(self, answers: Arc<dyn Answers>) -> Stream<Bytes> {
        let parts = |answer: Result<Bytes, RpcError>| match answer {
            Ok(json) => json.chunks(PART_BYTES).map(|part| Ok(json.slice_ref(part))).collect(),
            Err(error) => vec![Err(error)],
        };
        stream::once(async move { self.encoded_answer(&*answers).await }).map(parts).flat_map(stream::iter).boxed()
    }
}

fn encode(value: &impl Serialize) -> Result<Bytes, RpcError> {
    serde_json::to_vec(value).map(Bytes::from).map_err(|error| RpcError::new(Code::Internal, error.to_string()))
}

fn unavailable(why: impl Into<String>) -> RpcError {
    RpcError::new(Code::Unavailable, why.into())
}
