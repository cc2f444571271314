//! Keeps a standalone container whose task was deleted without a user's `rm`, as by `node rm` or the restore of an older backup.
//!
//! The container stops, because its addresses are free again. Its files and logs stay until a user removes it.

use mesh_model::standalone::{Restarts, RunCommand};
use mesh_runtime::{RuntimeError, SERVICE_TASK_LABEL, State};
use tokio::sync::mpsc;

use super::runners::{Registration, Request};
use super::{TaskOutcome, TaskRunner};

/// Returns true if the task is assigned again, and false if the container is to be removed.
pub(super) async fn keep(
    task: &mut TaskRunner,
    requests: &mut mpsc::Receiver<Request>,
    published: &Registration,
) -> bool {
    let Some(id) = task.container.clone() else { return false };
    match task.shared.runtime.inspect(&id).await {
        Ok(status) if status.labels.contains_key(SERVICE_TASK_LABEL) => {
            // Its removal would kill it without its grace period.
            task.leave_slot().await;
            return false;
        }
        Err(RuntimeError::Unknown { .. }) => return false,
        Ok(status) if matches!(status.state, State::Running { .. }) => drop(task.stop(TaskOutcome::Gone).await),
        // In doubt it stays.
        Ok(_) | Err(_) => {}
    }
    task.until_followed().await;
    task.detach_networks().await;
    task.remove_namespace();
    tracing::warn!(container = %id, "the swarm has lost a standalone container; keeping it stopped until `docker rm`");
    published.publish(Restarts { is_orphaned: true, ..Restarts::default() });
    while task.assigned().is_err() {
        tokio::select! {
            () = task.next_command() => {}
            // There is no assignment to reply with.
            Some((command, _)) = requests.recv() => if command == RunCommand::Release {
                return false;
            },
        }
    }
    true
}
