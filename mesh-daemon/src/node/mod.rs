//! The node: wires all other modules together.
//!
//! [`run`] always serves the Docker API. A node outside a swarm waits for `init` or `join`. A swarm member resumes from
//! its stored state: `member` runs the agent and gossip, and on a manager also Raft, the management port and the
//! controllers.

mod address;
mod backend;
mod clean;
mod context;
mod doctor;
mod error;
mod format;
mod manager;
mod member;
mod paths;
#[cfg(test)]
mod simulation;
mod startup;
mod streams;
mod swarm;

use std::convert::Infallible;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use jiff::Timestamp;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::backend::registries::Registries;
use self::backend::{ApiBackend, Command};
use self::context::NodeContext;
use self::member::storage_fault::StorageFault;
use self::member::{Event, Member};
use self::paths::Paths;
pub use self::startup::config::Config;
pub use self::startup::port_holder;
use self::startup::runtime::now;
use self::streams::relay::NodeStreams;
use crate::api::{self, Api, AuditLog, Error, LocalNode, LocalNodeState};
use crate::cluster::ca::NodeFiles;
use crate::cluster::trust::{KeyStore, LockedNode, Opened};
use crate::model::clock::Clock;
pub use crate::model::resources::GenericResource;
use crate::node::startup::{covered_root, preflight, runtime};
use crate::report::chain;
use crate::runtime::RuntimeWithEvents;
use crate::supervisor::{Component, Supervisor};
use crate::{agent, cluster};

pub use self::address::settings::PublishedAt;
pub use self::clean::clean;
pub use self::error::NodeError;
pub use self::startup::listeners::{Listeners, ReadOnly};
pub use self::startup::preflight::validate;
pub use self::startup::runtime::{RuntimeChoice, RuntimeKind};
pub use crate::agent::DatapathConfig;
pub use crate::api::Remote;

/// Readiness is reported to the service manager after this time, even without a data path.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// Upper limit of [`Config::restart_grace`]: peers wait no longer.
pub const MAX_RESTART_GRACE_SECONDS: u64 = cluster::gossip::MAX_RESTART_GRACE.as_secs();
/// The error shown on a removed node.
const REMOVED: &str = "this node was removed from the swarm: run `docker swarm leave`, then join again";
/// Capacity of the command queue.
const COMMAND_QUEUE: usize = 16;

/// The node's swarm state.
enum State {
    Outside,
    Locked(Box<LockedNode>),
    Member(Box<Member>),
    /// In a swarm, but unable to resume from its files.
    Broken(StorageFault),
}

/// Runs a node until `stop`.
///
/// # Errors
///
/// If it cannot start, or a required component has stopped.
pub async fn run(config: Config, stop: CancellationToken) -> Result<(), NodeError> {
    let paths = preflight::make_folders(&config)?;
    let _lock = preflight::lock(&config.root).await?;
    covered_root::check(&config.root)?;
    format::claim(&config.root)?;
    covered_root::mark(&paths);
    let context = open_context(&config, paths).await?;
    let (commands, mut commanded) = mpsc::channel(COMMAND_QUEUE);
    let (local, node_state) = watch::channel(LocalNode::default());
    let (sends, node_streams) = watch::channel(None);
    let registries = Registries::default();
    let backend = ApiBackend { context: Arc::clone(&context), commands, local: node_state, node_streams, registries };
    let api = Api::new(Arc::new(backend), audit_log(&config.root, config.audit_log_bytes)?);
    context.api.get_or_init(|| Arc::downgrade(&api));
    // Bind now and serve after `resume`, so that early clients wait instead of seeing a node without a swarm.
    let listeners = config.listeners.bind().await?;
    let mut serving = JoinSet::new();
    serving.spawn(context.socket_mounts.clone().renew());
    serving.spawn(follow(context.supervisor.clone(), Arc::clone(&api)));
    let mut part = context.supervisor.component("the swarm node");
    let mut node = Node { context, state: State::Outside };
    node.resume().await?;
    local.send_replace(node.local());
    for listener in listeners {
        serving.spawn(serve(node.context.supervisor.clone(), Arc::clone(&api), listener, stop.clone()));
    }
    tracing::info!(socket = %config.listeners.socket.display(), "ready");
    serving.spawn(notify_ready(matches!(node.state, State::Member(_)).then(|| node.context.snapshot.clone())));
    loop {
        local.send_replace(node.local());
        sends.send_replace(node.node_streams());
        tokio::select! {
            () = stop.cancelled() => break,
            command = commanded.recv() => match command {
                Some(command) => node.handle_command(command, &local, &sends).await,
                None => break,
            },
            event = node.next() => match event {
                Err(cause @ (NodeError::Broken(_) | NodeError::Moved(_))) => {
                    // This handle keeps the Raft log open.
                    sends.send_replace(None);
                    node.restart(cause, &mut part, &stop).await?;
                }
                event => node.handle_event(event?).await?,
            },
        }
    }
    if let State::Member(member) = std::mem::replace(&mut node.state, State::Outside) {
        member.stop().await;
    }
    serving.shutdown().await;
    Ok(())
}

/// Opens the runtime, and builds the state that the components share.
async fn open_context(config: &Config, paths: Paths) -> Result<Arc<NodeContext>, NodeError> {
    let (root, api) = (&config.root, &config.listeners.socket);
    runtime::claim(&paths.run.join("runtime"), root, api, &config.runtime, now).await?;
    let runtime::Opened { runtime, engine } = runtime::open(root, api, &config.runtime, now).await?;
    Ok(Arc::new(NodeContext {
        oci_runtime: config.runtime.program.clone(),
        socket_mounts: startup::socket_mounts::SocketMounts::new(config, Arc::clone(&runtime)),
        description: swarm::commands::description(runtime.as_ref(), config.generic_resources.clone()),
        paths,
        gossip_port: config.gossip_port,
        firewall: context::firewall::Firewall::open(config.root.join("firewall.json")),
        clock: Clock::new(config.clock),
        datapath: config.datapath.clone(),
        runtime_with_events: Arc::new(RuntimeWithEvents::new(Arc::clone(&runtime))),
        restart_grace: config.restart_grace,
        published_at: config.published_at,
        runtime,
        engine,
        stores: watch::Sender::new(None),
        leaving: watch::Sender::new(false),
        swarm_leave: tokio::sync::Mutex::default(),
        doctor: watch::Sender::new(None),
        snapshot: agent::AgentSnapshot::default(),
        supervisor: Supervisor::default(),
        remotes: watch::Sender::new(None),
        api: OnceLock::new(),
    }))
}

/// Starts the audit log, unless its size is zero.
fn audit_log(root: &Path, max_bytes: u64) -> Result<Option<AuditLog>, api::ServeError> {
    (max_bytes > 0).then(|| AuditLog::start(&root.join("audit"), max_bytes)).transpose().map_err(api::ServeError::Audit)
}

/// Reports readiness to the service manager. A member first waits for its data path, because dependent units start
/// then, and a rolling upgrade moves on to the next node.
async fn notify_ready(member: Option<agent::AgentSnapshot>) {
    if let Some(snapshot) = member {
        let _followed = tokio::time::timeout(READY_TIMEOUT, snapshot.until_followed()).await;
    }
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!(%error, "failed to notify the service manager");
    }
}

/// Records events for `docker events`.
async fn follow(supervisor: Supervisor, api: Arc<Api>) {
    let begin = || async {
        api.follow().await;
        Ok::<_, Infallible>(())
    };
    supervisor.supervise("the event log", &CancellationToken::new(), begin).await;
}

async fn serve(supervisor: Supervisor, api: Arc<Api>, listener: api::Listener, stop: CancellationToken) {
    let begin = || async {
        api::serve(Arc::clone(&api), &listener, stop.clone()).await;
        Ok::<_, Infallible>(())
    };
    supervisor.supervise(&listener.name(), &stop, begin).await;
}

/// A node and its swarm state.
struct Node {
    context: Arc<NodeContext>,
    state: State,
}

impl Node {
    /// Resumes from the stored state.
    async fn resume(&mut self) -> Result<(), NodeError> {
        let folder = self.context.paths.swarm();
        self.quarantine().restore().map_err(|source| NodeError::Folder { path: folder.clone(), source })?;
        let entered = match KeyStore::open(NodeFiles::new(folder), self.context.clock.clone()) {
            Ok(Opened::Nothing) => {
                self.state = State::Outside;
                Ok(())
            }
            Ok(Opened::Locked(locked)) => {
                self.state = State::Locked(Box::new(locked));
                Ok(())
            }
            Ok(Opened::Ready(key_store)) => self.enter(Arc::new(key_store)).await,
            Err(error) => Err(error.into()),
        };
        entered.or_else(|error| self.enter_error_state(error))
    }

    async fn enter(&mut self, key_store: Arc<KeyStore>) -> Result<(), NodeError> {
        let settings = self.settings(&key_store).await?;
        let raft_id = settings.raft_id;
        let mut member = Member::start(Arc::clone(&self.context), key_store, settings).await?;
        if let Some(raft_id) = raft_id {
            member.role.try_to_manage(raft_id).await?;
        }
        self.state = State::Member(Box::new(member));
        Ok(())
    }

    /// Restarts the member after a panic or an address change. Unlike a daemon restart, this keeps a manager unlocked.
    async fn restart(
        &mut self,
        cause: NodeError,
        part: &mut Component,
        stop: &CancellationToken,
    ) -> Result<(), NodeError> {
        let pause = if let NodeError::Broken(cause) = cause { part.record_failure(cause) } else { Duration::ZERO };
        if let State::Member(member) = std::mem::replace(&mut self.state, State::Outside) {
            let key_store = Arc::clone(&member.key_store);
            member.stop().await;
            if stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_some() {
                self.enter(key_store).await.or_else(|error| self.enter_error_state(error))?;
            }
        }
        part.begins();
        Ok(())
    }

    async fn next(&mut self) -> Result<Event, NodeError> {
        match &mut self.state {
            State::Member(member) => member.next().await,
            State::Broken(fault) => {
                fault.until_due().await;
                Ok(Event::Tick)
            }
            State::Outside | State::Locked(_) => std::future::pending().await,
        }
    }

    async fn handle_event(&mut self, event: Event) -> Result<(), NodeError> {
        match &mut self.state {
            State::Member(member) => member.handle_event(event).await,
            State::Broken(_) => self.resume().await,
            State::Outside | State::Locked(_) => Ok(()),
        }
    }

    async fn handle_command(
        &mut self,
        command: Command,
        local: &watch::Sender<LocalNode>,
        node_streams: &watch::Sender<Option<NodeStreams>>,
    ) {
        // Publish the new state before replying, so that the caller sees it.
        let publish = |node: &Self| {
            local.send_replace(node.local());
            node_streams.send_replace(node.node_streams());
        };
        match command {
            Command::Init(init, to) => {
                // This handle keeps the Raft log open, which `--force-new-cluster` rewrites.
                node_streams.send_replace(None);
                let done = self.init(*init).await;
                publish(self);
                answer(to, done);
            }
            Command::Join(join, to) => {
                let done = self.join(join).await;
                publish(self);
                answer(to, done);
            }
            Command::Leave(to) => {
                let done = self.leave().await;
                publish(self);
                answer(to, done);
            }
            Command::Restore(restore, to) => {
                let done = self.restore(*restore).await;
                publish(self);
                answer(to, done);
            }
            Command::Unlock(key, to) => {
                let done = self.unlock(&key).await;
                publish(self);
                answer(to, done);
            }
        }
    }

    fn local(&self) -> LocalNode {
        let error = self.broken().unwrap_or_default().to_owned();
        let member = match &self.state {
            State::Outside => return LocalNode::default(),
            State::Locked(locked) => {
                let node_id = locked.identity().map(|own| own.node);
                return LocalNode { node_state: LocalNodeState::Locked, node_id, ..LocalNode::default() };
            }
            State::Broken(fault) => {
                return LocalNode {
                    node_state: LocalNodeState::Error,
                    error,
                    is_transient: fault.is_transient(),
                    ..LocalNode::default()
                };
            }
            State::Member(member) => member,
        };
        let (settings, own) = (member.remotes.settings(), member.key_store.credentials().identity());
        let is_removed = self.context.snapshot.is_removed();
        LocalNode {
            node_state: match (&member.role.manager, &member.role.fault) {
                _ if is_removed => LocalNodeState::Error,
                (Some(_), _) => LocalNodeState::Manager,
                (None, Some(_)) => LocalNodeState::Error,
                (None, None) => LocalNodeState::Worker,
            },
            error: if is_removed { REMOVED.to_owned() } else { error },
            is_transient: member.role.fault.as_ref().is_some_and(StorageFault::is_transient),
            is_removed,
            node_id: Some(own.node),
            certificate_end: Timestamp::try_from(own.not_after).ok(),
            addr: settings.advertise.ip().to_string(),
            managers: member.remotes.manager_addrs().into_iter().map(|reach| (reach.node, reach.address)).collect(),
        }
    }

    fn node_streams(&self) -> Option<NodeStreams> {
        match &self.state {
            State::Member(member) => member.role.manager.as_ref().map(|manager| manager.node_streams.clone()),
            State::Outside | State::Locked(_) | State::Broken(_) => None,
        }
    }
}

/// Replies to a command. The caller may have timed out.
fn answer<T>(to: oneshot::Sender<Result<T, Error>>, done: Result<T, NodeError>) {
    let _gone = to.send(done.map_err(|error| Error::internal(chain(&error))));
}
