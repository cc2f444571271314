//! A task's entry into its [slot](crate::agent::slots), and its exit.

use std::sync::Arc;

use super::{CLEANUP_RETRY_DELAY, TaskOutcome, TaskRunner};
use crate::model::assignment::AssignedTask;
use crate::model::home::VOLUMES_LABEL;
use crate::model::state::TaskState;
use crate::model::task::TaskStatus;
use crate::report::chain;
use crate::runtime::{Container, RuntimeError, State};

impl TaskRunner {
    /// Rejects a successor whose start is known to fail, because an update stops a task with data once it is prepared.
    pub(super) async fn check_succession(
        &mut self,
        assigned: &AssignedTask,
        container: &Container,
    ) -> Result<(), TaskOutcome> {
        let (shared, task) = (Arc::clone(&self.shared), &assigned.task);
        let is_unprepared = task.desired_state == TaskState::Ready && task.status.state < TaskState::Ready;
        let follows = is_unprepared && task.service_id.is_some() && task.history.restarts == 0;
        let Some(id) = self.container.clone().filter(|_| follows) else { return Ok(()) };
        let holder = shared.slots.lasting_holder(self.id, &self.places);
        let checked = async {
            if let Some(holder) = holder {
                return Err(format!(
                    "{holder} writes to one of its volumes or directories, and has {VOLUMES_LABEL}=wait too"
                ));
            }
            shared.runtime.check_start(&id, container).await.map_err(|error| chain(&error))?;
            super::network::check_ports(&shared, task).await
        };
        tokio::select! {
            checked = checked => checked.map_err(|why| TaskOutcome::State(TaskState::Rejected, why, 0)),
            end = self.until_shutdown_desired() => Err(end),
        }
    }

    /// Waits until the slot's earlier tasks have no processes on this node.
    pub(super) async fn enter_slot(&mut self, assigned: &AssignedTask) -> Result<(), TaskOutcome> {
        let (shared, name, places) = (Arc::clone(&self.shared), assigned.task.name(), self.places.clone());
        if assigned.task.starts_first {
            shared.slots.occupy(self.id, &name, places);
            return Ok(());
        }
        let (id, ready) = (self.id, self.status(TaskState::Ready, "prepared", "", 0));
        let waits = |before| {
            let err = format!("waits for task {before} to end");
            shared.reporter.put(id, TaskStatus { err, ..ready.clone() });
        };
        tokio::select! {
            () = shared.slots.enter(id, &name, &places, waits) => Ok(()),
            end = self.until_shutdown_desired() => Err(end),
        }
    }

    /// Stops whatever runs of a task that has ended, as after a failed start, and releases its slot. Returns whether
    /// that has worked.
    pub(super) async fn leave_slot(&self) -> bool {
        let stopped = async {
            let Some(container) = &self.container else { return Ok(()) };
            match self.shared.runtime.inspect(container).await?.state {
                // A created container may be starting, if the previous daemon has begun that.
                State::Created | State::Running { .. } => self.shared.runtime.shutdown(container, None).await.map(drop),
                State::Exited(_) => Ok(()),
            }
        };
        match stopped.await {
            Ok(()) | Err(RuntimeError::Unknown { .. }) => self.shared.slots.release(self.id),
            Err(error) => {
                tracing::warn!(task = %self.id, error = chain(&error), "failed to stop the container; retrying");
                return false;
            }
        }
        true
    }

    /// Retries [`Self::leave_slot`] until it works.
    pub(super) async fn until_slot_left(&self) {
        while !self.leave_slot().await {
            tokio::time::sleep(CLEANUP_RETRY_DELAY).await;
        }
    }
}
