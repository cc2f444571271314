//! Asks the nodes for what the checks of `mesh_diagnosis` need.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use mesh_diagnosis::cut_off::Change;
use mesh_diagnosis::{Evidence, HOST_FIREWALL, Remedy, Witnesses};
use mesh_model::id::NodeId;
use mesh_model::inspection::Inspections;
use mesh_model::node::{Node, NodeState};
use mesh_store::Tables;
use tokio::time::timeout;

use crate::{ApiContext, ApiFuture, types};

/// Maximum number of concurrent requests to nodes.
const MAX_IN_FLIGHT: usize = 64;
/// A node that hangs delays the answer to a change by so long.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Asks all witnesses at once.
pub(super) async fn gather(api: &ApiContext, witnesses: Witnesses) -> Evidence {
    let (inspections, flows) =
        tokio::join!(inspect(api, witnesses.inspected), flows(api, witnesses.senders, witnesses.seconds));
    Evidence { inspections, flows }
}

/// Warns of the clients that a change of the store cuts off.
pub(crate) async fn cut_off_warnings(api: &ApiContext, before: &Tables, after: &Tables, remedy: Remedy) -> Vec<String> {
    let change = Change::new(before, after);
    let Some(witnesses) = change.witnesses() else { return Vec::new() };
    change.warnings(timeout(CHECK_TIMEOUT, gather(api, witnesses)).await.ok(), remedy)
}

/// The tasks of a node that does not answer are left out.
pub(super) async fn inspect(api: &ApiContext, nodes: Vec<Arc<Node>>) -> Inspections {
    let answers = ask_each(nodes, |node| api.peers.inspect_tasks(node)).await;
    answers.into_iter().filter_map(|(_, answer)| answer.ok()).flatten().collect()
}

pub(super) async fn flows(api: &ApiContext, nodes: Vec<Arc<Node>>, seconds: Option<u64>) -> types::Flows {
    let (mut all, mut flows) = (Vec::new(), types::Flows::default());
    for (node, answer) in ask_each(nodes, |node| api.peers.flows(node, seconds)).await {
        match answer {
            Ok(own) => {
                for mut flow in own.flows {
                    flow.closed_at.extend(flow.drops.contains_key(HOST_FIREWALL).then(|| node.name_or_id()));
                    all.push(flow);
                }
                flows.failed_lookups.extend(own.failed_lookups);
            }
            Err(why) => drop(flows.silent_nodes.insert(node.name_or_id(), why)),
        }
    }
    types::Flows { flows: types::Flow::sum(all), ..flows }
}

/// Asks the nodes that are not down. An error says why a node has no answer.
async fn ask_each<'a, T>(
    nodes: Vec<Arc<Node>>,
    ask: impl Fn(NodeId) -> ApiFuture<'a, T>,
) -> Vec<(Arc<Node>, Result<T, String>)> {
    let asked = nodes.into_iter().map(|node| {
        let answer = (node.status.state != NodeState::Down).then(|| ask(node.id));
        async move {
            let Some(answer) = answer else { return (node, Err("it is down".to_owned())) };
            (node, answer.await.map_err(|error| error.to_string()))
        }
    });
    stream::iter(asked.collect::<Vec<_>>()).buffer_unordered(MAX_IN_FLIGHT).collect().await
}
