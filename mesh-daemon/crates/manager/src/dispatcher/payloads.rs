//! Serves secret and config data to the nodes whose tasks use it.
//!
//! Nodes fetch each payload once, in chunks, outside the session.

use mesh_cluster::rpc::{Code, PayloadChunk, RpcError};
use mesh_model::id::NodeId;
use mesh_model::payload::{Payload, PayloadId};
use mesh_store::{Key, Tables};

/// Chunk size; small enough not to delay other messages on a slow link.
const CHUNK_BYTES: usize = 256 << 10;

/// The chunk at `offset`, if a task on this node uses the payload.
pub(super) fn chunk(view: &Tables, node: NodeId, id: PayloadId, offset: u64) -> Result<PayloadChunk, RpcError> {
    let (key, spec) = match id {
        PayloadId::Secret(id) => (Key::Secret(id), view.secrets().get(id).map(|secret| &secret.spec)),
        PayloadId::Config(id) => (Key::Config(id), view.configs().get(id).map(|config| &config.spec)),
    };
    if !view.tasks().by_key(key).any(|task| task.node_id == Some(node) && task.status.state.is_on_node()) {
        return Err(RpcError::new(Code::PermissionDenied, format!("no task of node {node} uses {id}")));
    }
    let spec = spec.ok_or_else(|| RpcError::new(Code::NotFound, format!("{id} not found")))?;
    let Payload(data) = &spec.data;
    let rest = usize::try_from(offset).ok().and_then(|offset| data.get(offset..));
    let rest = rest.ok_or_else(|| RpcError::new(Code::OutOfRange, format!("{id} has {} bytes", data.len())))?;
    Ok(PayloadChunk {
        data: Payload(rest[..rest.len().min(CHUNK_BYTES)].to_vec()),
        size: data.len() as u64,
        is_template: spec.templating.is_some(),
    })
}
