//! The scheduler: assigns pending tasks to nodes.
//!
//! [`schedule`] is pure. A task is assigned once and never moves; the orchestrator replaces tasks that no longer fit.
//!
//! Tasks of the same service and spec version are scheduled as a group. Nodes are filtered once, and only the chosen
//! node is checked again, since each placement changes its resources, ports and replica count.

mod failures;
mod homes;
mod pass;
mod predecessor;
mod spread;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_model::id::{NodeId, TaskId};
use mesh_model::problem::DISK_FULL;
use mesh_model::reason::Reason;
use mesh_model::resources::GenericResource;
use mesh_model::task::Task;
use mesh_placement::{Candidate, FilterFailures, Filters};

use self::spread::{Rank, Spread};

pub use self::failures::Failures;
pub(super) use self::pass::decide;
pub(super) use self::spread::label_value;

/// The scheduling decision for a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    /// The task is assigned to a node.
    Assign {
        /// The task.
        task: TaskId,
        /// Its node.
        node: NodeId,
        /// The generic resources that it claims.
        resources: Vec<GenericResource>,
    },
    /// No node is suitable; the task stays pending.
    Wait {
        /// The task.
        task: TaskId,
        /// Why.
        reason: Reason,
    },
    /// The task is a job's, and no node can ever take it.
    Reject {
        /// The task.
        task: TaskId,
        /// Why.
        reason: Reason,
    },
}

/// Schedules all pending tasks, updating `nodes` with each placement.
pub fn schedule(nodes: &mut [Candidate], waiting: &[Arc<Task>], failures: &Failures) -> Vec<Decision> {
    let mut decisions = Vec::with_capacity(waiting.len());
    let indices: BTreeMap<NodeId, usize> =
        nodes.iter().enumerate().map(|(index, candidate)| (candidate.node.id, index)).collect();
    let mut groups: BTreeMap<_, Vec<&Arc<Task>>> = BTreeMap::new();
    for task in waiting {
        match task.node_id {
            Some(node) => decisions.push(confirm(nodes, indices.get(&node).copied(), task)),
            None => groups
                .entry((task.service_id, task.spec_version, &task.spec.placement.constraints))
                .or_default()
                .push(task),
        }
    }
    // No other task may take the room that a predecessor has left.
    let mut groups = Vec::from_iter(groups.into_values());
    groups.sort_by_key(|group| group.iter().all(|task| task.predecessor.is_none()));
    for group in &mut groups {
        group.sort_by_key(|task| (task.slot, task.id));
        decisions.extend(place(nodes, group, failures, &[]));
    }
    decisions
}

/// The first of these tasks that does not fit a node beside the ones before it, and why.
pub(super) fn misfit<'a>(node: &mut Candidate, tasks: &'a [Task]) -> Option<(&'a Task, String)> {
    if let Some(first) = tasks.first().filter(|_| node.node.reported_problems().any(|it| it.kind == DISK_FULL)) {
        return Some((first, "its disk is full".to_owned()));
    }
    tasks.iter().find_map(|task| {
        let failed = Filters::new(task).failed_filter(node);
        node.place(task);
        Some((task, failed?.explain(1)))
    })
}

/// Checks the preassigned node of a global task. Standalone containers bypass the filters: the user chose the node.
fn confirm(nodes: &mut [Candidate], index: Option<usize>, task: &Task) -> Decision {
    let mut refusals = FilterFailures::default();
    if let Some(candidate) = index.and_then(|index| nodes.get_mut(index)) {
        match task.service_id.and_then(|_| Filters::new(task).failed_filter(candidate)) {
            None => {
                let resources = candidate.place(task);
                return Decision::Assign { task: task.id, node: candidate.node.id, resources };
            }
            Some(filter) => refusals.add(filter),
        }
    }
    Decision::Wait { task: task.id, reason: refusals.explain() }
}

/// Spreads a group over all nodes but the `excluded`.
fn place(nodes: &mut [Candidate], group: &[&Arc<Task>], failures: &Failures, excluded: &[NodeId]) -> Vec<Decision> {
    let mut decisions = Vec::with_capacity(group.len());
    let Some(first) = group.first() else { return decisions };
    if let [lone] = group
        && let Some(decision) = predecessor::follow(nodes, lone, failures, excluded)
    {
        return vec![decision];
    }
    let preferences = &first.spec.placement.preferences;
    // If most nodes are cut off, the fault lies with what they call, and the others must not get all tasks.
    let heeds_cuts = 2 * nodes.iter().filter(|candidate| candidate.is_cut_off()).count() <= nodes.len() + 1;
    let rank = |index: usize, candidate: &Candidate| -> Rank {
        let failed = failures.too_many(candidate.node.id, first.service_id, first.spec_version);
        let is_full = candidate.node.reported_problems().any(|problem| problem.kind == DISK_FULL);
        let is_avoided = failed || is_full || heeds_cuts && candidate.is_cut_off();
        (is_avoided, candidate.tasks_of(first.service_id), candidate.task_count(), index)
    };
    let filters = Filters::new(first);
    let mut spread = Spread::new();
    for (index, candidate) in nodes.iter().enumerate() {
        if filters.failed_filter(candidate).is_none() && !excluded.contains(&candidate.node.id) {
            spread.add(preferences, &candidate.node, rank(index, candidate));
        }
    }
    let mut left = group.iter();
    let mut rest = None;
    for task in left.by_ref() {
        let mut placed = None;
        spread.place(&mut |index| {
            let candidate = nodes.get_mut(index)?;
            if filters.failed_filter(candidate).is_some() {
                return None;
            }
            let resources = candidate.place(task);
            placed = Some(Decision::Assign { task: task.id, node: candidate.node.id, resources });
            Some(rank(index, candidate))
        });
        match placed {
            Some(decision) => decisions.push(decision),
            None => {
                rest = Some(task);
                break;
            }
        }
    }
    // The rest of the group fails for the same reasons.
    let Some(first) = rest else { return decisions };
    let mut refusals = FilterFailures::default();
    nodes.iter().filter_map(|candidate| filters.failed_filter(candidate)).for_each(|filter| refusals.add(filter));
    let reason = refusals.explain();
    let waiting = std::iter::once(first).chain(left);
    decisions.extend(waiting.map(|task| Decision::Wait { task: task.id, reason: reason.clone() }));
    decisions
}
