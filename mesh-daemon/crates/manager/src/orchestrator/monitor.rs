//! Monitors the new tasks of an update for early failures.
//!
//! All times come from the managers, because worker clocks may be wrong.

use jiff::Timestamp;
use mesh_model::history::{Monitored, Rollout};
use mesh_model::id::TaskId;
use mesh_model::service::{FailureAction, Service, UpdateState};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::is_current;

use super::slot::{Slot, has_ended_by_itself, is_dirty, is_good_run, is_live};
use super::{Action, Context, Plan, later};

/// How an update is doing.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Progress {
    /// A failed task, if the failure ratio is exceeded.
    pub(super) failed: Option<TaskId>,
    /// When the latest new task began to run, or failed before that.
    pub(super) last_done: Option<Timestamp>,
}

/// Stores what is new about the tasks of the update in progress, if there is one.
pub(super) fn plan(context: &Context<'_>, service: &Service, slots: &[&Slot], plan: &mut Plan) -> Progress {
    let status = service.update_status.as_ref().filter(|_| !service.spec.mode.is_job());
    let Some(status) = status.filter(|it| matches!(it.state, UpdateState::Updating | UpdateState::RollbackStarted))
    else {
        return Progress::default();
    };
    let config = service.update_config();
    let mut rollout = service.rollout.filter(|it| it.version == service.spec_version).unwrap_or_else(|| {
        let dirty = slots.iter().filter(|slot| is_dirty(context.view, service, slot)).count();
        let rollout = Rollout { version: service.spec_version, slots: dirty as u64, ..Rollout::default() };
        plan.actions.push(Action::Rollout { service: service.id, rollout });
        rollout
    });
    let mut last_done = None;
    // An update goes on when only the access rule changes.
    let is_new = |task: &Task| {
        let is_since = status.started_at.is_some_and(|begun| task.meta.created_at >= begun);
        task.spec_version == service.spec_version || is_since && is_current(context.view, service, task)
    };
    let tasks = slots.iter().flat_map(|slot| &slot.tasks).filter(|task| is_new(task));
    for task in tasks {
        if let Some(failed_at) = earlier_failure(service, task) {
            // A time from a clock that was ahead would hold the update up until then.
            last_done = last_done.max(Some(failed_at).filter(|at| *at <= context.now));
            continue;
        }
        let seen_at = task.meta.updated_at.min(context.now);
        let since = match task.monitored {
            Some(Monitored::Failed) => continue,
            Some(Monitored::RunningSince(since)) if since > context.now => {
                plan.actions.push(Action::Monitor { task: task.id, seen: Monitored::RunningSince(context.now) });
                Some(context.now)
            }
            Some(Monitored::RunningSince(since)) => Some(since),
            None if task.status.state == TaskState::Running => {
                plan.actions.push(Action::Monitor { task: task.id, seen: Monitored::RunningSince(seen_at) });
                Some(seen_at)
            }
            None => None,
        };
        last_done = last_done.max(since);
        let is_early = since.is_none_or(|since| seen_at <= later(since, config.monitor));
        let begun = status.started_at.filter(|at| *at <= context.now);
        if is_early && has_failed(service, task, begun) && config.failure_action != FailureAction::Continue {
            plan.actions.push(Action::Monitor { task: task.id, seen: Monitored::Failed });
            (rollout.failures, rollout.last_failed) = (rollout.failures + 1, Some(task.id));
        }
    }
    #[expect(clippy::cast_precision_loss, reason = "SwarmKit compares as floating-point numbers, and slots are few")]
    let share = rollout.failures as f32 / rollout.slots.max(1) as f32;
    Progress { failed: rollout.last_failed.filter(|_| share > config.max_failure_ratio), last_done }
}

/// When a predecessor of the task failed in the update in progress. As in SwarmKit, that was its slot's turn: restarts neither count as
/// failures nor hold up other slots.
pub(super) fn earlier_failure(service: &Service, task: &Task) -> Option<Timestamp> {
    let begun = service.update_status.as_ref()?.started_at?;
    task.history.first_failure.filter(|at| *at >= begun && task.spec_version == service.spec_version)
}

/// Whether the task has ended by itself since the update began. A successful exit is a failure too, unless its program is meant to end.
/// Earlier failures do not count, so that submitting the same spec resumes a paused update.
fn has_failed(service: &Service, task: &Task, begun: Option<Timestamp>) -> bool {
    let is_since = Some(task.meta.created_at) >= begun || (is_live(task) && Some(task.meta.updated_at) > begun);
    has_ended_by_itself(task) && !is_good_run(service, task) && task.desired_state <= TaskState::Shutdown && is_since
}
