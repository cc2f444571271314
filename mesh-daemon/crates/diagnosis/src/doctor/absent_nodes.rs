//! Gives a node that does not answer one finding with one advice, in place of all that follow from its absence.

use std::collections::BTreeSet;

use jiff::Timestamp;
use mesh_base::finding::Finding;
use mesh_deployment::condition::whereabouts;
use mesh_model::node::{Node, NodeState, Role};
use mesh_model::reason::Reason;
use mesh_model::state::TaskState;
use mesh_store::Tables;
use mesh_volume::Registry;

use super::standby;
use crate::service_findings::listed;

/// The name of the check of a node's presence.
pub(super) const CHECK: &str = "node";

/// The finding of a node that is down or disconnected.
pub(super) fn finding(view: &Tables, node: &Node, now: Timestamp) -> Finding {
    let name = node.name_or_id();
    let stranded = view.services().iter().filter(|service| whereabouts::stranded_on(view, service) == Some(node.id));
    let stranded = BTreeSet::from_iter(stranded.map(|service| service.spec.annotations.name.clone()));
    let live = view.tasks().iter().filter(|task| task.desired_state <= TaskState::Running);
    let waiting =
        live.filter(|task| matches!(task.status.reason(), Some(Reason::WaitsForHome { node, .. }) if node == name));
    let waiting = BTreeSet::from_iter(waiting.map(|task| format!("{}.{}", task.service_name, task.slot)));

    let is_down = node.status.state == NodeState::Down;
    let mut found = if is_down { format!("down: {}", node.status.message) } else { node.status.message.clone() };
    for (words, names) in [("without a task", &stranded), ("waiting for their data there", &waiting)] {
        if !names.is_empty() {
            found += &format!("; {words}: {}", listed(names.iter().cloned()));
        }
    }
    let mut fix = "bring it back; if its host is up, `meshctl doctor` there tells why it does not answer".to_owned();
    let standbys = Registry::new(view).standbys(now).into_iter().filter(|status| status.volume.node == node.id);
    let promotions = Vec::from_iter(standbys.filter_map(|status| standby::advice(&status, now)));
    if is_down && !promotions.is_empty() {
        fix += &format!(". Otherwise {}", promotions.join(". "));
    } else if is_down {
        let demotion =
            if node.spec.role == Role::Manager { format!("`meshctl node demote {name}` and ") } else { String::new() };
        fix += &format!(". If it is lost for good, run {demotion}`meshctl node rm {name}`");
        if let Some(slot) = waiting.first() {
            fix += &format!(
                ", start each waiting replica empty as with `meshctl volume choose {slot} --node NODE`, and restore its backup"
            );
        }
    }
    Finding { node: name, ..Finding::broken(CHECK, found, fix) }
}

/// Drops the findings whose cause has such a finding.
pub(super) fn drop_consequences(view: &Tables, findings: &mut Vec<Finding>) {
    let has_finding =
        |node: &Node| findings.iter().any(|finding| finding.check == CHECK && finding.node == node.name_or_id());
    let absent = view.nodes().iter().filter(|node| is_absent(node) && has_finding(node));
    let absent = BTreeSet::from_iter(absent.map(|node| node.id.to_string()));
    findings.retain(|finding| !absent.contains(&finding.cause));
    findings.iter_mut().for_each(|finding| finding.cause.clear());
}

pub(super) fn is_absent(node: &Node) -> bool {
    matches!(node.status.state, NodeState::Down | NodeState::Disconnected)
}
