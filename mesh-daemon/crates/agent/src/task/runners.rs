//! What the runners tell the rest of the node, and the way of the API's commands to those of standalone containers.

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::id::TaskId;
use mesh_model::standalone::{Restarts, RunCommand, RunReply};
use tokio::sync::{mpsc, oneshot, watch};

use crate::network::task_network::TaskLinks;

/// Commands queued for one runner. Further callers wait.
const COMMAND_QUEUE: usize = 8;

/// A command for a runner, and the channel for its reply.
pub(crate) type Request = (RunCommand, oneshot::Sender<RunReply>);

/// The status of all runners. Each writes only the entries of its own task.
#[derive(Clone, Default)]
pub(crate) struct Runners {
    pub(crate) standalone: BTreeMap<TaskId, StandaloneRunner>,
    /// The tasks of services that have ended and still have a runner.
    pub(crate) ended: BTreeSet<TaskId>,
    /// The links that the runners have set up. None while no agent runs.
    pub(crate) links: Option<TaskLinks>,
}

/// The runner of a standalone container.
#[derive(Clone)]
pub(crate) struct StandaloneRunner {
    pub(crate) requests: mpsc::Sender<Request>,
    pub(crate) restarts: Restarts,
}

/// A runner's entry in [`Runners::standalone`], until this is dropped.
pub(super) struct Registration {
    runners: watch::Sender<Runners>,
    task: TaskId,
    sender: mpsc::Sender<Request>,
}

impl Registration {
    pub(super) fn new(runners: watch::Sender<Runners>, task: TaskId) -> (mpsc::Receiver<Request>, Self) {
        let (sender, requests) = mpsc::channel(COMMAND_QUEUE);
        let runner = StandaloneRunner { requests: sender.clone(), restarts: Restarts::default() };
        runners.send_modify(|runners| drop(runners.standalone.insert(task, runner)));
        (requests, Self { runners, task, sender })
    }

    /// Wakes those who wait for the runner, also if `restarts` is the same.
    pub(super) fn publish(&self, restarts: Restarts) {
        self.runners.send_modify(|runners| {
            if let Some(runner) = runners.standalone.get_mut(&self.task) {
                runner.restarts = restarts;
            }
        });
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        // A runner that is aborted late must not remove the entry of the next agent's.
        let is_own = |runner: &StandaloneRunner| runner.requests.same_channel(&self.sender);
        self.runners.send_modify(|runners| runners.standalone.retain(|_, runner| !is_own(runner)));
    }
}
