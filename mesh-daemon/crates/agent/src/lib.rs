//! The agent: runs the tasks assigned to this node, sets up their networking and DNS, and reports their status.
//!
//! [`Agent::run`] keeps a session with the leader (`session`), stores the [`Assignments`] (`storage`), drives each task
//! (`worker`, `task`) and derives the data path's state (`desired`). All of this continues without managers. After a
//! restart the agent adopts the running containers and the data path.

mod adoption;
mod applied_version;
mod bridge_network;
mod container;
mod datapath;
mod desired;
mod dns;
mod host_names;
mod ipv6;
mod ledger;
mod linger;
mod local_networks;
mod loopback_proxy;
mod mtu;
mod payloads;
mod ports;
mod readiness;
mod reporter;
mod restart;
mod runners;
mod session;
pub mod simulated;
mod slots;
mod snapshot;
mod storage;
mod task;
mod task_network;
#[cfg(test)]
mod tests;
mod throttle;
mod veth;
mod worker;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::IpAddr;
use std::num::{NonZeroU32, NonZeroUsize};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mesh_base::report::chain;
use mesh_base::supervisor::Supervisor;
use mesh_cluster::gossip;
use mesh_cluster::rpc::ManagerClient;
use mesh_datapath::esp::{EspConfig, Secret};
use mesh_dns::SocketStore;
use mesh_model::assignment::{Announcement, Assignments, ItemKey, NodeRecord};
use mesh_model::clock::Clock;
use mesh_model::cluster::{DATA_PATH_PORT, SharedKey};
use mesh_model::firewall::RuleSets;
use mesh_model::id::{NodeId, TaskId};
use mesh_model::service::Protocol;
use mesh_runtime::{Runtime, RuntimeError};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::adoption::Adoption;
use self::applied_version::AppliedVersion;
use self::desired::{GossipState, NodeFacts, desired};
use self::dns::TaskDns;
use self::payloads::{Leader, Payloads};
use self::reporter::StatusReporter;
use self::session::{Session, SessionMessage};
use self::task::{Shared, Targets, VethSpecs};
use self::veth::VethManager;
use self::worker::Worker;

pub use self::datapath::{DatapathConfig, DatapathDriver};
pub use self::desired::{Host, Publishing, REASON_MAP_FULL, REASON_RESERVED};
pub use self::restart::record_stop;
pub use self::session::Managers;
pub use self::snapshot::{AgentSnapshot, MapUsage, Removal, Standing};
pub use self::storage::load as load_assignments;
pub use self::veth::{VethError, remove_links};

/// Capacity of the queues for session messages and agent events.
const SESSION_QUEUE: usize = 256;
/// Interval of image garbage collection.
const IMAGE_GC_INTERVAL: Duration = Duration::from_mins(1);
/// Link changes within this time are applied together.
const DEBOUNCE: Duration = Duration::from_millis(10);

/// A node's identity and network configuration.
#[derive(Debug, Clone)]
pub struct NodeAddresses {
    /// The node id.
    pub node: NodeId,
    /// The tunnel endpoint.
    pub vtep: IpAddr,
    /// The host's interfaces and addresses.
    pub host: watch::Receiver<Host>,
    /// Firewall rules.
    pub firewall: watch::Receiver<Arc<RuleSets>>,
    /// The VXLAN port. None until the managers send it; there are no tunnels before that.
    pub port: Option<u16>,
    /// Management and gossip ports, which services cannot publish.
    pub reserved_ports: Vec<(Protocol, u16)>,
    /// The private key and public address for IPsec key derivation.
    pub esp: EspConfig,
}

/// Settings and dependencies of an agent.
pub struct AgentConfig {
    /// The node's identity and addresses.
    pub node_addresses: NodeAddresses,
    /// The container runtime.
    pub runtime: Arc<dyn Runtime>,
    /// The wall clock.
    pub clock: Clock,
    /// Manager addresses and connections.
    pub managers: Arc<dyn Managers>,
    /// The node description to send to the managers.
    pub announcement: watch::Receiver<Announcement>,
    /// Gossip membership.
    pub gossip: gossip::Handle,
    /// Data path settings.
    pub datapath: DatapathConfig,
    /// The file for saved assignments.
    pub state: PathBuf,
    /// The directory for the restart state of standalone containers.
    pub restarts: PathBuf,
    /// The directory of the ledger of volumes that have files.
    pub ledger: PathBuf,
    /// Where network namespaces are pinned.
    pub namespaces: PathBuf,
    /// Sockets of its tasks' resolvers.
    pub resolvers: SocketStore,
    /// State shared with the rest of the node.
    pub snapshot: AgentSnapshot,
    /// Restarts failed components.
    pub supervisor: Supervisor,
}

/// An event from the agent to the rest of the node.
#[derive(Debug)]
pub enum AgentEvent {
    /// The managers' record of this node.
    NodeRecord(NodeRecord),
    /// Gossip and IPsec keys.
    Keys(Vec<SharedKey>),
    /// Roots to trust (PEM), and whether to renew the certificate at once.
    Renew(Bytes, bool),
    /// A manager requests a stream: relay id, request, and the connection to use.
    Invitation(u64, Bytes, ManagerClient),
    /// Another program flushed the IPsec keys: the node should announce a new salt.
    KeysFlushed,
}

/// Why an agent cannot run.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// Netlink setup failed.
    #[error("set up task interfaces")]
    Veth(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// Existing containers could not be listed.
    #[error("list the containers of this node")]
    Runtime(#[from] RuntimeError),
}

/// A node's agent.
pub struct Agent {
    config: AgentConfig,
    events: mpsc::Sender<AgentEvent>,
}

/// Mutable state of a running agent.
struct Running {
    assignments: Assignments,
    /// A complete set of assignments whose chunks are still arriving.
    coming: Option<Assignments>,
    /// Whether the assignments come from a manager rather than from disk.
    fresh: bool,
    /// Items from a newer manager that this version cannot decode.
    unread: BTreeSet<ItemKey>,
    payloads: Arc<Payloads>,
    /// Triggers saving the assignments.
    changed: watch::Sender<()>,
    version: u64,
    /// The VXLAN port, from the managers.
    port: Option<u16>,
    /// The swarm's keys. Empty until the managers send them.
    keys: Vec<SharedKey>,
    snapshot: AgentSnapshot,
}

impl Agent {
    /// Creates an agent and the receiver of its events.
    #[must_use]
    pub fn new(config: AgentConfig) -> (Self, mpsc::Receiver<AgentEvent>) {
        let (events, receiver) = mpsc::channel(SESSION_QUEUE);
        (Self { config, events }, receiver)
    }

    /// Runs until `stop`, leaving containers and data path in place.
    ///
    /// # Errors
    ///
    /// If the agent cannot start.
    pub async fn run(self, stop: CancellationToken) -> Result<(), AgentError> {
        let Self { config, events } = self;
        let reporter = StatusReporter::default();
        let mut announcement = config.announcement.clone();
        let NodeAddresses { mut host, mut firewall, .. } = config.node_addresses.clone();
        let (leader, leads) = watch::channel(None);
        let payloads = Arc::new(Payloads::new(leads));
        let links = watch::Sender::new(std::collections::BTreeMap::new());
        let shared = Arc::new(shared(&config, reporter.clone(), Arc::clone(&payloads), links.clone()).await?);
        let mut worker = Worker::new(shared, config.supervisor.clone()).await?;
        let (driver, applied, mut keys_flushed) = DatapathDriver::new(config.datapath.clone(), config.snapshot.clone());
        let (messages, mut incoming) = mpsc::channel(SESSION_QUEUE);
        let mut applied_version = AppliedVersion::new(applied.clone());
        let session = session(&config, reporter, applied, messages, leader);
        let (wanted, wants) = watch::channel(None);
        let ending = CancellationToken::new();
        let mut components = supervise(&config, session, driver, wants.clone(), &ending);
        components.spawn(mtu::follow(host.clone(), links.subscribe(), wants));
        let ending = ending.drop_guard();
        let (mut running, mut saver) = Running::begin(&config, payloads);
        let mut adoption = Adoption::new(worker.running_before());
        worker.follow(&running.assignments.tasks, false);
        let mut links = links.subscribe();
        let mut names = TaskDns::new(&config);
        let (mut members, mut gone) = (config.gossip.members(), config.gossip.removed_tasks());
        let mut inbox = Vec::new();
        loop {
            let standing = running.follow_standing(&mut worker);
            let gossip_state = gossip_state(&members.borrow_and_update(), &gone.borrow_and_update());
            let linked = links.borrow_and_update().clone();
            names.follow(&running.assignments, &gossip_state, &linked, applied_version.has(running.version));
            let is_adopted = adoption.is_complete(&running.assignments.tasks, running.fresh, &linked);
            if let (true, Some(port)) = (is_adopted, running.port) {
                let salt = announcement.borrow_and_update().salt;
                let facts = NodeFacts { port, ..facts(&config.node_addresses, salt, &running.keys) };
                // Other nodes drop traffic from a removed node, so only its own tasks can serve its clients.
                let alone = standing.removal.map(|_| running.assignments.local_only());
                let assignments = alone.as_ref().unwrap_or(&running.assignments);
                let (now, omitted) = desired(assignments, &facts, &linked, &gossip_state, running.version);
                config.snapshot.put_omitted(omitted);
                set_desired(&wanted, now);
            }
            stop.run_until_cancelled(tokio::time::sleep(storage::throttle_delay(&running.assignments))).await;
            tokio::select! {
                count = incoming.recv_many(&mut inbox, SESSION_QUEUE) => match count {
                    0 => break,
                    _ => running.handle_messages(&mut inbox, &events, &mut worker).await,
                },
                // Link changes come in bursts: handle them in one pass.
                Ok(()) = links.changed() => tokio::time::sleep(DEBOUNCE).await,
                Ok(()) = members.changed() => {}
                Ok(()) = gone.changed() => {}
                () = config.snapshot.until_standing_differs(standing) => {}
                Ok(()) = announcement.changed() => {}
                Ok(()) = host.changed() => {}
                Ok(()) = firewall.changed() => {}
                () = applied_version.changed() => {}
                // A send error means that the node is shutting down.
                Ok(()) = keys_flushed.changed() => drop(events.send(AgentEvent::KeysFlushed).await),
                () = worker.reap() => {}
                () = adoption.wait_for_timeout() => {}
                () = stop.cancelled() => break,
            }
        }
        // The data path finishes its current pass.
        drop((worker, wanted, running, ending));
        components.shutdown().await;
        if let Some(Err(error)) = saver.join_next().await {
            tracing::error!(error = chain(&error), "failed to save assignments");
        }
        Ok(())
    }
}

/// Starts the session, the data path driver and image garbage collection under the supervisor.
fn supervise(
    config: &AgentConfig,
    session: Session,
    driver: DatapathDriver,
    wants: watch::Receiver<Option<mesh_datapath::Desired>>,
    ending: &CancellationToken,
) -> JoinSet<()> {
    let mut running = JoinSet::new();
    let (supervisor, stop) = (config.supervisor.clone(), ending.clone());
    running.spawn(async move {
        supervisor.supervise("the agent session", &stop, || done(session.clone().run())).await;
    });
    let (supervisor, stop) = (config.supervisor.clone(), ending.clone());
    datapath::run_blocking(&mut running, async move {
        supervisor.supervise("the data path", &stop, || done(driver.run(wants.clone()))).await;
    });
    let (supervisor, stop, runtime) = (config.supervisor.clone(), ending.clone(), Arc::clone(&config.runtime));
    running.spawn(async move {
        supervisor.supervise("the image garbage collector", &stop, || done(collect_images(Arc::clone(&runtime)))).await;
    });
    running
}

/// Adapts an infallible component for the supervisor.
async fn done(part: impl Future<Output = ()>) -> Result<(), Infallible> {
    part.await;
    Ok(())
}

fn session(
    config: &AgentConfig,
    reporter: StatusReporter,
    applied: watch::Receiver<u64>,
    messages: mpsc::Sender<SessionMessage>,
    leader: watch::Sender<Leader>,
) -> Session {
    let (managers, announcement) = (Arc::clone(&config.managers), config.announcement.clone());
    let snapshot = config.snapshot.clone();
    Session {
        managers,
        announcement,
        reporter,
        applied,
        messages,
        leader,
        snapshot,
        name: String::new(),
        version: 0,
        unknown_ca_failures: 0,
        duplicate_refusals: 0,
    }
}

/// Builds the state shared by all task runners.
async fn shared(
    config: &AgentConfig,
    reporter: StatusReporter,
    payloads: Arc<Payloads>,
    links: watch::Sender<std::collections::BTreeMap<TaskId, task_network::TaskNetwork>>,
) -> Result<Shared, AgentError> {
    config.snapshot.write(|status| status.task_links = Some(links.subscribe()));
    let veths = VethManager::open().map_err(veth_error)?;
    let own = Arc::new(bridge_network::BridgeAddresses::of(veths.aliases().await.map_err(veth_error)?));
    Ok(Shared {
        runtime: Arc::clone(&config.runtime),
        payloads,
        veths,
        throttle: throttle::Throttle::new(std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN)),
        slots: slots::Slots::default(),
        ledger: ledger::Ledger::new(config.ledger.clone(), Arc::clone(&config.runtime)),
        snapshot: config.snapshot.clone(),
        reporter,
        clock: config.clock.clone(),
        announcement: config.announcement.clone(),
        node_addresses: config.node_addresses.clone(),
        namespaces: config.namespaces.clone(),
        restarts: config.restarts.clone(),
        resolvers: config.resolvers.clone(),
        links,
        veth_specs: veth_specs(config, Arc::clone(&own)),
        own,
        targets: targets(config.snapshot.clone()),
    })
}

/// Periodically removes unused images that exceed the runtime's limits.
async fn collect_images(runtime: Arc<dyn Runtime>) {
    loop {
        tokio::time::sleep(IMAGE_GC_INTERVAL).await;
        match runtime.collect_images().await {
            Ok(removed) if removed.is_empty() => {}
            Ok(removed) => {
                tracing::info!(images = removed.join(", "), "removed unused images to free disk space")
            }
            Err(error) => tracing::warn!(error = chain(&error), "image garbage collection failed"),
        }
    }
}

/// Publishes the desired state if it changed.
fn set_desired(wanted: &watch::Sender<Option<mesh_datapath::Desired>>, now: mesh_datapath::Desired) {
    let now = Some(now);
    wanted.send_if_modified(|wanted| {
        let is_other = *wanted != now;
        *wanted = now;
        is_other
    });
}

impl Running {
    /// Starts from the saved assignments; if they are lost, the managers send them again. Changes are saved until this
    /// is dropped.
    fn begin(config: &AgentConfig, payloads: Arc<Payloads>) -> (Self, JoinSet<()>) {
        let assignments = storage::load(&config.state).unwrap_or_else(|error| {
            tracing::warn!(error = chain(&error), "failed to load saved assignments; waiting for the managers");
            Assignments::default()
        });
        config.snapshot.put_assignments(&assignments);
        let (changed, changes) = watch::channel(());
        let mut saver = JoinSet::new();
        saver.spawn(storage::save_on_change(config.state.clone(), config.snapshot.clone(), changes));
        let running = Self {
            assignments,
            coming: None,
            fresh: false,
            unread: BTreeSet::new(),
            payloads,
            changed,
            version: 0,
            port: config.node_addresses.port,
            keys: Vec::new(),
            snapshot: config.snapshot.clone(),
        };
        (running, saver)
    }

    /// Gives up all tasks if the node is dismissed.
    fn follow_standing(&mut self, worker: &mut Worker) -> Standing {
        let standing = self.snapshot.standing();
        if standing.is_dismissed && !(self.fresh && self.assignments.tasks.is_empty()) {
            self.assignments.tasks.clear();
            self.fresh = true;
            self.apply(worker);
        }
        standing
    }

    fn apply(&mut self, worker: &mut Worker) {
        self.payloads.follow(&mut self.assignments.tasks);
        self.snapshot.put_assignments(&self.assignments);
        worker.follow(&self.assignments.tasks, self.fresh);
        self.changed.send_replace(());
    }

    /// Updates tasks only once, after the last complete change.
    async fn handle_messages(
        &mut self,
        inbox: &mut Vec<SessionMessage>,
        events: &mpsc::Sender<AgentEvent>,
        worker: &mut Worker,
    ) {
        let last =
            inbox.iter().rposition(|message| matches!(message, SessionMessage::Change(_, batch, _) if !batch.more));
        for (at, message) in inbox.drain(..).enumerate() {
            self.handle_message(message, events).await;
            if last == Some(at) {
                self.apply(worker);
            }
        }
    }

    async fn handle_message(&mut self, message: SessionMessage, events: &mpsc::Sender<AgentEvent>) {
        // A send error means that the node is shutting down.
        let emit = async |what: AgentEvent| drop(events.send(what).await);
        match message {
            SessionMessage::Reset => {
                self.coming = Some(Assignments::default());
                self.unread.clear();
            }
            SessionMessage::Change(version, batch, unread) => {
                self.unread.extend(unread);
                let more = batch.more;
                match &mut self.coming {
                    Some(coming) => coming.apply(batch),
                    None => self.assignments.apply(batch),
                }
                if more {
                    return;
                }
                let unread = std::mem::take(&mut self.unread);
                if let Some(mut coming) = self.coming.take() {
                    unread.into_iter().for_each(|key| coming.keep_previous(&self.assignments, key));
                    (self.assignments, self.fresh) = (coming, true);
                }
                self.version = version;
            }
            SessionMessage::NodeRecord(body) => match serde_json::from_slice::<NodeRecord>(&body) {
                Ok(own) => {
                    // Constant for the lifetime of a swarm.
                    self.port = Some(own.data_path_port);
                    emit(AgentEvent::NodeRecord(own)).await;
                }
                Err(error) => tracing::warn!(error = chain(&error), "failed to decode the node record"),
            },
            SessionMessage::Keys(body) => match serde_json::from_slice::<Vec<SharedKey>>(&body) {
                Ok(keys) => {
                    self.keys.clone_from(&keys);
                    emit(AgentEvent::Keys(keys)).await;
                }
                Err(error) => tracing::warn!(error = chain(&error), "failed to decode the network keys"),
            },
            SessionMessage::Renew(roots, now) => emit(AgentEvent::Renew(roots, now)).await,
            SessionMessage::Invitation(number, request, link) => {
                emit(AgentEvent::Invitation(number, request, link)).await
            }
        }
    }
}

fn facts(node_addresses: &NodeAddresses, salt: Option<NonZeroU32>, keys: &[SharedKey]) -> NodeFacts {
    let NodeAddresses { node, vtep, host, firewall, port, reserved_ports, esp } = node_addresses.clone();
    let (host, firewall) = (host.borrow().clone(), Arc::clone(&firewall.borrow()));
    // The default is harmless: veths do not use the port, and the data path waits for the real one.
    let port = port.unwrap_or(DATA_PATH_PORT);
    let esp = EspConfig { secrets: secrets(keys, SharedKey::ESP_PAIRS), ..esp };
    NodeFacts { node, vtep, host, firewall, port, reserved_ports, salt, secrets: secrets(keys, SharedKey::ESP), esp }
}

/// The secrets of a subsystem, oldest first.
fn secrets(keys: &[SharedKey], subsystem: &str) -> Vec<Secret> {
    let mut keys: Vec<_> = keys.iter().filter(|key| key.subsystem == subsystem).collect();
    keys.sort_by_key(|key| key.generation);
    keys.into_iter().map(|key| Secret::from(key.key.0.clone())).collect()
}

fn veth_error(error: VethError) -> AgentError {
    AgentError::Veth(Box::new(error))
}

fn veth_specs(config: &AgentConfig, own: Arc<bridge_network::BridgeAddresses>) -> VethSpecs {
    let (snapshot, node_addresses, salt) =
        (config.snapshot.clone(), config.node_addresses.clone(), config.announcement.borrow().salt);
    Box::new(move |assigned, addresses| {
        let facts = facts(&node_addresses, salt, &[]);
        let mut all = desired::veth_specs(assigned, &snapshot.read().assignments, &facts)?;
        if let Some(number) = assigned.task.bridge_link().filter(|_| !addresses.is_empty()) {
            let task = assigned.task.id;
            let (mac, alias) = (task.mac(number), own.alias(&veth::host_name(task, number)));
            all.push(bridge_network::veth_spec(number, mac, addresses.to_vec(), alias, &facts.host));
        }
        all.sort_by_key(|veth_spec| veth_spec.number);
        let host = host_names::gateway(facts.vtep, &facts.host.addresses);
        all.iter_mut().for_each(|veth_spec| veth_spec.host = host);
        Ok(all)
    })
}

fn targets(snapshot: AgentSnapshot) -> Targets {
    Box::new(move |assigned| readiness::targets(assigned, &snapshot.read().assignments))
}

fn gossip_state(members: &gossip::Members, gone: &gossip::RemovedTasks) -> GossipState {
    let dead: BTreeSet<_> = members
        .iter()
        .filter(|(_, member)| member.liveness == gossip::Liveness::Down)
        .map(|(node, _)| NodeId::from_u128(node.0))
        .collect();
    GossipState { dead, gone: gone.keys().map(|task| TaskId::from_u128(task.0)).collect() }
}
