//! Restarts the container of a task that has ended while no manager can replace it, and starts a successor that waits for one.
//!
//! The task keeps its id and addresses, so the managers find it running when they return. If they have replaced it, it stops as any other.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use jiff::Timestamp;
use mesh_model::assignment::AssignedTask;
use mesh_model::meta::Version;
use mesh_model::state::TaskState;
use mesh_model::task::{RestartCondition, Task};
use tokio::time::{Instant, timeout};

use super::{START_TIMEOUT, TaskOutcome, TaskRunner};
use crate::network::veth::host_name;

/// The time without a session after which a node acts by itself; longer than an election.
const UNMANAGED_TIMEOUT: Duration = Duration::from_secs(3);
/// The least delay of a restart, which bounds a crash loop.
const MIN_DELAY: Duration = Duration::from_secs(1);
/// The time between two looks at the session.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The times of restarts that are kept for a policy's window.
const MAX_TIMES: usize = 1024;

/// The restarts of a task by this daemon.
#[derive(Default)]
pub(super) struct LocalRestarts {
    count: u64,
    times: Vec<Timestamp>,
    /// Why the container last ended.
    cause: String,
}

impl LocalRestarts {
    pub(super) const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// For `service ps`; empty if there was none.
    pub(super) fn describe(&self) -> String {
        let Self { count, cause, .. } = self;
        if self.is_empty() {
            String::new()
        } else {
            format!("restarted by its node without a manager ({count}x): {cause}")
        }
    }

    /// Whether the policy asks for another restart after this end. The attempts of the slot's earlier tasks count.
    fn is_allowed(&self, task: &Task, end: TaskState, now: Timestamp) -> bool {
        let policy = &task.spec.restart;
        let is_recent = |time: &&Timestamp| now.duration_since(**time).unsigned_abs() <= policy.window;
        let attempts = match policy.window {
            Duration::ZERO => task.history.restarts + self.count,
            _ => task.history.restarted_at.iter().chain(&self.times).filter(is_recent).count() as u64,
        };
        let applies = match policy.condition {
            RestartCondition::None => false,
            RestartCondition::OnFailure => end != TaskState::Complete,
            RestartCondition::Any => true,
        };
        applies && end != TaskState::Shutdown && (policy.max_attempts == 0 || attempts < policy.max_attempts)
    }
}

/// Whether a restart is safe even if this node is cut off from managers that replace the task: its successor shares no files with it,
/// or there is none.
fn is_restartable(task: &Task) -> bool {
    let runs = (task.desired_state, task.status.state) == (TaskState::Running, TaskState::Running);
    let is_safe = !task.spec.container.writes_shared_files() || task.is_pinned();
    runs && is_safe && task.job_iteration.is_none()
}

/// Whether a start is as safe, after predecessors here with these spec versions. Another spec may have placed a writer elsewhere, where it
/// may still run.
fn may_follow(task: &Task, predecessors: &[Version]) -> bool {
    let has_stayed = task.is_pinned() && (task.slot == 0 || predecessors.contains(&task.spec_version));
    let is_safe = !task.spec.container.writes_shared_files() || has_stayed;
    !predecessors.is_empty() && is_safe && task.job_iteration.is_none() && task.restored_at.is_none()
}

impl TaskRunner {
    /// Fetches the secrets and configs of an adopted task while there is a manager, for a restart without one.
    pub(super) fn prefetch_payloads(&self, assigned: &AssignedTask) -> impl Future<Output = Infallible> + use<> {
        let spec = is_restartable(&assigned.task).then(|| assigned.task.spec.container.clone());
        let shared = Arc::clone(&self.shared);
        async move {
            if let Some(spec) = spec {
                // A refusal leaves the task to the managers.
                let _refused = shared.payloads.of(&spec, |_| {}).await;
            }
            std::future::pending().await
        }
    }

    /// Waits until the managers tell a prepared task to start. If they have stopped its predecessor here and are then away, the node
    /// does that.
    pub(super) async fn until_start_due(&mut self) -> Result<(), TaskOutcome> {
        let prepared_at = Instant::now();
        loop {
            if let Ok(told) = timeout(POLL_INTERVAL, self.until_desired(|command| command >= TaskState::Running)).await
            {
                return told;
            }
            let task = &self.assigned()?.task;
            let is_due = self.shared.snapshot.session.read().is_unmanaged_for(UNMANAGED_TIMEOUT)
                && (task.history.restarts == 0 || prepared_at.elapsed() >= task.spec.restart.delay)
                && !*self.shared.draining.borrow()
                && may_follow(task, &self.shared.slots.predecessors(self.id));
            if is_due {
                tracing::warn!(task = task.name(), "starting a successor, because no manager is reachable");
                return Ok(());
            }
        }
    }

    /// Runs the container again unless the managers learn of its end first, and returns its next end.
    pub(super) async fn restart_unmanaged(&mut self, end: TaskState, cause: &str) -> Option<TaskOutcome> {
        let assigned = self.until_restart_due(end).await?;
        let cause = if cause.is_empty() { "it had finished" } else { cause };
        tracing::warn!(task = assigned.task.name(), cause, "restarting a task, because no manager is reachable");
        let restarts = &mut self.restarts;
        restarts.times.push(self.shared.clock.now());
        restarts.times.drain(..restarts.times.len().saturating_sub(MAX_TIMES));
        (restarts.count, restarts.cause, self.pid) = (restarts.count + 1, cause.to_owned(), 0);
        self.shared.runners.send_if_modified(|runners| runners.ended.remove(&self.id));
        // Replaces the report of its end, which no manager has taken.
        self.report(TaskState::Running, "restarting");
        Some(self.run_again(&assigned).await.unwrap_or_else(|end| end))
    }

    async fn until_restart_due(&mut self, end: TaskState) -> Option<Arc<AssignedTask>> {
        let (ended_at, now, notice) = (Instant::now(), self.shared.clock.now(), self.notice.clone());
        loop {
            let assigned = self.assigned().ok().filter(|_| self.container.is_some())?;
            let task = &assigned.task;
            if !is_restartable(task) || task.restored_at.is_some() || !self.restarts.is_allowed(task, end, now) {
                return None;
            }
            let is_due = ended_at.elapsed() >= task.spec.restart.delay.max(MIN_DELAY)
                && self.shared.snapshot.session.read().is_unmanaged_for(UNMANAGED_TIMEOUT)
                && !*self.shared.draining.borrow()
                && self.shared.payloads.of(&task.spec.container, |_| {}).now_or_never().is_some_and(|it| it.is_ok());
            // Only the managers can tell a user of missing data.
            if is_due && self.check_data(task).await.is_none() && self.notice == notice {
                return Some(assigned);
            }
            let _unchanged = timeout(POLL_INTERVAL, self.next_command()).await;
        }
    }

    async fn run_again(&mut self, assigned: &AssignedTask) -> Result<TaskOutcome, TaskOutcome> {
        let shared = Arc::clone(&self.shared);
        // The new links have the same names, so the data path and the resolver must first see the old ones go.
        let links: Vec<_> = (0..assigned.task.networks.len()).map(|number| host_name(self.id, number)).collect();
        let _late = timeout(START_TIMEOUT, shared.snapshot.datapath.until_unlinked(&links)).await;
        shared.resolvers.forget(self.id.to_u128());
        let container = self.describe(assigned).await?;
        self.find_places(assigned, &container).await.map_err(|why| TaskOutcome::error(TaskState::Failed, why))?;
        self.enter_slot(assigned).await?;
        self.until_no_foreign_writer().await?;
        self.acquire_permit(assigned).await?.during(self.start(assigned, Some(&container))).await?;
        // The agent saves the new process for the port holder when it next looks at the links.
        self.report(TaskState::Running, "restarting");
        shared.links.send_modify(|_| {});
        self.with_ledger(&assigned.task, async |runner| runner.serve(assigned, true).await).await
    }
}

#[cfg(test)]
mod tests {
    use mesh_model::id::{ServiceId, TaskId};
    use serde_json::{Value, from_value, json};

    use super::*;

    fn task(spec: Value) -> Task {
        let mut task = Task::new(TaskId::from_u128(1), Some(ServiceId::from_u128(2)), from_value(spec).unwrap());
        (task.desired_state, task.status.state, task.slot) = (TaskState::Running, TaskState::Running, 1);
        task
    }

    #[test]
    fn a_task_that_writes_files_is_restarted_only_if_it_has_no_successor_elsewhere() {
        for (read_only, constraint, policy, slot, expected) in [
            (true, "node.role==worker", "", 1, true),
            (false, "node.role==worker", "", 1, false),
            (false, "node.labels.db==true", "move", 1, false),
            (false, "node.hostname!=a", "", 1, false),
            (false, "node.hostname == a", "", 1, true),
            (false, "node.role==worker", "wait", 1, true),
            (false, "node.role==worker", "", 0, true),
        ] {
            let mounts = json!([{"kind": "volume", "source": "data", "target": "/data", "read_only": read_only}]);
            let mut task = task(json!({"container": {"mounts": mounts}, "placement": {"constraints": [constraint]}}));
            task.slot = slot;
            task.service_labels.insert(mesh_model::home::VOLUMES_LABEL.to_owned(), policy.to_owned());
            assert_eq!(is_restartable(&task), expected, "{read_only} {constraint} {policy} {slot}");
        }
    }

    #[test]
    fn the_policy_counts_the_restarts_of_managers_and_node_together() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let restarts = LocalRestarts { count: 1, times: vec![at(50)], cause: String::new() };
        for (condition, max_attempts, window, end, expected) in [
            ("none", 0, 0, TaskState::Failed, false),
            ("on-failure", 0, 0, TaskState::Complete, false),
            ("any", 0, 0, TaskState::Complete, true),
            ("any", 0, 0, TaskState::Shutdown, false),
            ("any", 2, 0, TaskState::Failed, false),
            ("any", 3, 0, TaskState::Failed, true),
            ("any", 2, 20, TaskState::Failed, true),
            ("any", 2, 60, TaskState::Failed, false),
        ] {
            let window = Duration::from_secs(window);
            let mut task =
                task(json!({"restart": {"condition": condition, "max_attempts": max_attempts, "window": window}}));
            (task.history.restarts, task.history.restarted_at) = (1, vec![at(10)]);
            assert_eq!(
                restarts.is_allowed(&task, end, at(60)),
                expected,
                "{condition} {max_attempts} {window:?} {end}"
            );
        }
    }
}
