//! Drives a standalone container through its runs.
//!
//! A run lasts from a user's start until the container has exited and is not restarted. Restarts within a run keep the
//! task's addresses and need no manager. An unhealthy container keeps running, as in Docker.

use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mesh_base::report::chain;
use mesh_model::assignment::AssignedTask;
use mesh_model::standalone::{Restart, Restarts, RunCommand, RunPhase, RunReply};
use mesh_model::state::TaskState;
use mesh_runtime::{ContainerId, Exit, NetworkOrder, State, volume_marks};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

use super::runners::{Registration, Request};
use super::{START_TIMEOUT, TaskOutcome, TaskRunner, ended, orphan};
use crate::lifecycle::restart::{RestartState, state_file};
use crate::network::veth::host_name;

/// Maximum wait for the managers if the saved assignment is of an earlier run than the container.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(60);
/// The exit code that a restart policy sees for a failed start.
const START_FAILED: i32 = 128;

struct ContainerRunner<'a> {
    task: &'a mut TaskRunner,
    /// The assignment that has been applied.
    assigned: Arc<AssignedTask>,
    requests: &'a mut mpsc::Receiver<Request>,
    /// Whether a user has asked to remove the container.
    is_released: bool,
    /// A request that arrived after an exit and before its handling.
    deferred: Option<Request>,
    /// The callers of a `docker restart` in progress.
    restarters: Vec<oneshot::Sender<RunReply>>,
    state: RestartState,
    state_file: PathBuf,
    published: &'a Registration,
}

/// Runs the container until it is to be removed. `found` is the state of an existing container.
pub(super) async fn run(task: &mut TaskRunner, mut found: Option<State>) {
    let state_file = state_file(&task.shared.restarts, task.id);
    let (mut requests, published) = Registration::new(task.shared.runners.clone(), task.id);
    loop {
        if let Ok(assigned) = task.assigned() {
            let mut runner = ContainerRunner {
                task,
                assigned,
                requests: &mut requests,
                is_released: false,
                deferred: None,
                restarters: Vec::new(),
                state: RestartState::load(state_file.clone()).await,
                state_file: state_file.clone(),
                published: &published,
            };
            runner.until_deleted(found).await;
            let last = &runner.assigned.task;
            if let Some(id) = runner.task.container.as_ref().filter(|_| last.auto_remove) {
                runner.task.shared.runtime.release_volumes(id);
            }
            if runner.is_released || last.auto_remove || last.desired_state == TaskState::Remove {
                break;
            }
        }
        if !orphan::keep(task, &mut requests, &published).await {
            break;
        }
        let Some(id) = &task.container else { break };
        found = task.shared.runtime.inspect(id).await.ok().map(|status| status.state);
    }
    // Most containers never have the file.
    let _absent = tokio::fs::remove_file(state_file).await;
}

fn failed(text: String) -> TaskOutcome {
    TaskOutcome::error(TaskState::Failed, text)
}

impl ContainerRunner<'_> {
    async fn until_deleted(&mut self, mut found: Option<State>) {
        self.publish();
        let started = self.state.run;
        let current = async {
            while self.task.assigned().is_ok_and(|assigned| assigned.task.status.run < started) {
                self.task.next_command().await;
            }
        };
        // Managers that were restored from a backup never reach that run.
        let _late = timeout(ASSIGNMENT_TIMEOUT, current).await;
        loop {
            let Err(mut end) = self.one_run(found.take()).await;
            if self.is_running().await {
                end = self.task.stop(end).await;
            }
            self.task.proxy.close().await;
            let TaskOutcome::State(state, reason, code) = end else { return };
            self.set_state(RestartState { is_pending: false, ..self.state }).await;
            let links = self.detach().await;
            self.task.report_end(state, reason, code);
            self.until_unlinked(&links).await;
            if self.until_renewed().await.is_err() {
                return;
            }
        }
    }

    async fn one_run(&mut self, found: Option<State>) -> Result<Infallible, TaskOutcome> {
        self.until_assigned(|assigned| assigned.task.status.state >= TaskState::Assigned).await?;
        if self.assigned.task.status.state.is_terminal() {
            return Err(self.stored_end());
        }
        let was_started = self.state.run == self.task.run || self.assigned.task.status.state == TaskState::Running;
        let mut exited = None;
        match found {
            Some(State::Running { pid, .. }) => {
                (self.task.pid, self.task.pinned_link) = (pid, self.state.pinned_link);
                let attached = self.adopt_links().await;
                exited = self.exit_of_failure(attached).await?;
            }
            Some(State::Exited(exit)) if was_started => exited = Some(exit),
            // The previous daemon stopped during a restart, or after a failed one.
            Some(State::Created) if was_started && self.state.is_pending => {
                exited = Some(self.start_failure("container failed to restart".to_owned()));
            }
            Some(State::Created | State::Exited(_)) | None => self.first_start().await?,
        }
        loop {
            let since = Instant::now();
            let exit = if let Some(exit) = exited.take() { exit } else { self.until_exit().await? };
            self.until_restart(&exit, since.elapsed()).await?;
            let launched = self.launch().await;
            exited = self.exit_of_failure(launched).await?;
        }
    }

    /// Turns a failed start into an exit, so that the policy tries again: a port may be freed, or a mount may appear. The
    /// failure of a user's `restart` ends the run instead.
    async fn exit_of_failure(&mut self, started: Result<(), TaskOutcome>) -> Result<Option<Exit>, TaskOutcome> {
        let error = match started {
            Err(TaskOutcome::State(TaskState::Failed | TaskState::Rejected, Some(reason), _))
                if self.restarters.is_empty() =>
            {
                reason.to_string()
            }
            other => return other.map(|()| None),
        };
        self.refresh()?;
        tracing::warn!(task = %self.task.id, error, "failed to restart a container");
        if self.is_running().await {
            self.task.stop(TaskOutcome::Gone).await;
        }
        // This attempt counts towards the limit of `on-failure`.
        self.set_state(RestartState { is_pending: false, ..self.state }).await;
        Ok(Some(self.start_failure(error)))
    }

    /// Like the failure of a first start, it is reported without an exit code.
    fn start_failure(&self, error: String) -> Exit {
        Exit { code: 0, oom_killed: false, oom_kills: 0, error: Some(error), at: self.task.shared.clock.now() }
    }

    /// Creates the container if this is its first run, and starts it when the user asks.
    async fn first_start(&mut self) -> Result<(), TaskOutcome> {
        if self.task.container.is_none() {
            if self.task.run > 0 || self.assigned.task.status.state == TaskState::Running {
                return Err(failed("container was removed while the daemon was stopped".to_owned()));
            }
            if self.assigned.task.one_off.is_some() {
                self.task.check_rehearsal(&self.assigned.task).await?;
            }
            self.task.report(TaskState::Preparing, "preparing");
            let mut permit = self.task.acquire_permit(&self.assigned).await?;
            permit.during(self.task.prepare(&self.assigned)).await?;
        }
        self.task.report(TaskState::Ready, "prepared");
        self.until_assigned(|assigned| assigned.task.desired_state >= TaskState::Running).await?;
        self.set_state(RestartState::of_run(self.task.run)).await;
        self.task.report(TaskState::Starting, "starting");
        self.launch().await
    }

    async fn launch(&mut self) -> Result<(), TaskOutcome> {
        self.refresh()?;
        let (shared, id) = (Arc::clone(&self.task.shared), self.container()?);
        // Inherited sockets are in the namespace of the previous process.
        shared.resolvers.forget(self.task.id.to_u128());
        let mut permit = self.task.acquire_permit(&self.assigned).await?;
        let start = async {
            let volumes = self.assigned.task.spec.container.volume_names();
            volume_marks::check_not_moved(&shared.runtime, &volumes).await.map_err(failed)?;
            let container = self.task.describe(&self.assigned).await?;
            let order = shared.runtime.network_order();
            if order == NetworkOrder::BeforeStart {
                self.attach(Some(self.task.path())).await?;
            }
            self.task.mark_volumes(&self.assigned.task).await;
            let started = shared.runtime.relaunch(&id, &container).await.map_err(|error| failed(chain(&error)))?;
            self.task.pid = started.pid;
            // A process that has exited already has no namespace to attach.
            if order == NetworkOrder::AfterStart
                && let Err(end) = self.attach(Some(started.netns)).await
                && self.is_running().await
            {
                if let Some(gate) = started.gate {
                    self.task.kill_behind(gate).await;
                }
                return Err(end);
            }
            Ok(())
        };
        permit.during(start).await
    }

    /// Follows commands and assignments while the process runs.
    async fn until_exit(&mut self) -> Result<Exit, TaskOutcome> {
        let (runtime, id) = (Arc::clone(&self.task.shared.runtime), self.container()?);
        self.set_state(RestartState { is_pending: false, pinned_link: self.task.pinned_link, ..self.state }).await;
        // The runtime publishes health events only for containers that are watched.
        let _health = runtime.health(&id).await;
        self.task.report(TaskState::Running, "started");
        self.reply_to_restarters(RunPhase::Active);
        let mut exit = runtime.wait(&id);
        loop {
            self.follow_networks().await?;
            let request = tokio::select! {
                exit = &mut exit => return exit.map_err(|error| failed(chain(&error))),
                request = self.next_request() => request,
            };
            let Some((command, reply)) = request else { continue };
            if !self.is_running().await {
                self.deferred = Some((command, reply));
                return exit.await.map_err(|error| failed(chain(&error)));
            }
            if let RunCommand::Restart(grace) = command
                && self.restarters.is_empty()
            {
                exit = runtime.shutdown(&id, grace);
            }
            self.handle_request((command, reply)).await;
        }
    }

    /// Waits out the backoff after an exit. Fails with that exit if no restart is due.
    async fn until_restart(&mut self, exit: &Exit, uptime: Duration) -> Result<(), TaskOutcome> {
        if let Some(request) = self.deferred.take_if(|(command, _)| *command != RunCommand::Query) {
            self.handle_request(request).await;
        }
        let mut due = Instant::now();
        if self.restarters.is_empty() {
            let mut state = self.state;
            let code = if exit.error.is_some() { START_FAILED } else { exit.code };
            due += state.after_exit(self.assigned.task.options.restart, code, uptime).ok_or_else(|| ended(exit))?;
            self.set_state(state).await;
        }
        let links = self.detach().await;
        self.until_unlinked(&links).await;
        loop {
            self.refresh()?;
            let is_requested = !self.restarters.is_empty();
            if self.state.is_stopped || (!is_requested && self.assigned.task.options.restart == Restart::No) {
                return Err(ended(exit));
            }
            if is_requested {
                return Ok(());
            }
            let request = tokio::select! {
                biased;
                request = self.next_request() => request,
                () = sleep_until(due) => return Ok(()),
            };
            if let Some(request) = request {
                self.handle_request(request).await;
            }
        }
    }

    /// Executes a command for an active container.
    async fn handle_request(&mut self, (command, reply): Request) {
        match command {
            RunCommand::Query | RunCommand::Release => self.reply(reply, RunPhase::Active),
            RunCommand::CancelRestarts => {
                self.set_state(RestartState { is_stopped: true, ..self.state }).await;
                self.reply(reply, RunPhase::Active);
            }
            RunCommand::Restart(_) => {
                self.set_state(RestartState::of_run(self.task.run)).await;
                // Bounded by the number of API connections.
                self.restarters.retain(|caller| !caller.is_closed());
                self.restarters.push(reply);
            }
        }
    }

    async fn until_assigned(&mut self, is_enough: impl Fn(&AssignedTask) -> bool) -> Result<(), TaskOutcome> {
        loop {
            self.refresh()?;
            if is_enough(&self.assigned) {
                return Ok(());
            }
            if let Some((_, reply)) = self.next_request().await {
                self.reply(reply, RunPhase::Waiting);
            }
        }
    }

    async fn until_renewed(&mut self) -> Result<(), TaskOutcome> {
        self.reply_to_restarters(RunPhase::Ended);
        loop {
            self.take_assignment()?;
            if self.assigned.task.status.run != self.task.run {
                return Ok(());
            }
            if let Some((_, reply)) = self.next_request().await {
                self.reply(reply, RunPhase::Ended);
            }
        }
    }

    /// Replies carry the assignment, so those who wait for one are woken.
    fn take_assignment(&mut self) -> Result<(), TaskOutcome> {
        let latest = self.task.assigned()?;
        if !Arc::ptr_eq(&latest, &self.assigned) {
            self.assigned = latest;
            self.publish();
        }
        Ok(())
    }

    /// Takes the latest assignment. Fails if it ends the run.
    fn refresh(&mut self) -> Result<(), TaskOutcome> {
        self.take_assignment()?;
        let task = &self.assigned.task;
        self.task.run = task.status.run;
        // A container outlasts a long partition from the managers.
        if task.status.state.is_terminal() && task.status.state != TaskState::Orphaned {
            return Err(self.stored_end());
        }
        if task.desired_state > TaskState::Complete {
            return Err(TaskOutcome::State(TaskState::Shutdown, None, 0));
        }
        Ok(())
    }

    /// The end of the run as the managers have it.
    fn stored_end(&self) -> TaskOutcome {
        let status = &self.assigned.task.status;
        TaskOutcome::State(status.state, status.reason(), status.container.as_ref().map_or(0, |it| it.exit_code))
    }

    /// The next request; None if the assignment changes first.
    async fn next_request(&mut self) -> Option<Request> {
        if let Some(request) = self.deferred.take() {
            return Some(request);
        }
        tokio::select! {
            biased;
            () = self.task.next_command() => None,
            Some(request) = self.requests.recv() => {
                self.is_released |= request.0 == RunCommand::Release;
                Some(request)
            }
        }
    }

    fn reply(&self, to: oneshot::Sender<RunReply>, phase: RunPhase) {
        // The client may have disconnected.
        let _gone = to.send(RunReply { phase, assigned: Arc::clone(&self.assigned) });
    }

    fn reply_to_restarters(&mut self, phase: RunPhase) {
        for caller in std::mem::take(&mut self.restarters) {
            self.reply(caller, phase);
        }
    }

    /// The previous daemon may have ended in a change of networks.
    async fn adopt_links(&mut self) -> Result<(), TaskOutcome> {
        if let Err(error) = self.task.remove_stale_links(&self.assigned).await {
            tracing::warn!(task = %self.task.id, error = chain(&error), "failed to remove the links of former networks");
        }
        self.attach(None).await
    }

    async fn attach(&mut self, space: Option<PathBuf>) -> Result<(), TaskOutcome> {
        self.task.attach_networks(&self.assigned, space).await?;
        self.task.until_reachable(&self.assigned).await
    }

    /// Applies `network connect` and `disconnect` to the running container.
    async fn follow_networks(&mut self) -> Result<(), TaskOutcome> {
        let before = Arc::clone(&self.assigned);
        self.refresh()?;
        let task = &self.assigned.task;
        if (&task.networks, task.bridge_link()) == (&before.task.networks, before.task.bridge_link()) {
            return Ok(());
        }
        if let Err(error) = self.task.change_networks(&self.assigned).await {
            tracing::error!(task = %self.task.id, error = chain(&error), "failed to change the container's networks");
        }
        self.set_state(RestartState { pinned_link: self.task.pinned_link, ..self.state }).await;
        self.task.proxy.aim(&self.task.veth_specs);
        let (links, snapshot) = (self.links(), &self.task.shared.snapshot);
        // A broken data path is reported elsewhere.
        let _late = timeout(START_TIMEOUT, snapshot.datapath.until_linked(&links, false)).await;
        Ok(())
    }

    fn links(&self) -> Vec<String> {
        self.task.veth_specs.iter().map(|veth_spec| host_name(self.task.id, veth_spec.number)).collect()
    }

    /// Removes ports, links and namespace: each process gets new ones. Returns the names of the links.
    async fn detach(&mut self) -> Vec<String> {
        let links = self.links();
        self.task.detach_networks().await;
        self.task.remove_namespace();
        links
    }

    /// The next links have the same names, so the data path and the resolver must first see these go.
    async fn until_unlinked(&self, links: &[String]) {
        let _late = timeout(START_TIMEOUT, self.task.shared.snapshot.datapath.until_unlinked(links)).await;
    }

    fn container(&self) -> Result<ContainerId, TaskOutcome> {
        self.task.container.clone().ok_or(TaskOutcome::Gone)
    }

    async fn is_running(&self) -> bool {
        let Some(id) = &self.task.container else { return false };
        self.task.shared.runtime.inspect(id).await.is_ok_and(|status| matches!(status.state, State::Running { .. }))
    }

    async fn set_state(&mut self, state: RestartState) {
        if std::mem::replace(&mut self.state, state) != state {
            self.publish();
            state.save(self.state_file.clone()).await;
        }
    }

    fn publish(&self) {
        self.published.publish(Restarts {
            count: self.state.count,
            is_pending: self.state.is_pending,
            is_orphaned: false,
        });
    }
}
