//! Restart policy: whether a terminal task is replaced. The attempts are counted in the tasks themselves.

use std::time::Duration;

use jiff::Timestamp;
use mesh_model::history::SlotHistory;
use mesh_model::meta::Version;
use mesh_model::service::Service;
use mesh_model::state::TaskState;
use mesh_model::task::{RestartCondition, Task};

use super::super::scheduler::Failures;
use super::slot::{guards_data, has_ended_by_itself};

/// Restart times kept per slot; above any practical `max_attempts`.
const MAX_HISTORY: usize = 1024;

/// The history that a successor of this spec version inherits from a task. A new spec starts without one.
pub(super) fn inherit(version: Version, task: &Task, now: Timestamp) -> SlotHistory {
    if task.spec_version != version {
        return SlotHistory::default();
    }
    SlotHistory {
        failures: Failures::after(task, now),
        first_failure: task.history.first_failure.or(has_ended_by_itself(task).then_some(now)),
        was_prepared: guards_data(task),
        ..task.history.clone()
    }
}

/// The history of a successor that is a restart of this task.
pub(super) fn count(successor: &Task, task: &Task, now: Timestamp) -> SlotHistory {
    let (mut history, policy) = (inherit(successor.spec_version, task, now), &successor.spec.restart);
    history.restarts += 1;
    if !policy.window.is_zero() {
        let kept = usize::try_from(policy.max_attempts).map_or(MAX_HISTORY, |attempts| attempts.min(MAX_HISTORY));
        history.restarted_at.push(now);
        history.restarted_at.drain(..history.restarted_at.len().saturating_sub(kept));
    }
    history
}

/// Whether a task that ended, or whose node is lost, is replaced by one of this spec version.
pub(super) fn should_restart(service: &Service, version: Version, task: &Task, now: Timestamp) -> bool {
    let policy = &task.spec.restart;
    let is_recent = |time: &&Timestamp| now.duration_since(**time).unsigned_abs() <= policy.window;
    let history = inherit(version, task, now);
    // A scheduled run must end, or it would hold up all later ones.
    let has_window = policy.window != Duration::ZERO && service.schedule_status.is_none();
    let attempts =
        if has_window { history.restarted_at.iter().filter(is_recent).count() as u64 } else { history.restarts };
    meets_condition(service, task) && max_attempts(service, task).is_none_or(|limit| attempts < limit)
}

fn max_attempts(service: &Service, task: &Task) -> Option<u64> {
    let own = Some(task.spec.restart.max_attempts).filter(|limit| *limit > 0);
    own.or(service.schedule_status.as_ref().map(|_| mesh_model::schedule::MAX_RESTARTS))
}

/// Whether the slot of a task that has ended stays empty until an update comes to it.
pub(super) fn is_given_up(service: &Service, task: &Task) -> bool {
    !meets_condition(service, task) || task.is_last_attempt
}

fn meets_condition(service: &Service, task: &Task) -> bool {
    let ended_well = task.status.state == TaskState::Complete;
    match task.spec.restart.condition {
        RestartCondition::None => false,
        RestartCondition::OnFailure => !ended_well,
        RestartCondition::Any => !(ended_well && service.spec.mode.is_job()),
    }
}

/// Why a task is not restarted, for `service ps`.
pub(super) fn why_not(service: &Service, task: &Task) -> String {
    let ended_well = task.status.state == TaskState::Complete;
    match task.spec.restart.condition {
        RestartCondition::None => "not restarted: the restart condition is none".to_owned(),
        RestartCondition::OnFailure if ended_well => {
            "not restarted: it did not fail, and the restart condition is on-failure".to_owned()
        }
        RestartCondition::OnFailure | RestartCondition::Any => {
            format!("not restarted: the limit of {} attempts is reached", max_attempts(service, task).unwrap_or(0))
        }
    }
}
