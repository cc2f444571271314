//! Keeps a lone replica on the node that has the anonymous volumes of its predecessor, if that node can take it now.

use mesh_model::id::NodeId;
use mesh_model::task::Task;
use mesh_placement::{Candidate, Filters};

use super::{Decision, Failures};

/// Assigns a task to its predecessor's node. None if it is to be spread like any other.
pub(super) fn follow(
    nodes: &mut [Candidate],
    task: &Task,
    failures: &Failures,
    excluded: &[NodeId],
) -> Option<Decision> {
    let predecessor = task.predecessor.filter(|predecessor| !excluded.contains(&predecessor.node))?;
    let candidate = nodes.iter_mut().find(|candidate| candidate.id() == predecessor.node)?;
    // A program that keeps crashing would lose its files by a move. Tasks that keep failing to start must try another node.
    let fails_to_start =
        !predecessor.is_direct && failures.too_many(predecessor.node, task.service_id, task.spec_version);
    let is_cut_off = candidate.node.cut_off_services().any(|service| *service == task.service_name);
    if fails_to_start || is_cut_off || Filters::new(task).failed_filter(candidate).is_some() {
        return None;
    }
    Some(Decision::Assign { task: task.id, node: predecessor.node, resources: candidate.place(task) })
}
