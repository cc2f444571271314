//! Compares the reports of the nodes with each other and with the store.

use std::time::Duration;

use jiff::Timestamp;
use mesh_base::finding::{Finding, Level};
use mesh_model::id::NodeId;
use mesh_model::node::{Node, NodeState};
use mesh_store::Tables;

use super::{absent_nodes, probes, swarm};

pub use super::probes::{MAX_MEMBERS, Report};

/// Clock skew above which a warning is given. Certificates tolerate an hour.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(2);

/// What has come of asking one node.
pub struct Answer<'a> {
    /// The node that was asked.
    pub node: &'a Node,
    /// Whether the node is a Raft voter.
    pub has_vote: bool,
    /// The node's report, or why there is none.
    pub report: Result<Report, String>,
    /// When the report arrived, by the examiner's clock.
    pub received_at: Timestamp,
}

/// The manager that has asked.
pub struct Examiner<'a> {
    /// The manager's id.
    pub node: NodeId,
    /// The manager's host name, under which the findings about the whole swarm appear.
    pub hostname: &'a str,
}

/// The findings about all nodes.
pub struct Verdict {
    /// The findings, node by node.
    pub findings: Vec<Finding>,
    /// Whether probes between nodes were lost, although all have answered.
    pub has_lost_probes: bool,
}

/// Judges the nodes, the tunnels between them, and their place in the swarm.
pub fn judge(view: &Tables, examiner: Examiner<'_>, answers: Vec<Answer<'_>>, now: Timestamp) -> Verdict {
    let mut findings = Vec::new();
    let mut reports = Vec::new();
    let mut silent = Vec::new();
    for Answer { node, has_vote, report, received_at } in answers {
        if let Some(problem) = node.manager_problem(|_| has_vote) {
            let fix = "this manager cannot be elected leader; if this persists, see its daemon's log or run `docker node demote`";
            findings.extend(named(
                vec![Finding::warning("manager", problem.message, fix).because_of(node.id)],
                node.name(),
            ));
        }
        match report {
            Ok(report) => {
                findings.extend(named(report.findings.clone(), &report.hostname));
                if node.id != examiner.node {
                    findings.extend(named(vec![clock(received_at, report.now)], &report.hostname));
                }
                reports.push(report);
            }
            Err(why) => {
                findings.push(unreachable_node(view, node, &why, now));
                // The fault being probed for may be what lost its report.
                let is_there = node.status.state == NodeState::Ready;
                silent.extend(node.vteps.iter().filter(|_| is_there).map(|vtep| (node.name().to_owned(), *vtep)));
            }
        }
    }
    let mut between = probes::tunnels(&reports, &silent);
    between.extend(probes::esp_of(view, &reports));
    let has_lost_probes = silent.is_empty() && between.iter().any(|finding| finding.level == Level::Broken);
    findings.extend(between);
    findings.extend(swarm::subnets(view).into_iter().chain(swarm::full_networks(view)));
    findings.extend(swarm::addresses_without_nodes(view).chain(swarm::renamed(view)));
    findings.extend(swarm::left_behind(view).chain(swarm::held_for_data(view)).chain(swarm::held_by_writer(view)));
    let of_swarm =
        swarm::ports(view).chain(swarm::copy(view)).chain(swarm::brake(view, now)).chain(swarm::notifications(view));
    findings.extend(named(of_swarm.collect(), examiner.hostname));
    Verdict { findings, has_lost_probes }
}

/// The finding of a node that has been fenced.
pub fn replaced(view: &Tables, own: NodeId) -> Option<Finding> {
    let found = format!("drained, because its swarm was recovered at {}", view.nodes().get(own)?.replaced_by?);
    let fix = "run `docker swarm leave --force`, and join there; to keep this swarm instead, shut that one down, and run \
               `docker node update --availability active` for each node";
    Some(Finding::broken("swarm", found, fix))
}

/// Attributes findings to a node.
pub fn named(mut findings: Vec<Finding>, node: &str) -> Vec<Finding> {
    findings.iter_mut().for_each(|finding| node.clone_into(&mut finding.node));
    findings
}

fn unreachable_node(view: &Tables, node: &Node, why: &str, now: Timestamp) -> Finding {
    if absent_nodes::is_absent(node) {
        return absent_nodes::finding(view, node, now);
    }
    Finding { node: node.name_or_id(), ..Finding::broken(absent_nodes::CHECK, why, "see its daemon's log") }
}

pub(super) fn clock(leader: Timestamp, theirs: Timestamp) -> Finding {
    let skew = leader.duration_since(theirs).unsigned_abs();
    if skew <= MAX_CLOCK_SKEW {
        return Finding::ok("clock", "in sync with the leader");
    }
    let found = format!("offset of {:.1} s from the leader", skew.as_secs_f64());
    Finding::warning("clock", found, "run NTP on all nodes (chrony, systemd-timesyncd)")
}
