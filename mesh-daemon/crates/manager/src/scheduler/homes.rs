//! Returns tasks to the nodes that have their [data](mesh_model::home).

use std::sync::Arc;

use mesh_model::home::{Home, Policy};
use mesh_model::node::{Availability, Node, NodeState};
use mesh_model::reason::{Advice, Filter, Obstacle, Reason};
use mesh_model::service::Service;
use mesh_model::silence::Stage;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::{Key, Tables};

use super::filter::Filters;
use super::{Candidate, Decision, Failures, place};

/// Decides on the tasks whose slots have a home, and takes them out of `waiting`. They come first, so that no other
/// task takes the room that their predecessors have left.
pub(super) fn schedule_homes(
    view: &Tables,
    nodes: &mut [Candidate],
    waiting: &mut Vec<Arc<Task>>,
    failures: &Failures,
) -> Vec<Decision> {
    let (mut decisions, mut moving) = (Vec::new(), Vec::new());
    waiting.retain(|task| {
        let Some(service) = task.service_id.and_then(|id| view.services().get(id)) else { return true };
        let is_doubted = service.is_doubted(task.slot, &task.spec);
        // A forced update replaces the task that has waited, even if it also takes the label away.
        let is_superseded = matches!(task.status.reason(), Some(Reason::WaitsAfterRestore(_)))
            && !service.is_doubted(task.slot, &service.spec.task);
        if is_doubted && (is_superseded || service.spec.home_policy() == Some(Policy::Wait)) {
            decisions.push(wait_after_restore(service, task));
            return false;
        }
        let Some((home, policy)) = service.home(task.slot) else { return true };
        // A task that has kept an earlier spec may return to the data that it had. Elsewhere the user's last word holds.
        let present = with_constraints_of(service, task);
        match at_home(view, nodes, if is_doubted { &present } else { task }, home, policy) {
            Some(decision) => decisions.push(decision),
            None => moving.push((present, home)),
        }
        false
    });
    hold_homes(view, nodes);
    for (task, home) in moving {
        // An older copy would pass for the data, so its node is the last resort.
        let mut elsewhere = place(nodes, &[&task], failures, &home.older);
        if !matches!(elsewhere[..], [Decision::Assign { .. }]) {
            elsewhere = place(nodes, &[&task], failures, &[]);
        }
        decisions.extend(elsewhere);
    }
    decisions
}

fn wait_after_restore(service: &Service, task: &Task) -> Decision {
    let known = match service.homes.get(&task.slot) {
        Some(home) => format!("its data was last seen on node {}", home.hostname),
        None => "the backup names no node with its data".to_owned(),
    };
    let advice = format!("check `meshctl volume ls`, then run `docker service update --force {}`", task.service_name);
    Decision::Wait { task: task.id, reason: Reason::WaitsAfterRestore(Advice { found: known, fix: advice }) }
}

fn with_constraints_of(service: &Service, task: &Arc<Task>) -> Arc<Task> {
    let (mut task, wanted) = (Arc::clone(task), &service.spec.task.placement.constraints);
    if task.spec.placement.constraints != *wanted {
        Arc::make_mut(&mut task).spec.placement.constraints.clone_from(wanted);
    }
    task
}

/// Keeps the room of a slot that is between a task that has ended and a pending successor.
fn hold_homes(view: &Tables, nodes: &mut [Candidate]) {
    let is_between = |task: &&Arc<Task>| {
        task.desired_state <= TaskState::Running
            && (task.status.state.is_terminal() || task.status.state == TaskState::New)
    };
    for task in view.tasks().iter().filter(is_between) {
        let home = task.service_id.and_then(|id| view.services().get(id)?.home(task.slot));
        if let Some(candidate) = home.and_then(|(home, _)| nodes.iter_mut().find(|it| it.node.id == home.node)) {
            candidate.place(task);
        }
    }
}

/// Assigns the task to its home or lets it wait. None if it must move.
fn at_home(view: &Tables, nodes: &mut [Candidate], task: &Task, home: &Home, policy: Policy) -> Option<Decision> {
    // A restored node may have another name.
    let name = view.nodes().get(home.node).map_or(home.hostname.as_str(), |node| node.name());
    let wait =
        |obstacle| Decision::Wait { task: task.id, reason: Reason::WaitsForHome { node: name.to_owned(), obstacle } };
    let Some(candidate) = nodes.iter_mut().find(|candidate| candidate.node.id == home.node) else {
        let advice = format!(
            "if it has joined again with the volume, run `docker service update --force {}`; else constrain the service to a node \
             that has its volume, if any does, and set the label mesh.volumes=move",
            task.service_name
        );
        return (policy == Policy::Wait).then(|| wait(Obstacle::Removed(advice)));
    };
    let Some(filter) = Filters::new(task).failed_filter(candidate) else {
        return Some(Decision::Assign { task: task.id, node: home.node, resources: candidate.place(task) });
    };
    // What ends by itself within moments is no reason to leave data behind.
    let why = match (filter, candidate.node.status.state) {
        (Filter::Ready, NodeState::Disconnected | NodeState::Unknown) => return Some(wait(Obstacle::Away)),
        (Filter::Engine, _) => return Some(wait(Obstacle::EngineAway)),
        (Filter::Resources | Filter::HostPorts, _) if is_vacated(view, home) => {
            return Some(wait(Obstacle::Occupied(filter)));
        }
        (Filter::Ready, NodeState::Down) if policy == Policy::Move && is_awaited(&candidate.node) => {
            return Some(wait(Obstacle::Awaited));
        }
        (Filter::Ready, NodeState::Down) => Obstacle::Down,
        (Filter::Ready, NodeState::Ready) => Obstacle::Drained,
        (other, _) => Obstacle::Unfit(other),
    };
    (policy == Policy::Wait).then(|| wait(why))
}

/// Whether slots still wait for a node that is down.
fn is_awaited(node: &Node) -> bool {
    node.status.stage() == Stage::Down && node.availability() != Availability::Drain
}

/// Whether a task on the home node is stopping, such as the slot's last one, or is prepared beside one that will.
fn is_vacated(view: &Tables, home: &Home) -> bool {
    let mut tasks = view.tasks().by_key(Key::Node(home.node));
    tasks.any(|task| {
        (task.desired_state > TaskState::Complete || task.desired_state == TaskState::Ready)
            && task.status.state.is_on_node()
    })
}
