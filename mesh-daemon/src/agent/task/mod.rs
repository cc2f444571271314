//! The life of one task on its node, from the moment it is told of to the moment its record goes.
//!
//! One task, one future: it makes one step after another, reports each, and looks at its orders in
//! between. A container that an earlier daemon started is taken over where it is.

mod network;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::bridge_network;
use super::container::container;
use super::payloads::Payloads;
use super::readiness::until_listening;
use super::reporter::StatusReporter;
use super::snapshot::AgentSnapshot;
use super::template::TemplateContext;
use super::throttle::{Permit, Throttle};
use super::veth::{VethManager, VethSpec};
use crate::model::assignment::{Announcement, AssignedTask};
use crate::model::cidr::Cidr;
use crate::model::clock::Clock;
use crate::model::id::{ServiceId, TaskId};
use crate::model::service::Port;
use crate::model::state::TaskState;
use crate::model::task::{ContainerStatus, RestartCondition, TaskStatus};
use crate::report::chain;
use crate::runtime::{ContainerId, Exit, Health, NODE_NETNS, NetworkOrder, Runtime, State};

/// A task that is to stop waits so long for the managers to say that it is drained, should they be away: longer than
/// they themselves wait for slow nodes.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(12);
/// A packet path that takes longer than this to know of a task is broken, which is told elsewhere.
const LINK_TIMEOUT: Duration = Duration::from_secs(60);
/// A task starts after this although no packet finds it yet: it may not need any.
const START_TIMEOUT: Duration = Duration::from_secs(15);
/// The packet path of this node is waited for so long to know that the task serves.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(1);
/// Between two attempts to remove what a task has left.
const CLEANUP_RETRY_DELAY: Duration = Duration::from_secs(2);

/// What is wanted of a task now.
#[derive(Debug, Clone)]
pub(super) enum TaskCommand {
    /// As this says.
    SetDesired(Arc<AssignedTask>),
    /// Its record is gone: nothing of it stays.
    Gone,
}

/// What the lives of all tasks share.
pub(super) struct Shared {
    pub(super) runtime: Arc<dyn Runtime>,
    /// What secrets and configs hold.
    pub(super) payloads: Arc<Payloads>,
    pub(super) veths: VethManager,
    pub(super) throttle: Throttle,
    pub(super) snapshot: AgentSnapshot,
    pub(super) reporter: StatusReporter,
    pub(super) clock: Clock,
    pub(super) announcement: watch::Receiver<Announcement>,
    /// Where network namespaces are pinned.
    pub(super) namespaces: PathBuf,
    /// Links that are there, by task: what the packet path is made from.
    pub(super) links: watch::Sender<std::collections::BTreeMap<TaskId, TaskNetwork>>,
    /// Cables of a task, as the picture has them now.
    pub(super) veth_specs: VethSpecs,
    /// Addresses of tasks that are in none of the cluster's networks.
    pub(super) own: Arc<bridge_network::BridgeAddresses>,
    /// Ports of a task that others are led to.
    pub(super) targets: Targets,
}

/// Says on which ports a task is awaited.
pub(super) type Targets = Box<dyn Fn(&AssignedTask) -> Vec<u16> + Send + Sync>;

/// Says which links a task needs; one with addresses in the node's own network, one there.
pub(super) type VethSpecs = Box<dyn Fn(&AssignedTask, &[Cidr]) -> Result<Vec<VethSpec>, String> + Send + Sync>;

/// A task's links, and where its names are asked for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TaskNetwork {
    /// The node's ends, in the order of the task's networks.
    pub(super) names: Vec<String>,
    /// Its network namespace.
    pub(super) netns: PathBuf,
    /// Its addresses in the node's own network, if it is in that.
    pub(super) own: Vec<Cidr>,
    /// Ports of the node that lead to it alone.
    pub(super) ports: Vec<Port>,
    /// Its links that lead out have the addresses of [`super::ipv6`].
    pub(super) has_derived_ipv6: bool,
    /// Its program takes connections.
    pub(super) ready: bool,
}

impl TaskNetwork {
    /// Says whether that is new.
    const fn set_ready(&mut self) -> bool {
        !std::mem::replace(&mut self.ready, true)
    }
}

/// One task.
pub(super) struct TaskRunner {
    shared: Arc<Shared>,
    id: TaskId,
    commands: watch::Receiver<TaskCommand>,
    veth_specs: usize,
    container: Option<ContainerId>,
    pid: u32,
    /// Ports of the node that lead to it alone.
    ports: Vec<Port>,
}

/// How a stretch of a task's life ended.
enum TaskOutcome {
    /// It is to be reported so.
    State(TaskState, String, i32),
    /// Its record is gone.
    Gone,
}

impl TaskRunner {
    pub(super) fn new(shared: Arc<Shared>, id: TaskId, commands: watch::Receiver<TaskCommand>) -> Self {
        Self { shared, id, commands, veth_specs: 0, container: None, pid: 0, ports: Vec::new() }
    }

    /// Lives. `found` is the container that is there already.
    pub(super) async fn run(mut self, found: Option<(ContainerId, State)>) {
        if let Some((container, _)) = &found {
            self.container = Some(container.clone());
        }
        let service = self.assigned().ok().and_then(|assigned| assigned.task.service_id);
        let end = match self.until_end(found.map(|(_, state)| state)).await {
            Ok(end) => end,
            Err(end) => end,
        };
        if let TaskOutcome::State(state, text, code) = end {
            self.detach_networks().await;
            // The container stays for those who ask what it said; its network is of no use to anyone.
            self.remove_namespace();
            self.report_end(state, &text, code);
            self.until_gone().await;
        }
        self.clean(service).await;
    }

    async fn until_end(&mut self, found: Option<State>) -> Result<TaskOutcome, TaskOutcome> {
        let assigned = self.assigned()?;
        let ran_before = matches!(found, Some(State::Running { .. }));
        if assigned.task.status.state.is_terminal() {
            let end = TaskOutcome::State(assigned.task.status.state, assigned.task.status.err.clone(), 0);
            // Nobody counts on one that runs on all the same.
            return Err(if ran_before { self.stop(end).await } else { end });
        }
        if let Some(State::Exited(exit)) = found {
            return Ok(ended(&exit));
        }
        let mut permit = None;
        if found.is_none() {
            let runs_once = assigned.task.spec.restart.condition == RestartCondition::None;
            if runs_once && assigned.task.status.state == TaskState::Running {
                return Err(TaskOutcome::State(
                    TaskState::Failed,
                    "its container was removed while the daemon was away".to_owned(),
                    0,
                ));
            }
            self.report(TaskState::Accepted, "accepted");
            let permit = permit.insert(self.acquire_permit(&assigned).await?);
            self.report(TaskState::Preparing, "preparing");
            permit.during(self.prepare(&assigned)).await?;
            self.report(TaskState::Ready, "prepared");
        }
        if !ran_before {
            // One that waits for its restart delay, or for another to stop, keeps no turn.
            let is_due = self.assigned()?.task.desired_state >= TaskState::Running;
            let kept = permit.take().filter(|_| is_due);
            self.until_desired(|command| command >= TaskState::Running).await?;
            let mut permit = if let Some(permit) = kept { permit } else { self.acquire_permit(&assigned).await? };
            self.report(TaskState::Starting, "starting");
            permit.during(self.start(&assigned)).await?;
        } else if let Some(State::Running { pid, .. }) = found {
            self.pid = pid;
            self.reattach_networks(&assigned, None).await?;
        }
        self.until_healthy().await?;
        // The daemon before this one may have ended between the start and its report.
        let is_new = !ran_before || assigned.task.status.state < TaskState::Running;
        if is_new {
            self.until_listening(&assigned).await?;
        }
        self.shared.links.send_if_modified(|links| links.get_mut(&self.id).is_some_and(TaskNetwork::set_ready));
        if is_new {
            self.until_linked(&assigned).await?;
        }
        self.report(TaskState::Running, "started");
        let shared = Arc::clone(&self.shared);
        tokio::select! {
            end = self.while_running() => end,
            never = network::follow_ports(&shared, &assigned) => match never {},
        }
    }

    /// What is wanted now; an end if nothing is any more.
    fn assigned(&self) -> Result<Arc<AssignedTask>, TaskOutcome> {
        match &*self.commands.borrow() {
            TaskCommand::SetDesired(assigned) => Ok(Arc::clone(assigned)),
            TaskCommand::Gone => Err(TaskOutcome::Gone),
        }
    }

    /// Waits until the task is wanted in such a state; ends if it is to stop before.
    async fn until_desired(&mut self, enough: impl Fn(TaskState) -> bool) -> Result<(), TaskOutcome> {
        loop {
            let desired = self.assigned()?.task.desired_state;
            if desired > TaskState::Complete {
                return Err(TaskOutcome::State(TaskState::Shutdown, String::new(), 0));
            }
            if enough(desired) {
                return Ok(());
            }
            self.next_command().await;
        }
    }

    /// Waits until the task is to stop.
    async fn until_shutdown_desired(&mut self) -> TaskOutcome {
        match self.until_desired(|_| false).await {
            Err(end) => end,
            Ok(()) => TaskOutcome::Gone,
        }
    }

    async fn acquire_permit(&mut self, assigned: &AssignedTask) -> Result<Permit, TaskOutcome> {
        let shared = Arc::clone(&self.shared);
        tokio::select! {
            permit = shared.throttle.acquire(assigned.task.service_id) => Ok(permit),
            end = self.until_shutdown_desired() => Err(end),
        }
    }

    async fn prepare(&mut self, assigned: &AssignedTask) -> Result<(), TaskOutcome> {
        let shared = Arc::clone(&self.shared);
        let rejected = |text: String| TaskOutcome::State(TaskState::Rejected, text, 0);
        let facts = TemplateContext::new(&assigned.task, &shared.announcement.borrow().description.clone());
        let space = match shared.runtime.network_order() {
            _ if self.is_on_node(assigned).map_err(rejected)? => Some(NODE_NETNS.into()),
            NetworkOrder::BeforeStart => Some(self.namespace().map_err(rejected)?),
            NetworkOrder::AfterStart => None,
        };
        let own = self.bridge_addresses(assigned).map_err(rejected)?;
        let id = self.id;
        let tell = |trouble: &str| {
            let (timestamp, state) = (shared.clock.now(), TaskState::Preparing);
            let (message, err) = ("preparing".to_owned(), trouble.to_owned());
            shared.reporter.put(id, TaskStatus { timestamp, state, message, err, ..TaskStatus::default() });
        };
        let fetched = shared.payloads.of(&assigned.task.spec.container, tell);
        let contents = tokio::select! {
            contents = fetched => contents.map_err(rejected)?,
            end = self.until_shutdown_desired() => return Err(end),
        };
        let container =
            container(assigned, &contents, &facts, &own, space).map_err(|unfit| rejected(unfit.to_string()))?;
        let prepared = tokio::select! {
            prepared = shared.runtime.prepare(&container) => prepared,
            end = self.until_shutdown_desired() => return Err(end),
        };
        self.container = Some(prepared.map_err(|error| rejected(chain(&error)))?);
        Ok(())
    }

    async fn start(&mut self, assigned: &AssignedTask) -> Result<(), TaskOutcome> {
        let shared = Arc::clone(&self.shared);
        let Some(container) = self.container.clone() else { return Err(TaskOutcome::Gone) };
        if shared.runtime.network_order() == NetworkOrder::BeforeStart {
            let path = self.path();
            self.attach_networks(assigned, Some(path)).await?;
            self.until_reachable().await?;
        }
        // To the end: of a start that is called off nobody knows whether the container runs.
        let started = shared.runtime.start(&container).await;
        let started = started.map_err(|error| TaskOutcome::State(TaskState::Failed, chain(&error), 0))?;
        self.pid = started.pid;
        if shared.runtime.network_order() == NetworkOrder::AfterStart {
            self.reattach_networks(assigned, Some(started.netns)).await?;
        }
        Ok(())
    }

    /// Waits until packets find the task's links. What a task sends before is lost, and comes a second later.
    async fn until_reachable(&mut self) -> Result<(), TaskOutcome> {
        let shared = Arc::clone(&self.shared);
        let names = shared.links.borrow().get(&self.id).map(|linked| linked.names.clone()).unwrap_or_default();
        let found = tokio::time::timeout(START_TIMEOUT, shared.snapshot.until_linked(&names, false));
        tokio::select! {
            // If not, it is told when the task runs.
            _found = found => Ok(()),
            end = self.until_shutdown_desired() => Err(end),
        }
    }

    /// Whom clients are led to stays until they are led elsewhere, as far as that can be waited for.
    async fn until_followed(&self) {
        let _followed = tokio::time::timeout(START_TIMEOUT, self.shared.snapshot.until_followed()).await;
    }

    async fn until_healthy(&mut self) -> Result<(), TaskOutcome> {
        let shared = Arc::clone(&self.shared);
        let Some(container) = self.container.clone() else { return Err(TaskOutcome::Gone) };
        let failed = |error: crate::runtime::RuntimeError| TaskOutcome::State(TaskState::Failed, chain(&error), 0);
        let mut health = shared.runtime.health(&container).await.map_err(failed)?;
        loop {
            let now = health.borrow_and_update().clone();
            match now {
                Health::None | Health::Healthy => return Ok(()),
                Health::Unhealthy { output } => return Err(self.stop_unhealthy(&output).await),
                Health::Starting => {}
            }
            let exit = tokio::select! {
                // Closed: it is no longer watched, since it ended.
                changed = health.changed() => match changed {
                    Ok(()) => continue,
                    Err(_) => shared.runtime.wait(&container).await,
                },
                exit = shared.runtime.wait(&container) => exit,
                end = self.until_shutdown_desired() => return Err(self.stop(end).await),
            };
            return Err(exit.map_or_else(failed, |exit| ended(&exit)));
        }
    }

    /// Waits until the program is ready for others, where no health check has said so.
    async fn until_listening(&mut self, assigned: &AssignedTask) -> Result<(), TaskOutcome> {
        let shared = Arc::clone(&self.shared);
        let Some(container) = self.container.clone() else { return Err(TaskOutcome::Gone) };
        let health = shared.runtime.health(&container).await;
        if health.is_ok_and(|health| *health.borrow() != Health::None) {
            return Ok(());
        }
        let targets = (shared.targets)(assigned);
        tokio::select! {
            () = until_listening(self.pid, &targets) => Ok(()),
            // Its end is told by whoever waits for it next.
            _ = shared.runtime.wait(&container) => Ok(()),
            end = self.until_shutdown_desired() => Err(self.stop(end).await),
        }
    }

    /// Waits until packets find the task, those to its service too: the other nodes send to whatever runs.
    async fn until_linked(&mut self, assigned: &AssignedTask) -> Result<(), TaskOutcome> {
        let shared = Arc::clone(&self.shared);
        let Some(container) = self.container.clone() else { return Err(TaskOutcome::Gone) };
        let linked = shared.links.borrow().get(&self.id).cloned();
        let serves = assigned.task.service_id.is_some() && linked.as_ref().is_some_and(|linked| linked.own.is_empty());
        let names = linked.map(|linked| linked.names).unwrap_or_default();
        let id = self.id;
        let found = async {
            if tokio::time::timeout(LINK_TIMEOUT, shared.snapshot.until_linked(&names, false)).await.is_err() {
                tracing::warn!(task = %id, "it runs, and no packet finds it yet");
            } else if serves {
                // Managers may not have told of the service yet.
                let _told = tokio::time::timeout(SERVICE_TIMEOUT, shared.snapshot.until_linked(&names, true)).await;
            }
        };
        tokio::select! {
            () = found => Ok(()),
            // Its end is told by whoever waits for it next.
            _ = shared.runtime.wait(&container) => Ok(()),
            end = self.until_shutdown_desired() => Err(self.stop(end).await),
        }
    }

    async fn while_running(&mut self) -> Result<TaskOutcome, TaskOutcome> {
        let shared = Arc::clone(&self.shared);
        let Some(container) = self.container.clone() else { return Err(TaskOutcome::Gone) };
        let failed = |error: crate::runtime::RuntimeError| TaskOutcome::State(TaskState::Failed, chain(&error), 0);
        let mut health = shared.runtime.health(&container).await.map_err(failed)?;
        loop {
            tokio::select! {
                exit = shared.runtime.wait(&container) => return exit.map(|exit| ended(&exit)).map_err(failed),
                end = self.until_shutdown_desired() => {
                    if matches!(end, TaskOutcome::State(..)) {
                        self.until_drained().await;
                    }
                    return Err(self.stop(end).await);
                }
                Ok(()) = health.changed() => {
                    let now = health.borrow().clone();
                    if let Health::Unhealthy { output } = now {
                        return Err(self.stop_unhealthy(&output).await);
                    }
                }
            }
        }
    }

    /// Waits until no node sends new connections to the task.
    async fn until_drained(&mut self) {
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        loop {
            match &*self.commands.borrow_and_update() {
                TaskCommand::SetDesired(assigned) if !assigned.drained => {}
                TaskCommand::SetDesired(_) | TaskCommand::Gone => return,
            }
            if tokio::time::timeout_at(deadline, self.next_command()).await.is_err() {
                return;
            }
        }
    }

    /// Stops the container; the end is the one that was wanted.
    async fn stop(&mut self, end: TaskOutcome) -> TaskOutcome {
        let Some(container) = self.container.clone() else { return end };
        self.until_followed().await;
        match (self.shared.runtime.shutdown(&container, None).await, end) {
            (Ok(exit), TaskOutcome::State(state, text, _)) => TaskOutcome::State(state, text, exit.code),
            (Ok(_), TaskOutcome::Gone) => TaskOutcome::Gone,
            (Err(error), end) => {
                tracing::warn!(task = %self.id, error = chain(&error), "not stopped in order");
                end
            }
        }
    }

    async fn stop_unhealthy(&mut self, output: &str) -> TaskOutcome {
        let end = self.stop(TaskOutcome::State(TaskState::Failed, String::new(), 0)).await;
        let tail: String = output.chars().take(256).collect();
        match end {
            TaskOutcome::State(state, _, code) => TaskOutcome::State(
                state,
                format!("task: non-zero exit ({code}): dockerexec: unhealthy container: {tail}"),
                code,
            ),
            TaskOutcome::Gone => TaskOutcome::Gone,
        }
    }

    fn report(&self, state: TaskState, message: &str) {
        self.put(state, message, "", 0);
    }

    fn report_end(&self, state: TaskState, text: &str, code: i32) {
        let message = match state {
            TaskState::Complete => "finished",
            TaskState::Shutdown => "shutdown",
            TaskState::Rejected => "preparing",
            _ => "started",
        };
        self.put(state, message, text, code);
    }

    fn put(&self, state: TaskState, message: &str, err: &str, exit_code: i32) {
        let container = self.container.as_ref().map(|id| ContainerStatus {
            container_id: id.to_string(),
            pid: if state < TaskState::Complete { self.pid } else { 0 },
            exit_code,
        });
        let status = TaskStatus {
            timestamp: self.shared.clock.now(),
            state,
            message: message.to_owned(),
            err: err.to_owned(),
            container,
            ports: if state == TaskState::Running { self.ports.clone() } else { Vec::new() },
            applied_by: None,
        };
        tracing::debug!(task = %self.id, %state, err, "task");
        self.shared.reporter.put(self.id, status);
    }

    async fn until_gone(&mut self) {
        loop {
            if matches!(&*self.commands.borrow_and_update(), TaskCommand::Gone) {
                return;
            }
            self.next_command().await;
        }
    }

    /// Removes the container and the namespace, as often as it takes.
    async fn clean(&mut self, service: Option<ServiceId>) {
        self.until_followed().await;
        self.detach_networks().await;
        let runtime = Arc::clone(&self.shared.runtime);
        let remove = || match &self.container {
            Some(container) => runtime.remove(container),
            None => runtime.cancel_prepare(self.id),
        };
        loop {
            let removed = self.shared.throttle.acquire(service).await.during(remove()).await;
            let Err(error) = removed else { break };
            tracing::warn!(task = %self.id, error = chain(&error), "the container is not removed yet");
            tokio::time::sleep(CLEANUP_RETRY_DELAY).await;
        }
        self.remove_namespace();
    }

    /// Waits for other orders. Where nobody can give any, the daemon stops: the container is left to the next
    /// one as it is, and this future is dropped.
    async fn next_command(&mut self) {
        if self.commands.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

/// How a container's end reads, in Swarm's words.
fn ended(exit: &Exit) -> TaskOutcome {
    match (exit.code, &exit.error) {
        (0, None) => TaskOutcome::State(TaskState::Complete, String::new(), 0),
        (code, Some(error)) => TaskOutcome::State(TaskState::Failed, error.clone(), code),
        (code, None) if exit.oom_killed => {
            TaskOutcome::State(TaskState::Failed, format!("task: non-zero exit ({code}): out of memory"), code)
        }
        (code, None) => TaskOutcome::State(TaskState::Failed, format!("task: non-zero exit ({code})"), code),
    }
}
