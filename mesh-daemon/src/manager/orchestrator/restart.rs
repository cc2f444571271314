//! Restart policy: whether and when a terminal task is replaced.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use jiff::Timestamp;

use crate::model::id::{ServiceId, TaskId};
use crate::model::meta::Version;
use crate::model::service::Service;
use crate::model::state::TaskState;
use crate::model::task::{RestartCondition, Task};
use crate::store::Tables;

use super::slot::{NodeFit, Slot, SlotId, is_finished, node_fit};

/// Maximum time that a replacement waits for the old task to stop.
const OLD_TASK_TIMEOUT: Duration = Duration::from_mins(1);
/// Restart times kept per slot; above any practical `max_attempts`.
const MAX_HISTORY: usize = 1024;

/// Restart history of one slot and spec version.
#[derive(Debug, Default)]
struct History {
    version: Version,
    count: u64,
    times: VecDeque<Timestamp>,
    /// The task last replaced, so that a retry after a failed write counts once.
    last: Option<TaskId>,
}

/// Restart history under this leader.
#[derive(Debug, Default)]
pub(super) struct Restarts {
    by_slot: HashMap<(ServiceId, SlotId), History>,
}

impl Restarts {
    /// Records a restart.
    pub(super) fn add(&mut self, service: &Service, slot_id: SlotId, task: TaskId, now: Timestamp) {
        let history = self.by_slot.entry((service.id, slot_id)).or_default();
        if history.version != service.spec_version {
            *history = History { version: service.spec_version, ..History::default() };
        }
        if history.last.replace(task) == Some(task) {
            return;
        }
        history.count += 1;
        if history.times.len() >= MAX_HISTORY {
            history.times.pop_front();
        }
        history.times.push_back(now);
    }

    pub(super) fn forget(&mut self, service: ServiceId) {
        self.by_slot.retain(|(of, _), _| *of != service);
    }

    /// Whether a task that ended, or whose node is lost, is replaced.
    pub(super) fn should_restart(&self, service: &Service, slot_id: SlotId, task: &Task, now: Timestamp) -> bool {
        let policy = &task.spec.restart;
        let ended_well = task.status.state == TaskState::Complete;
        let by_condition = match policy.condition {
            RestartCondition::None => false,
            RestartCondition::OnFailure => !ended_well,
            RestartCondition::Any => !(ended_well && service.spec.mode.is_job()),
        };
        by_condition
            && (policy.max_attempts == 0
                || self.is_decided(service, slot_id, task.id)
                || self.attempts(service, slot_id, policy.window, now) < policy.max_attempts)
    }

    fn is_decided(&self, service: &Service, slot_id: SlotId, task: TaskId) -> bool {
        let history = self.by_slot.get(&(service.id, slot_id));
        history.is_some_and(|history| history.version == service.spec_version && history.last == Some(task))
    }

    fn attempts(&self, service: &Service, slot_id: SlotId, window: Duration, now: Timestamp) -> u64 {
        let Some(history) = self.by_slot.get(&(service.id, slot_id)) else { return 0 };
        if history.version != service.spec_version {
            return 0;
        }
        if window.is_zero() {
            return history.count;
        }
        let recent = history.times.iter().filter(|time| now.duration_since(**time).unsigned_abs() <= window);
        u64::try_from(recent.count()).unwrap_or(u64::MAX)
    }
}

/// Why a task is not restarted, for `service ps`.
pub(super) fn why_not(task: &Task) -> String {
    let ended_well = task.status.state == TaskState::Complete;
    match task.spec.restart.condition {
        RestartCondition::None => "not restarted: the restart condition is none".to_owned(),
        RestartCondition::OnFailure if ended_well => {
            "not restarted: it did not fail, and the restart condition is on-failure".to_owned()
        }
        RestartCondition::OnFailure | RestartCondition::Any => {
            format!("not restarted: the limit of {} attempts is reached", task.spec.restart.max_attempts)
        }
    }
}

/// When a task that waits in `Ready` may start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Start {
    /// Now.
    Now,
    /// At this time, unless its slot changes first.
    At(Timestamp),
}

/// A replacement starts once its predecessors have stopped, and after the restart delay if the last one exited by
/// itself. There is no delay after the loss of a node.
pub(super) fn start(view: &Tables, slot: &Slot, task: &Task, now: Timestamp) -> Start {
    let created = task.meta.created_at;
    // If the clock was set back, the elapsed time is unknown: skip the delay.
    let delay = if created > now { Duration::ZERO } else { task.spec.restart.delay };
    let mut start = created.min(now);
    for before in slot.before(task) {
        let ended = is_finished(before);
        let failed = matches!(before.status.state, TaskState::Complete | TaskState::Failed | TaskState::Rejected);
        if !ended && node_fit(view, before) != NodeFit::Lost {
            start = start.max(later(created, OLD_TASK_TIMEOUT));
        } else if failed
            && slot.tasks.iter().rfind(|other| other.id != task.id).is_some_and(|last| last.id == before.id)
        {
            start = start.max(later(created.min(now), delay));
        }
    }
    if start <= now { Start::Now } else { Start::At(start) }
}

/// Saturating addition.
pub(in crate::manager) fn later(time: Timestamp, by: Duration) -> Timestamp {
    jiff::SignedDuration::try_from(by).ok().and_then(|by| time.checked_add(by).ok()).unwrap_or(Timestamp::MAX)
}
