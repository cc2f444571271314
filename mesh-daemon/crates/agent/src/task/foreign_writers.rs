//! Keeps a task from starting on files that a container outside mesh writes, such as the database that it is to replace.
//!
//! Only the same volume or directory counts, and not one above it: agents such as Portainer's mount the parent of all volumes.

use std::time::Duration;

use mesh_base::report::chain;
use mesh_model::container::ContainerSpec;
use mesh_model::home::VOLUMES_LABEL;
use mesh_model::reason::{Advice, Reason};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_runtime::RuntimeError;
use tokio::time::{Instant, timeout};

use super::{TaskOutcome, TaskRunner};
use crate::slots::resolve;

/// The pause between two questions to the runtime.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a task goes on waiting after it has last seen a writer. Swarm replaces a crashed task after 5 s by default.
const RETURN_TIMEOUT: Duration = Duration::from_secs(10);

impl TaskRunner {
    /// Waits until no [foreign writer](Self::foreign_writer) is left, and names it meanwhile.
    pub(super) async fn until_no_foreign_writer(&mut self) -> Result<(), TaskOutcome> {
        let (mut told, mut free_at) = (None, Instant::now());
        loop {
            let task = &self.assigned()?.task;
            if let Some(why) = self.foreign_writer(task).await {
                free_at = Instant::now() + RETURN_TIMEOUT;
                if told.as_ref() != Some(&why) {
                    let state = task.status.state.max(TaskState::Ready);
                    self.put(state, "prepared", Some(Reason::WaitsForData(why.clone())), 0);
                    told = Some(why);
                }
            } else if Instant::now() >= free_at {
                return Ok(());
            }
            if let Ok(end) = timeout(POLL_INTERVAL, self.until_shutdown_desired()).await {
                return Err(end);
            }
        }
    }

    /// Why the prepared task must not start, and the remedy. A task of Docker's swarm holds up every service with data, and
    /// another container only one with `mesh.volumes=wait`.
    pub(super) async fn foreign_writer(&self, task: &Task) -> Option<Advice> {
        task.service_id.and(task.data_mounts().next())?;
        let unknown = |error| {
            Some(Advice {
                found: format!("its other writers are unknown: {}", chain(&error)),
                fix: "check the Docker Engine".to_owned(),
            })
        };
        self.find_foreign_writer(task).await.unwrap_or_else(unknown)
    }

    async fn find_foreign_writer(&self, task: &Task) -> Result<Option<Advice>, RuntimeError> {
        let runtime = &self.shared.runtime;
        for writer in runtime.foreign_writers().await?.iter().filter(|it| it.is_task || task.is_exclusive()) {
            let its = match runtime.details(&writer.id, ContainerSpec::default()).await {
                Err(RuntimeError::Unknown { .. }) => continue,
                details => resolve(details?.places).await,
            };
            let Some(place) = self.places.0.iter().find(|own| own.parent().is_some() && its.0.contains(own)) else {
                continue;
            };
            let (owner, remedy) = if writer.is_task {
                ("Docker's swarm", "scale its service to 0 there")
            } else {
                ("the Docker Engine", "stop it")
            };
            return Ok(Some(Advice {
                found: format!(
                    "container {} of {owner} writes to {}",
                    writer.name,
                    place.components().as_path().display()
                ),
                fix: format!("{remedy}, or set the label {VOLUMES_LABEL}=ignore if both may write"),
            }));
        }
        Ok(None)
    }
}
