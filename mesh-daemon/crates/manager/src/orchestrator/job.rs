//! Replicated and global jobs, whose tasks run to completion.
//!
//! A new iteration stops the unfinished tasks of the previous one. A spec change starts one, unless the job has a `schedule` or only
//! mesh's labels have changed.

use std::collections::BTreeMap;

use mesh_model::node::{Availability, NodeState};
use mesh_model::service::{JobStatus, Service};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::node_matches;

use super::super::action::Action;
use super::slot::{Slot, SlotId, is_live};
use super::{Context, Plan};

/// Records the current iteration and stops the tasks of earlier ones. Those that have reached a node become history, with their logs.
pub(super) fn begin(context: &Context<'_>, service: &Service, slots: &BTreeMap<SlotId, Slot>, plan: &mut Plan) {
    let iteration = service.iteration();
    if service.job_status.map(|status| status.iteration) != Some(iteration) {
        let status = JobStatus { iteration, last_execution: Some(context.now) };
        plan.actions.push(Action::Job { service: service.id, status });
    }
    let old = slots.values().flat_map(|slot| &slot.tasks).filter(|task| !is_of_run(service, task));
    for task in old {
        let state = if task.status.state >= TaskState::Assigned { TaskState::Shutdown } else { TaskState::Remove };
        plan.actions.extend((task.desired_state < state).then_some(Action::SetDesiredState { task: task.id, state }));
    }
}

/// Runs `total` tasks to completion, at most `max_concurrent` at a time.
pub(super) fn replicated(
    context: &mut Context<'_>,
    service: &Service,
    slots: &BTreeMap<SlotId, Slot>,
    (max_concurrent, total): (u64, u64),
    plan: &mut Plan,
) {
    let states = |slot: &Slot| {
        let tasks: Vec<_> = slot.tasks.iter().filter(|task| is_of_run(service, task)).cloned().collect();
        let done = tasks.iter().any(|task| task.status.state == TaskState::Complete);
        let busy = tasks.iter().any(|task| is_live(task) && !task.status.state.is_terminal());
        (done, busy, !tasks.is_empty())
    };
    let (mut busy, mut free) = (0, Vec::new());
    for number in 1..=total {
        let slot_id = SlotId::Slot(number);
        match slots.get(&slot_id).map(states) {
            Some((true, ..)) => {}
            Some((_, true, _)) => busy += 1,
            // A slot whose task failed permanently is not retried.
            Some((.., true)) => {}
            Some(_) | None => free.push(slot_id),
        }
        if free.len() > usize::try_from(max_concurrent).unwrap_or(usize::MAX) {
            break;
        }
    }
    let room = usize::try_from(max_concurrent).unwrap_or(usize::MAX).saturating_sub(busy);
    for slot_id in free.into_iter().take(room) {
        plan.actions.push(context.fill(service, slot_id));
    }
}

/// Runs one task to completion on each eligible node, and returns the slots that continue. Unfinished tasks are removed
/// from drained or ineligible nodes and run again when the node is eligible. Tasks on a down node stay, since no other
/// node can run them.
pub(super) fn global<'a>(
    context: &mut Context<'_>,
    service: &Service,
    slots: &'a BTreeMap<SlotId, Slot>,
    plan: &mut Plan,
) -> Vec<&'a Slot> {
    let (view, mut staying) = (context.view, Vec::new());
    for node in view.nodes().iter() {
        let slot_id = SlotId::Node(node.id);
        let slot = slots.get(&slot_id);
        let has = slot.is_some_and(|slot| slot.tasks.iter().any(|task| is_of_run(service, task)));
        let is_drained = node.availability() == Availability::Drain;
        if is_drained || !node_matches(node, &service.spec.task.placement.constraints) {
            let undone = slot.into_iter().flat_map(Slot::live).filter(|task| task.status.state != TaskState::Complete);
            plan.actions.extend(undone.map(|task| Action::SetDesiredState { task: task.id, state: TaskState::Remove }));
            continue;
        }
        if node.status.state == NodeState::Down {
            continue;
        }
        let takes = node.takes_tasks();
        if !has && takes {
            plan.actions.push(context.fill(service, slot_id));
        }
        staying.extend(slot);
    }
    let is_gone = |slot: &&Slot| !matches!(slot.slot_id, SlotId::Node(node) if view.nodes().get(node).is_some());
    let gone = slots.values().filter(is_gone).flat_map(|slot| &slot.tasks);
    let gone = gone.filter(|task| task.desired_state < TaskState::Remove);
    plan.actions.extend(gone.map(|task| Action::SetDesiredState { task: task.id, state: TaskState::Remove }));
    staying
}

pub(super) fn is_of_run(service: &Service, task: &Task) -> bool {
    task.job_iteration == Some(service.iteration())
}
