//! Keeps a task from starting without its slot's data unnoticed.

use std::sync::Arc;

use super::{TaskOutcome, TaskRunner};
use crate::agent::ledger::{DataMounts, Emptied, Loss};
use crate::model::container::ContainerSpec;
use crate::model::expansion::expand_spec;
use crate::model::home::{DATA_IS_MISSING, VOLUMES_LABEL};
use crate::model::state::TaskState;
use crate::model::task::Task;
use crate::model::template::TemplateContext;

impl TaskRunner {
    /// Rejects the task if its volumes may lack data that its service had. Without `mesh.volumes=wait` a loss only gives a notice, and
    /// with it also one since a removal of the service. Called before the runtime creates and fills the volumes, and before the start.
    pub(super) async fn check_data(&mut self) -> Result<(), TaskOutcome> {
        let task = &self.assigned()?.task;
        if task.is_restored {
            // It may have ended long ago, and its data have moved: only the managers may place a successor.
            return Err(TaskOutcome::State(TaskState::Failed, "was not running after a restore".to_owned(), 0));
        }
        let Some(mounts) = self.data_mounts(task) else { return Ok(()) };
        for Loss { service, what } in self.shared.ledger.losses(&mounts).await {
            if task.is_exclusive() && service == mounts.service {
                let advice = format!("restore the data, or set the label {VOLUMES_LABEL}=move to start without it");
                return Err(TaskOutcome::State(TaskState::Rejected, format!("{DATA_IS_MISSING}: {what}; {advice}"), 0));
            }
            if task.is_exclusive() || service == mounts.service {
                self.notice.get_or_insert(format!("started without its data: {what}"));
            }
        }
        Ok(())
    }

    /// Runs `life`, the rest of a started task's life, and records meanwhile which of its mounts have files.
    pub(super) async fn with_ledger(
        &mut self,
        task: &Task,
        life: impl AsyncFnOnce(&mut Self) -> Result<TaskOutcome, TaskOutcome>,
    ) -> Result<TaskOutcome, TaskOutcome> {
        let shared = Arc::clone(&self.shared);
        let Some(mounts) = self.data_mounts(task) else { return life(self).await };
        if self.notice.is_some() {
            shared.ledger.accept(&mounts).await;
        }
        let mut watch = shared.ledger.watch(&mounts).await;
        let outcome = tokio::select! {
            outcome = life(self) => outcome,
            never = watch.follow() => match never {},
        };
        let (is_stopped, keeps_data) = self.assigned().map_or((true, task.is_exclusive()), |now| {
            (now.task.desired_state > TaskState::Complete, now.task.is_exclusive())
        });
        let cleans_up = task.job_iteration.is_some() || (is_stopped && !keeps_data);
        watch.finish(if cleans_up { Emptied::ByTask } else { Emptied::Lost }).await;
        outcome
    }

    /// Its [data mounts](Task::data_mounts), with their templates expanded. None if it has none.
    fn data_mounts(&self, task: &Task) -> Option<DataMounts> {
        let mut spec = ContainerSpec { mounts: task.data_mounts().cloned().collect(), ..ContainerSpec::default() };
        let service = task.service_id.filter(|_| !spec.mounts.is_empty())?;
        // A task whose templates fail does not start.
        expand_spec(&mut spec, &TemplateContext::new(task, &self.shared.announcement.borrow().description)).ok()?;
        Some(DataMounts { service, service_name: task.service_name.clone(), mounts: spec.mounts })
    }
}
