//! Rolling updates and rollbacks: replaces tasks slot by slot, and acts on the failures that `monitor` counts.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use mesh_model::service::{FailureAction, Service, UpdateConfig, UpdateOrder, UpdateState, UpdateStatus};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::{Tables, is_current};
use mesh_volume::former_volume;

use super::super::action::Action;
use super::monitor::{Progress, earlier_failure};
use super::slot::{Slot, guards_data, is_dirty, is_finished, is_good_run, is_live};
use super::{Context, Plan, later};

/// The time in which the scheduler looks at a waiting task again, once its predecessor has left it its host ports and resources.
const SCHEDULE_TIMEOUT: Duration = Duration::from_secs(1);

/// Advances the service's update, if there is one.
pub(super) fn plan(context: &mut Context<'_>, service: &Service, slots: &[&Slot], progress: Progress, plan: &mut Plan) {
    let view = context.view;
    let state = service.update_status.as_ref().map(|status| status.state);
    let dirty: Vec<_> = slots.iter().copied().filter(|slot| is_dirty(view, service, slot)).collect();
    match state {
        // Only the user resumes a paused update.
        Some(UpdateState::Paused | UpdateState::RollbackPaused) => return,
        Some(UpdateState::Updating | UpdateState::RollbackStarted) => {}
        None | Some(UpdateState::Completed | UpdateState::RollbackCompleted) => {
            // A change that replaces no task also ends the status of an update that is half done.
            let is_half_done = |slot: &&Slot| slot.live().any(|task| !is_current(view, service, task));
            if !dirty.is_empty() || slots.iter().any(is_half_done) {
                plan.actions.push(set_status(service, UpdateStatus::begun(context.now)));
            }
            return;
        }
    }
    let is_rollback = state == Some(UpdateState::RollbackStarted);
    let config = service.update_config();
    let crash = progress.failed.map(|task| format!("due to failure or early termination of task {task}"));
    if let Some(cause) = crash.or_else(|| service.bad_release().map(|found| format!("because {found}")))
        && act_on_failure(view, service, &config, is_rollback, &cause, context.now, plan)
    {
        return;
    }
    let pending: Vec<_> = slots.iter().copied().filter(|slot| is_in_progress(view, service, slot)).collect();
    for slot in &pending {
        finish(context, service, slot, plan);
    }
    if dirty.is_empty() && pending.is_empty() {
        complete(service, progress, &config, is_rollback, context.now, plan);
        return;
    }
    match progress.last_done.map(|last| later(last, config.delay)).filter(|next| *next > context.now) {
        Some(next) => plan.wake_at(next),
        None => begin(context, service, dirty, &pending, &config, plan),
    }
}

fn set_status(service: &Service, status: UpdateStatus) -> Action {
    Action::Update { service: service.id, version: service.spec_version, status }
}

/// Applies the failure action. Returns whether the update stops.
fn act_on_failure(
    view: &Tables,
    service: &Service,
    config: &UpdateConfig,
    is_rollback: bool,
    cause: &str,
    now: Timestamp,
    plan: &mut Plan,
) -> bool {
    let why = |what: &str| format!("{what} {cause}");
    let pause = |state, what: &str| {
        let started_at = service.update_status.as_ref().and_then(|status| status.started_at);
        set_status(service, UpdateStatus { state, started_at, completed_at: Some(now), message: why(what) })
    };
    match config.failure_action {
        FailureAction::Continue => return false,
        // Never roll back a rollback.
        FailureAction::Pause | FailureAction::Rollback if is_rollback => {
            plan.actions.push(pause(UpdateState::RollbackPaused, "rollback paused"));
        }
        FailureAction::Rollback if service.previous_spec.is_some() => {
            let (version, message) = (service.spec_version, why("update rolled back"));
            plan.actions.push(match former_volume(view, service) {
                Some(volume) => pause(
                    UpdateState::Paused,
                    &format!("update paused, not rolled back to the older data in {volume},"),
                ),
                None => Action::RollBack { service: service.id, version, message },
            });
        }
        FailureAction::Pause | FailureAction::Rollback => {
            plan.actions.push(pause(UpdateState::Paused, "update paused"));
        }
    }
    true
}

fn complete(
    service: &Service,
    progress: Progress,
    config: &UpdateConfig,
    is_rollback: bool,
    now: Timestamp,
    plan: &mut Plan,
) {
    if let Some(last) = progress.last_done {
        let end = later(last, config.monitor);
        if end > now {
            plan.wake_at(end);
            return;
        }
    }
    let (state, message) = if is_rollback {
        (UpdateState::RollbackCompleted, "rollback completed")
    } else {
        (UpdateState::Completed, "update completed")
    };
    let started_at = service.update_status.as_ref().and_then(|status| status.started_at);
    let status = UpdateStatus { state, started_at, completed_at: Some(now), message: message.to_owned() };
    plan.actions.push(set_status(service, status));
}

/// Starts updating as many slots as the parallelism allows.
///
/// A slot for which no node has room holds up no other. While there is one, an old task stops only for a successor that is
/// placed, so that a spec which fits nowhere costs no further replica.
fn begin(
    context: &mut Context<'_>,
    service: &Service,
    mut dirty: Vec<&Slot>,
    pending: &[&Slot],
    config: &UpdateConfig,
    plan: &mut Plan,
) {
    let width =
        if config.parallelism == 0 { usize::MAX } else { usize::try_from(config.parallelism).unwrap_or(usize::MAX) };
    let now = context.now;
    let times = pending.iter().chain(&dirty).filter_map(|slot| unplaced_from(slot, now));
    times.filter(|from| *from > now).for_each(|from| plan.wake_at(from));
    let is_unplaced = |slot: &Slot| unplaced_from(slot, now).is_some_and(|from| from <= now);
    let unplaced = pending.iter().filter(|slot| is_unplaced(slot)).count();
    // With `start-first` a failed slot is pending only to stop its old task, should a restart succeed.
    let has_failed = |task: &Arc<Task>| task.starts_first && earlier_failure(service, task).is_some();
    let busy =
        pending.iter().filter(|slot| !is_unplaced(slot) && !slot.live().any(has_failed) && !has_handed_over(slot));
    let room = width.saturating_sub(busy.count());
    // An old task that waits would take the room which the update makes.
    dirty.sort_by_key(|slot| (!is_unplaced(slot), !slot.is_sick()));
    for slot in dirty.iter().take(room) {
        if context.refilled.contains(&slot.slot_id) {
            continue;
        }
        let new = |context: &mut Context<'_>, desired| context.task(service, slot.slot_id, desired);
        let mut old: Vec<_> = slot.live().collect();
        old.sort_by_key(|task| task.status.state != TaskState::Running);
        match (config.order, old.split_first()) {
            (_, None) => plan.actions.push(context.fill(service, slot.slot_id)),
            // One that waits for a node serves nobody, and would start beside its successor.
            (UpdateOrder::StartFirst, Some((only, []))) if only.status.state < TaskState::Assigned => {
                plan.actions.push(Action::Replace { old: only.id, new: new(context, TaskState::Running) });
            }
            (UpdateOrder::StartFirst, Some(_)) => plan.actions.push(Action::Create(new(context, TaskState::Running))),
            (UpdateOrder::StopFirst, Some((first, others))) => {
                // It stops only once its successor is placed and prepared.
                let new = new(context, TaskState::Ready);
                // A pushed image has no other source, and its loss must stop nothing.
                let may_wait = unplaced > 0 || new.spec.has_pushed_image || context.is_held_up(service, &new);
                let stays = guards_data(first) || (may_wait && first.status.state.is_on_node());
                plan.actions.push(if stays { Action::Create(new) } else { Action::Replace { old: first.id, new } });
                plan.actions.extend(
                    others.iter().map(|task| Action::SetDesiredState { task: task.id, state: TaskState::Shutdown }),
                );
            }
        }
    }
}

/// Whether a `start-first` slot waits only for the end of its old tasks. As in SwarmKit the next slot begins then, so that their waits
/// overlap.
fn has_handed_over(slot: &Slot) -> bool {
    let is_done = |task: &Arc<Task>| task.starts_first && task.status.state == TaskState::Running;
    slot.live().count() == 1 && slot.live().all(is_done)
}

/// From when on the scheduler's verdict counts that no node fits the slot.
fn unplaced_from(slot: &Slot, now: Timestamp) -> Option<Timestamp> {
    let waits = |task: &Task| task.status.state == TaskState::Pending && task.status.reason().is_some();
    // A slot with data waits for its node, and others may hold the only other copies.
    let is_free = |task: &Task| is_finished(task) || (waits(task) && !task.spec.container.writes_shared_files());
    let ends = slot.tasks.iter().filter(|task| task.status.state.is_terminal()).map(|task| task.meta.updated_at);
    let from = ends.filter(|end| *end <= now).max().map_or(now, |end| later(end, SCHEDULE_TIMEOUT));
    (slot.live().any(|task| waits(task)) && slot.tasks.iter().all(|task| is_free(task))).then_some(from)
}

/// Stops a slot's old tasks once the new one takes over.
fn finish(context: &Context<'_>, service: &Service, slot: &Slot, plan: &mut Plan) {
    let view = context.view;
    let old = slot.live().filter(|task| !is_current(view, service, task));
    let takes_over = |task: &Task| context.is_due(service, task) || is_good_run(service, task);
    if slot.live().any(|task| is_current(view, service, task) && takes_over(task)) {
        plan.actions.extend(old.map(|task| Action::SetDesiredState { task: task.id, state: TaskState::Shutdown }));
    }
}

/// Whether a slot's new task is still starting, or its old one still stopping.
fn is_in_progress(view: &Tables, service: &Service, slot: &Slot) -> bool {
    if is_dirty(view, service, slot) {
        return false;
    }
    let (new, old): (Vec<_>, Vec<_>) = slot.tasks.iter().partition(|task| is_current(view, service, task));
    let old_there = old.iter().any(|task| !is_finished(task) && !super::is_lost(view, task));
    let is_next_run = |task: &Task| {
        service.spec.is_periodic() && slot.before(task).last().is_some_and(|last| is_good_run(service, last))
    };
    let starts = |task: &Task| is_live(task) && task.status.state != TaskState::Running && !is_next_run(task);
    let new_starts = new.iter().any(|task| starts(task) && earlier_failure(service, task).is_none());
    old_there || new_starts
}
