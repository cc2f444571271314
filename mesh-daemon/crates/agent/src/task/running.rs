//! The life of a started container: it becomes healthy and ready, and serves.

use std::sync::Arc;
use std::time::Duration;

use mesh_base::report::chain;
use mesh_model::assignment::AssignedTask;
use mesh_model::state::TaskState;
use mesh_runtime::Health;
use tokio::time::Instant;

use super::{TaskOutcome, TaskRunner, ended, network};
use crate::readiness::Expected;
use crate::task_network::Readiness;

/// Maximum wait for a task to appear in the data path. A broken data path is reported elsewhere.
const LINK_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum wait for a task to become a backend in the local data path.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(1);

impl TaskRunner {
    /// Reports the task as running once it is ready, and waits for its end. `is_new` unless the managers know that it runs.
    pub(super) async fn serve(&mut self, assigned: &AssignedTask, is_new: bool) -> Result<TaskOutcome, TaskOutcome> {
        self.until_healthy().await?;
        if is_new {
            self.until_listening(assigned).await?;
        }
        self.shared.links.send_if_modified(|links| {
            links.get_mut(&self.id).map(|linked| linked.readiness = Readiness::Listening).is_some()
        });
        if is_new {
            self.until_linked(assigned).await?;
        }
        self.report(TaskState::Running, "started");
        // Without a manager, the agent learns of it when it next looks at the links. So do the peers, of a restarted task.
        self.shared.links.send_if_modified(|links| {
            links.get_mut(&self.id).into_iter().for_each(|linked| linked.readiness = Readiness::Linked);
            links.get(&self.id).is_some_and(|linked| linked.is_restarted)
                || !self.shared.snapshot.standing().has_session
        });
        let (shared, prefetch) = (Arc::clone(&self.shared), Box::pin(self.prefetch_payloads(assigned)));
        tokio::select! {
            end = self.while_running() => end,
            never = network::follow_ports(&shared, assigned) => match never {},
            never = prefetch => match never {},
        }
    }

    async fn until_healthy(&mut self) -> Result<(), TaskOutcome> {
        let shared = Arc::clone(&self.shared);
        let Some(container) = self.container.clone() else { return Err(TaskOutcome::Gone) };
        let failed = |error: mesh_runtime::RuntimeError| TaskOutcome::State(TaskState::Failed, chain(&error), 0);
        let mut health = shared.runtime.health(&container).await.map_err(failed)?;
        loop {
            let now = health.borrow_and_update().clone();
            match now {
                Health::None | Health::Healthy => return Ok(()),
                Health::Unhealthy { output } => return Err(self.stop_unhealthy(&output).await),
                Health::Starting => {}
            }
            let exit = tokio::select! {
                // The channel closes when the container exits.
                changed = health.changed() => match changed {
                    Ok(()) => continue,
                    Err(_) => shared.runtime.wait(&container).await,
                },
                exit = shared.runtime.wait(&container) => exit,
                end = self.until_shutdown_desired() => return Err(self.stop(end).await),
            };
            return Err(exit.map_or_else(failed, |exit| ended(&exit)));
        }
    }

    /// Runs the readiness check, unless the task has a health check.
    async fn until_listening(&mut self, assigned: &AssignedTask) -> Result<(), TaskOutcome> {
        let shared = Arc::clone(&self.shared);
        let Some(container) = self.container.clone() else { return Err(TaskOutcome::Gone) };
        let health = shared.runtime.health(&container).await;
        if health.is_ok_and(|health| *health.borrow() != Health::None) {
            return Ok(());
        }
        let expected = Expected::of(&assigned.task, &shared.snapshot.read().assignments);
        tokio::select! {
            () = expected.until_listening(self.pid) => Ok(()),
            // The next `wait` reports the exit.
            _ = shared.runtime.wait(&container) => Ok(()),
            end = self.until_shutdown_desired() => Err(self.stop(end).await),
        }
    }

    /// Waits until the task is a backend in the local data path, because other nodes send to every running task.
    async fn until_linked(&mut self, assigned: &AssignedTask) -> Result<(), TaskOutcome> {
        let shared = Arc::clone(&self.shared);
        let Some(container) = self.container.clone() else { return Err(TaskOutcome::Gone) };
        let linked = shared.links.borrow().get(&self.id).cloned();
        let serves = assigned.task.service_id.is_some() && linked.as_ref().is_some_and(|linked| linked.own.is_empty());
        let names = linked.map(|linked| linked.names).unwrap_or_default();
        let id = self.id;
        let found = async {
            if tokio::time::timeout(LINK_TIMEOUT, shared.snapshot.until_linked(&names, false)).await.is_err() {
                tracing::warn!(task = %id, "task is running, but is not in the data path yet");
            } else if serves {
                // The service may not be in the assignments yet.
                let _timed_out =
                    tokio::time::timeout(SERVICE_TIMEOUT, shared.snapshot.until_linked(&names, true)).await;
            }
        };
        tokio::select! {
            () = found => Ok(()),
            // The next `wait` reports the exit.
            _ = shared.runtime.wait(&container) => Ok(()),
            end = self.until_shutdown_desired() => Err(self.stop(end).await),
        }
    }

    async fn while_running(&mut self) -> Result<TaskOutcome, TaskOutcome> {
        let shared = Arc::clone(&self.shared);
        let Some(container) = self.container.clone() else { return Err(TaskOutcome::Gone) };
        let failed = |error: mesh_runtime::RuntimeError| TaskOutcome::State(TaskState::Failed, chain(&error), 0);
        let mut health = shared.runtime.health(&container).await.map_err(failed)?;
        loop {
            tokio::select! {
                exit = shared.runtime.wait(&container) => return exit.map(|exit| ended(&exit)).map_err(failed),
                end = self.until_shutdown_desired() => {
                    if matches!(end, TaskOutcome::State(..)) {
                        tokio::select! {
                            () = Box::pin(self.until_unneeded()) => {}
                            _ = shared.runtime.wait(&container) => {}
                        }
                    }
                    return Err(self.stop(end).await);
                }
                Ok(()) = health.changed() => {
                    let now = health.borrow().clone();
                    if let Health::Unhealthy { output } = now {
                        return Err(self.stop_unhealthy(&output).await);
                    }
                }
            }
        }
    }

    async fn stop_unhealthy(&mut self, output: &str) -> TaskOutcome {
        self.shared.links.send_if_modified(|links| {
            links.get_mut(&self.id).map(|linked| linked.readiness = Readiness::Unhealthy).is_some()
        });
        let end = self.stop(TaskOutcome::State(TaskState::Failed, String::new(), 0)).await;
        let tail: String = output.trim_end().chars().take(256).collect();
        let colon = if tail.is_empty() { "" } else { ": " };
        match end {
            TaskOutcome::State(state, _, code) => TaskOutcome::State(
                state,
                format!("task: non-zero exit ({code}): dockerexec: unhealthy container{colon}{tail}"),
                code,
            ),
            TaskOutcome::Gone => TaskOutcome::Gone,
        }
    }
}
