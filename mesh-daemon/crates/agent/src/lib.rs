//! The agent: runs the tasks assigned to this node, sets up their networking and DNS, and reports their status.
//!
//! [`Agent::run`] starts the components and connects them. They continue without managers. After a restart the agent adopts the
//! running containers and the data path.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `session` | the stream to the leader, and the statuses and load that go up it |
//! | `assignments` | what the leader has assigned, its copy on disk, and the data of secrets and configs |
//! | `task` | one runner for each task, which drives it from its assignment to its removal |
//! | `lifecycle` | the rules for when a task gets clients, gets its stop signal and restarts |
//! | `container` | the container that the runtime gets for a task, and its image |
//! | `network` | the links, addresses, ports and DNS of local tasks |
//! | `slots` | one writer for each slot on this node |
//! | `ledger` | which volumes and directories have files |
//! | [`volume_moves`] | this node's part in a move of volumes |
//! | `desired` | the state that the data path should have; pure |
//! | `datapath` | the driver that applies that state |
//! | `peers` | what gossip and probes say about the other nodes and the tunnels to them |
//! | `outliers` | the local tasks that refuse or stall |
//! | `floating` | the floating addresses |
//! | `https` | the configuration and the access log of the proxy for sites |
//! | `snapshot` | the status that the components publish for each other and for the rest of the node |

mod assignments;
mod container;
mod datapath;
mod desired;
mod floating;
mod https;
mod ledger;
mod lifecycle;
mod network;
mod outliers;
mod peers;
mod session;
mod slots;
mod snapshot;
mod task;
#[cfg(test)]
mod tests;
pub mod volume_moves;

use std::convert::Infallible;
use std::net::IpAddr;
use std::num::{NonZeroU32, NonZeroUsize};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mesh_base::report::chain;
use mesh_base::supervisor::Supervisor;
use mesh_cluster::gossip;
use mesh_datapath::esp::{EspConfig, Secret};
use mesh_dns::SocketStore;
use mesh_model::assignment::Announcement;
use mesh_model::clock::Clock;
use mesh_model::cluster::{DATA_PATH_PORT, SharedKey};
use mesh_model::firewall::RuleSets;
use mesh_model::id::{NodeId, TaskId};
use mesh_model::service::Protocol;
use mesh_runtime::{Runtime, RuntimeError};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::assignments::Running;
use self::assignments::payloads::{Leader, Payloads};
use self::container::{host_names, throttle};
use self::datapath::DatapathDriver;
use self::datapath::adoption::Adoption;
use self::datapath::applied_version::AppliedVersion;
use self::desired::status::publish_desired;
use self::desired::{Derivation, NodeFacts};
use self::floating::{Eligibility, Floating};
use self::https::plan::Knowledge;
use self::network::dns::TaskDns;
use self::network::veth::VethManager;
use self::network::{bridge_network, mtu, task_network, veth};
use self::peers::node_report::Broadcaster;
use self::peers::{Peers, encryption, lost_tasks, tunnels};
use self::session::reporter::StatusReporter;
use self::session::{Session, SessionMessage, load};
use self::snapshot::part::set_if_changed;
use self::task::worker::Worker;
use self::task::{TaskContext, VethSpecs};

pub use self::assignments::AgentEvent;
#[cfg(feature = "simulated")]
pub use self::assignments::simulated;
pub use self::assignments::storage::load as load_assignments;
pub use self::container::pushed_image::ManagerBlobs;
pub use self::datapath::DatapathConfig;
pub use self::datapath::status::MapUsage;
pub use self::desired::{Host, Publishing, REASON_MAP_FULL, REASON_RESERVED};
pub use self::floating::status::{AddressStatus, HolderStatus};
pub use self::floating::{FloatingConfig, survey};
pub use self::https::CaddyError;
pub use self::lifecycle::restart::record_stop;
pub use self::network::veth::{VethError, remove_links};
pub use self::session::managers::Managers;
pub use self::session::status::{Removal, Standing};
pub use self::snapshot::AgentSnapshot;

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
    /// The source NAT ports, if the user has chosen them.
    pub masquerade_ports: Option<mesh_datapath::desired::PortRange>,
    /// The private key and public address for IPsec key derivation.
    pub esp: EspConfig,
}

/// Settings and dependencies of an agent.
pub struct AgentConfig {
    /// The node's identity and addresses.
    pub node_addresses: NodeAddresses,
    /// The container runtime.
    pub runtime: Arc<Runtime>,
    /// The wall clock.
    pub clock: Clock,
    /// Manager addresses and connections.
    pub managers: Arc<dyn Managers>,
    /// The node description to send to the managers.
    pub announcement: watch::Receiver<Announcement>,
    /// Gossip membership.
    pub gossip: gossip::Handle,
    /// Whether the user is draining this node.
    pub draining: watch::Receiver<bool>,
    /// Settings for floating addresses.
    pub floating: FloatingConfig,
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
        let (reporter, mut announcement) = (StatusReporter::default(), config.announcement.clone());
        let NodeAddresses { mut host, mut firewall, .. } = config.node_addresses.clone();
        let TaskSide { mut worker, payloads, links, leader } = TaskSide::start(&config, reporter.clone()).await?;
        let (snapshot, driver) = (&config.snapshot, driver(&config));
        let (messages, mut incoming) = mpsc::channel(SESSION_QUEUE);
        let mut applied_version = AppliedVersion::new(driver.applied.subscribe());
        let mut keys_flushed = driver.keys_flushed.subscribe();
        let session = session(&config, reporter.clone(), &driver, messages, leader);
        let ((wanted, wants), ending) = (watch::channel(None), CancellationToken::new());
        let mut components = supervise(&config, session, driver, wants.clone(), &ending);
        let (mut peers, eligibility, mut steps) =
            start_gossip(&config, wants, links.subscribe(), &mut components, &ending);
        let ending = ending.drop_guard();
        let (mut running, saver) =
            Running::begin(&config.state, config.node_addresses.port, snapshot.assignments.writer(), payloads);
        let (mut adoption, mut upstreams) = (Adoption::new(worker.running_before()), desired::Upstreams::default());
        worker.follow(&running.assignments.tasks, false);
        let (mut links, mut inbox) = (links.subscribe(), Vec::new());
        let (mut names, mut derivation) = (TaskDns::new(&config, snapshot.dns.writer()), Derivation::default());
        loop {
            let standing = snapshot.standing();
            running.follow_standing(standing, &mut worker);
            let linked = links.borrow_and_update().clone();
            running.follow_restarts(&linked, &reporter, &mut worker);
            running.follow_starts(standing, &reporter, &mut worker);
            let mut gossip_state = peers.follow(&running.assignments, standing.has_session);
            let is_adopted = adoption.is_complete(&running.assignments.tasks, running.fresh, &linked);
            if is_adopted {
                peers.report(&running.assignments, &linked, &mut gossip_state);
            }
            names.follow(&running.assignments, &gossip_state, &linked, applied_version.has(running.version));
            let assignments = running.in_force(standing);
            let eligible = Eligibility::of(&assignments, &gossip_state, config.node_addresses.node);
            set_if_changed(&eligibility, running.knows_members().then_some(eligible));
            if let (true, Some(port)) = (is_adopted && peers.is_settled(), running.port) {
                let (salt, own) = (announcement.borrow_and_update().salt, &config.node_addresses);
                let stages = encryption::stages(&assignments, own.node, &steps.borrow_and_update());
                let stale = upstreams.follow(&assignments, &gossip_state, tokio::time::Instant::now());
                let facts = NodeFacts { port, stale, ..facts(own, salt, &running.keys, stages) };
                let (now, omitted) = derivation.follow(&assignments, &facts, &linked, &gossip_state, running.version);
                publish_desired(&snapshot.desired.writer(), facts.stages, omitted, &gossip_state, &assignments);
                set_if_changed(&wanted, Some(Arc::new(now)));
                Knowledge::publish(&snapshot.proxy_knowledge.writer(), &assignments, gossip_state, running.version);
            }
            tokio::select! {
                count = incoming.recv_many(&mut inbox, SESSION_QUEUE) => match count {
                    0 => break,
                    _ => running.handle_messages(&mut inbox, &events, &mut worker).await,
                },
                // Link changes come in bursts: handle them in one pass.
                Ok(()) = links.changed() => tokio::time::sleep(DEBOUNCE).await,
                () = peers.changed() => {}
                () = snapshot.session.until(|status| status.standing != standing) => {}
                Ok(()) = announcement.changed() => {}
                Ok(()) = host.changed() => {}
                Ok(()) = firewall.changed() => {}
                Ok(()) = steps.changed() => {}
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
        shut_down(components, saver).await;
        Ok(())
    }
}

/// Stops the components, and waits until the last assignments are saved.
async fn shut_down(mut components: JoinSet<()>, mut saver: JoinSet<()>) {
    components.shutdown().await;
    if let Some(Err(error)) = saver.join_next().await {
        tracing::error!(error = chain(&error), "failed to save assignments");
    }
}

/// Starts the session, the data path driver, the load sampler and image garbage collection under the supervisor.
fn supervise(
    config: &AgentConfig,
    session: Session,
    driver: DatapathDriver,
    wants: watch::Receiver<Option<Arc<mesh_datapath::Desired>>>,
    ending: &CancellationToken,
) -> JoinSet<()> {
    let mut running = JoinSet::new();
    let (assignments, report) = (config.snapshot.assignments.subscribe(), driver.load.clone());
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
        let sample = || done(load::sample(Arc::clone(&runtime), assignments.clone(), report.clone()));
        supervisor.supervise("the load sampler", &stop, sample).await;
    });
    let (supervisor, stop, runtime) = (config.supervisor.clone(), ending.clone(), Arc::clone(&config.runtime));
    running.spawn(async move {
        supervisor.supervise("the image garbage collector", &stop, || done(collect_images(Arc::clone(&runtime)))).await;
    });
    running
}

/// Starts the tunnel probes, the outlier detector, the follower of MTUs and the component for floating addresses. Returns the view of the
/// peers, the input of that component, and the steps towards encryption that the probes have led to.
fn start_gossip(
    config: &AgentConfig,
    wants: watch::Receiver<Option<Arc<mesh_datapath::Desired>>>,
    links: task_network::TaskLinks,
    components: &mut JoinSet<()>,
    ending: &CancellationToken,
) -> (Peers, watch::Sender<Option<Eligibility>>, watch::Receiver<encryption::Stages>) {
    let (own, broadcaster) = (config.node_addresses.node, Broadcaster::new(config.gossip.clone()));
    let eligibility = watch::Sender::new(None);
    let floating = Floating {
        own,
        config: config.floating.clone(),
        gossip: config.gossip.clone(),
        broadcaster: broadcaster.clone(),
        snapshot: config.snapshot.clone(),
        status: config.snapshot.floating.writer(),
        eligibility: eligibility.subscribe(),
        draining: config.draining.clone(),
    };
    let (supervisor, stop) = (config.supervisor.clone(), ending.clone());
    components.spawn(async move {
        supervisor.supervise("the holder of floating addresses", &stop, || floating.clone().run()).await;
    });
    let (snapshot, pins) = (&config.snapshot, &config.datapath.pins);
    let (file, found) = (config.state.with_file_name(tunnels::FILE), snapshot.tunnels.writer());
    found.send_replace(tunnels::load(&file));
    let (gossip, draining) = (config.gossip.clone(), config.draining.clone());
    let doubts = detect_outliers(config, components, ending);
    let peers = Peers::new(own, gossip, draining, broadcaster, found.subscribe(), doubts, snapshot.peers.writer());
    components.spawn(mtu::follow(config.node_addresses.host.clone(), links.clone(), wants.clone()));
    components.spawn(lost_tasks::follow(pins.clone(), peers.endangered.subscribe(), links));
    let steps_file = config.state.with_file_name(encryption::FILE);
    let (steps, taken) = watch::channel(encryption::load(&steps_file));
    let probes = tunnels::Probes {
        own,
        pins: pins.clone(),
        file,
        steps_file,
        assignments: snapshot.assignments.subscribe(),
        datapath: snapshot.datapath.subscribe(),
        desired_status: snapshot.desired.subscribe(),
        desired: wants,
        targets: peers.targets.subscribe(),
        found,
        steps,
    };
    components.spawn(probes.run());
    (peers, eligibility, taken)
}

/// Starts the outlier detector, and returns its findings.
fn detect_outliers(
    config: &AgentConfig,
    components: &mut JoinSet<()>,
    ending: &CancellationToken,
) -> watch::Receiver<outliers::Doubts> {
    let (supervisor, stop, pins) = (config.supervisor.clone(), ending.clone(), config.datapath.pins.clone());
    let assignments = config.snapshot.assignments.subscribe();
    let (doubts, found) = watch::channel(outliers::Doubts::new());
    components.spawn(async move {
        let replicas = || {
            let assignments = &assignments.borrow();
            outliers::replicas(assignments, |service| !desired::is_rigid(assignments, service))
        };
        let follow = || done(outliers::follow(pins.clone(), replicas, doubts.clone()));
        supervisor.supervise("the outlier detector", &stop, follow).await;
    });
    found
}

/// Adapts an infallible component for the supervisor.
async fn done(part: impl Future<Output = ()>) -> Result<(), Infallible> {
    part.await;
    Ok(())
}

fn driver(config: &AgentConfig) -> DatapathDriver {
    DatapathDriver {
        config: config.datapath.clone(),
        permit: Arc::clone(&config.snapshot.datapath_permit),
        status: config.snapshot.datapath.writer(),
        pairs: Arc::clone(&config.snapshot.pairs),
        load: watch::Sender::default(),
        applied: watch::Sender::new(0),
        keys_flushed: watch::Sender::new(None),
    }
}

fn session(
    config: &AgentConfig,
    reporter: StatusReporter,
    driver: &DatapathDriver,
    messages: mpsc::Sender<SessionMessage>,
    leader: watch::Sender<Leader>,
) -> Session {
    Session {
        runtime: Some(Arc::clone(&config.runtime)),
        announcement: config.announcement.clone(),
        reporter,
        applied: driver.applied.subscribe(),
        proxies: config.snapshot.proxies.subscribe(),
        leader,
        status: config.snapshot.session.writer(),
        assignments: config.snapshot.assignments.subscribe(),
        load: driver.load.subscribe(),
        ..Session::new(Arc::clone(&config.managers), messages)
    }
}

/// The runners of tasks, and what connects them with the rest of the agent.
struct TaskSide {
    worker: Worker,
    payloads: Arc<Payloads>,
    /// The runners publish their tasks' links here.
    links: watch::Sender<std::collections::BTreeMap<TaskId, task_network::TaskNetwork>>,
    /// The session says here where the runners fetch payloads.
    leader: watch::Sender<Leader>,
}

impl TaskSide {
    async fn start(config: &AgentConfig, reporter: StatusReporter) -> Result<Self, AgentError> {
        let (leader, leads) = watch::channel(None);
        let (payloads, links) = (Arc::new(Payloads::new(leads)), watch::Sender::default());
        let shared = Arc::new(shared(config, reporter, Arc::clone(&payloads), links.clone()).await?);
        Ok(Self { worker: Worker::new(shared, config.supervisor.clone()).await?, payloads, links, leader })
    }
}

/// Builds the state shared by all task runners.
async fn shared(
    config: &AgentConfig,
    reporter: StatusReporter,
    payloads: Arc<Payloads>,
    links: watch::Sender<std::collections::BTreeMap<TaskId, task_network::TaskNetwork>>,
) -> Result<TaskContext, AgentError> {
    let runners = config.snapshot.runners.writer();
    runners.send_modify(|runners| runners.links = Some(links.subscribe()));
    let veths = VethManager::open().map_err(veth_error)?;
    let own = Arc::new(bridge_network::BridgeAddresses::of(veths.aliases().await.map_err(veth_error)?));
    Ok(TaskContext {
        runtime: Arc::clone(&config.runtime),
        managers: Arc::clone(&config.managers),
        payloads,
        veths,
        throttle: throttle::Throttle::new(std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN)),
        slots: slots::Slots::default(),
        source_hostnames: ledger::SourceHostnames::load(config.ledger.with_extension("hostnames.json")),
        ledger: ledger::Ledger::new(config.ledger.clone(), Arc::clone(&config.runtime)),
        snapshot: config.snapshot.clone(),
        runners,
        reporter,
        clock: config.clock.clone(),
        announcement: config.announcement.clone(),
        draining: config.draining.clone(),
        node_addresses: config.node_addresses.clone(),
        namespaces: config.namespaces.clone(),
        restarts: config.restarts.clone(),
        pins: config.datapath.pins.clone(),
        resolvers: config.resolvers.clone(),
        links,
        veth_specs: veth_specs(config, Arc::clone(&own)),
        own,
    })
}

/// Periodically removes unused images that exceed the runtime's limits.
async fn collect_images(runtime: Arc<Runtime>) {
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

fn facts(
    node_addresses: &NodeAddresses,
    salt: Option<NonZeroU32>,
    keys: &[SharedKey],
    stages: encryption::Stages,
) -> NodeFacts {
    let NodeAddresses { node, vtep, host, firewall, port, reserved_ports, masquerade_ports, esp } =
        node_addresses.clone();
    let (host, firewall) = (host.borrow().clone(), Arc::clone(&firewall.borrow()));
    // The default is harmless: veths do not use the port, and the data path waits for the real one.
    let port = port.unwrap_or(DATA_PATH_PORT);
    let esp = EspConfig { secrets: esp_secrets(keys), ..esp };
    NodeFacts {
        node,
        vtep,
        host,
        firewall,
        port,
        reserved_ports,
        masquerade_ports,
        salt,
        esp,
        stages,
        stale: desired::StaleAddresses::new(),
    }
}

/// The secrets of encrypted networks, oldest first.
fn esp_secrets(keys: &[SharedKey]) -> Vec<Secret> {
    let mut keys: Vec<_> = keys.iter().filter(|key| key.subsystem == SharedKey::ESP_PAIRS).collect();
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
        let stages = encryption::stages(&snapshot.assignments.read(), node_addresses.node, &encryption::Stages::new());
        let facts = facts(&node_addresses, salt, &[], stages);
        let mut all = desired::veth_specs(assigned, &snapshot.assignments.read(), &facts)?;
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
