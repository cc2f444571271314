//! Asks the nodes for what the checks of `mesh_diagnosis` need.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use mesh_cluster::rpc::RpcError;
use mesh_diagnosis::cut_off::Change;
use mesh_diagnosis::{Evidence, HOST_FIREWALL, Remedy, Witnesses};
use mesh_model::id::NodeId;
use mesh_model::inspection::Inspections;
use mesh_model::kept_log::{KeptLog, LogScope};
use mesh_model::node::{Node, NodeState};
use mesh_model::task::Task;
use mesh_store::Tables;
use tokio::time::timeout;

use crate::{MAX_IN_FLIGHT, Nodes, types};

/// A node that hangs delays the answer to a change by so long.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

impl Nodes {
    /// Asks all witnesses at once.
    pub async fn gather(&self, witnesses: Witnesses) -> Evidence {
        let (inspections, flows) = tokio::join!(
            self.inspect(witnesses.inspected, witnesses.only.as_deref()),
            self.summed_flows(witnesses.senders, witnesses.seconds)
        );
        Evidence { inspections, flows }
    }

    /// Warns of the clients that a change of the store cuts off.
    pub async fn cut_off_warnings(&self, before: &Tables, after: &Tables, remedy: Remedy) -> Vec<String> {
        let change = Change::new(before, after);
        let Some(witnesses) = change.witnesses() else { return Vec::new() };
        change.warnings(timeout(CHECK_TIMEOUT, self.gather(witnesses)).await.ok(), remedy)
    }

    /// The tasks of a node that does not answer are left out.
    pub async fn inspections(&self, nodes: Vec<Arc<Node>>) -> Inspections {
        self.inspect(nodes, None).await
    }

    async fn inspect(&self, nodes: Vec<Arc<Node>>, only: Option<&[Arc<Task>]>) -> Inspections {
        let ask = |node| async move {
            let Some(tasks) = only else { return self.inspect_tasks(node).await };
            let there = tasks.iter().filter(|task| task.node_id == Some(node)).map(|task| task.id).collect();
            self.inspect_only(node, there).await
        };
        let answers = ask_each(nodes, ask).await;
        answers.into_iter().filter_map(|(_, answer)| answer.ok()).flatten().collect()
    }

    /// Sums up the flows of these nodes.
    pub async fn summed_flows(&self, nodes: Vec<Arc<Node>>, seconds: Option<u64>) -> types::Flows {
        let (mut all, mut flows) = (Vec::new(), types::Flows::default());
        for (node, answer) in ask_each(nodes, |node| self.flows(node, seconds)).await {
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

    /// The logs of removed tasks, each with its node. Those of a node that does not answer are left out.
    pub async fn all_kept_logs(&self, view: &Tables, scope: &LogScope) -> Vec<(NodeId, KeptLog)> {
        let ready = view.nodes().iter().filter(|node| node.status.state == NodeState::Ready).cloned().collect();
        let answers = ask_each(ready, |node| self.kept_logs(node, scope.clone())).await.into_iter();
        answers.flat_map(|(node, logs)| logs.into_iter().flatten().map(move |log| (node.id, log))).collect()
    }

    /// The traffic of services on each node that is ready and answers in time.
    pub async fn usage(&self, view: &Tables) -> Vec<types::NodeUsage> {
        let of_service = |(service_id, counts): (String, types::ServiceCounts)| types::ServiceUsage {
            service_id,
            flows: counts.flows,
            packets: counts.packets,
            bytes: counts.bytes,
            ..types::ServiceUsage::default()
        };
        let ready = view.nodes().iter().filter(|node| node.status.state == NodeState::Ready).cloned().collect();
        let answers = ask_each(ready, |node| self.traffic(node)).await.into_iter();
        let usage = answers.filter_map(|(node, traffic)| {
            let services = traffic.ok()?.into_iter().map(of_service).collect();
            Some(types::NodeUsage { node_id: node.id.to_string(), services, ..types::NodeUsage::default() })
        });
        usage.collect()
    }
}

/// Asks the nodes that are not down. An error says why a node has no answer.
pub(crate) async fn ask_each<T, F: Future<Output = Result<T, RpcError>>>(
    nodes: Vec<Arc<Node>>,
    ask: impl Fn(NodeId) -> F,
) -> Vec<(Arc<Node>, Result<T, String>)> {
    let asked = nodes.into_iter().map(|node| {
        let answer = (node.status.state != NodeState::Down).then(|| ask(node.id));
        async move {
            let Some(answer) = answer else { return (node, Err("it is down".to_owned())) };
            (node, answer.await.map_err(|error| error.text))
        }
    });
    stream::iter(asked.collect::<Vec<_>>()).buffer_unordered(MAX_IN_FLIGHT).collect().await
}
