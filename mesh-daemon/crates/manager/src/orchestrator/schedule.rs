//! Begins and ends the runs of a scheduled job. Within a run, `job` fills the slots.

use std::sync::Arc;

use mesh_model::schedule::{RunResult, Schedule, ScheduleStatus};
use mesh_model::service::Service;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::is_current;

use super::job::{self, is_of_run};
use super::slot::{Slot, has_no_node, is_live, later};
use super::{Action, Context, Plan, fill_slots, is_lost};

/// How far a run has come.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Course {
    Working,
    /// All that is left of it waits for a node. The next run takes its place, so that one node holds up no other.
    Stuck,
    Ended(RunResult),
}

/// Returns the slots that continue. A pass that begins or ends a run leaves the tasks to the next one, which sees what was stored.
pub(super) fn plan<'a>(
    context: &mut Context<'a>,
    service: &Arc<Service>,
    (schedule, before): (&Schedule, &ScheduleStatus),
    plan: &mut Plan,
) -> Vec<&'a Slot> {
    let (now, mut status, mut work) = (context.now, before.clone(), Plan::default());
    status.follow_clock(now);
    let (mut staying, mut course) = (Vec::new(), None);
    if let Some(begun) = status.running_since {
        staying = fill_slots(context, service, &mut work);
        renew_unplaced(context, service, &mut staying, &mut work);
        let deadline = schedule.timeout.map(|timeout| later(begun, timeout));
        deadline.into_iter().filter(|time| *time > now).for_each(|time| plan.wake_at(time));
        course = Some(match self::course(context, service, &work) {
            Course::Working | Course::Stuck if deadline.is_some_and(|time| time <= now) => {
                Course::Ended(RunResult::TimedOut)
            }
            course => course,
        });
    } else {
        job::begin(context, service, context.slots, &mut work);
        let stop = |task: &Arc<Task>| Action::SetDesiredState { task: task.id, state: TaskState::Shutdown };
        work.actions.extend(unfinished(context, service).map(stop));
    }
    let due = schedule.after(status.since);
    let is_due = due.is_some_and(|time| time <= now);
    due.into_iter().filter(|_| !is_due).for_each(|time| plan.wake_at(time));
    let rests = service.spec.is_paused_job() || context.view.cluster().is_some_and(|cluster| cluster.is_rehearsal());
    match course {
        Some(Course::Ended(result)) => status.end(result, now),
        Some(Course::Stuck) if is_due => status.end(RunResult::Failed, now),
        Some(Course::Working) if is_due => status.skipped_at = Some(now),
        None if is_due && rests => status.skipped_at = Some(now),
        Some(Course::Working | Course::Stuck) | None => {}
    }
    // However many times have passed, they make one run.
    status.since = if is_due { now } else { status.since };
    if status == *before {
        plan.actions.append(&mut work.actions);
        return staying;
    }
    let begins = is_due && status.running_since.is_none() && !rests;
    plan.actions.push(Action::Schedule { before: Arc::clone(service), status, begins });
    Vec::new()
}

/// A task that runs keeps its spec. One that finds no node gets the new one, which may be the correction.
fn renew_unplaced(context: &mut Context<'_>, service: &Service, staying: &mut Vec<&Slot>, work: &mut Plan) {
    staying.retain(|slot| {
        let is_outdated = |task: &&Arc<Task>| {
            is_of_run(service, task) && has_no_node(task) && !is_current(context.view, service, task)
        };
        let Some(old) = slot.live().find(is_outdated) else { return true };
        work.actions.push(Action::Replace { old: old.id, new: context.replacement(service, slot.slot_id, old) });
        false
    });
}

/// `work` has the tasks that the run is about to get.
fn course(context: &Context<'_>, service: &Service, work: &Plan) -> Course {
    // No other node can run the task of a global job.
    let is_written_off = |task: &Task| service.spec.mode.is_global() && is_lost(context.view, task);
    let mut open = unfinished(context, service).filter(|task| !is_written_off(task)).peekable();
    if work.actions.iter().any(|action| matches!(action, Action::Create(_) | Action::Replace { .. })) {
        return Course::Working;
    }
    if open.peek().is_some() {
        return if open.all(|task| has_no_node(task)) { Course::Stuck } else { Course::Working };
    }
    let own = context
        .slots
        .values()
        .map(|slot| slot.tasks.iter().filter(|it| is_of_run(service, it) && it.desired_state != TaskState::Remove));
    let results = Vec::from_iter(own.filter_map(|tasks| tasks.map(|it| it.status.state == TaskState::Complete).max()));
    // A run without a task, as that of a global job without a node, has done nothing.
    Course::Ended(if results.is_empty() || results.contains(&false) { RunResult::Failed } else { RunResult::Succeeded })
}

/// The tasks of the present run that have yet to complete, or to be replaced.
fn unfinished<'a>(context: &Context<'a>, service: &'a Service) -> impl Iterator<Item = &'a Arc<Task>> {
    let tasks = context.slots.values().flat_map(|slot| &slot.tasks);
    tasks.filter(move |task| is_of_run(service, task) && is_live(task) && task.status.state != TaskState::Complete)
}
