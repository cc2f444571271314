//! `/mesh/flows`: who talks to whom, summed over all nodes. `/mesh/names`: the names of this node. Mesh extensions.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use futures_util::{StreamExt as _, stream};
use mesh_model::id::NodeId;
use mesh_model::node::{Node, NodeState};

use crate::http::error::Error;
use crate::http::query::Params;
use crate::{ApiContext, ApiFuture, types};

/// `doctor` and `explain` report the drops of so many seconds.
pub(super) const RECENT_SECONDS: u64 = 60;

/// The reason for which a flow names the nodes that have dropped it. Its port is then the published one.
pub(super) const HOST_FIREWALL: &str = "HostFirewall";

/// Maximum number of concurrent requests to nodes.
const MAX_IN_FLIGHT: usize = 64;
/// How far back the nodes know when they have counted something.
pub(super) const MAX_SECONDS: u64 = 900;

/// Without `seconds`, all that the nodes remember.
pub(crate) async fn list(State(api): State<Arc<ApiContext>>, params: Params) -> Result<Json<types::Flows>, Error> {
    let seconds = params.get("seconds").map(|text| {
        let seconds = text.parse().ok().filter(|seconds| (1..=MAX_SECONDS).contains(seconds));
        seconds.ok_or_else(|| Error::bad(format!("seconds must be from 1 to {MAX_SECONDS}, not {text:?}")))
    });
    let (seconds, view) = (seconds.transpose()?, api.store()?.view());
    Ok(Json(collect(&api, view.nodes().iter().cloned().collect(), seconds).await))
}

pub(super) async fn collect(api: &ApiContext, nodes: Vec<Arc<Node>>, seconds: Option<u64>) -> types::Flows {
    let (mut all, mut flows) = (Vec::new(), types::Flows::default());
    for (node, answer) in ask_each(nodes, |node| api.peers.flows(node, seconds)).await {
        match answer {
            Ok(own) => {
                for mut flow in own.flows {
                    flow.closed_at
                        .extend(flow.drops.contains_key(HOST_FIREWALL).then(|| crate::swarm::problems::name(&node)));
                    all.push(flow);
                }
                flows.failed_lookups.extend(own.failed_lookups);
            }
            Err(why) => drop(flows.silent_nodes.insert(crate::swarm::problems::name(&node), why)),
        }
    }
    types::Flows { flows: types::Flow::sum(all), ..flows }
}

/// Asks the nodes that are not down. An error says why a node has no answer.
pub(super) async fn ask_each<'a, T>(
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

pub(crate) async fn names(State(api): State<Arc<ApiContext>>) -> Json<types::Names> {
    Json(api.agent.names())
}
