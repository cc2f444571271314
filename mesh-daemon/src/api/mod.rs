//! How users speak: the Docker Engine API, on a unix socket, so that the unmodified docker CLI and the
//! other clients of Docker Swarm drive a cluster.
//!
//! # For who assembles a node
//!
//! 1. Implement [`Cluster`]: what the API needs beside the store.
//! 2. `let api = Api::new(cluster)`, once for the node's whole life, in a swarm or not.
//! 3. `let socket = listen(path, "mesh")?`, then run [`serve`] and [`Api::follow`] until the node stops.
//!
//! Every manager answers by itself: it reads its own replica behind a barrier ([`Store::fresh_view`])
//! and writes through the log, which leads to the leader and back before the answer. So whoever writes
//! through a manager reads it there. Without a quorum reads are answered from what the manager knows,
//! marked by the header `Mesh-Stale`, and writes fail with the managers' names.
//!
//! `types` has Docker's JSON, `convert` is between it and the model; a file a noun has the endpoints. What
//! is not a swarm's business (containers, images, volumes) is passed on to the engine, if one runs.

mod auth;
mod backup;
mod body;
mod containers;
mod convert;
mod doctor;
mod engine;
mod error;
mod events;
mod filters;
mod find_object;
mod firewall;
mod images;
mod json_cache;
mod logs;
pub mod metrics;
mod networks;
mod nodes;
mod problems;
mod proxy;
mod query;
mod remote_containers;
mod router;
mod secrets_configs;
mod server;
mod services;
mod stdcopy;
mod swarm;
mod system;
mod tasks;
mod tls;
#[expect(missing_docs, reason = "the members are Docker's, and the Engine API's reference describes them")]
pub mod types;
mod usage;
mod version;
mod volumes;

use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::{Request, Response};
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use jiff::Timestamp;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, broadcast, watch};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use error::rpc_error;
pub use error::{Code, Error};
pub use server::{Listener, ServeError, check_unused, listen, listen_metrics, listen_remote, serve};
pub use stdcopy::Output;
pub use tls::{Remote, RemoteError};
pub use version::Version;

use crate::doctor::Finding;
use crate::model::cidr::Cidr;
use crate::model::cluster::ClusterSpec;
use crate::model::firewall::{RuleChange, Rules};
use crate::model::id::{NetworkId, NodeId, TaskId};
use crate::model::node::Availability;
use crate::model::standalone::ContainerRequest;
use crate::model::task::{Task, TaskStatus};
use crate::runtime::images::Credentials;
use crate::runtime::{Runtime, RuntimeEvent};
use crate::store::{Store, Tx, View};

/// Streams that are attached at once: by exec, by attach, and those that are passed on.
const MAX_ATTACHED: usize = 1024;
/// After a read that found no leader others do not look for one.
const NO_LEADER_BACKOFF: Duration = Duration::from_secs(1);

/// Something that takes time and may be refused.
pub type ApiFuture<'a, T> = BoxFuture<'a, Result<T, Error>>;

/// What HTTP can be spoken over.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Connection for T {}

/// What the API needs of a node beside the store.
pub trait Cluster: Send + Sync + 'static {
    /// The time.
    fn now(&self) -> Timestamp;

    /// 128 bits that nobody can guess: ids, keys and tokens are made of them.
    fn random(&self) -> u128;

    /// This node's place in a swarm.
    fn local(&self) -> LocalNode;

    /// The store, while this node is a manager and unlocked.
    fn stores(&self) -> watch::Receiver<Option<Store>>;

    /// What runs containers here.
    fn runtime(&self) -> RuntimeFacts;

    /// Makes this node the first of a new swarm, or with `force_new_cluster` the only one of the old. When
    /// this returns, the node is in [`Cluster::stores`] and [`Cluster::local`].
    fn init(&self, init: Init) -> ApiFuture<'_, NodeId>;

    /// Joins a swarm. When this returns, the node is a member.
    fn join(&self, join: Join) -> ApiFuture<'_, ()>;

    /// Leaves the swarm. The checks (the last manager, in a swarm at all) are made before.
    fn leave(&self) -> ApiFuture<'_, ()>;

    /// Begins the swarm of a backup again, with this node as its only manager. When this returns, the node is in
    /// [`Cluster::stores`] and [`Cluster::local`].
    fn restore(&self, restore: Restore) -> ApiFuture<'_, NodeId>;

    /// Whether a manager has a vote.
    fn has_vote(&self, node: NodeId) -> bool;

    /// Looks whether the swarm stays able to write when a manager loses its vote; refused if it does not.
    fn check_demotion(&self, node: NodeId) -> ApiFuture<'_, ()>;

    /// Unlocks the state of a manager that has restarted: `key` as `SWMKEY-1-..`.
    fn unlock(&self, key: String) -> ApiFuture<'_, ()>;

    /// The output of a task, from whichever node has it, as long as it follows or until it ends.
    fn logs(&self, task: TaskId, options: LogOptions) -> ApiFuture<'_, BoxStream<'static, LogLine>>;

    /// A connection to the Docker API of another node, which answers there as [`Api::serve_manager`] does. Only
    /// managers have one.
    fn reach(&self, node: NodeId) -> ApiFuture<'_, Box<dyn Connection>>;

    /// Asks managers for a standalone container of this node; how it is then.
    fn standalone(&self, container_request: ContainerRequest) -> ApiFuture<'_, TaskStatus>;

    /// What a registry says of an image to who asks; None if that is not known in a moment. The CLI waits for it
    /// before each create, so this must answer fast.
    fn image(&self, reference: String, who: Credentials) -> ApiFuture<'_, Option<types::Distribution>>;

    /// Has the tasks of this node move elsewhere, since its machine is about to go down, and waits so long for that. Which
    /// are still here. None: it does not go down after all, and takes tasks again.
    fn drain(&self, timeout: Option<Duration>) -> ApiFuture<'_, Vec<String>>;

    /// The firewall rules of this node, and those of the swarm as it has heard them.
    fn firewall(&self) -> [Rules; 2];

    /// Changes the former. When this returns, packets go by them.
    fn change_firewall(&self, change: RuleChange) -> ApiFuture<'_, ()>;

    /// What is as it should be and what is not: of all nodes on a manager, elsewhere of this one.
    fn doctor(&self) -> ApiFuture<'_, Vec<Finding>>;

    /// What is wrong with this node now, a line each.
    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }

    /// A task of this node, as managers have told of it.
    fn local_task(&self, task: TaskId) -> Option<Task>;

    /// What people call a network of such a task.
    fn network_name(&self, network: NetworkId) -> Option<String>;

    /// Runs the containers of this node.
    fn containers(&self) -> Arc<dyn Runtime>;

    /// What becomes of them from now on.
    fn runtime_events(&self) -> broadcast::Receiver<RuntimeEvent>;

    /// How much services are used, of every node that answers in time.
    fn usage(&self) -> ApiFuture<'_, Vec<types::NodeUsage>>;

    /// What the packet path of this node counted; nothing where there is none.
    fn counts(&self) -> ApiFuture<'_, metrics::Counts>;

    /// The socket of the Docker Engine that runs this node's tasks, if one does: containers, images and
    /// volumes are asked for there.
    fn engine(&self) -> Option<PathBuf>;
}

/// A node's place in a swarm.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalNode {
    /// What it is.
    pub node_state: LocalNodeState,
    /// Why it takes no part, if it does not.
    pub error: String,
    /// Whether that may pass by itself.
    pub passes: bool,
    /// Whether its swarm goes on without it.
    pub is_removed: bool,
    /// Its id, once it has one.
    pub node_id: Option<NodeId>,
    /// When its certificate ends.
    pub certificate_end: Option<Timestamp>,
    /// Where others find it, without a port.
    pub addr: String,
    /// The managers it knows: id, address and port.
    pub managers: Vec<(NodeId, String)>,
}

impl LocalNode {
    /// What who asks for the swarm is told where [`LocalNode::error`] says something.
    pub(crate) fn rpc_error(self) -> Error {
        match self.passes {
            _ if self.is_removed => Error::unavailable(self.error),
            true => Error::Waiting(self.error),
            false => Error::Broken(self.error),
        }
    }
}

/// What a node is in a swarm.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LocalNodeState {
    /// In none.
    #[default]
    Outside,
    /// A manager whose state is locked.
    Locked,
    /// In one by files that do not let it take its part: [`LocalNode::error`] says why. Others may run its containers.
    Error,
    /// A worker.
    Worker,
    /// A manager.
    Manager,
}

/// How a swarm is to be made.
#[derive(Clone, Debug, PartialEq)]
pub struct Init {
    /// Where to listen: address and port.
    pub listen_addr: String,
    /// Where others find this node: address or interface, with or without a port. Empty: to be found out.
    pub advertise_addr: String,
    /// Where tunnels end. Empty: the advertised address.
    pub data_path_addr: String,
    /// The UDP port of tunnels.
    pub data_path_port: u16,
    /// Whether the state of this manager, alone, becomes the swarm's.
    pub force_new_cluster: bool,
    /// The swarm's settings.
    pub spec: ClusterSpec,
    /// Whether this node takes tasks.
    pub availability: Availability,
    /// Whence networks get their subnets; empty: 10.0.0.0/8.
    pub default_address_pools: Vec<Cidr>,
    /// How long the prefix of such a subnet is.
    pub subnet_size: u8,
}

/// How a swarm is to be begun again.
#[derive(Clone, Debug, PartialEq)]
pub struct Restore {
    /// The file.
    pub backup: Bytes,
    /// What opens it, if it is sealed: `SWMKEY-1-..`.
    pub unlock_key: Option<String>,
    /// Where to listen: address and port.
    pub listen_addr: String,
    /// Where others find this node: address or interface, with or without a port. Empty: to be found out.
    pub advertise_addr: String,
    /// Where tunnels end. Empty: the advertised address.
    pub data_path_addr: String,
}

/// How a swarm is to be joined.
#[derive(Clone, Debug, PartialEq)]
pub struct Join {
    /// Where to listen: address and port.
    pub listen_addr: String,
    /// Where others find this node: address or interface, with or without a port. Empty: to be found out.
    pub advertise_addr: String,
    /// Where tunnels end. Empty: the advertised address.
    pub data_path_addr: String,
    /// Managers, each with or without a port.
    pub remotes: Vec<String>,
    /// What lets this machine join: `SWMTKN-1-..`, of good form.
    pub token: String,
    /// Whether this node takes tasks.
    pub availability: Availability,
}

/// What runs containers on this node, for `docker info` and `docker version`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuntimeFacts {
    /// `docker` or the OCI runtime's name.
    pub name: String,
    /// Its version.
    pub version: String,
    /// How root file systems are made.
    pub storage_driver: String,
    /// Where images and containers lie.
    pub root: String,
    /// `cgroupfs` or `systemd`.
    pub cgroup_driver: String,
    /// `1` or `2`.
    pub cgroup_version: String,
    /// Where output goes unless a service says otherwise.
    pub log_driver: String,
}

/// Which of a task's output is wanted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogOptions {
    /// Standard output.
    pub stdout: bool,
    /// Standard error.
    pub stderr: bool,
    /// Go on with what comes.
    pub follow: bool,
    /// Not before this.
    pub since: Option<Timestamp>,
    /// Not after this.
    pub until: Option<Timestamp>,
    /// At most so many lines of the past; None: all.
    pub tail: Option<u64>,
}

/// A piece of output, usually a line with its end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogLine {
    /// When it was written.
    pub at: Timestamp,
    /// To which output.
    pub output: Output,
    /// The bytes.
    pub bytes: Bytes,
}

/// The API of one node.
pub struct Api {
    router: axum::Router,
    shared: Arc<Shared>,
}

/// What handlers see of the API.
struct Shared {
    cluster: Arc<dyn Cluster>,
    events: events::Journal,
    execs: containers::Execs,
    far_execs: remote_containers::Execs,
    shown: json_cache::JsonCache,
    /// Places for connections that became streams: they outlive their request, and count here.
    attached: Arc<Semaphore>,
    /// When a read found no leader.
    missed: Mutex<Option<Instant>>,
    /// What goes on after an answer: attached streams, connections to the engine.
    tasks: TaskTracker,
}

impl Api {
    /// The API of a node.
    #[must_use]
    pub fn new(cluster: Arc<dyn Cluster>) -> Arc<Self> {
        let shared = Arc::new(Shared {
            cluster,
            events: events::Journal::default(),
            execs: containers::Execs::default(),
            far_execs: remote_containers::Execs::default(),
            shown: json_cache::JsonCache::default(),
            attached: Arc::new(Semaphore::new(MAX_ATTACHED)),
            missed: Mutex::default(),
            tasks: TaskTracker::new(),
        });
        Arc::new(Self { router: router::routes(Arc::clone(&shared)), shared })
    }

    /// Answers one request. Streams and upgrades go on after it returns.
    pub async fn answer(&self, request: Request<Body>) -> Response<Body> {
        router::answer(self, request).await
    }

    /// Serves a manager that was asked of a container of this node, until it hangs up: containers and nothing else.
    pub async fn serve_manager(self: Arc<Self>, connection: impl Connection) {
        server::serve_http(connection, move |request| {
            let api = Arc::clone(&self);
            async move { router::answer_manager(&api, request).await }
        })
        .await;
    }

    /// Waits for streams that were attached and still go on.
    async fn finish(&self) {
        self.shared.tasks.close();
        self.shared.tasks.wait().await;
    }

    /// Writes down what happens in the swarm and to containers of this node, for `docker events`; to be run as long as the node does.
    pub async fn follow(&self) {
        events::follow(&self.shared).await;
    }
}

impl Shared {
    /// What runs containers here.
    fn runtime(&self) -> Arc<dyn Runtime> {
        self.cluster.containers()
    }

    /// A place for a connection that becomes a stream.
    fn attach(&self) -> Result<OwnedSemaphorePermit, Error> {
        let place = Arc::clone(&self.attached).try_acquire_owned();
        place.map_err(|_| Error::unavailable(format!("{MAX_ATTACHED} streams are attached already")))
    }

    /// The store, or why this node cannot be asked about the swarm.
    fn store(&self) -> Result<Store, Error> {
        let (store, local) = (self.cluster.stores().borrow().clone(), self.cluster.local());
        if let Some(store) = store {
            // It was removed while it was away: what it knows is of then.
            if local.node_state == LocalNodeState::Error {
                return Err(local.rpc_error());
            }
            // Until it has its vote it need not know of everything that there is.
            let is_new = local.node_state == LocalNodeState::Manager
                && local.node_id.is_some_and(|own| !self.cluster.has_vote(own));
            return if is_new { Err(Error::Worker) } else { Ok(store) };
        }
        Err(match local.node_state {
            LocalNodeState::Outside => Error::NotInSwarm,
            LocalNodeState::Locked => Error::Locked,
            LocalNodeState::Error => local.rpc_error(),
            LocalNodeState::Worker => Error::Worker,
            // It becomes one: the store is there in a moment.
            LocalNodeState::Manager => Error::NoLeader { missing: Vec::new() },
        })
    }

    /// The cluster's objects: those acknowledged to anyone so far, or if managers are missing, those
    /// known here.
    async fn view(&self) -> Result<View, Error> {
        let store = self.store()?;
        let missed = || self.missed.lock().unwrap_or_else(PoisonError::into_inner);
        // A command may read dozens of times, and each would wait for the leader.
        let is_missed = missed().is_some_and(|at| at.elapsed() < NO_LEADER_BACKOFF);
        if !is_missed {
            let read = store.fresh_view().await;
            *missed() = read.is_err().then(Instant::now);
            match read {
                Ok(view) => return Ok(view),
                Err(error) => tracing::debug!(%error, "a stale answer"),
            }
        }
        router::mark_stale();
        Ok(store.view())
    }

    /// Runs a transaction: all of it happens and is acknowledged by most managers, or nothing.
    async fn update<R>(&self, run: impl Fn(&mut Tx) -> Result<R, Error>) -> Result<R, Error> {
        let rpc_error = Mutex::new(None);
        let keep = |error| {
            *rpc_error.lock().unwrap_or_else(PoisonError::into_inner) = Some(error);
            crate::store::Error::Refused(String::new())
        };
        let done = self.store()?.update(|tx| run(tx).map_err(keep)).await;
        if done.is_ok() {
            *self.missed.lock().unwrap_or_else(PoisonError::into_inner) = None;
        }
        done.map_err(|error| {
            let refused = rpc_error.lock().unwrap_or_else(PoisonError::into_inner).take();
            match (error, refused) {
                (crate::store::Error::Refused(_), Some(refused)) => refused,
                (error, _) => error.into(),
            }
        })
    }
}
