//! A swarm in memory behind the Docker API: the real router and store, and in the place of nodes a
//! [`FakeCluster`] with an orchestrator that makes every task run at once.

mod nodes;
mod orchestrate;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result};
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _};
use jiff::Timestamp;
use mesh_daemon::api::LocalState as _;
use mesh_daemon::api::{
    self, Api, ApiFuture, Cluster, Connection, Init, Join, LocalNode, LocalNodeState, LogLine, LogOptions, Output,
    RuntimeFacts, types,
};
use mesh_daemon::images::Credentials;
use mesh_daemon::manager::leader::{Term, deployments};
use mesh_daemon::model::clock::Clock;
use mesh_daemon::model::cluster::Cluster as ClusterObject;
use mesh_daemon::model::firewall;
use mesh_daemon::model::format::FORMAT;
use mesh_daemon::model::id::{ClusterId, NetworkId, NodeId, TaskId};
use mesh_daemon::model::network::{Network, NetworkSpec};
use mesh_daemon::model::node::{
    Engine, ManagerStatus, Node, NodeDescription, NodeState, Plugin, Reachability, Role, TlsDescription,
};
use mesh_daemon::model::resources::{Platform, Resources};
use mesh_daemon::model::standalone::ContainerRequest;
use mesh_daemon::model::task::{Task, TaskStatus};
use mesh_daemon::requests::Nodes;
use mesh_daemon::runtime::fake::{FakeRuntime, Script};
use mesh_daemon::runtime::{Runtime, RuntimeEvent};
use mesh_daemon::store::{Local as Alone, Replica, Store};
use rand::Rng as _;
use tokio::sync::{broadcast, watch};
use tokio_util::sync::CancellationToken;

pub use orchestrate::settle;

/// A swarm of fake nodes.
pub struct FakeCluster {
    stores: watch::Sender<Option<Store>>,
    local: Mutex<LocalNode>,
    /// The images in fake registries: reference, digest.
    pub images: Mutex<Vec<(String, String)>>,
    /// What each task has written.
    pub output: Mutex<Vec<LogLine>>,
    /// Held by each stream of output that is followed.
    pub followed: Arc<()>,
    /// A task whose node does not answer.
    pub lost: Mutex<Option<TaskId>>,
    /// Its runtime. It has only the containers that a test creates, because tasks do not really run.
    pub runtime: Arc<Runtime>,
    /// The socket of a fake Docker Engine.
    pub engine: Mutex<Option<PathBuf>>,
    /// The sockets of fake peer nodes.
    pub peers: Mutex<BTreeMap<NodeId, PathBuf>>,
    /// Fake data path counters.
    pub counts: Mutex<api::metrics::Counts>,
    /// The flows of the nodes that answer.
    pub flows: Arc<Mutex<BTreeMap<NodeId, Vec<api::types::Flow>>>>,
}

impl Default for FakeCluster {
    fn default() -> Self {
        let fake = FakeRuntime::new(Timestamp::now(), Box::new(|_| Script::default()));
        Self {
            stores: watch::Sender::new(None),
            local: Mutex::default(),
            images: Mutex::default(),
            output: Mutex::default(),
            followed: Arc::default(),
            lost: Mutex::default(),
            runtime: Arc::new(Runtime::new(Arc::new(fake))),
            engine: Mutex::default(),
            peers: Mutex::default(),
            counts: Mutex::default(),
            flows: Arc::default(),
        }
    }
}

/// A random value whose short id contains a digit, by which output normalisation distinguishes ids from words.
fn random() -> u128 {
    loop {
        let mut bytes = [0; 16];
        rand::rng().fill_bytes(&mut bytes);
        let number = u128::from_be_bytes(bytes);
        if TaskId::from_u128(number).to_string().bytes().take(12).any(|byte| byte.is_ascii_digit()) {
            return number;
        }
    }
}

impl FakeCluster {
    /// The store; there is one after `init`.
    #[must_use]
    pub fn store(&self) -> Option<Store> {
        self.stores.borrow().clone()
    }

    /// Makes this node a member without a store.
    pub fn stand(&self, standing: LocalNodeState) {
        let mut local = self.local.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        local.node_state = standing;
        local.node_id.get_or_insert_with(|| NodeId::from_u128(random()));
    }

    /// Adds a node that is ready.
    ///
    /// # Errors
    /// There is no swarm.
    pub async fn add_node(&self, name: &str, addr: &str, role: Role) -> Result<NodeId> {
        let store = self.store().context("no swarm")?;
        let id = NodeId::from_u128(random());
        let mut node = Node::new(id, role);
        node.description = Some(description(name));
        node.salt = NonZeroU32::new(1);
        node.status.state = NodeState::Ready;
        addr.clone_into(&mut node.status.addr);
        let leader = store.view().nodes().is_empty();
        if role == Role::Manager {
            let addr = format!("{addr}:2377").parse().context("address")?;
            node.manager = Some(ManagerStatus {
                raft_id: 1,
                addr,
                leader,
                reachability: Reachability::Reachable,
                message: String::new(),
            });
        }
        store.update(|tx| tx.create(node.clone())).await?;
        Ok(id)
    }
}

fn description(hostname: &str) -> NodeDescription {
    NodeDescription {
        hostname: hostname.to_owned(),
        platform: Platform { architecture: "x86_64".to_owned(), os: "linux".to_owned() },
        resources: Resources { nano_cpus: 2_000_000_000, memory_bytes: 25_276_510_208, generic: Vec::new() },
        // As the recordings' nodes said.
        engine: Engine { version: ENGINE.to_owned(), plugins: plugins(), ..Engine::default() },
        tls: TlsDescription {
            trust_root: ROOT.to_owned(),
            cert_issuer_subject: KEY.to_owned(),
            cert_issuer_public_key: KEY.to_owned(),
        },
        format: FORMAT,
        ..NodeDescription::default()
    }
}

/// The trust root that nodes report.
pub const ROOT: &str = "a root of the test";

/// `KEY` in base64, which clients must be able to read.
pub const KEY: &str = "S0VZ";

/// The engine that the recordings were made with.
const ENGINE: &str = "20.10.24+dfsg1";

fn plugins() -> Vec<Plugin> {
    let log = "awslogs fluentd gcplogs gelf journald json-file local logentries splunk syslog";
    let network = "bridge host ipvlan macvlan null overlay";
    let of = |kind: &'static str, names: &'static str| {
        names.split(' ').map(move |name| Plugin { kind: kind.to_owned(), name: name.to_owned() })
    };
    of("Log", log).chain(of("Network", network)).chain(of("Volume", "local")).collect()
}

impl api::LocalState for FakeCluster {
    fn now(&self) -> Timestamp {
        Timestamp::now()
    }

    fn random(&self) -> u128 {
        random()
    }

    fn local(&self) -> LocalNode {
        self.local.lock().unwrap_or_else(std::sync::PoisonError::into_inner).clone()
    }

    fn stores(&self) -> watch::Receiver<Option<Store>> {
        self.stores.subscribe()
    }

    fn has_vote(&self, node: NodeId) -> bool {
        let view = self.stores.borrow().as_ref().map(Store::view);
        view.is_some_and(|view| view.nodes().get(node).is_some_and(|node| node.spec.role == Role::Manager))
    }
}

impl api::Membership for FakeCluster {
    fn check_demotion(&self, _: NodeId) -> ApiFuture<'_, ()> {
        async { Ok(()) }.boxed()
    }

    fn init(&self, init: Init) -> ApiFuture<'_, NodeId> {
        async move {
            let replica = Replica::default();
            let store = Store::new(replica.clone(), Arc::new(Alone::new(replica)), Clock::new(Timestamp::now));
            let mut cluster = ClusterObject::new(ClusterId::from_u128(random()));
            (cluster.spec, cluster.unlock_key) = (init.spec, init.unlock_key);
            cluster.data_path_port = init.data_path_port;
            cluster.subnet_size = init.subnet_size;
            if !init.default_address_pools.is_empty() {
                cluster.default_address_pools = init.default_address_pools;
            }
            let root = format!("SWMTKN-1-{}{}", NodeId::from_u128(random()), NodeId::from_u128(random()));
            cluster.root_ca.join_tokens.worker = format!("{root}-{}", NodeId::from_u128(random()));
            cluster.root_ca.join_tokens.manager = format!("{root}-{}", NodeId::from_u128(random()));
            let mut ingress = NetworkSpec { ingress: true, ..NetworkSpec::default() };
            "ingress".clone_into(&mut ingress.annotations.name);
            let ingress = Network::new(NetworkId::from_u128(random()), ingress);
            store
                .update(|tx| {
                    tx.create(cluster.clone())?;
                    tx.create(ingress.clone())
                })
                .await?;
            self.stores.send_replace(Some(store));
            let addr = init.advertise_addr.split(':').next().unwrap_or_default().to_owned();
            let node = self.add_node("node1", &addr, Role::Manager).await;
            let node = node.map_err(|error| api::Error::internal(format!("{error:#}")))?;
            *self.local.lock().unwrap_or_else(std::sync::PoisonError::into_inner) = LocalNode {
                node_state: LocalNodeState::Manager,
                node_id: Some(node),
                addr: addr.clone(),
                managers: vec![(node, format!("{addr}:2377"))],
                ..LocalNode::default()
            };
            Ok(node)
        }
        .boxed()
    }

    fn join(&self, join: Join) -> ApiFuture<'_, ()> {
        async move {
            // The one secret that the recordings say is wrong.
            if join.token.ends_with("-0000000000000000000000000") {
                return Err(api::Error::invalid("A valid join token is necessary to join this cluster"));
            }
            self.stand(LocalNodeState::Worker);
            Ok(())
        }
        .boxed()
    }

    fn leave(&self) -> ApiFuture<'_, ()> {
        async move {
            self.stores.send_replace(None);
            *self.local.lock().unwrap_or_else(std::sync::PoisonError::into_inner) = LocalNode::default();
            Ok(())
        }
        .boxed()
    }

    fn restore(&self, _restore: api::Restore) -> ApiFuture<'_, NodeId> {
        async { Err(api::Error::internal("not supported by the fake cluster")) }.boxed()
    }

    fn unlock(&self, _key: String) -> ApiFuture<'_, ()> {
        async move {
            self.stand(LocalNodeState::Worker);
            Ok(())
        }
        .boxed()
    }

    fn drain(&self, _: Option<mesh_daemon::api::DrainRequest>) -> ApiFuture<'_, Vec<String>> {
        async { Ok(Vec::new()) }.boxed()
    }
}

impl api::Containers for FakeCluster {
    fn runtime(&self) -> RuntimeFacts {
        RuntimeFacts { name: "fake".to_owned(), version: "1".to_owned(), ..RuntimeFacts::default() }
    }

    fn image(&self, reference: String, _who: Credentials) -> ApiFuture<'_, types::Distribution> {
        async move {
            let images = self.images.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
            let digest = images.iter().find(|(name, _)| *name == reference).map(|(_, digest)| digest.clone());
            let digest = digest.ok_or_else(|| api::Error::not_found("image", reference))?;
            Ok(types::Distribution {
                descriptor: types::ImageDescriptor {
                    media_type: "application/vnd.docker.distribution.manifest.v2+json".to_owned(),
                    digest,
                    size: 527,
                    ..types::ImageDescriptor::default()
                },
                platforms: vec![types::ImagePlatform {
                    architecture: "amd64".to_owned(),
                    os: "linux".to_owned(),
                    ..types::ImagePlatform::default()
                }],
                ..types::Distribution::default()
            })
        }
        .boxed()
    }

    fn containers(&self) -> Arc<Runtime> {
        Arc::clone(&self.runtime)
    }

    fn runtime_events(&self) -> broadcast::Receiver<RuntimeEvent> {
        self.runtime.subscribe()
    }

    fn docker_socket(&self) -> PathBuf {
        PathBuf::new()
    }

    fn engine(&self) -> Option<PathBuf> {
        self.engine.lock().unwrap_or_else(std::sync::PoisonError::into_inner).clone()
    }
}

impl api::LocalTasks for FakeCluster {
    fn local_task(&self, task: TaskId) -> Option<Task> {
        let view = self.stores().borrow().as_ref().map(Store::view)?;
        view.tasks().get(task).map(|task| Task::clone(task))
    }

    fn network_name(&self, network: NetworkId) -> Option<String> {
        let view = self.stores().borrow().as_ref().map(Store::view)?;
        view.networks().get(network).map(|network| network.spec.annotations.name.clone())
    }

    fn protections<'a>(&'a self, _: &'a [String]) -> ApiFuture<'a, mesh_daemon::model::volume::Protections> {
        async { Err(api::Error::internal("not supported by the fake cluster")) }.boxed()
    }

    fn standalone(&self, _wish: ContainerRequest) -> ApiFuture<'_, TaskStatus> {
        async { Err(api::Error::internal("not supported by the fake cluster")) }.boxed()
    }
}

impl api::Peers for FakeCluster {
    fn logs(&self, _: NodeId, task: TaskId, options: LogOptions) -> ApiFuture<'_, BoxStream<'static, LogLine>> {
        async move {
            if *self.lost.lock().unwrap_or_else(std::sync::PoisonError::into_inner) == Some(task) {
                return Err(api::Error::unavailable("its node does not answer"));
            }
            let all = self.output.lock().unwrap_or_else(std::sync::PoisonError::into_inner).clone();
            let wanted = |line: &LogLine| match line.output {
                Output::Stdout => options.stdout,
                Output::Stderr | Output::Notice => options.stderr,
            };
            let mut lines: Vec<_> =
                all.into_iter().filter(wanted).filter(|line| Some(line.at) >= options.since).collect();
            let skip = options.tail.map_or(0, |tail| lines.len().saturating_sub(usize::try_from(tail).unwrap_or(0)));
            lines.drain(..skip);
            let past = stream::iter(lines);
            let held = Arc::clone(&self.followed);
            let future = stream::pending().inspect(move |_| drop(Arc::clone(&held)));
            Ok(if options.follow { past.chain(future).boxed() } else { past.boxed() })
        }
        .boxed()
    }

    fn reach(&self, node: NodeId) -> ApiFuture<'_, Box<dyn Connection>> {
        async move {
            let peers = self.peers.lock().unwrap_or_else(std::sync::PoisonError::into_inner).clone();
            let socket = peers.get(&node).ok_or_else(|| api::Error::unavailable(format!("{node} is far away")))?;
            let stream = tokio::net::UnixStream::connect(socket).await;
            let stream = stream.map_err(|error| api::Error::unavailable(error.to_string()))?;
            Ok(Box::new(stream) as Box<dyn Connection>)
        }
        .boxed()
    }

    fn nodes(&self) -> Nodes {
        nodes::fake(self.local().node_id, Arc::clone(&self.flows), Arc::clone(&self.runtime))
    }
}

impl api::Firewall for FakeCluster {
    fn firewall(&self, _: firewall::Direction) -> [firewall::Rules; 2] {
        Default::default()
    }

    fn change_firewall(&self, _: firewall::RuleChange) -> ApiFuture<'_, ()> {
        async { Err(api::Error::unavailable("this node has no packet path")) }.boxed()
    }
}

impl api::Ingress for FakeCluster {
    fn addresses(&self) -> Vec<types::FloatingAddress> {
        Vec::new()
    }

    fn unfit_for_clients(&self) -> Option<&'static str> {
        None
    }
}

/// It keeps no images.
impl api::PushedImages for FakeCluster {
    fn blobs(&self) -> Arc<mesh_daemon::images::BlobStore> {
        mesh_daemon::images::BlobStore::new("/dev/null/pushed".into())
    }

    fn replicate(&self, _: Vec<String>) -> api::ApiFuture<'_, ()> {
        Box::pin(std::future::ready(Ok(())))
    }
}

impl api::Diagnostics for FakeCluster {
    fn counts(&self) -> ApiFuture<'_, api::metrics::Counts> {
        let counts = self.counts.lock().unwrap_or_else(std::sync::PoisonError::into_inner).clone();
        async { Ok(counts) }.boxed()
    }

    fn doctor(&self) -> ApiFuture<'_, Vec<mesh_daemon::doctor::Finding>> {
        async { Ok(Vec::new()) }.boxed()
    }
}

/// Runs the leader's real driver of deployments on each store that the fake cluster gets.
async fn drive_deployments(cluster: Arc<FakeCluster>) {
    let mut stores = cluster.stores.subscribe();
    loop {
        let store = stores.borrow_and_update().clone();
        let driven = async {
            if let Some(store) = store {
                // The node gets its id just after its store.
                while cluster.local().node_id.is_none() {
                    tokio::time::sleep(std::time::Duration::from_millis(1)).await;
                }
                let (clock, nodes) = (Clock::new(Timestamp::now), api::Peers::nodes(&*cluster));
                let _ended =
                    deployments::lead(&Term { number: 1, store, clock, nodes, is_current: Box::new(|| true) }).await;
            }
            std::future::pending().await
        };
        tokio::select! {
            () = driven => {}
            changed = stores.changed() => if changed.is_err() { return },
        }
    }
}

/// A node in memory that serves the Docker API on a socket, in a thread of its own.
pub struct Served {
    /// The API's backend.
    pub cluster: Arc<FakeCluster>,
    /// The API socket.
    pub socket: PathBuf,
    api: Arc<Api>,
    runtime: Option<tokio::runtime::Runtime>,
    stop: CancellationToken,
}

impl Served {
    /// Serves at `folder/docker.sock`, outside a swarm.
    ///
    /// # Errors
    /// The socket cannot be made.
    pub fn new(folder: &Path) -> Result<Self> {
        Self::with_audit_log(folder, None)
    }

    /// Returns once all services have their addresses and their running tasks.
    ///
    /// # Errors
    /// There is no swarm.
    pub fn settle(&self) -> Result<()> {
        let (runtime, store) = self.runtime.as_ref().zip(self.cluster.store()).context("no swarm")?;
        Ok(runtime.block_on(settle(&store))?)
    }

    /// As [`Served::new`], and records requests.
    ///
    /// # Errors
    /// The socket cannot be made.
    pub fn with_audit_log(folder: &Path, audit: Option<api::AuditLog>) -> Result<Self> {
        let cluster = Arc::new(FakeCluster::default());
        let socket = folder.join("docker.sock");
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
        let stop = CancellationToken::new();
        let _inside = runtime.enter();
        let listener = api::listen(&socket, "mesh")?;
        let api = Api::new(Arc::clone(&cluster) as Arc<dyn Cluster>, audit);
        runtime.spawn(api::serve(Arc::clone(&api), listener, stop.clone()));
        let following = Arc::clone(&api);
        runtime.spawn(async move { following.follow().await });
        runtime.spawn(drive_deployments(Arc::clone(&cluster)));
        runtime.spawn(orchestrate::run(Arc::clone(&cluster)));
        drop(_inside);
        Ok(Self { cluster, socket, api, runtime: Some(runtime), stop })
    }

    /// Also serves with mutual TLS on a loopback port, and returns the port.
    ///
    /// # Errors
    /// The certificates are no good, or there is no port.
    pub fn listen(&self, remote: &api::Remote, access: api::Access) -> Result<SocketAddr> {
        self.serve_also(async { api::listen_remote(remote).await.map(|listener| listener.with_access(access)) })
    }

    /// Also serves on a socket in a directory of this name, beside the first socket.
    ///
    /// # Errors
    /// The socket cannot be made.
    pub fn listen_at(&self, name: &str, access: api::Access) -> Result<PathBuf> {
        let runtime = self.runtime.as_ref().context("it has stopped")?;
        let (socket, _inside) = (self.socket.with_file_name(name).join("docker.sock"), runtime.enter());
        let listener = api::listen(&socket, "mesh-read")?.with_access(access);
        runtime.spawn(api::serve(Arc::clone(&self.api), listener, self.stop.clone()));
        Ok(socket)
    }

    /// Serves metrics on a loopback port, and returns the port.
    ///
    /// # Errors
    /// There is no port.
    pub fn listen_metrics(&self) -> Result<SocketAddr> {
        self.serve_also(api::listen_metrics(SocketAddr::from(([127, 0, 0, 1], 0))))
    }

    fn serve_also<E>(&self, listener: impl Future<Output = Result<api::Listener, E>>) -> Result<SocketAddr>
    where
        anyhow::Error: From<E>,
    {
        let runtime = self.runtime.as_ref().context("it has stopped")?;
        let listener = runtime.block_on(listener)?;
        let address = listener.address().context("no address")?;
        runtime.spawn(api::serve(Arc::clone(&self.api), listener, self.stop.clone()));
        Ok(address)
    }

    /// Runs a future to completion.
    pub fn block_on<T>(&self, what: impl Future<Output = T>) -> Option<T> {
        self.runtime.as_ref().map(|runtime| runtime.block_on(what))
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        self.stop.cancel();
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
