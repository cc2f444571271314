//! The one verdict on a service. `doctor`, deployments, the dashboard and the metrics only render it. It is served and never stored.

mod observed;
mod of_json;
mod scheduled;
mod sites;
pub mod task_count;
#[cfg(test)]
mod tests;
pub mod whereabouts;

use std::sync::Arc;

use jiff::Timestamp;
use mesh_api_types::{Condition, ServiceReason, ServiceState, ServiceStatus};
use mesh_model::node::{Availability, Node};
use mesh_model::reason::{Filter, Obstacle, Reason};
use mesh_model::service::{Service, ServiceMode, UpdateState};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::{Key, Tables, node_matches};

pub use self::observed::{Observed, is_unplaced, last_end};
use self::observed::{PLACEMENT_TIMEOUT, START_TIMEOUT};
pub use self::of_json::{is_one_shot, of_json};

/// So many recent ends in one slot are a crash loop.
pub const CRASH_LOOP: usize = 3;

/// What has become of the failure that has paused an update.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pause {
    /// The new tasks have worked since.
    Passed,
    /// It lasts.
    Failing,
}

/// A state with its reason, and the task that shows it.
type Verdict<'a> = (ServiceState, ServiceReason, Option<&'a Task>);

/// The condition of a service.
pub fn of(view: &Tables, service: &Service, now: Timestamp) -> Condition {
    let all = &Vec::from_iter(view.tasks().by_key(Key::Service(service.id)).cloned());
    Observed { view, service, all, now }.condition()
}

/// The condition of every service for a manager that reaches no leader: its store lists dead tasks as running.
pub fn unknown() -> Condition {
    Condition { state: ServiceState::Unknown, reason: ServiceReason::NoQuorum, ..Condition::default() }
}

impl Observed<'_> {
    /// The condition of the service.
    pub fn condition(&self) -> Condition {
        let counts = task_count::tasks(self.view, self.service);
        let (running, expected) = (counts.running_tasks, task_count::expected(self.view, self.service, &counts));
        let (mut state, mut reason, witness) =
            self.of_schedule(running, expected).or_else(|| self.fault(running, expected)).unwrap_or_else(|| {
                let (state, reason) = self.course(&counts, expected);
                (state, reason, None)
            });
        let (pause, last_crash) = (self.pause(), self.last_crash(|_| true));
        if let Some(pause) = pause {
            if state < ServiceState::Degraded {
                reason = ServiceReason::UpdatePaused;
            }
            state = state.max(if pause == Pause::Failing { ServiceState::Failed } else { ServiceState::Degraded });
        }
        let update = self.service.update_status.as_ref().map(|it| it.state);
        let has_failed =
            pause.is_some() || matches!(update, Some(UpdateState::RollbackStarted | UpdateState::RollbackCompleted));
        let witness = witness.or(last_crash.filter(|it| has_failed && self.is_recent(it.status.timestamp)));
        let witness = witness.or_else(|| self.starting().find(|it| it.status.reason().is_some()).map(Arc::as_ref));
        let error = match witness {
            _ if reason == ServiceReason::NoAddress => &self.service.allocation_error,
            Some(task) if task.status.state == TaskState::Complete && task.status.reason().is_none() => {
                "its program has exited with 0"
            }
            Some(task) if task.is_last_attempt && task.status.reason().is_none() => mesh_model::reason::INTERRUPTED,
            Some(task) => task.status.err.trim_end(),
            None => "",
        };
        let current = || self.all_tasks().filter(|task| self.is_current(task));
        let waiting = task_count::next_runs(self.view, self.service).into_iter().filter(|it| !self.is_running(it));
        let serving = self.serving().map(Arc::as_ref).chain(waiting).filter(|task| self.is_current(task)).count();
        let is_flawless = |task: &Arc<Task>| {
            let has_failed = task.history.failures.iter().any(|(_, at)| self.is_recent(*at));
            matches!(task.status.state, TaskState::Running | TaskState::Shutdown) && !has_failed
        };
        let id = |task: Option<&Task>| task.map(|it| it.id.to_string()).unwrap_or_default();
        let mut condition = Condition {
            state,
            reason,
            running,
            expected,
            done: if self.service.spec.mode.is_job() { counts.completed_tasks } else { serving as u64 },
            is_paused: pause.is_some(),
            error: error.to_owned(),
            task_id: id(witness),
            last_crash: id(last_crash),
            short_life_ms: self.short_life().as_millis().try_into().unwrap_or(0),
            is_flawless: current().all(is_flawless),
            is_busy: current().any(|it| matches!(it.status.state, TaskState::Starting | TaskState::Running)),
            ..Condition::default()
        };
        self.add_sites(&mut condition);
        condition
    }

    /// What is wrong with its tasks.
    fn fault(&self, running: u64, expected: u64) -> Option<Verdict<'_>> {
        let (spec, witness) = (&self.service.spec, self.witness());
        let outage = if running == 0 { ServiceState::Failed } else { ServiceState::Degraded };
        let has_failed = |it: &&Task| it.status.state != TaskState::Complete || self.has_used_up_attempts(it);
        if let Some(task) = self.last_attempts().find(has_failed) {
            return Some((outage, ServiceReason::GivenUp, Some(task)));
        }
        if self.is_looping(running, expected) {
            return Some((ServiceState::Failed, ServiceReason::CrashLoop, witness));
        }
        if running < expected {
            let is_abandoned =
                self.all_tasks().all(|task| task.desired_state > TaskState::Complete || self.is_running(task))
                    && self.now.duration_since(self.last_change()) > PLACEMENT_TIMEOUT;
            return match witness.or_else(|| self.starting().find(|it| self.age(it) > START_TIMEOUT).map(Arc::as_ref)) {
                _ if !self.service.allocation_error.is_empty() => Some((outage, ServiceReason::NoAddress, None)),
                Some(task) => Some((outage, Self::reason_of(task), Some(task))),
                None => is_abandoned.then_some((outage, ServiceReason::Stalled, None)),
            };
        }
        // The other replicas of a one-shot service may be about to end too.
        let is_done =
            |task: &Task| self.service.is_one_shot() && (expected == 0 || self.is_recent(task.status.timestamp));
        if let Some(task) = self.last_attempts().find(|task| !spec.mode.is_job() && !is_done(task)) {
            return Some((outage, ServiceReason::Exited, Some(task)));
        }
        let newest = self.all_tasks().max_by_key(|task| task.meta.created_at);
        if self.has_no_node(|_| true)
            && newest.is_some_and(|it| it.spec.placement.constraints != spec.task.placement.constraints)
        {
            return Some((ServiceState::Degraded, ServiceReason::LostAllNodes, None));
        }
        let task = self.stalled()?;
        let state = if self.is_updating() && is_unplaced(task) { ServiceState::Failed } else { ServiceState::Degraded };
        Some((state, Self::reason_of(task), Some(task)))
    }

    /// How far a service without a fault has come.
    fn course(&self, counts: &ServiceStatus, expected: u64) -> (ServiceState, ServiceReason) {
        let is_global = self.service.spec.mode.is_global();
        // No update comes to the global task of a paused node.
        let is_spared =
            |task: &Task| is_global && self.node(task).is_some_and(|it| it.availability() == Availability::Pause);
        let is_outdated =
            |task: &Arc<Task>| task.desired_state <= TaskState::Running && !self.is_current(task) && !is_spared(task);
        let starting = (ServiceState::Progressing, ServiceReason::Starting);
        let has_exited = self.last_attempts().next().is_some();
        match self.service.mode() {
            _ if self.service.is_between_runs() => (ServiceState::Idle, ServiceReason::None),
            ServiceMode::ReplicatedJob { total_completions: 0, .. } => (ServiceState::Idle, ServiceReason::None),
            ServiceMode::ReplicatedJob { total_completions, .. } if counts.completed_tasks < total_completions => {
                starting
            }
            ServiceMode::GlobalJob
                if expected > 0 || counts.completed_tasks == 0 || self.all_tasks().any(|it| self.is_undone(it)) =>
            {
                starting
            }
            ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob => (ServiceState::Complete, ServiceReason::None),
            ServiceMode::Replicated { .. } | ServiceMode::Global => match expected {
                _ if self.is_updating() || self.all_tasks().any(is_outdated) => {
                    (ServiceState::Progressing, ServiceReason::Updating)
                }
                _ if (self.serving().count() as u64) < expected => starting,
                1.. if has_exited => starting,
                1.. => (ServiceState::Healthy, ServiceReason::None),
                0 if has_exited => (ServiceState::Complete, ServiceReason::None),
                0 if !task_count::next_runs(self.view, self.service).is_empty() => {
                    (ServiceState::Idle, ServiceReason::BetweenRuns)
                }
                0 if self.has_no_node(Node::takes_tasks) => (ServiceState::Idle, ServiceReason::NoEligibleNode),
                0 if self.service.replicas() == Some(0) => (ServiceState::Idle, ServiceReason::None),
                0 => starting,
            },
        }
    }

    /// Whether it is a task of a job that is still wanted, and has not done its work.
    fn is_undone(&self, task: &Task) -> bool {
        self.is_current(task) && task.desired_state <= TaskState::Complete && task.status.state != TaskState::Complete
    }

    fn last_change(&self) -> Timestamp {
        self.all_tasks().map(|task| task.meta.updated_at).fold(self.service.meta.updated_at, Timestamp::max)
    }

    /// Whether it is global, and none of these nodes meets its constraints.
    pub fn has_no_node(&self, counts: impl Fn(&Node) -> bool) -> bool {
        let spec = &self.service.spec;
        spec.mode.is_global()
            && !self.view.nodes().iter().any(|it| counts(it) && node_matches(it, &spec.task.placement.constraints))
    }

    /// The tasks of the present spec that have left their slot empty for good.
    fn last_attempts(&self) -> impl Iterator<Item = &Task> {
        let empty = self.slots().filter(|slot| slot.iter().all(|task| task.desired_state > TaskState::Complete));
        let last =
            empty.filter_map(|slot| slot.into_iter().max_by_key(|task| (task.spec_version, task.meta.created_at)));
        let is_wanted = |task: &Task| {
            let fits = |node: &Arc<Node>| node.takes_tasks() && node_matches(node, &task.spec.placement.constraints);
            task.desired_state < TaskState::Remove
                && (!self.service.spec.mode.is_global() || self.node(task).is_some_and(fits))
        };
        // An update that goes on gives the slot another task, or pauses.
        last.filter(move |task| task.is_last_attempt && self.is_current(task) && is_wanted(task) && !self.is_updating())
    }

    /// Whether a slot has crashed repeatedly, and its tasks have not run steadily since.
    fn is_looping(&self, running: u64, expected: u64) -> bool {
        let has_recovered = || {
            let was_rejected = self.witness().is_some_and(|task| task.status.state == TaskState::Rejected);
            let has_new_task = self.serving().any(|task| self.is_current(task));
            self.service.spec.mode.is_job()
                || has_new_task && (was_rejected || self.serving().all(|task| self.is_steady(task)))
        };
        expected > 0 && self.crashes() >= CRASH_LOOP && (running < expected || !has_recovered())
    }

    fn reason_of(task: &Task) -> ServiceReason {
        match task.status.reason() {
            _ if task.status.state.is_terminal() => ServiceReason::TaskFailed,
            // The task of a global service waits for its own node.
            Some(reason) if task.node_id.is_some() && reason.has_filter(Filter::Ready) => ServiceReason::NodeAway,
            Some(Reason::NoNode(_) | Reason::WaitsForHome { obstacle: Obstacle::Unfit(Filter::Constraints), .. }) => {
                ServiceReason::NoNode
            }
            Some(Reason::WaitsForHome {
                obstacle: Obstacle::Away | Obstacle::EngineAway | Obstacle::Down | Obstacle::Awaited | Obstacle::Drained,
                ..
            }) => ServiceReason::HomeAway,
            Some(_) => ServiceReason::Blocked,
            None => ServiceReason::Stalled,
        }
    }

    /// None unless its update or rollback is paused.
    pub fn pause(&self) -> Option<Pause> {
        self.service
            .update_status
            .as_ref()
            .filter(|it| matches!(it.state, UpdateState::Paused | UpdateState::RollbackPaused))?;
        let may_end = self.service.spec.is_periodic() || self.service.is_one_shot();
        // The failures of the former spec may be what the update mends.
        Some(match self.last_crash(|task| self.is_current(task)) {
            Some(_) if self.slots().all(|slot| self.has_recovered(slot)) => Pause::Passed,
            None if may_end
                && self.all_tasks().any(|it| self.is_current(it) && it.status.state == TaskState::Complete) =>
            {
                Pause::Passed
            }
            Some(_) | None => Pause::Failing,
        })
    }
}
