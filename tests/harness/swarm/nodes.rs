//! What the fake nodes answer: each its flows, and the one that serves the API its copies of volumes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use mesh_daemon::api::types::{Flow, Flows};
use mesh_daemon::cluster::rpc::{Code, RpcError, Stream};
use mesh_daemon::model::format::FORMAT;
use mesh_daemon::model::id::NodeId;
use mesh_daemon::model::volume::FoundCopy;
use mesh_daemon::requests::{Answer, Answers, Nodes, Question, Relay, has_prefix};
use mesh_daemon::runtime::{Runtime, volume_marks};

type FlowsByNode = Arc<Mutex<BTreeMap<NodeId, Vec<Flow>>>>;

#[derive(Clone)]
struct FakeNode {
    id: Option<NodeId>,
    flows: FlowsByNode,
    runtime: Arc<Runtime>,
}

pub(super) fn fake(own: Option<NodeId>, flows: FlowsByNode, runtime: Arc<Runtime>) -> Nodes {
    let node = Arc::new(FakeNode { id: own, flows, runtime });
    Nodes { relay: Some(Arc::clone(&node) as _), own, answers: node }
}

impl Answers for FakeNode {
    fn flows(&self, _: Option<u64>) -> Answer<'_, Flows> {
        let all = self.flows.lock().unwrap_or_else(PoisonError::into_inner);
        let flows = self.id.and_then(|id| all.get(&id)).map(|flows| Flows { flows: flows.clone(), ..Flows::default() });
        let name = self.id.map(|id| id.to_string()).unwrap_or_default();
        Box::pin(
            async move { flows.ok_or_else(|| RpcError::new(Code::Unavailable, format!("{name} has no data path"))) },
        )
    }

    fn copies(&self, prefixes: Vec<String>) -> Answer<'_, Vec<FoundCopy>> {
        Box::pin(async move {
            let copies = volume_marks::copies(&self.runtime, |name| has_prefix(name, &prefixes)).await;
            copies.map_err(|error| RpcError::new(Code::Internal, error.to_string()))
        })
    }
}

impl Relay for FakeNode {
    fn open(&self, node: NodeId, request: Bytes, _: Stream<Bytes>) -> Answer<'_, Stream<Bytes>> {
        Box::pin(async move {
            match serde_json::from_slice(&request) {
                Ok(question @ Question::Flows(_)) => {
                    Ok(question.answer(Arc::new(Self { id: Some(node), ..self.clone() })))
                }
                _ => Err(RpcError::new(Code::Unavailable, format!("{node} is far away"))),
            }
        })
    }

    fn format(&self, _: NodeId) -> Option<u32> {
        Some(FORMAT)
    }
}
