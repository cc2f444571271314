//! What a task of the swarm's own proxy needs beyond any other: its configuration, before its first client and from then on.

use std::sync::Arc;

use mesh_base::report::chain;
use mesh_model::assignment::AssignedTask;
use mesh_model::https::PROXY_ID;
use mesh_model::state::TaskState;

use super::{TaskOutcome, TaskRunner, ended};
use crate::https::driver::{self, Process};

impl TaskRunner {
    /// Reports the task as running once it is ready, and waits for its end. `is_new` unless the managers know that it runs.
    pub(super) async fn serve(&mut self, assigned: &AssignedTask, is_new: bool) -> Result<TaskOutcome, TaskOutcome> {
        let Some(container) = self.container.clone().filter(|_| assigned.task.service_id == Some(PROXY_ID)) else {
            return self.serve_clients(assigned, is_new).await;
        };
        let shared = Arc::clone(&self.shared);
        let process = Process { task: self.id, container: container.clone(), pid: self.pid, is_serving: !is_new };
        let served = async {
            let id = self.id;
            tokio::select! {
                () = shared.snapshot.proxies.until(|proxies| proxies.is_configured(id)) => {}
                Ok(exit) = shared.runtime.wait(&container) => return Err(ended(&exit)),
                end = self.until_shutdown_desired() => return Err(self.stop(end).await),
            }
            self.serve_clients(assigned, is_new).await
        };
        let error = tokio::select! {
            end = Box::pin(served) => return end,
            error = Box::pin(driver::run(&shared.runtime, &shared.snapshot, process)) => error,
        };
        Err(self.stop(TaskOutcome::error(TaskState::Failed, chain(&error))).await)
    }
}
