//! Sends tasks to the nodes that have their [data](mesh_volume).

use std::sync::Arc;

use mesh_model::home::Policy;
use mesh_model::id::NodeId;
use mesh_model::node::{Availability, Node, NodeState};
use mesh_model::reason::{Filter, Obstacle, Reason};
use mesh_model::service::Service;
use mesh_model::silence::Stage;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_placement::{Candidate, Filters};
use mesh_store::{Key, Tables, node_matches};
use mesh_volume::{Place, Registry, Slot};

use super::{Decision, Failures, place};
use crate::volumes::Placement;

/// Decides on the tasks with data, and takes them out of `waiting`. Those with a home come first, so that no other task takes the room
/// that their predecessors have left. Of the others, each may follow the ones before it, so the most particular lead.
pub(super) fn schedule_homes(
    view: &Tables,
    nodes: &mut [Candidate],
    waiting: &mut Vec<Arc<Task>>,
    failures: &Failures,
    volumes: &mut Placement<'_>,
) -> Vec<Decision> {
    let mut tasks = Vec::new();
    waiting.retain(|task| {
        let slot = Slot::of_task(view, task).zip(task.service_id.and_then(|id| view.services().get(id)));
        slot.map(|(slot, service)| tasks.push((Arc::clone(task), slot, service))).is_none()
    });
    tasks.sort_by_key(|(task, slot, _)| {
        let is_free = task.spec.placement.constraints.is_empty();
        (slot.is_job(), slot.policy != Policy::Wait, is_free, !slot.writes(), task.service_id, task.slot, task.id)
    });
    let mut decisions = Vec::new();
    for is_first in [true, false] {
        tasks.retain(|(task, slot, service)| {
            if is_first && (slot.is_job() || volumes.registry.home_node(slot).is_none()) {
                return true;
            }
            // The forced update that has released the slot replaces the task of the backup's spec.
            let held = task.status.reason().filter(|it| matches!(it, Reason::WaitsAfterRestore(_)));
            let place = match (
                volumes.place(task, slot),
                held.filter(|_| task.spec.force_update < service.spec.task.force_update),
            ) {
                (Some(Ok(place)), None) => place,
                // A run that waited for a move which nobody has asked for would hold up all later ones unnoticed.
                (Some(Err(doubt)), _) if slot.is_job() && doubt.is_apart() => {
                    decisions.push(Decision::Reject { task: task.id, reason: Reason::Other(doubt.to_string()) });
                    return false;
                }
                (Some(Err(doubt)), _) => {
                    decisions.push(Decision::Wait { task: task.id, reason: doubt.reason() });
                    return false;
                }
                (None, _) | (_, Some(_)) => return false,
            };
            // A task that has kept an earlier spec may return to the data that it had. Elsewhere the user's last word holds.
            let present = with_constraints_of(service, task);
            let home = volumes.registry.home_node(slot).map(|(node, _)| node);
            let is_at_home = volumes.registry.is_bound(slot) && place.homes.iter().any(|(node, _)| Some(*node) == home);
            let decision =
                match at_home(&volumes.registry, nodes, if is_at_home { task } else { &present }, slot, &place) {
                    Some(decision) => decision,
                    None if is_first => return true,
                    None => elsewhere(&volumes.registry, nodes, &present, slot, &place, failures),
                };
            if let Decision::Assign { node, .. } = decision {
                volumes.assign(task, slot, &place, node);
            }
            decisions.push(decision);
            false
        });
        if is_first {
            hold_homes(&volumes.registry, nodes);
        }
    }
    decisions
}

/// Places a slot that has no data, or has to leave it.
fn elsewhere(
    registry: &Registry,
    nodes: &mut [Candidate],
    task: &Arc<Task>,
    slot: &Slot,
    data: &Place,
    failures: &Failures,
) -> Decision {
    let (preferred, older) = match data.homes.first() {
        Some((home, _)) => registry.refuges(slot, *home),
        None => (data.preferred.clone(), Vec::new()),
    };
    // Replicas still spread.
    let is_other = |it: &&Candidate| !preferred.contains(&it.node.id) || it.tasks_of(task.service_id) > 0;
    let others = (!preferred.is_empty()).then(|| Vec::from_iter(nodes.iter().filter(is_other).map(|it| it.node.id)));
    let (avoided, mut last) = (registry.avoided(slot), None);
    for excluded in others.into_iter().chain((!older.is_empty()).then_some(older)).chain([Vec::new()]) {
        last = place(nodes, &[task], failures, &[excluded, avoided.clone()].concat()).pop();
        if matches!(last, Some(Decision::Assign { .. })) {
            break;
        }
    }
    last.unwrap_or(Decision::Wait { task: task.id, reason: Reason::NoNode(Vec::new()) })
}

fn with_constraints_of(service: &Service, task: &Arc<Task>) -> Arc<Task> {
    let (mut task, wanted) = (Arc::clone(task), &service.spec.task.placement.constraints);
    if task.spec.placement.constraints != *wanted {
        Arc::make_mut(&mut task).spec.placement.constraints.clone_from(wanted);
    }
    task
}

/// Keeps the room of a slot that is between a task that has ended and a pending successor.
fn hold_homes(registry: &Registry, nodes: &mut [Candidate]) {
    let is_between = |task: &&Arc<Task>| {
        task.desired_state <= TaskState::Running
            && (task.status.state.is_terminal() || task.status.state == TaskState::New)
    };
    for task in registry.tasks().iter().filter(is_between) {
        let slot =
            Slot::of_task(registry, task).filter(|slot| slot.volumes().next().is_some() || registry.has_data(slot));
        let home = slot.and_then(|slot| Some(registry.home_node(&slot)?.0));
        if let Some(candidate) = home.and_then(|home| nodes.iter_mut().find(|it| it.node.id == home)) {
            candidate.place(task);
        }
    }
}

/// Assigns the task to a node with its data, or lets it wait. None if it may go elsewhere.
fn at_home(registry: &Registry, nodes: &mut [Candidate], task: &Task, slot: &Slot, data: &Place) -> Option<Decision> {
    let (filters, (home, name)) = (Filters::new(task), data.homes.first()?);
    let wait = |obstacle| {
        let fix = fix(registry, slot, name, &obstacle);
        Decision::Wait { task: task.id, reason: Reason::WaitsForHome { node: name.clone(), obstacle, fix } }
    };
    // Among equal copies a slot keeps its own, and replicas spread.
    let last = registry.home_node(slot).map(|(node, _)| node).filter(|_| data.notice.is_none());
    let homes = data.homes.iter().filter_map(|(id, _)| nodes.iter().find(|candidate| candidate.node.id == *id));
    let fitting = homes.filter(|candidate| filters.failed_filter(candidate).is_none());
    let best = fitting.min_by_key(|candidate| (Some(candidate.node.id) != last, candidate.tasks_of(task.service_id)));
    let home = best.map_or(*home, |candidate| candidate.node.id);
    let Some(candidate) = nodes.iter_mut().find(|candidate| candidate.node.id == home) else {
        return data.waits.then(|| wait(Obstacle::Removed));
    };
    let Some(filter) = filters.failed_filter(candidate) else {
        return Some(Decision::Assign { task: task.id, node: home, resources: candidate.place(task) });
    };
    if !data.waits && !node_matches(&candidate.node, &task.spec.placement.constraints) {
        return None;
    }
    // What ends by itself within moments is no reason to leave data behind.
    let why = match (filter, candidate.node.status.state) {
        (Filter::Ready, NodeState::Disconnected | NodeState::Unknown) => return Some(wait(Obstacle::Away)),
        (Filter::Engine, _) => return Some(wait(Obstacle::EngineAway)),
        // Nor is a setting that another node happens to have.
        (Filter::Privileged | Filter::Devices, _) => return Some(wait(Obstacle::Unfit(filter))),
        (Filter::Resources | Filter::HostPorts, _) if is_making_room(registry, home) => {
            return Some(wait(Obstacle::Occupied(filter)));
        }
        (Filter::Ready, NodeState::Down) if !data.waits && data.has_files && is_awaited(&candidate.node) => {
            return Some(wait(Obstacle::Awaited));
        }
        (Filter::Ready, NodeState::Down) => Obstacle::Down,
        (Filter::Ready, NodeState::Ready) => Obstacle::Drained,
        (other, _) => Obstacle::Unfit(other),
    };
    data.waits.then(|| wait(why))
}

/// What ends a wait that does not end by itself.
fn fix(registry: &Registry, slot: &Slot, node: &str, obstacle: &Obstacle) -> String {
    // The text is stored, so it has the time of the copy and not its age.
    let from_standby = registry.standby_of(slot, jiff::Timestamp::MIN).and_then(|standby| {
        let (choice, taken_at) = (standby.choice()?, standby.copy?.taken_at);
        Some(format!("start from its standby copy of {taken_at:.0} with {choice}, which loses the later writes"))
    });
    let give_up = from_standby.unwrap_or_else(|| format!("give its data up with {}", slot.choice()));
    let or = slot
        .volumes()
        .next()
        .map_or_else(|| give_up.clone(), |it| format!("run `meshctl volume move {it} --to NODE --from {node}`"));
    match obstacle {
        Obstacle::Away | Obstacle::EngineAway | Obstacle::Awaited | Obstacle::Occupied(_) => String::new(),
        Obstacle::Down => format!("bring that node back, or {give_up}"),
        // No node reports its directories, so none is recognised as the same host.
        Obstacle::Removed if slot.has_only_directories() => {
            format!("name the node that has the files, or that is to start without them, with {}", slot.choice())
        }
        Obstacle::Removed => format!("let that host join again, or {give_up}"),
        Obstacle::Drained => {
            format!(
                "run `docker node update --availability active {node}`, or `meshctl node drain --undo` there, or {or}"
            )
        }
        Obstacle::Unfit(_) => format!("make the task fit that node, or {or}"),
    }
}

/// Whether slots still wait for a node that is down.
fn is_awaited(node: &Node) -> bool {
    node.status.stage() == Stage::Down && node.availability() != Availability::Drain
}

/// Whether a task on the home node is stopping, such as the slot's last one, or is prepared beside one that will.
fn is_making_room(view: &Tables, home: NodeId) -> bool {
    let mut tasks = view.tasks().by_key(Key::Node(home));
    tasks.any(|task| {
        (task.desired_state > TaskState::Complete || task.desired_state == TaskState::Ready)
            && task.status.state.is_on_node()
    })
}
