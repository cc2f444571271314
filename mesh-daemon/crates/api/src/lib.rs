//! The Docker Engine API on a Unix socket, so that the unmodified docker CLI and other Swarm clients can manage a cluster.
//!
//! # Usage
//!
//! 1. Implement [`Cluster`], which provides all that the API needs besides the store.
//! 2. Call `Api::new(cluster, audit)` once for the lifetime of the daemon, in a swarm or not.
//! 3. Call `listen(path, "mesh")`, then run [`serve`] and [`Api::follow`] until the node stops.
//!
//! Every manager serves requests itself. It reads its replica after a read barrier ([`Store::fresh_view`]), and responds to
//! a write only once the leader has committed it and the replica has applied it, so clients read their own writes. Without a
//! quorum, reads come from the local replica with the header `Mesh-Stale`, and writes fail with the names of the unreachable
//! managers.
//!
//! `types` defines Docker's JSON, `convert` maps it to the model, and each resource has a module of handlers. If a Docker
//! Engine runs the tasks, requests for containers, images and volumes are proxied to it.

mod convert;
#[cfg(test)]
mod fuzz;
mod http;
mod local;
mod logs;
mod server;
mod status;
mod swarm;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::{Request, Response};
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use jiff::Timestamp;
use mesh_base::cidr::Cidr;
use mesh_base::finding::Finding;
use mesh_model::assignment::PeerNode;
use mesh_model::cluster::ClusterSpec;
use mesh_model::firewall::{Direction, RuleChange, Rules};
use mesh_model::id::{NetworkId, NodeId, TaskId};
use mesh_model::local_network::LocalNetworks;
use mesh_model::node::Availability;
use mesh_model::standalone::{ContainerRequest, Restarts, RunCommand, RunReply};
use mesh_model::task::{Task, TaskStatus};
use mesh_runtime::images::Credentials;
use mesh_runtime::{Runtime, RuntimeEvent};
use mesh_store::{Store, Tx, View};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, broadcast, watch};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use crate::local::containers;
use crate::local::remote_containers;
use crate::server::access::{self, Caller};
use crate::server::router;
use crate::status::events;
use crate::swarm::json_cache;

pub use crate::http::error::runtime_error;
pub use crate::http::error::{Code, Error};
pub use crate::http::stdcopy::Output;
pub use crate::http::version::{Version, VersionError};
pub use crate::server::access::Access;
pub use crate::server::audit::AuditLog;
pub use crate::server::listener::{Listener, ServeError, check_unused, listen, listen_metrics, listen_remote, serve};
pub use crate::server::tls::{Remote, RemoteError};
pub use mesh_api_types as types;

pub use self::status::metrics;

/// Maximum number of hijacked connections: exec, attach and proxied ones.
const MAX_ATTACHED: usize = 1024;
/// After a read found no leader, further reads skip the read barrier for this long.
const NO_LEADER_BACKOFF: Duration = Duration::from_secs(1);

/// The boxed future of a fallible API operation.
pub type ApiFuture<'a, T> = BoxFuture<'a, Result<T, Error>>;

/// A byte stream that can carry HTTP.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Connection for T {}

/// The backend of the API: all that it needs from the node besides the store.
pub trait Cluster: Send + Sync + 'static {
    /// The current time.
    fn now(&self) -> Timestamp;

    /// Returns 128 cryptographically random bits, for ids, keys and tokens.
    fn random(&self) -> u128;

    /// This node's swarm membership.
    fn local(&self) -> LocalNode;

    /// The store, while this node is a manager and unlocked.
    fn stores(&self) -> watch::Receiver<Option<Store>>;

    /// Describes the container runtime.
    fn runtime(&self) -> RuntimeFacts;

    /// Creates a swarm or, with `force_new_cluster`, makes this node the only manager of its current one. On return,
    /// [`Cluster::stores`] and [`Cluster::local`] reflect the change.
    fn init(&self, init: Init) -> ApiFuture<'_, NodeId>;

    /// Joins a swarm. When this returns, the node is a member.
    fn join(&self, join: Join) -> ApiFuture<'_, ()>;

    /// Leaves the swarm after `demotion`, which keeps the node's backups. The caller has already checked membership and whether this
    /// is the last manager.
    fn leave<'a>(&'a self, demotion: BoxFuture<'a, ()>) -> ApiFuture<'a, ()>;

    /// Restores a swarm from a backup, with this node as its only manager. On return, [`Cluster::stores`] and
    /// [`Cluster::local`] reflect the change.
    fn restore(&self, restore: Restore) -> ApiFuture<'_, NodeId>;

    /// Whether the node is a Raft voter.
    fn has_vote(&self, node: NodeId) -> bool;

    /// Fails if demoting the node would lose the quorum.
    fn check_demotion(&self, node: NodeId) -> ApiFuture<'_, ()>;

    /// Unlocks the state of a manager that has restarted: `key` as `SWMKEY-1-..`.
    fn unlock(&self, key: String) -> ApiFuture<'_, ()>;

    /// Streams a task's logs from the node that runs it.
    fn logs(&self, task: TaskId, options: LogOptions) -> ApiFuture<'_, BoxStream<'static, LogLine>>;

    /// Connects to another node's Docker API, served there by [`Api::serve_manager`]. Works only on managers.
    fn reach(&self, node: NodeId) -> ApiFuture<'_, Box<dyn Connection>>;

    /// Sends the managers a request about a local standalone container, and returns its task status.
    fn standalone(&self, container_request: ContainerRequest) -> ApiFuture<'_, TaskStatus>;

    /// Sends this node's agent a command about a standalone container. None if no agent drives the container.
    fn command(&self, _: TaskId, _: RunCommand) -> BoxFuture<'_, Option<RunReply>> {
        Box::pin(std::future::ready(None))
    }

    /// What the restart policy of a local standalone container has done.
    fn restarts(&self, _: TaskId) -> Restarts {
        Restarts::default()
    }

    /// Resolves an image in its registry. The error has the status 404 or 403 only if that is the registry's answer.
    fn image(&self, reference: String, credentials: Credentials) -> ApiFuture<'_, types::Distribution>;

    /// Drains this node before a host shutdown, and returns the tasks that remain after `timeout`. A `timeout` of None
    /// cancels the drain.
    fn drain(&self, timeout: Option<Duration>) -> ApiFuture<'_, Vec<String>>;

    /// This node's firewall rules, and the swarm-wide rules that it last received.
    fn firewall(&self, direction: Direction) -> [Rules; 2];

    /// Changes this node's firewall rules. They are in effect on return.
    fn change_firewall(&self, change: RuleChange) -> ApiFuture<'_, ()>;

    /// Runs diagnostics: of all nodes on a manager, otherwise of this node.
    fn doctor(&self) -> ApiFuture<'_, Vec<Finding>>;

    /// This node's current warnings, one line each.
    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }

    /// Looks up a task in this node's assignments.
    fn local_task(&self, task: TaskId) -> Option<Task>;

    /// The name of a network in this node's assignments.
    fn network_name(&self, network: NetworkId) -> Option<String>;

    /// The networks and task links that exist on this node.
    fn local_networks(&self) -> LocalNetworks {
        LocalNetworks::default()
    }

    /// The nodes that take part in one of this node's networks.
    fn network_peers(&self, _: NetworkId) -> Vec<PeerNode> {
        Vec::new()
    }

    /// The container runtime.
    fn containers(&self) -> Arc<dyn Runtime>;

    /// Subscribes to container and image events.
    fn runtime_events(&self) -> broadcast::Receiver<RuntimeEvent>;

    /// Traffic by service, from every node that responds in time.
    fn usage(&self) -> ApiFuture<'_, Vec<types::NodeUsage>>;

    /// This node's data path counters; empty if no data path is loaded.
    fn counts(&self) -> ApiFuture<'_, metrics::Counts>;

    /// The socket of the Docker Engine that runs this node's tasks, if any. Requests for containers, images and volumes are
    /// proxied to it.
    fn engine(&self) -> Option<PathBuf>;
}

/// This node's swarm membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalNode {
    /// The membership state.
    pub node_state: LocalNodeState,
    /// Why the node cannot participate; empty if it can.
    pub error: String,
    /// Whether the error may clear by itself.
    pub is_transient: bool,
    /// Whether the node was removed from its swarm.
    pub is_removed: bool,
    /// The node id, once assigned.
    pub node_id: Option<NodeId>,
    /// Expiry of the node certificate.
    pub certificate_end: Option<Timestamp>,
    /// The advertised address, without a port.
    pub addr: String,
    /// The managers it knows: id, address and port.
    pub managers: Vec<(NodeId, String)>,
}

impl LocalNode {
    /// The response to swarm requests while [`LocalNode::error`] is set.
    pub fn rpc_error(self) -> Error {
        match self.is_transient {
            _ if self.is_removed => Error::unavailable(self.error),
            true => Error::Waiting(self.error),
            false => Error::Broken(self.error),
        }
    }
}

/// A node's membership state, like Docker's `LocalNodeState`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LocalNodeState {
    /// Not in a swarm.
    #[default]
    Outside,
    /// A manager whose state is locked.
    Locked,
    /// A member that cannot participate because of its state on disk; see [`LocalNode::error`]. Other managers may still
    /// assign it tasks.
    Error,
    /// A worker.
    Worker,
    /// A manager.
    Manager,
}

/// Parameters of `swarm init`.
#[derive(Clone, Debug, PartialEq)]
pub struct Init {
    /// Listen address and port.
    pub listen_addr: String,
    /// Advertised address or interface, with an optional port. Detected if empty.
    pub advertise_addr: String,
    /// Address of the VXLAN tunnel endpoint. Defaults to the advertised address.
    pub data_path_addr: String,
    /// The VXLAN UDP port.
    pub data_path_port: u16,
    /// Whether to create a single-manager swarm from this manager's state.
    pub force_new_cluster: bool,
    /// The swarm's settings.
    pub spec: ClusterSpec,
    /// The initial availability of this node.
    pub availability: Availability,
    /// Address pools for network subnets. Defaults to 10.0.0.0/8.
    pub default_address_pools: Vec<Cidr>,
    /// Prefix length of the subnets allocated from the pools.
    pub subnet_size: u8,
}

/// Parameters of `swarm restore`.
#[derive(Clone, Debug, PartialEq)]
pub struct Restore {
    /// Content of the backup file.
    pub backup: Bytes,
    /// The key of an encrypted backup: `SWMKEY-1-..`.
    pub unlock_key: Option<String>,
    /// Listen address and port.
    pub listen_addr: String,
    /// Advertised address or interface, with an optional port. Detected if empty.
    pub advertise_addr: String,
    /// Address of the VXLAN tunnel endpoint. Defaults to the advertised address.
    pub data_path_addr: String,
}

/// Parameters of `swarm join`.
#[derive(Clone, Debug, PartialEq)]
pub struct Join {
    /// Listen address and port.
    pub listen_addr: String,
    /// Advertised address or interface, with an optional port. Detected if empty.
    pub advertise_addr: String,
    /// Address of the VXLAN tunnel endpoint. Defaults to the advertised address.
    pub data_path_addr: String,
    /// Manager addresses, each with an optional port.
    pub remotes: Vec<String>,
    /// A well-formed join token: `SWMTKN-1-..`.
    pub token: String,
    /// The initial availability of this node.
    pub availability: Availability,
}

/// Details of the container runtime, for `docker info` and `docker version`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuntimeFacts {
    /// `docker` or the OCI runtime's name.
    pub name: String,
    /// The runtime's version.
    pub version: String,
    /// The storage driver of root file systems.
    pub storage_driver: String,
    /// The data directory of images and containers.
    pub root: String,
    /// `cgroupfs` or `systemd`.
    pub cgroup_driver: String,
    /// `1` or `2`.
    pub cgroup_version: String,
    /// The default log driver.
    pub log_driver: String,
    /// What confines containers, such as `name=apparmor`.
    pub security_options: Vec<String>,
    /// What the runtime cannot do on this host.
    pub warnings: Vec<String>,
}

/// Selects log lines.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogOptions {
    /// Include stdout.
    pub stdout: bool,
    /// Include stderr.
    pub stderr: bool,
    /// Keep streaming new lines.
    pub follow: bool,
    /// Omit lines before this time.
    pub since: Option<Timestamp>,
    /// Omit lines after this time.
    pub until: Option<Timestamp>,
    /// Maximum number of past lines; None for all.
    pub tail: Option<u64>,
}

/// A chunk of output, usually one line with its line feed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogLine {
    /// When it was written.
    pub at: Timestamp,
    /// The stream it was written to.
    pub output: Output,
    /// The bytes.
    pub bytes: Bytes,
}

/// The API of one node.
pub struct Api {
    router: axum::Router,
    shared: Arc<Shared>,
}

/// State shared by all handlers.
struct Shared {
    cluster: Arc<dyn Cluster>,
    audit: Option<AuditLog>,
    readers: access::ReaderLimits,
    events: events::Journal,
    execs: containers::Execs,
    remote_execs: remote_containers::Execs,
    json_cache: json_cache::JsonCache,
    /// Limits hijacked connections, which outlive their request.
    attached: Arc<Semaphore>,
    /// When a read last found no leader.
    no_leader_at: Mutex<Option<Instant>>,
    /// Tasks that outlive a response: hijacked streams and connections to the engine.
    tasks: TaskTracker,
}

impl Api {
    /// Creates the API on top of a backend.
    #[must_use]
    pub fn new(cluster: Arc<dyn Cluster>, audit: Option<AuditLog>) -> Arc<Self> {
        let shared = Arc::new(Shared {
            cluster,
            audit,
            readers: access::ReaderLimits::default(),
            events: events::Journal::default(),
            execs: containers::Execs::default(),
            remote_execs: remote_containers::Execs::default(),
            json_cache: json_cache::JsonCache::default(),
            attached: Arc::new(Semaphore::new(MAX_ATTACHED)),
            no_leader_at: Mutex::default(),
            tasks: TaskTracker::new(),
        });
        Arc::new(Self { router: router::routes(Arc::clone(&shared)), shared })
    }

    /// Handles one request. Streams and upgrades continue after it returns.
    async fn answer(&self, caller: &Caller, request: Request<Body>) -> Response<Body> {
        access::answer(&self.shared, caller, request, |request| router::answer(self, request)).await
    }

    /// Serves requests proxied by a manager until it disconnects. Only the endpoints in `router::answer_manager` are allowed.
    pub async fn serve_manager(self: Arc<Self>, connection: impl Connection) {
        server::listener::serve_http(connection, move |request| {
            let api = Arc::clone(&self);
            async move {
                let next = |request| router::answer_manager(&api, request);
                access::answer(&api.shared, &Caller::manager(), request, next).await
            }
        })
        .await;
    }

    /// Waits for the remaining hijacked streams.
    async fn finish(&self) {
        self.shared.tasks.close();
        self.shared.tasks.wait().await;
    }

    /// Records swarm and container events for `docker events`, and starts the containers with `--restart always`.
    /// Must run as long as the node does.
    pub async fn follow(&self) {
        tokio::join!(events::follow(&self.shared), containers::start_with_daemon(&self.shared));
    }
}

impl Shared {
    /// The container runtime.
    fn runtime(&self) -> Arc<dyn Runtime> {
        self.cluster.containers()
    }

    /// Acquires a permit for a hijacked connection.
    fn attach(&self) -> Result<OwnedSemaphorePermit, Error> {
        let permit = Arc::clone(&self.attached).try_acquire_owned();
        permit.map_err(|_| Error::unavailable(format!("too many attached streams: the limit is {MAX_ATTACHED}")))
    }

    /// Returns the store, or the reason why this node cannot serve swarm requests.
    fn store(&self) -> Result<Store, Error> {
        let (store, local) = (self.cluster.stores().borrow().clone(), self.cluster.local());
        if let Some(store) = store {
            // The node was removed while it was down, so its replica is outdated.
            if local.node_state == LocalNodeState::Error {
                return Err(local.rpc_error());
            }
            // A manager that is not a voter yet may have an incomplete replica.
            let is_new = local.node_state == LocalNodeState::Manager
                && local.node_id.is_some_and(|own| !self.cluster.has_vote(own));
            return if is_new { Err(Error::Worker) } else { Ok(store) };
        }
        Err(match local.node_state {
            LocalNodeState::Outside => Error::NotInSwarm,
            LocalNodeState::Locked => Error::Locked,
            LocalNodeState::Error => local.rpc_error(),
            LocalNodeState::Worker => Error::Worker,
            // The manager is still starting; the store follows shortly.
            LocalNodeState::Manager => Error::NoLeader { missing: Vec::new() },
        })
    }

    /// A view that includes all acknowledged writes or, without a quorum, the local replica.
    async fn view(&self) -> Result<View, Error> {
        let store = self.store()?;
        let no_leader_at = || self.no_leader_at.lock();
        // A command may read dozens of times, and each would wait for the leader.
        let is_backing_off = no_leader_at().is_some_and(|at| at.elapsed() < NO_LEADER_BACKOFF);
        if !is_backing_off {
            let read = store.fresh_view().await;
            *no_leader_at() = read.is_err().then(Instant::now);
            match read {
                Ok(view) => return Ok(view),
                Err(error) => tracing::debug!(%error, "read barrier failed; serving a stale view"),
            }
        }
        crate::http::stale::mark_stale();
        Ok(store.view())
    }

    /// Runs an atomic transaction and waits until a quorum has committed it.
    async fn update<R>(&self, run: impl Fn(&mut Tx) -> Result<R, Error>) -> Result<R, Error> {
        let rejection = Mutex::new(None);
        let keep = |error| {
            *rejection.lock() = Some(error);
            mesh_store::Error::Refused(String::new())
        };
        let done = self.store()?.update(|tx| run(tx).map_err(keep)).await;
        if done.is_ok() {
            *self.no_leader_at.lock() = None;
        }
        done.map_err(|error| {
            let refused = rejection.lock().take();
            match (error, refused) {
                (mesh_store::Error::Refused(_), Some(refused)) => refused,
                (error, _) => error.into(),
            }
        })
    }
}
