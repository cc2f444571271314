//! The Docker Engine API on a Unix socket, so that the unmodified docker CLI and other Swarm clients can manage a cluster.
//!
//! # Usage
//!
//! 1. Implement the traits of [`Cluster`], which provide all that the API needs besides the store.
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

mod audit;
mod backend;
mod convert;
#[cfg(test)]
mod fuzz;
mod http;
mod import;
mod local;
mod logs;
mod server;
mod status;
mod swarm;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, Response};
use mesh_base::report::chain;
use mesh_requests::{EngineCall, Nodes, v0_4};
use mesh_runtime::Runtime;
use mesh_store::{Store, Tx, View};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use crate::local::{containers, remote_containers};
use crate::server::access::{self, Caller};
use crate::server::router;
use crate::status::events;
use crate::swarm::json_cache;

pub use crate::audit::AuditLog;
pub use crate::backend::*;
pub use crate::http::error::{Error, runtime_error};
pub use crate::http::version::{Version, VersionError};
pub use crate::import::firewall::shut_ports;
pub use crate::import::host::ask_host;
pub use crate::server::access::Access;
pub use crate::server::listener::{
    Listener, ServeError, check_unused, listen, listen_health, listen_metrics, listen_remote, serve,
};
pub use crate::server::tls::{Remote, RemoteError};
pub use mesh_api_types as types;
pub use mesh_requests::Connection;
pub use mesh_requests::logs::{LogLine, LogOptions, Output};

pub use self::status::metrics;

/// Maximum number of hijacked connections: exec, attach and proxied ones.
const MAX_ATTACHED: usize = 1024;
/// After a read found no leader, further reads skip the read barrier for this long.
const NO_LEADER_BACKOFF: Duration = Duration::from_secs(1);

/// The API of one node.
pub struct Api {
    router: axum::Router,
    shared: Arc<ApiContext>,
}

/// State shared by all handlers.
struct ApiContext {
    node: Arc<dyn LocalState>,
    membership: Arc<dyn Membership>,
    containers: Arc<dyn Containers>,
    agent: Arc<dyn LocalTasks>,
    peers: Arc<dyn Peers>,
    firewall: Arc<dyn Firewall>,
    ingress: Arc<dyn Ingress>,
    pushed_images: Arc<dyn PushedImages>,
    diagnostics: Arc<dyn Diagnostics>,
    audit: Option<AuditLog>,
    readers: access::ReaderLimits,
    events: events::Journal,
    execs: containers::Execs,
    change_locks: containers::ChangeLocks,
    remote_execs: remote_containers::Execs,
    json_cache: json_cache::JsonCache,
    list_cache: containers::ListCache,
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
        let shared = Arc::new(ApiContext {
            node: Arc::clone(&cluster) as _,
            membership: Arc::clone(&cluster) as _,
            containers: Arc::clone(&cluster) as _,
            agent: Arc::clone(&cluster) as _,
            peers: Arc::clone(&cluster) as _,
            firewall: Arc::clone(&cluster) as _,
            ingress: Arc::clone(&cluster) as _,
            pushed_images: Arc::clone(&cluster) as _,
            diagnostics: Arc::clone(&cluster) as _,
            audit,
            readers: access::ReaderLimits::default(),
            events: events::Journal::default(),
            execs: containers::Execs::default(),
            change_locks: containers::ChangeLocks::default(),
            remote_execs: remote_containers::Execs::default(),
            json_cache: json_cache::JsonCache::default(),
            list_cache: containers::ListCache::default(),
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
                if let Some(question) = v0_4::question(request.uri()) {
                    return v0_4::respond(question, &*api.shared.nodes().answers).await.map(Body::new);
                }
                let next = |request| router::answer_manager(&api, request);
                access::answer(&api.shared, &Caller::manager(), request, next).await
            }
        })
        .await;
    }

    /// This node's volumes, as `meshctl volume ls` shows them.
    pub async fn volumes(&self) -> Result<Vec<types::Volume>, Error> {
        swarm::node_volumes::own_volumes(&self.shared).await
    }

    /// The loads of this node and its tasks, as `meshctl top` shows them.
    pub async fn loads(&self) -> Result<BTreeMap<String, types::Load>, Error> {
        status::usage::own_loads(&self.shared).await
    }

    /// Takes a step of an import on this host.
    pub async fn import_step(&self, step: types::HostStep) -> Result<types::HostAnswer, Error> {
        import::host::run_step(Arc::clone(&self.shared), step).await
    }

    /// Calls this host's Docker Engine for an import.
    pub async fn call_engine(&self, call: EngineCall) -> Result<serde_json::Value, Error> {
        import::host::call_engine(&self.shared, call).await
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

impl ApiContext {
    /// The way to ask the nodes.
    fn nodes(&self) -> Nodes {
        self.peers.nodes()
    }

    /// The container runtime.
    fn runtime(&self) -> Arc<Runtime> {
        self.containers.containers()
    }

    /// Acquires a permit for a hijacked connection.
    fn attach(&self) -> Result<OwnedSemaphorePermit, Error> {
        let permit = Arc::clone(&self.attached).try_acquire_owned();
        permit.map_err(|_| Error::unavailable(format!("too many attached streams: the limit is {MAX_ATTACHED}")))
    }

    /// Returns the store, or the reason why this node cannot serve swarm requests.
    fn store(&self) -> Result<Store, Error> {
        let (store, local) = (self.node.stores().borrow().clone(), self.node.local());
        if let Some(store) = store {
            self.events.watch(&store);
            // The node was removed while it was down, so its replica is outdated.
            if local.node_state == LocalNodeState::Error {
                return Err(local.rpc_error());
            }
            // A manager that is not a voter yet may have an incomplete replica.
            let is_new = local.node_state == LocalNodeState::Manager
                && local.node_id.is_some_and(|own| !self.node.has_vote(own));
            return if is_new { Err(Error::Worker) } else { Ok(store) };
        }
        Err(match local.node_state {
            LocalNodeState::Outside => Error::NotInSwarm,
            LocalNodeState::Locked => Error::Locked,
            LocalNodeState::Error => local.rpc_error(),
            LocalNodeState::Worker => Error::Worker,
            // The manager is still starting; the store follows shortly.
            LocalNodeState::Manager => Error::no_leader(),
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
                Err(error) => tracing::debug!(error = chain(&error), "read barrier failed; serving a stale view"),
            }
        }
        crate::http::stale::mark_stale();
        Ok(store.view())
    }

    /// Runs an atomic transaction and waits until a quorum has committed it.
    async fn update<R>(&self, run: impl Fn(&mut Tx) -> Result<R, Error>) -> Result<R, Error> {
        let done = mesh_control::commit(&self.store()?, None, run).await;
        if done.is_ok() {
            *self.no_leader_at.lock() = None;
        }
        done
    }

    /// Runs a transaction that consists of one rule, as [`Self::update`] does.
    async fn apply<R>(&self, rule: impl Fn(&mut Tx) -> Result<R, mesh_control::Error>) -> Result<R, Error> {
        self.update(|tx| Ok(rule(tx)?)).await
    }
}
