//! Keeps the tasks of a rehearsed restore from what the data path cannot shield: the host's network, and files that other hosts see.

use mesh_model::container::MountKind;
use mesh_model::network::HOST_ID;
use mesh_model::state::TaskState;
use mesh_model::task::Task;

use super::{TaskOutcome, TaskRunner};

impl TaskRunner {
    /// Rejects such a task.
    pub(super) async fn check_rehearsal(&self, task: &Task) -> Result<(), TaskOutcome> {
        if !self.shared.snapshot.assignments.read().settings().is_rehearsal {
            return Ok(());
        }
        let reject = |what: String| {
            let why =
                format!("this swarm is a rehearsal, and starts no task {what}: see `meshctl swarm update --rehearsal`");
            Err(TaskOutcome::error(TaskState::Rejected, why))
        };
        if task.networks.iter().any(|network| network.network_id == HOST_ID) {
            return reject("in the host's network".to_owned());
        }
        for mount in
            task.spec.container.mounts.iter().filter(|it| matches!(it.kind, MountKind::Bind | MountKind::Volume))
        {
            if self.shared.ledger.is_share(mount).await {
                return reject(format!("with a network file system, as at {}", mount.target));
            }
        }
        Ok(())
    }
}
