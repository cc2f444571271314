//! Carries commands from the API to the runners of standalone containers.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_model::id::TaskId;
use mesh_model::standalone::{Restarts, RunCommand, RunReply};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, oneshot, watch};

/// Commands queued for one runner. Further callers wait.
const COMMAND_QUEUE: usize = 8;

/// A command, and the channel for its reply.
pub(super) type Request = (RunCommand, oneshot::Sender<RunReply>);

type Handles = BTreeMap<TaskId, (mpsc::Sender<Request>, watch::Receiver<Restarts>)>;

/// The runners of this node's standalone containers.
#[derive(Clone, Default)]
pub struct Runners(Arc<Mutex<Handles>>);

impl Runners {
    fn handles(&self) -> MutexGuard<'_, Handles> {
        self.0.lock()
    }

    /// Adds a runner, and forgets those that have ended.
    pub(super) fn register(&self, task: TaskId) -> (mpsc::Receiver<Request>, watch::Sender<Restarts>) {
        let ((sender, requests), restarts) = (mpsc::channel(COMMAND_QUEUE), watch::Sender::default());
        let mut handles = self.handles();
        handles.retain(|_, (sender, _)| !sender.is_closed());
        handles.insert(task, (sender, restarts.subscribe()));
        (requests, restarts)
    }

    /// Sends a command and waits for the reply. None if the task has no runner.
    pub async fn command(&self, task: TaskId, command: RunCommand) -> Option<RunReply> {
        let sender = self.handles().get(&task)?.0.clone();
        let (reply, replied) = oneshot::channel();
        sender.send((command, reply)).await.ok()?;
        replied.await.ok()
    }

    /// What the restart policy of a task has done.
    #[must_use]
    pub fn restarts(&self, task: TaskId) -> Restarts {
        let handles = self.handles();
        let live = handles.get(&task).filter(|(sender, _)| !sender.is_closed());
        live.map(|(_, restarts)| *restarts.borrow()).unwrap_or_default()
    }
}
