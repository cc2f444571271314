//! One pass of the scheduler over the store: the order in which waiting tasks are placed, and the room that they see.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::Timestamp;
use mesh_model::id::{NodeId, ServiceId, TaskId};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_placement::Candidate;
use mesh_store::{Key, Tables};

use super::homes::schedule_homes;
use super::{Decision, Failures, schedule};
use crate::volumes::Placement;

/// Decides on pending tasks. The tasks of a stop-first slot run in turn, so they share their resources and host
/// ports, which no other task may have: those come first, and the others follow in the next pass.
pub(crate) fn decide(
    view: &Tables,
    waiting: Vec<Arc<Task>>,
    volumes: &mut Placement<'_>,
    now: Timestamp,
) -> Vec<Decision> {
    let follows = |task: &Task| task.desired_state == TaskState::Ready && !task.starts_first;
    let slots: BTreeSet<_> = waiting.iter().filter(|task| follows(task)).map(|task| slot(task)).collect();
    let services: BTreeSet<_> = slots.iter().filter_map(|(service, ..)| *service).collect();
    // One that stops counts too, so that its node has the successor should the managers fail.
    let has_room = |task: &Task| task.status.state.is_on_node();
    let tasks = services.iter().flat_map(|service| view.tasks().by_key(Key::Service(*service)));
    let (predecessors, slots): (BTreeSet<_>, BTreeSet<_>) =
        tasks.filter(|task| has_room(task) && slots.contains(&slot(task))).map(|task| (task.id, slot(task))).unzip();
    let (successors, others) = waiting.into_iter().partition(|task| follows(task) && slots.contains(&slot(task)));
    let mut decisions = without(view, &predecessors, successors, volumes, now);
    if !decisions.iter().any(|decision| matches!(decision, Decision::Assign { .. })) {
        decisions.extend(without(view, &BTreeSet::new(), others, volumes, now));
    }
    decisions
}

/// The slot of a global service is its node.
fn slot(task: &Task) -> (Option<ServiceId>, u64, Option<NodeId>) {
    (task.service_id, task.slot, task.node_id.filter(|_| task.slot == 0))
}

/// The tasks that a `start-first` update is replacing. They count neither for the spread nor for the limit per node.
fn replaced(view: &Tables, service: ServiceId) -> impl Iterator<Item = &Arc<Task>> {
    let is_live = |task: &&Arc<Task>| task.desired_state <= TaskState::Running && !task.status.state.is_terminal();
    let live = move || view.tasks().by_key(Key::Service(service)).filter(is_live);
    let mut newest = BTreeMap::new();
    for task in live().filter(|task| task.starts_first) {
        let version = newest.entry(slot(task)).or_insert(task.spec_version);
        *version = task.spec_version.max(*version);
    }
    let is_outdated = move |task: &Task| newest.get(&slot(task)).is_some_and(|version| *version > task.spec_version);
    live().filter(move |task| task.status.state >= TaskState::Assigned && is_outdated(task))
}

/// Places tasks as if those in `absent` had ended.
fn without(
    view: &Tables,
    absent: &BTreeSet<TaskId>,
    waiting: Vec<Arc<Task>>,
    volumes: &mut Placement<'_>,
    now: Timestamp,
) -> Vec<Decision> {
    if waiting.is_empty() {
        return Vec::new();
    }
    let mut nodes = Candidate::all(view.nodes().iter(), view.tasks().iter().filter(|task| !absent.contains(&task.id)));
    nodes.iter_mut().for_each(|node| node.avoid_encrypted(view.networks().iter()));
    let services: BTreeSet<_> = waiting.iter().filter_map(|task| task.service_id).collect();
    let replaced = services.iter().flat_map(|id| replaced(view, *id)).filter(|task| !absent.contains(&task.id));
    let replaced: Vec<_> = replaced.collect();
    let slots: BTreeSet<_> = replaced.iter().map(|task| slot(task)).collect();
    let (successors, others): (Vec<_>, Vec<_>) = waiting.into_iter().partition(|task| slots.contains(&slot(task)));
    let failures = Failures::of(services.iter().flat_map(|id| view.tasks().by_key(Key::Service(*id))), now);
    let mut decisions = Vec::new();
    // Only their successors may have the room of the replaced tasks.
    for (mut batch, change) in [(successors, -1), (others, 1)] {
        let mut by_id: BTreeMap<_, _> = nodes.iter_mut().map(|it| (it.node.id, it)).collect();
        for task in &replaced {
            task.node_id.and_then(|node| by_id.get_mut(&node)).into_iter().for_each(|node| node.recount(task, change));
        }
        if !batch.is_empty() {
            decisions.extend(schedule_homes(view, &mut nodes, &mut batch, &failures, volumes));
            decisions.extend(schedule(&mut nodes, &batch, &failures));
        }
    }
    decisions
}
