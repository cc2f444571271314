//! One pass of the scheduler over the store: the order in which waiting tasks are placed, and the room that they see.

use std::collections::BTreeSet;
use std::sync::Arc;

use jiff::Timestamp;

use super::homes::schedule_homes;
use super::{Candidate, Decision, Failures, schedule};
use crate::model::id::{NodeId, ServiceId, TaskId};
use crate::model::state::TaskState;
use crate::model::task::Task;
use crate::store::{Key, Tables};

/// Decides on pending tasks. The live tasks of a stop-first slot run in turn, so they share their resources and host
/// ports, which no other task may have: those come first, and the others follow in the next pass.
#[must_use]
pub fn decide(view: &Tables, waiting: Vec<Arc<Task>>, now: Timestamp) -> Vec<Decision> {
    let follows = |task: &Task| task.desired_state == TaskState::Ready && !task.starts_first;
    let slots: BTreeSet<_> = waiting.iter().filter(|task| follows(task)).map(|task| slot(task)).collect();
    let services: BTreeSet<_> = slots.iter().filter_map(|(service, ..)| *service).collect();
    let has_room = |task: &Task| task.desired_state <= TaskState::Running && task.status.state.is_on_node();
    let tasks = services.iter().flat_map(|service| view.tasks().by_key(Key::Service(*service)));
    let (predecessors, slots): (BTreeSet<_>, BTreeSet<_>) =
        tasks.filter(|task| has_room(task) && slots.contains(&slot(task))).map(|task| (task.id, slot(task))).unzip();
    let (successors, others) = waiting.into_iter().partition(|task| follows(task) && slots.contains(&slot(task)));
    let mut decisions = without(view, &predecessors, successors, now);
    if !decisions.iter().any(|decision| matches!(decision, Decision::Assign { .. })) {
        decisions.extend(without(view, &BTreeSet::new(), others, now));
    }
    decisions
}

/// The slot of a global service is its node.
fn slot(task: &Task) -> (Option<ServiceId>, u64, Option<NodeId>) {
    (task.service_id, task.slot, task.node_id.filter(|_| task.slot == 0))
}

/// Places tasks as if those in `absent` had ended.
fn without(view: &Tables, absent: &BTreeSet<TaskId>, mut waiting: Vec<Arc<Task>>, now: Timestamp) -> Vec<Decision> {
    if waiting.is_empty() {
        return Vec::new();
    }
    let mut nodes = Candidate::all(view.nodes().iter(), view.tasks().iter().filter(|task| !absent.contains(&task.id)));
    nodes.iter_mut().for_each(|node| node.avoid_encrypted(view.networks().iter()));
    let services: BTreeSet<_> = waiting.iter().filter_map(|task| task.service_id).collect();
    let failures = Failures::of(services.iter().flat_map(|id| view.tasks().by_key(Key::Service(*id))), now);
    let mut decisions = schedule_homes(view, &mut nodes, &mut waiting, &failures);
    decisions.extend(schedule(&mut nodes, &waiting, &failures));
    decisions
}
