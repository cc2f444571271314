//! Keeps a task from starting without its slot's data unnoticed.

use std::sync::Arc;
use std::time::Duration;

use super::{TaskOutcome, TaskRunner};
use crate::agent::ledger::{DataMounts, Emptied, Loss};
use crate::model::container::ContainerSpec;
use crate::model::expansion::expand_spec;
use crate::model::home::{VOLUMES_LABEL, WAITS_FOR_DATA};
use crate::model::state::TaskState;
use crate::model::task::Task;
use crate::model::template::TemplateContext;

/// The pause between two looks for missing data.
const DATA_INTERVAL: Duration = Duration::from_secs(2);

impl TaskRunner {
    /// Waits while the task's volumes lack data that its service had, and says so in this state. A failure would use up restart
    /// attempts. Called before the runtime creates and fills the volumes, and again before the start.
    pub(super) async fn until_data(&mut self, state: TaskState) -> Result<(), TaskOutcome> {
        let (mut told, mut needs_restore) = (String::new(), false);
        loop {
            let task = &self.assigned()?.task;
            if task.is_restored {
                // It may have ended long ago, and its data have moved: only the managers may place a successor.
                return Err(TaskOutcome::State(TaskState::Failed, "was not running after a restore".to_owned(), 0));
            }
            let force = format!("run `docker service update --force {}`", task.service_name);
            let give_up = format!("or set the label {VOLUMES_LABEL}=move to start without it");
            let why = match self.check_data(task).await {
                Some(loss) if loss.is_of_disk() => format!("{loss}; mount that, {give_up}"),
                Some(loss) => {
                    needs_restore = true;
                    format!("{loss}; restore the data and {force}, {give_up}")
                }
                // A disk is back at once, but only the user knows when a copy is complete.
                None if needs_restore && task.is_exclusive() => format!("files are back; once all are, {force}"),
                None => return Ok(()),
            };
            if told != why {
                self.put(state.max(task.status.state), "preparing", &format!("{WAITS_FOR_DATA}: {why}"), 0);
                told = why;
            }
            if let Ok(end) = tokio::time::timeout(DATA_INTERVAL, self.until_shutdown_desired()).await {
                return Err(end);
            }
        }
    }

    /// The loss that the task must wait for. Without `mesh.volumes=wait` a loss only gives a notice. So does one since a removal of the
    /// service, which is how users start afresh, unless a disk is missing.
    async fn check_data(&mut self, task: &Task) -> Option<Loss> {
        let mounts = self.data_mounts(task)?;
        let mut losses = self.shared.ledger.losses(&mounts).await;
        let is_own = |loss: &Loss| loss.service == mounts.service;
        if let Some(at) = losses.iter().position(|loss| task.is_exclusive() && (is_own(loss) || loss.is_of_disk())) {
            return Some(losses.swap_remove(at));
        }
        if let Some(loss) = losses.iter().find(|loss| task.is_exclusive() || is_own(loss)) {
            self.notice.get_or_insert(format!("started without its data: {loss}"));
        }
        None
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
