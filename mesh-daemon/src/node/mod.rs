//! The node: wires all other modules together.
//!
//! [`run`] always serves the Docker API. A node outside a swarm waits for `init` or `join`. `swarm` owns the membership,
//! and follows the plans of `membership`. `member` runs the agent and gossip, and on a manager also Raft, the management port and the
//! controllers.

mod address;
mod answers;
mod backend;
mod clean;
mod context;
mod doctor;
mod error;
mod format;
mod manager;
mod member;
mod membership;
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

use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::backend::registries::Registries;
use self::backend::{ApiBackend, Command};
use self::context::NodeContext;
use self::paths::Paths;
pub use self::startup::config::Config;
pub use self::startup::port_holder;
use self::startup::runtime::now;
use self::swarm::Node;
use crate::api::{self, Api, AuditLog, Error};
use crate::datapath::gate::HostFirewall;
use crate::model::clock::Clock;
pub use crate::model::resources::GenericResource;
use crate::node::startup::{covered_root, preflight, runtime};
use crate::report::chain;
use crate::supervisor::Supervisor;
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
/// Capacity of the command queue.
const COMMAND_QUEUE: usize = 16;

/// Runs a node until `stop`.
///
/// # Errors
///
/// If it cannot start, or a required component has stopped.
pub async fn run(config: Config, stop: CancellationToken) -> Result<(), NodeError> {
    preflight::check_ports(&config)?;
    let paths = preflight::make_folders(&config)?;
    let _lock = preflight::lock(&config.root).await?;
    covered_root::check(&config.root)?;
    format::claim(&config.root)?;
    covered_root::mark(&paths);
    let context = open_context(&config, paths).await?;
    let (commands, mut commanded) = mpsc::channel(COMMAND_QUEUE);
    let mut node = Node::new(Arc::clone(&context));
    let (local, node_streams) = (node.local.subscribe(), node.node_streams.subscribe());
    let registries = Registries::default();
    let backend = ApiBackend {
        context: Arc::clone(&context),
        commands,
        own_logs: Default::default(),
        local,
        node_streams,
        registries,
    };
    let api = Api::new(Arc::new(backend), audit_log(&config.root, config.audit_log_bytes)?);
    context.api.get_or_init(|| Arc::downgrade(&api));
    // Bind now and serve after `start`, so that early clients wait instead of seeing a node without a swarm.
    let listeners = config.listeners.bind().await?;
    let mut serving = JoinSet::new();
    serving.spawn(context.socket_mounts.clone().renew());
    serving.spawn(follow(context.supervisor.clone(), Arc::clone(&api)));
    let mut part = context.supervisor.component("the swarm node");
    node.start().await?;
    for listener in listeners {
        serving.spawn(serve(context.supervisor.clone(), Arc::clone(&api), listener, stop.clone()));
    }
    tracing::info!(socket = %config.listeners.socket.display(), "ready");
    serving.spawn(notify_ready(node.member().map(|_| context.snapshot.clone())));
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            command = commanded.recv() => match command {
                Some(command) => execute(&mut node, command).await,
                None => break,
            },
            event = node.next() => match event {
                Err(NodeError::Moved(_)) => node.restart(Duration::ZERO, &stop).await?,
                Err(NodeError::Broken(cause)) => {
                    node.restart(part.record_failure(cause), &stop).await?;
                    part.begins();
                }
                event => node.handle_event(event?).await?,
            },
        }
    }
    node.stop().await;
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
        description: swarm::commands::description(runtime.as_ref(), config),
        blobs: crate::images::BlobStore::new(paths.pushed()),
        paths,
        gossip_port: config.gossip_port,
        firewall: context::firewall::Firewall::open(config.root.join("firewall.json")),
        clock: Clock::new(config.clock),
        datapath: config.datapath.clone(),
        restart_grace: config.restart_grace,
        published_at: config.published_at,
        runtime,
        engine,
        docker_socket: config.runtime.docker_host.trim_start_matches("unix://").into(),
        stores: watch::Sender::new(None),
        floating: agent::FloatingConfig {
            hook: config.address_hook.clone(),
            restart_grace: config.restart_grace,
            read_firewall: (config.datapath.attach.host_firewall == HostFirewall::Apply)
                .then_some(api::shut_ports as _),
        },
        drain_delay: config.drain_delay,
        draining: watch::Sender::new(false),
        seal_after: watch::Sender::new(tokio::time::Instant::now()),
        leaving: watch::Sender::new(false),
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
        tracing::warn!(error = chain(&error), "failed to notify the service manager");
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

/// The node has published its new state when the caller gets the reply.
async fn execute(node: &mut Node, command: Command) {
    match command {
        Command::Init(init, to) => answer(to, node.init(*init).await),
        Command::Join(join, to) => answer(to, node.join(join).await),
        Command::Leave(to) => answer(to, node.leave().await),
        Command::Restore(restore, to) => answer(to, node.restore(*restore).await),
        Command::Unlock(key, to) => answer(to, node.unlock(&key).await),
    }
}

/// Replies to a command. The caller may have timed out.
fn answer<T>(to: oneshot::Sender<Result<T, Error>>, done: Result<T, NodeError>) {
    let _gone = to.send(done.map_err(|error| Error::internal(chain(&error))));
}
