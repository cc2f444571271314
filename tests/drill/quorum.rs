//! The time without a quorum: the nodes alone must keep the service whole.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use harness::nodes::{Node, Nodes};

use crate::cluster::{Cluster, NODES, TASK_FAILURE_GRACE};
use crate::steps::Step;

/// The time between two rounds of faults.
const ROUND_INTERVAL: Duration = Duration::from_secs(10);

/// Cuts the management port of all nodes for the step's seconds, and at least for one round.
pub(crate) fn lose(cluster: &mut Cluster, step: &Step) -> Result<()> {
    let chain = "add table bridge cut; add chain bridge cut frames { type filter hook forward priority 0; }";
    cluster.nodes.bed.wire.run(["nft", &format!("{chain}; add rule bridge cut frames tcp dport 2377 drop")])?;
    let is_alone =
        |node: &Node| node.docker(&["info", "-f", "{{.Warnings}}"]).is_ok_and(|it| it.contains("has not reached"));
    cluster.nodes.until("no node has a leader", |nodes| Ok(nodes.nodes.iter().all(is_alone)))?;
    let until = Instant::now() + Duration::from_secs(step.much);
    for node in (step.node..).map(|count| count % NODES) {
        round(cluster, node)?;
        if Instant::now() + ROUND_INTERVAL >= until {
            break;
        }
        std::thread::sleep(ROUND_INTERVAL);
    }
    Node::heal(&cluster.nodes.bed)
}

/// A task of `web` crashes on a node, and when that has restarted it, so does the daemon.
fn round(cluster: &mut Cluster, at: usize) -> Result<()> {
    let running = |nodes: &Nodes| nodes.docker(at, &["ps", "-q", "--filter", "name=^web"]);
    if let Some(id) = running(&cluster.nodes)?.lines().next() {
        cluster.requests.allow_failures(TASK_FAILURE_GRACE);
        cluster.nodes.docker(at, &["kill", id])?;
        cluster.nodes.until("its node restarts the task", |nodes| Ok(running(nodes)?.contains(id)))?;
        std::thread::sleep(TASK_FAILURE_GRACE);
    }
    let node = cluster.nodes.nodes.get_mut(at).context("no such node")?;
    node.kill()?;
    node.start()
}
