//! What secrets and configs hold, for the nodes whose tasks use them.
//!
//! A node fetches each once, piece by piece, beside its session. Nodes of older versions are told it with each task.

use crate::cluster::rpc::{Code, PayloadChunk, RpcError};
use crate::model::assignment::AssignedTask;
use crate::model::id::NodeId;
use crate::model::payload::{Payload, PayloadId};
use crate::model::state::TaskState;
use crate::store::{Key, Tables};

/// A piece has so many bytes at most: on a slow way, what else is said does not wait long for it.
const CHUNK_BYTES: usize = 256 << 10;

/// A piece from `offset` on, if a task of this node uses the payload.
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

/// The task as a node needs it that fetches nothing. Once it runs, it has what it uses.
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
