//! The life of a started container: it becomes healthy and ready, and serves.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use mesh_base::report::chain;
use mesh_datapath::sockets;
use mesh_model::ailment::Sickness;
use mesh_model::assignment::AssignedTask;
use mesh_model::reason::Reason;
use mesh_model::state::TaskState;
use mesh_model::volume::Contents;
use mesh_runtime::Health;
use tokio::sync::watch;
use tokio::time::Instant;

use super::{NOTICE_DELAY, TaskOutcome, TaskRunner, ended, network};
use crate::lifecycle::readiness::{Expected, KNOWN_PORT_TIMEOUT, Listeners, Missing, poll_interval};
use crate::network::task_network::Readiness;

/// Maximum wait for a task to appear in the data path. A broken data path is reported elsewhere.
const LINK_TIMEOUT: Duration = Duration::from_secs(60);
/// The time in which a program opens the ports that it keeps.
const START_DURATION: Duration = Duration::from_mins(5);
/// The least and the longest time between two looks at the listeners of a running task. It grows with the task's age.
const LISTENERS_INTERVAL: (Duration, Duration) = (Duration::from_millis(500), Duration::from_mins(1));

impl TaskRunner {
    /// The part of [`Self::serve`] that all tasks have.
    pub(super) async fn serve_clients(
        &mut self,
        assigned: &AssignedTask,
        is_new: bool,
    ) -> Result<TaskOutcome, TaskOutcome> {
        // A job often inherits the check of a server, so only one that has passed can stop it.
        let is_check_binding = self.until_healthy(assigned.task.job_iteration.is_some()).await?;
        if is_new {
            self.until_listening(assigned).await?;
        }
        self.shared.links.send_if_modified(|links| {
            links.get_mut(&self.id).map(|linked| linked.readiness = Readiness::Listening).is_some()
        });
        if is_new {
            self.until_linked(assigned).await?;
        }
        self.read_listeners(Duration::ZERO).await;
        self.read_http_ports();
        let contents = self.contents.subscribe();
        self.report(TaskState::Running, "started");
        // Without a manager, the agent learns of it when it next looks at the links. So do the peers, of a restarted task.
        self.shared.links.send_if_modified(|links| {
            links.get_mut(&self.id).into_iter().for_each(|linked| linked.readiness = Readiness::Linked);
            links.get(&self.id).is_some_and(|linked| linked.is_restarted)
                || !self.shared.snapshot.standing().has_session
        });
        let (shared, prefetch) = (Arc::clone(&self.shared), Box::pin(self.prefetch_payloads(assigned)));
        tokio::select! {
            end = self.while_running(contents, is_check_binding) => end,
            never = network::follow_ports(&shared, assigned) => match never {},
            never = prefetch => match never {},
        }
    }

    /// Returns false for a job whose check has failed.
    async fn until_healthy(&mut self, is_job: bool) -> Result<bool, TaskOutcome> {
        let shared = Arc::clone(&self.shared);
        let Some(container) = self.container.clone() else { return Err(TaskOutcome::Gone) };
        let failed = |error: mesh_runtime::RuntimeError| TaskOutcome::error(TaskState::Failed, chain(&error));
        let mut health = shared.runtime.health(&container).await.map_err(failed)?;
        let (pid, has_links, begun) = (self.pid, self.has_links(), Instant::now());
        // Not sooner: a database may answer its check on a local socket while it is still being set up.
        let mut early = Box::pin(
            async {
                while !Listeners::of(pid, sockets::listening).await.any() {
                    tokio::time::sleep(poll_interval(begun.elapsed())).await;
                }
                shared.runtime.probe_until_healthy(&container).await
            }
            .fuse(),
        );
        loop {
            let now = health.borrow_and_update().clone();
            match now {
                Health::None | Health::Healthy => return Ok(true),
                Health::Unhealthy { .. } if is_job => return Ok(false),
                Health::Unhealthy { output } => return Err(self.stop_unhealthy(&output).await),
                Health::Starting => {}
            }
            let exit = tokio::select! {
                // The channel closes when the container exits.
                changed = health.changed() => match changed {
                    Ok(()) => continue,
                    Err(_) => shared.runtime.wait(&container).await,
                },
                Ok(()) = &mut early, if has_links => return Ok(true),
                exit = shared.runtime.wait(&container) => exit,
                end = self.until_shutdown_desired() => return Err(self.stop(end).await),
            };
            return Err(exit.map_or_else(failed, |exit| ended(&exit)));
        }
    }

    /// Runs the [readiness](crate::lifecycle::readiness) check.
    async fn until_listening(&mut self, assigned: &AssignedTask) -> Result<(), TaskOutcome> {
        let shared = Arc::clone(&self.shared);
        let Some(container) = self.container.clone() else { return Err(TaskOutcome::Gone) };
        let is_checked = shared.runtime.health(&container).await.is_ok_and(|health| *health.borrow() != Health::None);
        let (begun, mut shown, mut exit) = (Instant::now(), None, shared.runtime.wait(&container));
        loop {
            let expected = Expected::of(&assigned.task, &shared.snapshot.assignments.read());
            let open = Listeners::of(self.pid, expected.lister()).await;
            match expected.missing(&open, begun.elapsed()) {
                Some(Missing::KnownPort(port))
                    if begun.elapsed() >= NOTICE_DELAY && shown.replace(port) != Some(port) =>
                {
                    let reason = Reason::WaitsForPort { port, seconds: KNOWN_PORT_TIMEOUT.as_secs() };
                    let mut status = self.status(TaskState::Starting, "starting", Some(reason), 0);
                    status.container.iter_mut().for_each(|container| container.awaits_ports = true);
                    shared.reporter.put(self.id, status);
                }
                Some(Missing::KnownPort(_)) => {}
                // A health check says more than a guess.
                Some(Missing::Listener) if !is_checked => {}
                Some(Missing::Listener) | None => return Ok(()),
            }
            tokio::select! {
                () = tokio::time::sleep(poll_interval(begun.elapsed())) => {}
                // It must not count as running even for a moment, or its predecessor would be stopped.
                exit = &mut exit => return exit.map_or(Ok(()), |exit| Err(ended(&exit))),
                end = self.until_shutdown_desired() => return Err(self.stop(end).await),
            }
        }
    }

    /// Reads the listeners for the next report, and returns whether they have changed. A port that opens late serves a passing purpose,
    /// such as a transfer or a debugger.
    async fn read_listeners(&mut self, age: Duration) -> bool {
        let mut open =
            if self.has_links() { Listeners::of(self.pid, sockets::listening_tcp).await.lowest() } else { Vec::new() };
        open.retain(|port| age < START_DURATION || self.listeners.is_empty() || self.listeners.contains(port));
        std::mem::replace(&mut self.listeners, open) != self.listeners
    }

    /// Looks into the anonymous volumes for the next report, and returns whether others have files now.
    async fn read_anonymous_data(&mut self) -> bool {
        let before = self.anonymous_data.clone();
        if self.has_inheritable_volumes {
            self.note_inheritable_volumes().await;
        }
        before != self.anonymous_data
    }

    /// Waits until the task is a backend in the local data path, because other nodes send to every running task.
    async fn until_linked(&mut self, assigned: &AssignedTask) -> Result<(), TaskOutcome> {
        let shared = Arc::clone(&self.shared);
        let Some(container) = self.container.clone() else { return Err(TaskOutcome::Gone) };
        let linked = shared.links.borrow().get(&self.id).cloned();
        let serves = assigned.task.service_id.is_some() && linked.as_ref().is_some_and(|linked| linked.own.is_empty());
        let names = linked.map(|linked| linked.names).unwrap_or_default();
        let id = self.id;
        let found = async {
            let linked = shared.snapshot.datapath.until_linked(&names, serves);
            if tokio::time::timeout(LINK_TIMEOUT, linked).await.is_err() {
                tracing::warn!(task = %id, "task is running, but is not in the data path yet");
            }
        };
        tokio::select! {
            () = found => Ok(()),
            // The next `wait` reports the exit.
            _ = shared.runtime.wait(&container) => Ok(()),
            end = self.until_shutdown_desired() => Err(self.stop(end).await),
        }
    }

    async fn while_running(
        &mut self,
        mut contents: watch::Receiver<BTreeMap<String, Contents>>,
        mut is_check_binding: bool,
    ) -> Result<TaskOutcome, TaskOutcome> {
        let shared = Arc::clone(&self.shared);
        let Some(container) = self.container.clone() else { return Err(TaskOutcome::Gone) };
        let failed = |error: mesh_runtime::RuntimeError| TaskOutcome::error(TaskState::Failed, chain(&error));
        let mut health = shared.runtime.health(&container).await.map_err(failed)?;
        let (begun, mut exit) = (Instant::now(), shared.runtime.wait(&container));
        let (id, mut sick, mut sickness) = (self.id, shared.snapshot.peers.subscribe(), None);
        loop {
            let reported = sickness;
            let next_sickness = sick.wait_for(|status| status.sick.get(&id) != reported.as_ref());
            tokio::select! {
                Ok(now) = next_sickness.map(|status| status.map(|status| status.sick.get(&id).copied())) => {
                    sickness = now;
                    match sickness {
                        Some(Sickness { ailment, is_ejected }) => tracing::warn!(task = %id, %ailment, is_ejected, "task is sick"),
                        None => tracing::info!(task = %id, "task is no longer found sick"),
                    }
                    self.report(TaskState::Running, "started");
                }
                () = tokio::time::sleep((begun.elapsed() / 8).clamp(LISTENERS_INTERVAL.0, LISTENERS_INTERVAL.1)) => {
                    // A port that has just closed may have spoken HTTP until then.
                    if self.read_http_ports() | self.read_listeners(begun.elapsed()).await | self.read_anonymous_data().await {
                        self.report(TaskState::Running, "started");
                    }
                }
                Ok(()) = contents.changed() => self.report(TaskState::Running, "started"),
                exit = &mut exit => return exit.map(|exit| ended(&exit)).map_err(failed),
                end = self.until_shutdown_desired() => {
                    if matches!(end, TaskOutcome::State(..)) {
                        tokio::select! {
                            () = Box::pin(self.until_unneeded()) => {}
                            _ = exit => {}
                        }
                    }
                    return Err(self.stop(end).await);
                }
                Ok(()) = health.changed() => {
                    let now = health.borrow().clone();
                    match now {
                        Health::Unhealthy { output } if is_check_binding => return Err(self.stop_unhealthy(&output).await),
                        Health::Healthy => is_check_binding = true,
                        Health::Unhealthy { .. } | Health::None | Health::Starting => {}
                    }
                }
            }
        }
    }

    async fn stop_unhealthy(&mut self, output: &str) -> TaskOutcome {
        self.shared.links.send_if_modified(|links| {
            links.get_mut(&self.id).map(|linked| linked.readiness = Readiness::Unhealthy).is_some()
        });
        let end = self.stop(TaskOutcome::State(TaskState::Failed, None, 0)).await;
        let output = output.trim_end().chars().take(256).collect();
        match end {
            TaskOutcome::State(state, _, code) => {
                TaskOutcome::State(state, Some(Reason::Unhealthy { code, output }), code)
            }
            TaskOutcome::Gone => TaskOutcome::Gone,
        }
    }
}
