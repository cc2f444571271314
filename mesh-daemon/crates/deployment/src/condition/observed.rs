//! What the tasks of a service show: crashes, waits and stalls.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use mesh_model::node::{Node, NodeState};
use mesh_model::reason::Reason;
use mesh_model::service::{Service, UpdateState};
use mesh_model::state::TaskState;
use mesh_model::task::{RestartCondition, STEADY, Task};
use mesh_store::{Tables, is_current};

use super::task_count;

/// The end of a task counts for so long.
const RECENT: SignedDuration = SignedDuration::from_mins(10);
/// A task without an error may take so long to start.
pub(super) const START_TIMEOUT: SignedDuration = SignedDuration::from_mins(1);
/// The scheduler's verdict on a new task counts after so long: its predecessor may have to make room.
pub(super) const PLACEMENT_TIMEOUT: SignedDuration = SignedDuration::from_secs(5);

/// A service with its tasks, at one time.
pub struct Observed<'a> {
    /// The swarm.
    pub view: &'a Tables,
    /// The service.
    pub service: &'a Service,
    /// Its tasks.
    pub all: &'a [Arc<Task>],
    /// The time.
    pub now: Timestamp,
}

impl Observed<'_> {
    /// Whether a task has the present spec, and is of a job's present run.
    pub fn is_current(&self, task: &Task) -> bool {
        // A scheduled run outlasts a change of the spec.
        (self.service.schedule_status.is_some() || is_current(self.view, self.service, task))
            && task.job_iteration.is_none_or(|run| run == self.service.iteration())
    }

    /// All its tasks.
    pub fn all_tasks(&self) -> impl Iterator<Item = &Arc<Task>> + Clone {
        self.all.iter()
    }

    /// The node of a task.
    pub fn node(&self, task: &Task) -> Option<&Arc<Node>> {
        self.view.nodes().get(task.node_id?)
    }

    /// Whether it runs on a node that is not down.
    pub fn is_running(&self, task: &Task) -> bool {
        task.status.state == TaskState::Running && self.node(task).is_some_and(|it| it.status.state != NodeState::Down)
    }

    /// The tasks that get connections.
    pub fn serving(&self) -> impl Iterator<Item = &Arc<Task>> {
        self.all_tasks().filter(|task| self.is_running(task) && task.desired_state <= TaskState::Running)
    }

    /// Whether an end at this time still counts.
    pub fn is_recent(&self, time: Timestamp) -> bool {
        self.now.duration_since(time) < RECENT
    }

    /// The delay of its restart policy.
    pub fn restart_delay(&self) -> SignedDuration {
        self.service.spec.task.restart.delay.try_into().unwrap_or(SignedDuration::MAX)
    }

    /// The time since a task was created.
    pub fn age(&self, task: &Task) -> SignedDuration {
        self.now.duration_since(task.meta.created_at)
    }

    /// Whether it has run for a minute.
    pub fn is_steady(&self, task: &Task) -> bool {
        self.now.duration_since(task.status.timestamp) >= STEADY
    }

    /// Whether it has ended without being told to.
    pub fn has_crashed(&self, task: &Task) -> bool {
        let may_end = self.service.spec.mode.is_job() || task.is_last_attempt || self.service.spec.is_periodic();
        let is_early = task.status.state == TaskState::Complete && task.was_brief() && !may_end;
        is_early || matches!(task.status.state, TaskState::Failed | TaskState::Rejected)
    }

    /// Whether it has exited with 0, and only the limit of attempts keeps its slot empty.
    pub fn has_used_up_attempts(&self, task: &Task) -> bool {
        let is_meant_to_restart =
            task.spec.restart.condition == RestartCondition::Any && !self.service.spec.mode.is_job();
        task.is_last_attempt
            && task.status.state == TaskState::Complete
            && is_meant_to_restart
            && is_current(self.view, self.service, task)
    }

    /// Its tasks by slot.
    pub fn slots(&self) -> impl Iterator<Item = Vec<&Task>> {
        let mut slots = BTreeMap::<_, Vec<&Task>>::new();
        for task in self.all_tasks() {
            slots.entry((task.slot, task.node_id.filter(|_| task.slot == 0))).or_default().push(task);
        }
        slots.into_values()
    }

    /// The slots in which no task has ended well since the last crash, as a migration does once its database is up.
    pub fn failing_slots(&self) -> impl Iterator<Item = Vec<&Task>> {
        self.slots().filter(|tasks| last_end(tasks).is_none_or(|task| self.has_crashed(task)))
    }

    /// The recent ends of the worst slot, under the present spec.
    pub fn crashes(&self) -> usize {
        let count = |tasks: Vec<&Task>| {
            let tasks = tasks.into_iter().filter(|task| self.is_current(task));
            // What has ended with its node says nothing of the program.
            let is_lost =
                |task: &&Task| task.status.reason() == Some(Reason::Lost) && self.is_recent(task.status.timestamp);
            let lost = tasks.clone().filter(is_lost).count();
            let ended = tasks.clone().filter(|task| self.has_crashed(task) && self.is_recent(task.status.timestamp));
            let inherited = tasks.map(|it| it.history.failures.iter().filter(|(_, at)| self.is_recent(*at)).count());
            ended.count().max(inherited.max().unwrap_or(0)).saturating_sub(lost)
        };
        self.failing_slots().map(count).max().unwrap_or(0)
    }

    /// The task that tells best what goes wrong: one that waits with a reason, else the last that has ended by itself.
    pub fn witness(&self) -> Option<&Task> {
        let waits = |task: &Task| {
            task.desired_state <= TaskState::Complete
                && task.status.state < TaskState::Running
                && task.status.reason().is_some_and(|reason| {
                    let is_usual = matches!(reason, Reason::WaitsForTask(_) | Reason::WaitsForPort { .. });
                    !is_usual || self.age(task) > START_TIMEOUT
                })
        };
        let failing = BTreeSet::from_iter(self.failing_slots().flatten().map(|task| task.id));
        let is_telling = |task: &&Arc<Task>| {
            let is_recent =
                self.now.duration_since(task.status.timestamp) < RECENT.saturating_add(self.restart_delay());
            let has_crashed = self.has_crashed(task) && failing.contains(&task.id);
            waits(task) || self.has_used_up_attempts(task) || has_crashed && (task.is_last_attempt || is_recent)
        };
        self.all_tasks().filter(is_telling).max_by_key(|task| (waits(task), task.status.timestamp)).map(Arc::as_ref)
    }

    /// The tasks that are to run, and do not yet. The next run of a periodic service counts when it is late.
    pub fn starting(&self) -> impl Iterator<Item = &Arc<Task>> {
        let in_time = |task: &&Task| self.age(task) <= self.restart_delay().saturating_add(START_TIMEOUT);
        let next_runs = task_count::next_runs(self.view, self.service).into_iter().filter(in_time);
        let next_runs = BTreeSet::from_iter(next_runs.map(|task| task.id));
        self.all_tasks().filter(move |task| {
            let is_wanted = task.desired_state <= TaskState::Complete && !next_runs.contains(&task.id);
            is_wanted && !task.status.state.is_terminal() && !self.is_running(task)
        })
    }

    /// Whether an update or rollback is under way.
    pub fn is_updating(&self) -> bool {
        let state = self.service.update_status.as_ref().map(|status| status.state);
        matches!(state, Some(UpdateState::Updating | UpdateState::RollbackStarted))
    }

    /// Whether the present spec has not failed in a slot, or has since run steadily or ended well there, as a migration does.
    pub(super) fn has_recovered(&self, mut slot: Vec<&Task>) -> bool {
        slot.retain(|task| self.is_current(task));
        last_end(&slot).is_none_or(|task| !self.has_crashed(task))
            || slot.iter().any(|task| self.is_running(task) && self.is_steady(task))
    }

    /// A new task that is late, although the one that it is to replace may keep the count full.
    pub fn stalled(&self) -> Option<&Task> {
        let is_stalled = |task: &&Arc<Task>| {
            let mut slot =
                self.serving().filter(|it| it.slot == task.slot && (it.slot != 0 || it.node_id == task.node_id));
            let timeout = if is_unplaced(task) && slot.next().is_some() { PLACEMENT_TIMEOUT } else { START_TIMEOUT };
            self.age(task) > timeout
        };
        self.starting().filter(is_stalled).max_by_key(|task| is_unplaced(task)).map(Arc::as_ref)
    }

    /// The last of these tasks that has crashed.
    pub fn last_crash(&self, counts: impl Fn(&Task) -> bool) -> Option<&Task> {
        let crashed = self.all_tasks().filter(|task| self.has_crashed(task) && counts(task));
        crashed.max_by_key(|task| task.status.timestamp).map(Arc::as_ref)
    }

    /// The longest life of a task that has just ended by itself, soon after its start. Its successor has to outlive that.
    pub(super) fn short_life(&self) -> SignedDuration {
        let ended = self.all_tasks().filter(|task| {
            matches!(task.status.state, TaskState::Failed | TaskState::Complete) && self.is_current(task)
        });
        let recent = ended.filter(|task| self.now.duration_since(task.status.timestamp) < 2 * STEADY);
        let lives = recent.map(|task| task.status.timestamp.duration_since(task.meta.created_at));
        // The task history may have none of them.
        let inherited = self.serving().filter_map(|task| match task.history.failures[..] {
            [.., (_, before), (_, last)] if self.now.duration_since(last) < 2 * STEADY => {
                Some(last.duration_since(before))
            }
            _ => None,
        });
        lives.chain(inherited).filter(|life| *life < STEADY).max().unwrap_or_default()
    }
}

/// Whether the scheduler has found no node for it.
pub fn is_unplaced(task: &Task) -> bool {
    task.status.state == TaskState::Pending && task.status.reason().is_some()
}

/// The last task of a slot that has ended by itself.
pub fn last_end<'a>(slot: &[&'a Task]) -> Option<&'a Task> {
    let has_ended =
        |task: &&Task| matches!(task.status.state, TaskState::Complete | TaskState::Failed | TaskState::Rejected);
    slot.iter().copied().filter(has_ended).max_by_key(|task| task.meta.created_at)
}
