//! Starts a runner for each assigned task and forwards assignment changes to it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use futures_util::future::join_all;
use imbl::OrdMap;
use mesh_base::report::chain;
use mesh_base::supervisor::Supervisor;
use mesh_model::assignment::AssignedTask;
use mesh_model::container::ContainerSpec;
use mesh_model::id::TaskId;
use mesh_runtime::{ContainerId, RuntimeError, State, Status};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::{TaskCommand, TaskContext, TaskRunner};
use crate::slots;

/// The label of a container with the name of its task.
const TASK_NAME_LABEL: &str = "com.docker.swarm.task.name";

/// The task runners of this node.
pub(crate) struct Worker {
    shared: Arc<TaskContext>,
    supervisor: Supervisor,
    runners: BTreeMap<TaskId, watch::Sender<TaskCommand>>,
    running: JoinSet<TaskId>,
    /// Containers of an earlier daemon that no task has claimed yet.
    found: HashMap<TaskId, (ContainerId, State)>,
}

impl Worker {
    /// Lists the existing containers for adoption.
    pub(crate) async fn new(shared: Arc<TaskContext>, supervisor: Supervisor) -> Result<Self, RuntimeError> {
        let found = shared.runtime.list().await?;
        occupy(&shared, &found).await;
        let found = found.into_iter().filter_map(|status| Some((status.task?, (status.id, status.state)))).collect();
        Ok(Self { shared, supervisor, runners: BTreeMap::new(), running: JoinSet::new(), found })
    }

    /// Tasks whose containers and links survived a daemon restart.
    pub(crate) fn running_before(&self) -> BTreeSet<TaskId> {
        let running = self.found.iter().filter(|(_, (_, state))| matches!(state, State::Running { .. }));
        running.map(|(task, _)| *task).collect()
    }

    /// Applies the assignments. If they are `complete`, containers without a task are given up. Otherwise only tasks
    /// with a container are adopted, since saved assignments lack what a new task needs.
    pub(crate) fn follow(&mut self, tasks: &OrdMap<TaskId, AssignedTask>, complete: bool) {
        self.shared.slots.follow(tasks);
        for (id, assigned) in tasks {
            match self.runners.get(id) {
                Some(commands) => {
                    self.shared.reporter.compare(*id, &assigned.task.status);
                    commands.send_if_modified(|command| {
                        let same = matches!(command, TaskCommand::SetDesired(before) if **before == *assigned);
                        if !same {
                            *command = TaskCommand::SetDesired(Arc::new(assigned.clone()));
                        }
                        !same
                    });
                }
                None if !complete && !self.found.contains_key(id) => {}
                None => self.begin(*id, TaskCommand::SetDesired(Arc::new(assigned.clone()))),
            }
        }
        for (id, commands) in &self.runners {
            if !tasks.contains_key(id) {
                commands.send_replace(TaskCommand::Gone);
            }
        }
        if complete {
            let strays: Vec<_> = self.found.keys().filter(|id| !tasks.contains_key(*id)).copied().collect();
            for id in strays {
                tracing::info!(task = %id, "found a container whose task no longer exists");
                self.begin(id, TaskCommand::Gone);
            }
        }
    }

    fn begin(&mut self, id: TaskId, command: TaskCommand) {
        let (commands, receiver) = watch::channel(command);
        let (shared, supervisor) = (Arc::clone(&self.shared), self.supervisor.clone());
        let mut first = Some(self.found.remove(&id));
        self.running.spawn(async move {
            let begin = || {
                let (shared, receiver, first) = (Arc::clone(&shared), receiver.clone(), first.take());
                async move {
                    // A failed runner may have left a container.
                    let found = match first {
                        Some(found) => found,
                        None => container_of(id, &shared).await?,
                    };
                    TaskRunner::new(shared, id, receiver).run(found).await;
                    Ok::<_, RuntimeError>(())
                }
            };
            supervisor.supervise(&format!("the runner of task {id}"), &CancellationToken::new(), begin).await;
            id
        });
        self.runners.insert(id, commands);
    }

    /// Waits for a runner to end and drops its state. Never returns while there are no runners.
    pub(crate) async fn reap(&mut self) {
        match self.running.join_next().await {
            Some(Ok(id)) => {
                self.runners.remove(&id);
                self.shared.reporter.forget(id);
            }
            Some(Err(error)) if error.is_panic() => tracing::error!(error = chain(&error), "task runner panicked"),
            Some(Err(_)) => {}
            None => std::future::pending().await,
        }
    }
}

/// Records the containers of an earlier daemon in their slots.
async fn occupy(shared: &TaskContext, found: &[Status]) {
    let mut found: Vec<_> = found.iter().collect();
    found.sort_by_key(|status| if let State::Exited(exit) = &status.state { Some(exit.at) } else { None });
    let places = found.iter().map(|status| slots::places_of(&shared.runtime, &status.id, ContainerSpec::default()));
    for (status, places) in found.iter().zip(join_all(places.collect::<Vec<_>>()).await) {
        if let (Some(task), Some(name)) = (status.task, status.labels.get(TASK_NAME_LABEL)) {
            shared.slots.adopt(task, name, places, &status.state);
        }
    }
}

async fn container_of(task: TaskId, shared: &TaskContext) -> Result<Option<(ContainerId, State)>, RuntimeError> {
    let all = shared.runtime.list().await?;
    Ok(all.into_iter().find(|status| status.task == Some(task)).map(|status| (status.id, status.state)))
}
