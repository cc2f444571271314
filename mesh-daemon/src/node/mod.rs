//! All of it together: the one module that names every other.
//!
//! [`run`] serves the Docker API from the start. A node that is in no swarm waits to be told; one that is
//! goes on where it was: `member` holds its keys, its agent and its part in membership, and as a
//! manager its log, its port and the controllers.

mod api_backend;
mod backups;
mod clean;
mod doctor;
mod error;
mod expired_cert;
mod firewall;
mod format;
mod handover;
mod host;
mod listen_addr;
mod local_role;
mod logs;
mod manager;
mod member;
pub mod port_holder;
mod preflight;
mod presence;
mod problems;
mod quarantine;
mod recovery;
mod registries;
mod relay;
mod relocation;
mod remotes;
mod repair;
mod roles;
mod rotation;
mod runtime;
mod settings;
#[cfg(test)]
mod simulation;
mod storage_fault;
mod swarm;
mod usage;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::api_backend::{ApiBackend, Command};
use self::member::{Event, Member};
use self::registries::Registries;
use self::relay::NodeStreams;
use self::storage_fault::StorageFault;
use crate::agent;
use crate::api::{self, Api, Error, LocalNode, LocalNodeState};
use crate::cluster;
use crate::cluster::ca::NodeFiles;
use crate::cluster::trust::{KeyStore, LockedNode, Opened};
use crate::model::clock::Clock;
use crate::model::node::NodeDescription;
pub use crate::model::resources::GenericResource;
use crate::report::chain;
use crate::runtime::{Runtime, RuntimeWithEvents};
use crate::store::Store;
use crate::supervisor::{Component, Supervisor};

pub use self::clean::clean;
pub use self::error::NodeError;
pub use self::preflight::validate;
pub use self::runtime::{RuntimeChoice, RuntimeKind};
pub use self::settings::PublishedAt;
pub use crate::agent::DatapathConfig;
pub use crate::api::Remote;

/// The group whose members may use the socket.
const GROUP: &str = "mesh";
/// A service manager hears after this time that the node is ready, whatever its packet path does.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest absence that others wait for: [`Config::absence`] is not longer.
pub const MAX_RESTART_GRACE_SECONDS: u64 = cluster::gossip::MAX_RESTART_GRACE.as_secs();
/// What a node says whose swarm goes on without it.
const REMOVED: &str = "this node was removed from the swarm: run `docker swarm leave`, then join anew";
/// Commands that wait.
const COMMAND_QUEUE: usize = 16;

/// How a node runs.
#[derive(Debug, Clone)]
pub struct Config {
    /// Where it keeps everything that must outlive it.
    pub root: PathBuf,
    /// Where it keeps what goes with a restart of the machine.
    pub run: PathBuf,
    /// The socket of the Docker API.
    pub socket: PathBuf,
    /// The Docker API over TCP too.
    pub remote: Option<Remote>,
    /// Where metrics are served.
    pub metrics: Option<SocketAddr>,
    /// The packet path.
    pub packets: DatapathConfig,
    /// What runs containers.
    pub runtime: RuntimeChoice,
    /// How long its tasks are left alone while its daemon is away; zero: not at all.
    pub absence: Duration,
    /// The port of membership; None: as the node began.
    pub gossip_port: Option<u16>,
    /// Where published ports answer; None: as the swarm says.
    pub published_at: Option<PublishedAt>,
    /// What tasks may reserve of this node beside processors and memory.
    pub generic_resources: Vec<GenericResource>,
    /// What time it is.
    pub clock: fn() -> SystemTime,
}

/// Where things lie.
#[derive(Clone)]
struct Paths {
    root: PathBuf,
    run: PathBuf,
}

impl Paths {
    fn make(config: &Config) -> Result<Self, NodeError> {
        let paths = Self { root: config.root.clone(), run: config.run.clone() };
        for folder in [paths.swarm(), paths.namespaces()] {
            std::fs::create_dir_all(&folder).map_err(|source| NodeError::Folder { path: folder, source })?;
        }
        Ok(paths)
    }

    fn swarm(&self) -> PathBuf {
        self.root.join("swarm")
    }

    fn settings(&self) -> PathBuf {
        self.swarm().join("node.json")
    }

    fn log(&self) -> PathBuf {
        self.swarm().join("raft.redb")
    }

    fn backups(&self) -> PathBuf {
        self.root.join("backups")
    }

    fn assignments(&self) -> PathBuf {
        self.swarm().join("assignments.json")
    }

    /// Where the holder of the node's place is found.
    fn port_holder(&self) -> PathBuf {
        self.run.join("hold.sock")
    }

    fn namespaces(&self) -> PathBuf {
        self.run.join("netns")
    }
}

/// What every part of a node shares.
struct NodeContext {
    paths: Paths,
    gossip_port: Option<u16>,
    firewall: firewall::Firewall,
    clock: Clock,
    packets: DatapathConfig,
    absence: Duration,
    published_at: Option<PublishedAt>,
    runtime: Arc<dyn Runtime>,
    engine: Option<PathBuf>,
    /// The same runtime, telling what it does.
    told: Arc<RuntimeWithEvents>,
    description: NodeDescription,
    stores: watch::Sender<Option<Store>>,
    /// Whether the machine is about to go down.
    leaving: watch::Sender<bool>,
    doctor: watch::Sender<Option<Arc<doctor::Doctor>>>,
    /// How the agent does.
    snapshot: agent::AgentSnapshot,
    /// Keeps parts running.
    supervisor: Supervisor,
    /// The managers that this node knows, while it is in a swarm.
    remotes: watch::Sender<Option<Arc<remotes::Remotes>>>,
    /// The API of this node, which managers ask of its containers. It holds this in turn.
    api: OnceLock<Weak<Api>>,
}

/// What the node is at the moment.
enum State {
    Outside,
    Locked(Box<LockedNode>),
    Member(Box<Member>),
    /// In a swarm, by files that say no more how. This is why.
    Broken(StorageFault),
}

/// Runs a node until `stop`.
///
/// # Errors
///
/// If it cannot start, or a part that must run has ended.
pub async fn run(config: Config, stop: CancellationToken) -> Result<(), NodeError> {
    let paths = Paths::make(&config)?;
    let _lock = preflight::lock(&config.root).await?;
    format::claim(&config.root)?;
    let runtime::Opened { runtime, engine } = runtime::open(&config.root, &config.socket, &config.runtime, now).await?;
    let context = Arc::new(NodeContext {
        description: swarm::description(runtime.as_ref(), config.generic_resources),
        paths,
        gossip_port: config.gossip_port,
        firewall: firewall::Firewall::open(config.root.join("firewall.json")),
        clock: Clock::new(config.clock),
        packets: config.packets,
        told: Arc::new(RuntimeWithEvents::new(Arc::clone(&runtime))),
        absence: config.absence,
        published_at: config.published_at,
        runtime,
        engine,
        stores: watch::Sender::new(None),
        leaving: watch::Sender::new(false),
        doctor: watch::Sender::new(None),
        snapshot: agent::AgentSnapshot::default(),
        supervisor: Supervisor::default(),
        remotes: watch::Sender::new(None),
        api: OnceLock::new(),
    });
    let (commands, mut commanded) = mpsc::channel(COMMAND_QUEUE);
    let (local, node_state) = watch::channel(LocalNode::default());
    let (sends, node_streams) = watch::channel(None);
    let registries = Registries::default();
    let backend = ApiBackend { context: Arc::clone(&context), commands, local: node_state, node_streams, registries };
    let api = Api::new(Arc::new(backend));
    context.api.get_or_init(|| Arc::downgrade(&api));
    // Who dials before the node is back in its swarm waits: it would be told of none.
    let listeners = listen(&config.socket, config.remote.as_ref(), config.metrics).await?;
    let mut serving = JoinSet::new();
    serving.spawn(follow(context.supervisor.clone(), Arc::clone(&api)));
    let mut part = context.supervisor.component("this node's part in the swarm");
    let mut node = Node { context, state: State::Outside };
    node.resume().await?;
    local.send_replace(node.local());
    for listener in listeners {
        serving.spawn(serve(node.context.supervisor.clone(), Arc::clone(&api), listener, stop.clone()));
    }
    tracing::info!(socket = %config.socket.display(), "ready");
    let is_member = matches!(node.state, State::Member(_));
    serving.spawn(notify_ready(is_member.then(|| node.context.snapshot.clone())));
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
                    // Whoever holds it holds the log's file open.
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

/// The sockets of the API.
async fn listen(
    socket: &Path,
    remote: Option<&Remote>,
    metrics: Option<SocketAddr>,
) -> Result<Vec<api::Listener>, NodeError> {
    let mut listeners = vec![api::listen(socket, GROUP)?];
    if let Some(remote) = remote {
        let listener = api::listen_remote(remote).await?;
        tracing::info!(address = ?listener.address(), "the Docker API is served to who shows a certificate");
        listeners.push(listener);
    }
    if let Some(address) = metrics {
        listeners.push(api::listen_metrics(address).await?);
    }
    Ok(listeners)
}

/// Tells a service manager that waits for it: what needs the socket starts, and an administrator goes on to the next node. So the
/// packet path of a member leads clients to the tasks that there are by then, if it ever does.
async fn notify_ready(member: Option<agent::AgentSnapshot>) {
    if let Some(snapshot) = member {
        let _followed = tokio::time::timeout(READY_TIMEOUT, snapshot.until_followed()).await;
    }
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!(%error, "the service manager is not told");
    }
}

/// Writes down what happens, for `docker events`.
async fn follow(supervisor: Supervisor, api: Arc<Api>) {
    let begin = || async {
        api.follow().await;
        Ok::<_, Infallible>(())
    };
    supervisor.supervise("the list of events", &CancellationToken::new(), begin).await;
}

async fn serve(supervisor: Supervisor, api: Arc<Api>, listener: api::Listener, stop: CancellationToken) {
    let begin = || async {
        api::serve(Arc::clone(&api), &listener, stop.clone()).await;
        Ok::<_, Infallible>(())
    };
    let name =
        listener.address().map_or_else(|| "the Docker API".to_owned(), |address| format!("the API at {address}"));
    supervisor.supervise(&name, &stop, begin).await;
}

/// The runtime stamps what it writes with the machine's own time.
#[expect(clippy::disallowed_methods, reason = "the one clock of the process, which it hands to its parts")]
fn now() -> Timestamp {
    Timestamp::try_from(SystemTime::now()).unwrap_or(Timestamp::UNIX_EPOCH)
}

/// A node, and what it is at the moment.
struct Node {
    context: Arc<NodeContext>,
    state: State,
}

impl Node {
    /// Goes on where it was before the daemon stopped.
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

    /// Goes on after a part of it panicked, or at another address, as after a restart of the daemon; a manager stays unlocked.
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
        // Whoever asked sees the node as it is by then.
        let tell = |node: &Self| {
            local.send_replace(node.local());
            node_streams.send_replace(node.node_streams());
        };
        match command {
            Command::Init(init, to) => {
                // Whoever holds it holds the log's file open, which may have to begin anew.
                node_streams.send_replace(None);
                let done = self.init(*init).await;
                tell(self);
                answer(to, done);
            }
            Command::Join(join, to) => {
                let done = self.join(join).await;
                tell(self);
                answer(to, done);
            }
            Command::Leave(to) => {
                let done = self.leave().await;
                tell(self);
                answer(to, done);
            }
            Command::Restore(restore, to) => {
                let done = self.restore(*restore).await;
                tell(self);
                answer(to, done);
            }
            Command::Unlock(key, to) => {
                let done = self.unlock(&key).await;
                tell(self);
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
                    passes: fault.is_transient(),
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
            passes: member.role.fault.as_ref().is_some_and(StorageFault::is_transient),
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

/// Whoever asked may have given up.
fn answer<T>(to: oneshot::Sender<Result<T, Error>>, done: Result<T, NodeError>) {
    let _gone = to.send(done.map_err(|error| Error::internal(chain(&error))));
}
