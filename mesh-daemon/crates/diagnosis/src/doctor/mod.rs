//! The checks of `meshctl doctor` and of the dashboard.

mod absent_nodes;
mod deployments;
mod import;
pub mod nodes;
mod probes;
pub mod services;
pub mod sites;
pub mod standby;
mod swarm;
#[cfg(test)]
mod tests;
pub mod volumes;

use std::collections::BTreeSet;

use mesh_base::finding::{Finding, Level};
use mesh_model::node::NodeState;
use mesh_store::Tables;

/// Adds the findings that need only the store to all others, and orders them.
pub fn complete(view: &Tables, findings: &mut Vec<Finding>) {
    findings.extend(deployments::findings(view));
    findings.extend(import::finding(view));
    absent_nodes::drop_consequences(view, findings);
    name_blocked_gossip(view, findings);
    put_causes_first(view, findings);
}

/// Gossip cannot tell a stopped daemon from a blocked UDP port. A daemon that has just sent its findings runs.
fn name_blocked_gossip(view: &Tables, findings: &mut [Finding]) {
    let has_answered = |name: &str| findings.iter().any(|finding| finding.node == name && finding.level == Level::Ok);
    let running = view.nodes().iter().filter(|node| has_answered(node.name()));
    let running: BTreeSet<_> = running.filter_map(|node| Some(node.gossip_addr?.to_string())).collect();
    for finding in findings.iter_mut().filter(|finding| finding.check == "7946/udp") {
        if let Some((address, _)) =
            finding.found.split_once(" answers no probe").filter(|(peer, _)| running.contains(*peer))
        {
            let found = format!("{address} answers no probe, although its daemon runs");
            let blocked =
                Finding::warning("7946/udp", found, "unless it has just joined, open the port in both directions");
            *finding = Finding { node: finding.node.clone(), ..blocked };
        }
    }
}

/// A node that is down is the cause of many other findings.
fn put_causes_first(view: &Tables, findings: &mut [Finding]) {
    let is_down = |name: &str| view.nodes().by_name(name).any(|node| node.status.state == NodeState::Down);
    findings.sort_by_cached_key(|finding| finding.node.is_empty() || !is_down(&finding.node));
}

#[cfg(test)]
#[tokio::test]
async fn a_node_that_is_down_comes_first() {
    use mesh_model::node::{Node, Role};
    let store = mesh_store::Store::local(mesh_model::clock::Clock::new(|| jiff::Timestamp::UNIX_EPOCH));
    let mut node = Node::new(mesh_model::id::NodeId::from_u128(1), Role::Worker);
    (node.spec.annotations.name, node.status.state) = ("dead".to_owned(), NodeState::Down);
    store.update(|tx| tx.create(node.clone())).await.unwrap();
    let mut findings = ["b", "", "dead", "a"].map(|node| Finding { node: node.to_owned(), ..Finding::ok("", "") });
    put_causes_first(&store.view(), &mut findings);
    assert_eq!(findings.map(|finding| finding.node), ["dead", "b", "", "a"]);
}
