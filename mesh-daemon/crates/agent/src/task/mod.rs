//! Drives one task from its assignment to its removal (SwarmKit's `taskManager`).
//!
//! Each task is one future that advances through the states, reports each, and checks for commands in between. A
//! container started by a previous daemon is adopted in its current state.

mod data;
mod foreign_writers;
mod https_proxy;
mod leaving;
mod network;
mod orphan;
mod proxies;
mod rehearsal;
pub(crate) mod runners;
mod running;
mod slot;
mod standalone;
mod unmanaged;
pub(crate) mod worker;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use mesh_base::cidr::Cidr;
use mesh_base::report::chain;
use mesh_dns::SocketStore;
use mesh_model::assignment::{Announcement, AssignedTask};
use mesh_model::clock::Clock;
use mesh_model::id::TaskId;
use mesh_model::kept_log::LogAuthor;
use mesh_model::permission::Permissions;
use mesh_model::places::Places;
use mesh_model::reason::Reason;
use mesh_model::service::Port;
use mesh_model::state::TaskState;
use mesh_model::task::{ContainerStatus, RestartCondition, TaskStatus};
use mesh_model::template::TemplateContext;
use mesh_model::volume::Contents;
use mesh_runtime::{Container, ContainerId, Exit, NODE_NETNS, NetworkOrder, PullPolicy, Runtime, State};
use tokio::sync::watch;

use super::ledger::{Ledger, SourceHostnames};
use super::slots::Slots;
use crate::assignments::payloads::Payloads;
use crate::container::container;
use crate::container::throttle::{Permit, Throttle};
use crate::network::bridge_network;
use crate::network::loopback_proxy::LoopbackProxy;
use crate::network::task_network::TaskNetwork;
use crate::network::veth::{VethManager, VethSpec};
use crate::session::reporter::StatusReporter;
use crate::snapshot::AgentSnapshot;

/// After this a task says that it waits for the data path.
const START_TIMEOUT: Duration = Duration::from_secs(15);
/// A shorter wait is not worth a write to the store.
const NOTICE_DELAY: Duration = Duration::from_millis(500);
/// Delay between attempts to remove a container.
const CLEANUP_RETRY_DELAY: Duration = Duration::from_secs(2);

/// A command to a task runner.
#[derive(Debug, Clone)]
pub(super) enum TaskCommand {
    /// The current assignment.
    SetDesired(Arc<AssignedTask>),
    /// The task was deleted: remove all its resources.
    Gone,
}

/// State shared by all task runners.
pub(super) struct TaskContext {
    pub(super) runtime: Arc<Runtime>,
    pub(super) managers: Arc<dyn super::Managers>,
    /// Cache of secrets and configs.
    pub(super) payloads: Arc<Payloads>,
    pub(super) veths: VethManager,
    pub(super) throttle: Throttle,
    pub(super) slots: Slots,
    pub(super) ledger: Ledger,
    pub(super) source_hostnames: SourceHostnames,
    pub(super) snapshot: AgentSnapshot,
    pub(super) runners: watch::Sender<runners::Runners>,
    pub(super) reporter: StatusReporter,
    pub(super) clock: Clock,
    pub(super) announcement: watch::Receiver<Announcement>,
    /// Whether the user is draining this node.
    pub(super) draining: watch::Receiver<bool>,
    pub(super) node_addresses: super::NodeAddresses,
    /// Where network namespaces are pinned.
    pub(super) namespaces: PathBuf,
    /// The directory for the restart state of standalone containers.
    pub(super) restarts: PathBuf,
    pub(super) pins: mesh_datapath::Pins,
    pub(super) resolvers: SocketStore,
    /// The attached tasks; an input to the desired state.
    pub(super) links: watch::Sender<BTreeMap<TaskId, TaskNetwork>>,
    /// Computes a task's veths from the current assignments.
    pub(super) veth_specs: VethSpecs,
    /// Address allocator of the bridge network.
    pub(super) own: Arc<bridge_network::BridgeAddresses>,
}

/// Returns the veths that a task needs, given its addresses in the bridge network.
pub(super) type VethSpecs = Box<dyn Fn(&AssignedTask, &[Cidr]) -> Result<Vec<VethSpec>, String> + Send + Sync>;

/// Drives one task.
pub(super) struct TaskRunner {
    shared: Arc<TaskContext>,
    id: TaskId,
    commands: watch::Receiver<TaskCommand>,
    /// The [run](TaskStatus::run) that it reports on.
    run: u32,
    veth_specs: Vec<VethSpec>,
    container: Option<ContainerId>,
    /// Where the prepared container can write.
    places: Places,
    /// That it starts without data which its slot had on this node.
    notice: Option<String>,
    pid: u32,
    /// The task's host-mode ports.
    ports: Vec<Port>,
    /// Serves those at a loopback address.
    proxy: LoopbackProxy,
    /// The number of the link that keeps the ports and default routes while networks change.
    pinned_link: Option<usize>,
    restarts: unmanaged::LocalRestarts,
    /// Whether the managers counted it as running while it had no process, as after a restore on a new host.
    is_recreated: bool,
    /// See [`ContainerStatus::is_stateless`].
    is_stateless: bool,
    /// See [`ContainerStatus::has_inheritable_volumes`].
    has_inheritable_volumes: bool,
    /// See [`ContainerStatus::anonymous_data`].
    anonymous_data: Vec<String>,
    /// See [`ContainerStatus::contents`]. The ledger's watch changes it while the task runs.
    contents: watch::Sender<BTreeMap<String, Contents>>,
    /// See [`ContainerStatus::listeners`].
    listeners: Vec<u16>,
    /// See [`ContainerStatus::http_ports`].
    http_ports: Vec<u16>,
}

/// How a task ended.
enum TaskOutcome {
    /// The state, reason and exit code to report.
    State(TaskState, Option<Reason>, i32),
    /// The task was deleted.
    Gone,
}

impl TaskOutcome {
    fn error(state: TaskState, error: String) -> Self {
        Self::State(state, Some(Reason::of_runtime(error)), 0)
    }
}

impl TaskRunner {
    pub(super) fn new(shared: Arc<TaskContext>, id: TaskId, commands: watch::Receiver<TaskCommand>) -> Self {
        Self {
            shared,
            id,
            commands,
            run: 0,
            veth_specs: Vec::new(),
            container: None,
            places: Places::default(),
            notice: None,
            pid: 0,
            ports: Vec::new(),
            proxy: LoopbackProxy::default(),
            pinned_link: None,
            restarts: unmanaged::LocalRestarts::default(),
            is_recreated: false,
            is_stateless: false,
            has_inheritable_volumes: false,
            anonymous_data: Vec::new(),
            contents: watch::Sender::default(),
            listeners: Vec::new(),
            http_ports: Vec::new(),
        }
    }

    /// Runs the task until it is deleted. `found` is an existing container to adopt.
    pub(super) async fn run(mut self, found: Option<(ContainerId, State)>) {
        if let Some((container, _)) = &found {
            self.container = Some(container.clone());
        }
        let author = self.assigned().ok().and_then(|assigned| LogAuthor::of(&assigned.task));
        if author.is_none() {
            Box::pin(standalone::run(&mut self, found.map(|(_, state)| state))).await;
            return self.clean(None).await;
        }
        let mut next = Some(self.until_end(found.map(|(_, state)| state)).await.unwrap_or_else(|end| end));
        while let Some(TaskOutcome::State(state, reason, code)) = next {
            let has_left = self.leave_slot().await;
            self.detach_networks().await;
            // The report lets a successor start on another node, which may see the same files.
            if !has_left && self.assigned().is_ok_and(|it| it.task.spec.container.writes_shared_files()) {
                self.until_slot_left().await;
            }
            // Keep the container for its logs; the namespace is no longer needed.
            self.remove_namespace();
            self.report_end(state, reason.clone(), code);
            self.shared.runners.send_if_modified(|runners| runners.ended.insert(self.id));
            if !has_left {
                self.until_slot_left().await;
            }
            let text = reason.map(|it| it.to_string()).unwrap_or_default();
            next = Box::pin(self.restart_unmanaged(state, &text)).await;
        }
        self.until_gone().await;
        self.shared.runners.send_if_modified(|runners| runners.ended.remove(&self.id));
        self.clean(author).await;
    }

    async fn until_end(&mut self, found: Option<State>) -> Result<TaskOutcome, TaskOutcome> {
        let assigned = self.assigned()?;
        let ran_before = matches!(found, Some(State::Running { .. }));
        if ran_before || matches!(&found, Some(State::Exited(exit)) if exit.was_started()) {
            self.note_inheritable_volumes().await;
        }
        // It holds until the next look.
        let stored = assigned.task.status.container.as_ref();
        self.contents.send_replace(stored.map(|container| container.contents.clone()).unwrap_or_default());
        if assigned.task.status.state.is_terminal() {
            let end = TaskOutcome::State(assigned.task.status.state, assigned.task.status.reason(), 0);
            // The task is terminal for the managers, so its container must not keep running.
            return Err(if ran_before { self.stop(end).await } else { end });
        }
        if let Some(State::Exited(exit)) = found {
            if exit.was_started() {
                self.record_unwatched(&assigned.task, &exit).await;
            }
            return Ok(ended(&exit));
        }
        self.is_recreated = !ran_before && assigned.task.status.state == TaskState::Running;
        let mut permit = None;
        if found.is_none() {
            let runs_once = assigned.task.spec.restart.condition == RestartCondition::None;
            // One that keeps data may have to wait for that, and would count as running meanwhile.
            if (runs_once || assigned.task.keeps_data()) && self.is_recreated {
                let why = "container was removed while the daemon was stopped";
                return Err(TaskOutcome::error(TaskState::Failed, why.to_owned()));
            }
            self.report(TaskState::Accepted, "accepted");
            self.check_rehearsal(&assigned.task).await?;
            self.until_data(TaskState::Preparing).await?;
            let permit = permit.insert(self.acquire_permit(&assigned).await?);
            self.report(TaskState::Preparing, "preparing");
            permit.during(self.prepare(&assigned)).await?;
            self.report(TaskState::Ready, "prepared");
        } else if !ran_before {
            if assigned.task.status.state < TaskState::Starting {
                self.shared.slots.release(self.id);
            }
            self.until_data(TaskState::Preparing).await?;
            // Its secrets were in the previous daemon's memory, and a reboot has removed its namespace.
            self.prepare(&assigned).await?;
        }
        if !ran_before {
            // Release the permit while waiting for a restart delay or for the previous task to stop.
            let is_due = self.assigned()?.task.desired_state >= TaskState::Running;
            let is_free = is_due
                && self.enter_slot(&assigned).now_or_never().transpose()?.is_some()
                && self.foreign_writer(&assigned.task).await.is_none();
            let kept = permit.take().filter(|_| is_free);
            self.until_start_due().await?;
            self.enter_slot(&assigned).await?;
            if kept.is_none() {
                self.until_data(TaskState::Ready).await?;
                self.until_no_foreign_writer().await?;
            }
            let mut permit = if let Some(permit) = kept { permit } else { self.acquire_permit(&assigned).await? };
            self.report(TaskState::Starting, "starting");
            permit.during(self.start(&assigned, None)).await?;
            self.note_inheritable_volumes().await;
        } else if let Some(State::Running { pid, .. }) = found {
            self.pid = pid;
            self.reattach_networks(&assigned, None).await?;
        }
        self.is_stateless = self.has_no_writable_mount(&assigned.task.spec.container).await;
        // The previous daemon may have stopped between starting the container and reporting it.
        let is_new = !ran_before || assigned.task.status.state < TaskState::Running;
        self.with_ledger(&assigned.task, async |runner| runner.serve(&assigned, is_new).await).await
    }

    async fn has_no_writable_mount(&self, spec: &mesh_model::container::ContainerSpec) -> bool {
        let Some(id) = self.container.as_ref().filter(|_| spec.mounts.iter().all(|mount| mount.read_only)) else {
            return false;
        };
        self.shared.runtime.details(id, spec.clone()).await.is_ok_and(|details| details.image_volumes.is_empty())
    }

    /// Only a container that has been started passes its volumes on. One that was merely prepared may have got fresh ones.
    async fn note_inheritable_volumes(&mut self) {
        let Some(id) = &self.container else { return };
        let details = self.shared.runtime.details(id, mesh_model::container::ContainerSpec::default()).await;
        if let Ok(details) = details {
            (self.has_inheritable_volumes, self.anonymous_data) =
                (details.has_inheritable_volumes, details.anonymous_data);
        }
    }

    /// False in the host's network, whose sockets are not the task's alone.
    fn has_links(&self) -> bool {
        self.shared.links.borrow().get(&self.id).is_some_and(|linked| !linked.names.is_empty())
    }

    /// The current assignment, or `Gone` if the task was deleted.
    fn assigned(&self) -> Result<Arc<AssignedTask>, TaskOutcome> {
        match &*self.commands.borrow() {
            TaskCommand::SetDesired(assigned) => Ok(Arc::clone(assigned)),
            TaskCommand::Gone => Err(TaskOutcome::Gone),
        }
    }

    /// Waits until the desired state satisfies `enough`. Fails if the task is shut down first.
    async fn until_desired(&mut self, enough: impl Fn(TaskState) -> bool) -> Result<(), TaskOutcome> {
        loop {
            let desired = self.assigned()?.task.desired_state;
            if desired > TaskState::Complete {
                return Err(TaskOutcome::State(TaskState::Shutdown, None, 0));
            }
            if enough(desired) {
                return Ok(());
            }
            self.next_command().await;
        }
    }

    /// Waits until the task is to stop. A [spared](mesh_model::task::Task::is_spared) one keeps a process that it has.
    async fn until_shutdown_desired(&mut self) -> TaskOutcome {
        loop {
            let Ok(assigned) = self.assigned() else { return TaskOutcome::Gone };
            if assigned.task.desired_state > TaskState::Complete && !(assigned.task.is_spared() && self.pid != 0) {
                return TaskOutcome::State(TaskState::Shutdown, None, 0);
            }
            self.next_command().await;
        }
    }

    async fn acquire_permit(&mut self, assigned: &AssignedTask) -> Result<Permit, TaskOutcome> {
        let shared = Arc::clone(&self.shared);
        tokio::select! {
            permit = shared.throttle.acquire(assigned.task.service_id) => Ok(permit),
            end = self.until_shutdown_desired() => Err(end),
        }
    }

    /// Creates the namespace and gathers all that the runtime needs.
    async fn describe(&mut self, assigned: &AssignedTask) -> Result<Container, TaskOutcome> {
        let shared = Arc::clone(&self.shared);
        let rejected = |text: String| TaskOutcome::error(TaskState::Rejected, text);
        let node = shared.announcement.borrow().description.clone();
        // The scheduler may have known the node before its daemon was restarted without the setting.
        if let Some(setting) = Permissions::of(&node.engine.labels).lack(&assigned.task.spec.container.extensions) {
            return Err(rejected(format!(
                "this node does not allow what the task needs: set {setting} in its meshd.toml"
            )));
        }
        let facts = TemplateContext::new(&assigned.task, &node);
        let mut kept = assigned.clone();
        shared.source_hostnames.keep(&mut kept.task.spec.container.mounts, &assigned.task, &node);
        let space = match shared.runtime.network_order() {
            _ if self.is_on_node(assigned).map_err(|error| rejected(chain(&error)))? => Some(NODE_NETNS.into()),
            NetworkOrder::BeforeStart => Some(self.namespace().map_err(|error| rejected(chain(&error)))?),
            NetworkOrder::AfterStart => None,
        };
        let own = self.bridge_addresses(assigned).map_err(|error| rejected(chain(&error)))?;
        let id = self.id;
        let report = |trouble: &str| {
            let (timestamp, state) = (shared.clock.now(), TaskState::Preparing);
            let status = TaskStatus { timestamp, state, message: "preparing".to_owned(), ..TaskStatus::default() };
            shared.reporter.put(id, status.because(Reason::Other(trouble.to_owned())));
        };
        let fetched = shared.payloads.of(&assigned.task.spec.container, report);
        let contents = tokio::select! {
            contents = fetched => contents.map_err(rejected)?,
            end = self.until_shutdown_desired() => return Err(end),
        };
        let host_names =
            crate::container::host_names::read(node.hostname, &shared.node_addresses, &assigned.task.spec.container);
        let host_names = host_names.await.map_err(rejected)?;
        container(&kept, &contents, &facts, &own, space, host_names).map_err(|unfit| rejected(unfit.to_string()))
    }

    async fn prepare(&mut self, assigned: &AssignedTask) -> Result<(), TaskOutcome> {
        let shared = Arc::clone(&self.shared);
        let rejected = |text: String| TaskOutcome::error(TaskState::Rejected, text);
        let mut container = self.describe(assigned).await?;
        if assigned.task.spec.has_pushed_image {
            let (node, image) = (shared.node_addresses.node, container.spec.image.clone());
            container.pull = PullPolicy::Missing;
            container.spec.image = tokio::select! {
                name = Box::pin(crate::container::pushed_image::fetch(&shared.runtime, &*shared.managers, node, &image)) => {
                    name.map_err(|error| rejected(chain(&error)))?
                }
                end = self.until_shutdown_desired() => return Err(end),
            };
        }
        let prepared = tokio::select! {
            prepared = shared.runtime.prepare(&container) => prepared,
            end = self.until_shutdown_desired() => return Err(end),
        };
        self.container = Some(prepared.map_err(|error| rejected(chain(&error)))?);
        self.find_places(assigned, &container).await.map_err(rejected)?;
        self.check_succession(assigned, &container).await
    }

    /// Starts the prepared container or, with a description, one that has exited.
    async fn start(&mut self, assigned: &AssignedTask, anew: Option<&Container>) -> Result<(), TaskOutcome> {
        let shared = Arc::clone(&self.shared);
        let Some(container) = self.container.clone() else { return Err(TaskOutcome::Gone) };
        if shared.runtime.network_order() == NetworkOrder::BeforeStart {
            let path = self.path();
            self.attach_networks(assigned, Some(path)).await?;
            self.until_reachable(assigned).await?;
        }
        self.mark_volumes(&assigned.task).await;
        // Never cancelled: it would be unknown whether the container runs.
        let started = match anew {
            Some(description) => shared.runtime.relaunch(&container, description).await,
            None => shared.runtime.start(&container).await,
        };
        let started = started.map_err(|error| TaskOutcome::error(TaskState::Failed, chain(&error)))?;
        self.pid = started.pid;
        if shared.runtime.network_order() == NetworkOrder::AfterStart {
            self.attach_started(assigned, started).await?;
        }
        Ok(())
    }

    /// Waits until the data path has the task's links. Earlier packets would be lost and retransmitted a second later.
    /// A `network disconnect` ends the wait, because the data path will never have that link.
    async fn until_reachable(&mut self, attached: &AssignedTask) -> Result<(), TaskOutcome> {
        let shared = Arc::clone(&self.shared);
        let names = shared.links.borrow().get(&self.id).map(|linked| linked.names.clone()).unwrap_or_default();
        let reason = Reason::Other("waits for the node's data path".to_owned());
        let (id, waits) = (self.id, self.status(TaskState::Starting, "starting", Some(reason), 0));
        let is_of_service = self.assigned()?.task.service_id.is_some();
        let found = async {
            let linked = || shared.snapshot.datapath.until_linked(&names, false);
            if tokio::time::timeout(START_TIMEOUT, linked()).await.is_err() && is_of_service {
                shared.reporter.put(id, waits);
            }
            linked().await;
        };
        let mut commands = self.commands.clone();
        let is_changed = |command: &TaskCommand| {
            let links = |it: &AssignedTask| (it.task.networks.clone(), it.task.bridge_link());
            matches!(command, TaskCommand::SetDesired(now) if links(now) != links(attached))
        };
        let changed = async { commands.wait_for(is_changed).await.is_ok() };
        tokio::select! {
            () = found => Ok(()),
            true = changed, if !is_of_service => Ok(()),
            end = self.until_shutdown_desired() => Err(end),
        }
    }

    /// Waits, with a timeout, for the first reconcile: until then the data path may still send clients to this task.
    async fn until_followed(&self) {
        let _followed = tokio::time::timeout(START_TIMEOUT, self.shared.snapshot.until_followed()).await;
    }

    /// Stops the container and returns `end` with its exit code.
    async fn stop(&mut self, end: TaskOutcome) -> TaskOutcome {
        let Some(container) = self.container.clone() else { return end };
        self.until_followed().await;
        match (self.shared.runtime.shutdown(&container, None).await, end) {
            (Ok(exit), TaskOutcome::State(state, reason, _)) => TaskOutcome::State(state, reason, exit.code),
            (Ok(_), TaskOutcome::Gone) => TaskOutcome::Gone,
            (Err(error), end) => {
                tracing::warn!(task = %self.id, error = chain(&error), "failed to stop the container");
                end
            }
        }
    }

    fn report(&self, state: TaskState, message: &str) {
        let remark = Some(self.restarts.describe()).filter(|it| !it.is_empty());
        self.put(state, message, remark.map(Reason::Other), 0);
    }

    fn report_end(&self, state: TaskState, reason: Option<Reason>, code: i32) {
        let message = match state {
            TaskState::Complete => "finished",
            TaskState::Shutdown => "shutdown",
            TaskState::Rejected => "preparing",
            _ => "started",
        };
        self.put(state, message, reason, code);
    }

    fn put(&self, state: TaskState, message: &str, reason: Option<Reason>, exit_code: i32) {
        tracing::debug!(task = %self.id, %state, ?reason, "task");
        self.shared.reporter.put(self.id, self.status(state, message, reason, exit_code));
    }

    fn status(&self, state: TaskState, message: &str, mut reason: Option<Reason>, exit_code: i32) -> TaskStatus {
        let sickness = self.shared.snapshot.peers.read().sick.get(&self.id).copied();
        if let Some(text) = reason.as_mut().and_then(Reason::quotation)
            && let Ok(assigned) = self.assigned()
        {
            *text = assigned.task.spec.container.hide_passwords(text);
        }
        let container = self.container.as_ref().map(|id| ContainerStatus {
            container_id: id.to_string(),
            pid: if state < TaskState::Complete { self.pid } else { 0 },
            exit_code,
            is_stateless: self.is_stateless,
            has_inheritable_volumes: self.has_inheritable_volumes,
            anonymous_data: self.anonymous_data.clone(),
            contents: self.contents.borrow().clone(),
            listeners: if state == TaskState::Running { self.listeners.clone() } else { Vec::new() },
            awaits_ports: false,
            http_ports: if state == TaskState::Running { self.http_ports.clone() } else { Vec::new() },
            sickness: sickness.filter(|_| state == TaskState::Running),
        });
        TaskStatus {
            timestamp: self.shared.clock.now(),
            state,
            message: message.to_owned(),
            err: reason.as_ref().map(ToString::to_string).unwrap_or_default(),
            reason,
            container,
            ports: if state == TaskState::Running { self.ports.clone() } else { Vec::new() },
            applied_by: None,
            run: self.run,
            notice: self.notice.clone().filter(|_| self.pid != 0),
        }
    }

    async fn until_gone(&mut self) {
        loop {
            if matches!(&*self.commands.borrow_and_update(), TaskCommand::Gone) {
                return;
            }
            self.next_command().await;
        }
    }

    /// Removes the container and the namespace, retrying until the container is gone. The log of a service's task stays.
    async fn clean(&mut self, author: Option<LogAuthor>) {
        self.until_followed().await;
        self.detach_networks().await;
        let (runtime, service) = (Arc::clone(&self.shared.runtime), author.as_ref().map(|author| author.service_id));
        if let Some((container, author)) = self.container.as_ref().zip(author)
            && let Err(error) = runtime.keep_log(container, author).await
        {
            tracing::debug!(task = %self.id, error = chain(&error), "failed to keep the log of the container");
        }
        let remove = || match &self.container {
            Some(container) => runtime.remove(container),
            None => runtime.cancel_prepare(self.id),
        };
        loop {
            let removed = self.shared.throttle.acquire(service).await.during(remove()).await;
            let Err(error) = removed else { break };
            tracing::warn!(task = %self.id, error = chain(&error), "failed to remove the container; retrying");
            tokio::time::sleep(CLEANUP_RETRY_DELAY).await;
        }
        self.shared.slots.release(self.id);
        self.remove_namespace();
    }

    /// Waits for the next command. A closed channel means that the daemon is stopping: this future will be dropped, and
    /// the container is left for the next daemon.
    async fn next_command(&mut self) {
        if self.commands.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

/// Maps a container's exit to a task's state and reason.
fn ended(exit: &Exit) -> TaskOutcome {
    let reason = match (exit.code, &exit.error) {
        (_, Some(error)) => Some(Reason::of_runtime(error.clone())),
        // Also with 0: a shell does not pass on the end of a process within a pipeline.
        (code, None) if exit.oom_killed => Some(Reason::OutOfMemory(code)),
        (0, None) => None,
        (code, None) => Some(Reason::Exited(code)),
    };
    let state = if exit.code == 0 && exit.error.is_none() { TaskState::Complete } else { TaskState::Failed };
    TaskOutcome::State(state, reason, exit.code)
}
