//! Serves secret and config data to the nodes whose tasks use it.
//!
//! Nodes fetch each payload once, in chunks, outside the session. Older nodes receive it inline with each task.

use mesh_cluster::rpc::{Code, PayloadChunk, RpcError};
use mesh_model::assignment::AssignedTask;
use mesh_model::id::NodeId;
use mesh_model::payload::{Payload, PayloadId};
use mesh_model::state::TaskState;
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

/// Inlines payloads for a node that does not fetch them. A running task no longer needs them.
pub(super) fn with_payloads(view: &Tables, assigned: &AssignedTask) -> AssignedTask {
    let mut assigned = assigned.clone();
    if assigned.task.status.state < TaskState::Running {
        let container = &assigned.task.spec.container;
        let secrets = container.secrets.iter().filter_map(|it| view.secrets().get(it.secret_id));
        let configs = container.configs.iter().filter_map(|it| view.configs().get(it.config_id));
        assigned.secrets = secrets.map(|secret| secret.as_ref().clone()).collect();
        assigned.configs = configs.map(|config| config.as_ref().clone()).collect();
    }
    assigned
}
