//! Carries commands from the API to the runners of standalone containers, and their state back.

use mesh_model::id::TaskId;
use mesh_model::standalone::{Restarts, RunCommand, RunReply};
use tokio::sync::{mpsc, oneshot};

use crate::snapshot::{AgentSnapshot, Request};

/// Commands queued for one runner. Further callers wait.
const COMMAND_QUEUE: usize = 8;

/// A runner's entry in the agent's status, until this is dropped.
pub(super) struct Registration {
    snapshot: AgentSnapshot,
    task: TaskId,
    sender: mpsc::Sender<Request>,
}

impl AgentSnapshot {
    pub(super) fn register(&self, task: TaskId) -> (mpsc::Receiver<Request>, Registration) {
        let (sender, requests) = mpsc::channel(COMMAND_QUEUE);
        self.write(|status| drop(status.runners.insert(task, (sender.clone(), Restarts::default()))));
        (requests, Registration { snapshot: self.clone(), task, sender })
    }

    /// Sends a command to the runner of a standalone container and waits for the reply. None if the task has no runner.
    pub async fn command(&self, task: TaskId, command: RunCommand) -> Option<RunReply> {
        let sender = self.read().runners.get(&task)?.0.clone();
        let (reply, replied) = oneshot::channel();
        sender.send((command, reply)).await.ok()?;
        replied.await.ok()
    }

    /// What the restart policy of a task has done.
    #[must_use]
    pub fn restarts(&self, task: TaskId) -> Restarts {
        self.read().runners.get(&task).map(|(_, restarts)| *restarts).unwrap_or_default()
    }
}

impl Registration {
    /// Wakes those who wait for the runner, also if `restarts` is the same.
    pub(super) fn publish(&self, restarts: Restarts) {
        self.snapshot.write(|status| {
            if let Some((_, published)) = status.runners.get_mut(&self.task) {
                *published = restarts;
            }
        });
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        // A runner that is aborted late must not remove the entry of the next agent's.
        self.snapshot.write(|status| status.runners.retain(|_, (sender, _)| !sender.same_channel(&self.sender)));
    }
}
