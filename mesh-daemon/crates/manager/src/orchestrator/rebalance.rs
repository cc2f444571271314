//! Moves running replicas to better nodes, one per interval. Slots with a home stay.
//!
//! A service with the label `mesh.rebalance-seconds` is rebalanced, start-first unless it writes files. A move starts only if the
//! scheduler would choose a node with at least two fewer tasks of the service, so tasks never oscillate.
//!
//! Without the label, one replica leaves a node that has [all of them](crowded), once the leader has found it [movable](Service::movable).
//!
//! A task that is [cut off](mesh_model::node::NodeDescription::cut_off) and writes no files moves without the label, in the order of
//! its updates, if the scheduler would choose a node on which nothing is cut off.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_model::history::Move;
use mesh_model::id::NodeId;
use mesh_model::meta::Labels;
use mesh_model::service::{REBALANCE_LABEL, Service, ServiceMode, UpdateState};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_placement::Candidate;
use mesh_store::{Key, Tables, is_current, node_matches};

use super::super::action::Action;
use super::super::scheduler::{Decision, Failures, schedule};
use super::slot::{NodeFit, Slot, is_cut_off, is_live, node_fit};
use super::{Context, Plan, later, starts_first};

/// Limit of the exponential backoff after failed moves.
const MAX_BACKOFF_DOUBLINGS: u32 = 6;
/// The interval between the moves of tasks that are cut off.
const CUT_OFF_INTERVAL: Duration = Duration::from_secs(3);
/// The interval between moves without the label.
const SPREAD_INTERVAL: Duration = Duration::from_secs(30);

/// The interval between moves; None if rebalancing is off.
pub(super) fn wait(labels: &Labels) -> Option<Duration> {
    let seconds = labels.get(REBALANCE_LABEL)?.parse().ok()?;
    (seconds > 0).then(|| Duration::from_secs(seconds))
}

/// Starts a move. Once the new task runs, `surplus` stops the old one.
pub(super) fn plan(context: &mut Context<'_>, service: &Service, slots: &[&Slot], plan: &mut Plan) {
    let (view, writes_files) = (context.view, service.spec.task.container.writes_shared_files());
    let cut_off = slots.iter().find(|slot| !writes_files && slot.live().any(|task| is_cut_off(view, task))).copied();
    let movable = service.movable.filter(|movable| context.now < movable.until).and_then(|movable| {
        let is_crowded = crowded(view, service)?.1.iter().any(|task| task.id == movable.task);
        slots.iter().find(|slot| is_crowded && slot.live().any(|task| task.id == movable.task)).copied()
    });
    let asked = cut_off.map(|_| CUT_OFF_INTERVAL).or(movable.map(|_| SPREAD_INTERVAL));
    let asked = asked.or_else(|| wait(&service.spec.annotations.labels));
    let (Some(wait), ServiceMode::Replicated { .. }) = (asked, service.spec.mode) else { return };
    if !is_quiet(view, service, slots) || is_tied(view, service, slots) {
        return;
    }
    let failures = count_failures(service, slots);
    let last_start = slots.iter().flat_map(|slot| slot.live()).map(|task| task.meta.updated_at).max();
    let last_move = service.last_move.map(|last| last.begun);
    let Some(last) = last_start.max(last_move) else { return };
    let due = later(last, wait * 2_u32.pow(failures.min(MAX_BACKOFF_DOUBLINGS)));
    if due > context.now {
        plan.wake_at(due);
        return;
    }
    // Poll, because a returning node does not mark this service dirty.
    plan.wake_at(later(context.now, wait));
    let moving = match cut_off.or(movable) {
        Some(slot) => slot.live().next().filter(|task| has_better_node(view, service, task)).map(|_| slot),
        None => candidate(view, service, slots),
    };
    let Some(moving) = moving else { return };
    let alone = (writes_files || cut_off.is_some()) && !starts_first(service);
    let old = moving.live().next().filter(|_| alone).map(|old| old.id);
    let new = context.task(service, moving.slot_id, if alone { TaskState::Ready } else { TaskState::Running });
    let from = moving.live().next().and_then(|old| old.node_id);
    plan.actions
        .push(Action::Move { service: service.id, last: Move { task: new.id, begun: context.now, failures, from } });
    plan.actions.push(match old {
        Some(old) => Action::Replace { old, new },
        None => Action::Create(new),
    });
}

/// The node that has all replicas of a service without the label, and those that a move cannot harm but for their connections.
///
/// A worker without a port may be in the middle of a job, and a writable mount may hold state.
pub(crate) fn crowded<'a>(view: &'a Tables, service: &Service) -> Option<(NodeId, Vec<&'a Arc<Task>>)> {
    let is_default = !service.spec.annotations.labels.contains_key(REBALANCE_LABEL);
    matches!(service.mode(), ServiceMode::Replicated { replicas: 2.. } if is_default).then_some(())?;
    let live = || view.tasks().by_key(Key::Service(service.id)).filter(|task| is_live(task));
    let node = live().next()?.node_id?;
    live().all(|task| task.node_id == Some(node) && task.status.state == TaskState::Running).then_some(())?;
    let constraints = &service.spec.task.placement.constraints;
    view.nodes().iter().find(|other| other.id != node && other.takes_tasks() && node_matches(other, constraints))?;
    let is_harmless = |task: &&Arc<Task>| {
        task.status
            .container
            .as_ref()
            .is_some_and(|container| container.is_stateless && !container.listeners.is_empty())
    };
    Some((node, live().filter(is_harmless).collect()))
}

/// Whether the scheduler would put the task on another node. That costs a look at all tasks.
pub(crate) fn has_better_node(view: &Tables, service: &Service, task: &Task) -> bool {
    target(view, service, task).is_some_and(|node| Some(node) != task.node_id)
}

/// Whether its slots would return to their nodes: they have a named volume, or have written to a directory.
fn is_tied(view: &Tables, service: &Service, slots: &[&Slot]) -> bool {
    let Some(first) = mesh_volume::Slot::of_service(service, 1) else { return false };
    let registry = mesh_volume::Registry::new(view);
    !first.has_only_directories() || slots.iter().any(|slot| super::replicated::has_data(&registry, service, slot))
}

/// Whether the service is stable: each slot has one running, current task on an eligible node.
fn is_quiet(view: &Tables, service: &Service, slots: &[&Slot]) -> bool {
    let changes = service
        .update_status
        .as_ref()
        .is_some_and(|status| !matches!(status.state, UpdateState::Completed | UpdateState::RollbackCompleted));
    let is_still = |slot: &&Slot| {
        let mut live = slot.live();
        let one = live.next().is_some_and(|task| {
            task.status.state == TaskState::Running
                && node_fit(view, task) == NodeFit::Fine
                && is_current(view, service, task)
        });
        one && live.next().is_none()
    };
    !changes && slots.iter().all(is_still)
}

/// Consecutive failed moves, including the last one. It has worked if its task runs, or a later one does.
fn count_failures(service: &Service, slots: &[&Slot]) -> u32 {
    let Some(last) = service.last_move else { return 0 };
    let has_worked = slots.iter().flat_map(|slot| slot.live()).any(|task| task.meta.created_at >= last.begun);
    if has_worked { 0 } else { last.failures.saturating_add(1) }
}

/// The last slot on the fullest node, if the scheduler would move it to a node with at least two fewer tasks of the service.
fn candidate<'a>(view: &Tables, service: &Service, slots: &[&'a Slot]) -> Option<&'a Slot> {
    let mut on_node: BTreeMap<NodeId, Vec<&'a Slot>> = BTreeMap::new();
    for slot in slots {
        if let Some(node) = slot.live().next().and_then(|task| task.node_id) {
            on_node.entry(node).or_default().push(slot);
        }
    }
    let (from, fullest) = on_node.iter().max_by_key(|(node, slots)| (slots.len(), std::cmp::Reverse(**node)))?;
    let slot = fullest.iter().max_by_key(|slot| slot.slot_id)?;
    let moving = slot.live().next()?;
    let to = target(view, service, moving)?;
    let there = on_node.get(&to).map_or(0, Vec::len);
    (to != *from && there + 2 <= fullest.len()).then_some(*slot)
}

/// The node that the scheduler would choose if the task were new, unless a service is cut off there.
fn target(view: &Tables, service: &Service, moving: &Task) -> Option<NodeId> {
    let others = view.tasks().iter().filter(|task| task.id != moving.id);
    let mut nodes = Candidate::all(view.nodes().iter(), others);
    let mut task = moving.clone();
    task.node_id = None;
    task.predecessor = None;
    task.service_id = Some(service.id);
    let decided = schedule(&mut nodes, &[Arc::new(task)], &Failures::default());
    let chosen = decided.into_iter().find_map(|decision| match decision {
        Decision::Assign { node, .. } => Some(node),
        Decision::Wait { .. } | Decision::Reject { .. } => None,
    });
    chosen.filter(|node| view.nodes().get(*node).is_some_and(|node| node.cut_off_services().next().is_none()))
}
