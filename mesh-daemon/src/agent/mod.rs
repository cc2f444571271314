//! What a worker does: runs the tasks it is told, gives them links and names, and says what became of them.
//!
//! [`Agent::run`] keeps a session with the managers (`session`), holds what they say (the
//! [`Assignments`], on disk too), has a life for each task (`worker`,
//! `task`) and keeps the packet path as the picture says (`desired`). Without managers all of it goes on;
//! after a restart containers and packet path are taken over as they are.

mod adoption;
mod applied_version;
mod bridge_network;
mod container;
mod datapath;
mod desired;
mod dns;
mod ipv6;
mod linger;
mod payloads;
mod ports;
mod readiness;
mod reporter;
mod session;
#[cfg(test)]
pub(crate) mod simulated;
mod snapshot;
mod storage;
mod task;
mod template;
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
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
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
use crate::cluster::gossip;
use crate::cluster::rpc::ManagerClient;
use crate::datapath::esp::Secret;
use crate::dns::SocketStore;
use crate::model::assignment::{Announcement, Assignments, ItemKey, NodeRecord};
use crate::model::clock::Clock;
use crate::model::cluster::{DATA_PATH_PORT, SharedKey};
use crate::model::firewall::Rules;
use crate::model::id::{NodeId, TaskId};
use crate::model::service::Protocol;
use crate::report::chain;
use crate::runtime::{Runtime, RuntimeError};
use crate::supervisor::Supervisor;

pub use self::datapath::{DatapathConfig, DatapathDriver};
pub use self::desired::{Host, Publishing, REASON_MAP_FULL, REASON_RESERVED};
pub use self::session::Managers;
pub use self::snapshot::{AgentSnapshot, MapUsage};
pub use self::storage::load as load_assignments;
pub use self::veth::{VethError, remove_links};

/// So many things that the session says wait to be taken in.
const SESSION_QUEUE: usize = 256;
/// How often images are looked through for those that can go.
const IMAGE_GC_INTERVAL: Duration = Duration::from_mins(10);
/// Changes that follow each other so closely are put in force together.
const DEBOUNCE: Duration = Duration::from_millis(10);

/// Where a node is.
#[derive(Debug, Clone)]
pub struct NodeAddresses {
    /// Which node.
    pub node: NodeId,
    /// Where its tunnels end.
    pub vtep: IpAddr,
    /// Its machine.
    pub host: watch::Receiver<Host>,
    /// Who is kept from its published ports.
    pub firewall: watch::Receiver<Arc<Rules>>,
    /// The UDP port of tunnels; None: managers have not said yet, so there are none.
    pub port: Option<u16>,
    /// Ports by which nodes speak to each other, beside that of tunnels: no service gets them.
    pub kept: Vec<(Protocol, u16)>,
}

/// What an agent is made of.
pub struct AgentConfig {
    /// Where it is.
    pub place: NodeAddresses,
    /// What runs its tasks.
    pub runtime: Arc<dyn Runtime>,
    /// What time it is.
    pub clock: Clock,
    /// Ways to managers.
    pub managers: Arc<dyn Managers>,
    /// What the node says of itself.
    pub announcement: watch::Receiver<Announcement>,
    /// Membership.
    pub gossip: gossip::Handle,
    /// The packet path.
    pub packets: DatapathConfig,
    /// Where it keeps what it was told.
    pub state: PathBuf,
    /// Where network namespaces are pinned.
    pub namespaces: PathBuf,
    /// Sockets of its tasks' resolvers.
    pub resolvers: SocketStore,
    /// Where it shows how it does.
    pub snapshot: AgentSnapshot,
    /// Keeps its parts running.
    pub supervisor: Supervisor,
}

/// What the rest of the node hears from the agent.
#[derive(Debug)]
pub enum AgentEvent {
    /// What the managers hold of the node.
    Own(NodeRecord),
    /// Keys that nodes share.
    Keys(Vec<SharedKey>),
    /// Roots to trust (PEM), and whether to renew the certificate at once.
    Renew(Bytes, bool),
    /// A manager would like a stream: its number, what for, and where to.
    Invitation(u64, Bytes, ManagerClient),
    /// Another program took keys of encrypted networks away: the node should announce another salt.
    KeysFlushed,
}

/// Why an agent cannot run.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// Links.
    #[error("links of tasks")]
    Wire(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// Containers of before.
    #[error("find the containers of this node")]
    Runtime(#[from] RuntimeError),
}

/// A node's agent.
pub struct Agent {
    parts: AgentConfig,
    events: mpsc::Sender<AgentEvent>,
}

/// What changes while the agent runs.
struct Running {
    assignments: Assignments,
    /// Pieces of a picture that is not complete yet.
    coming: Option<Assignments>,
    /// Whether the picture comes from managers of now, not from disk.
    fresh: bool,
    /// Items that a newer manager has said, and that this version cannot read.
    unread: BTreeSet<ItemKey>,
    payloads: Arc<Payloads>,
    /// Tells that the picture is to be kept.
    changed: watch::Sender<()>,
    version: u64,
    /// The UDP port of tunnels, as managers say.
    port: Option<u16>,
    /// What keys of encrypted networks are made of, the oldest first; none until managers have said it.
    secrets: Vec<Secret>,
    snapshot: AgentSnapshot,
}

impl Agent {
    /// An agent, and what it has to say to the rest of the node.
    #[must_use]
    pub fn new(parts: AgentConfig) -> (Self, mpsc::Receiver<AgentEvent>) {
        let (events, receiver) = mpsc::channel(SESSION_QUEUE);
        (Self { parts, events }, receiver)
    }

    /// Works until `stop`; containers and packet path stay then, and nobody changes them any more.
    ///
    /// # Errors
    ///
    /// If it cannot begin.
    pub async fn run(self, stop: CancellationToken) -> Result<(), AgentError> {
        let Self { parts, events } = self;
        let reporter = StatusReporter::default();
        let mut announcement = parts.announcement.clone();
        let NodeAddresses { mut host, mut firewall, .. } = parts.place.clone();
        let (leader, leads) = watch::channel(None);
        let payloads = Arc::new(Payloads::new(leads));
        let links = watch::Sender::new(std::collections::BTreeMap::new());
        let shared = Arc::new(shared(&parts, reporter.clone(), Arc::clone(&payloads), links.clone()).await?);
        let mut worker = Worker::new(shared, parts.supervisor.clone()).await?;
        let (packets, applied, mut keys_flushed) = DatapathDriver::new(parts.packets.clone(), parts.snapshot.clone());
        let (told, mut telling) = mpsc::channel(SESSION_QUEUE);
        let mut in_force = AppliedVersion::new(applied.clone());
        let session = session(&parts, reporter, applied, told, leader);
        let (wanted, wants) = watch::channel(None);
        let ending = CancellationToken::new();
        let mut parts_running = supervise(&parts, session, packets, wants, &ending);
        let ending = ending.drop_guard();
        let (mut running, mut keeping) = Running::begin(&parts, payloads);
        let mut adoption = Adoption::new(worker.running_before());
        worker.follow(&running.assignments.tasks, false);
        let mut links = links.subscribe();
        let mut names = TaskDns::new(parts.supervisor.clone(), parts.resolvers.clone(), parts.packets.pins.clone());
        let (mut members, mut gone) = (parts.gossip.members(), parts.gossip.removed_tasks());
        let (mut removed, mut news) = (parts.snapshot.watch_removed(), Vec::new());
        loop {
            let gossip_state = gossip_state(&members.borrow_and_update(), &gone.borrow_and_update());
            let linked = links.borrow_and_update().clone();
            names.follow(&running.assignments, &gossip_state, &linked, in_force.has(running.version));
            let is_adopted = adoption.is_complete(&running.assignments.tasks, running.fresh, &linked);
            if let (true, Some(port)) = (is_adopted, running.port) {
                let salt = announcement.borrow_and_update().salt;
                let facts = NodeFacts { port, secrets: running.secrets.clone(), ..facts(&parts.place, salt) };
                // Others take nothing from a node that was removed: its ports would lead nowhere, in silence.
                let alone = removed.borrow_and_update().then(|| running.assignments.local_only());
                let assignments = alone.as_ref().unwrap_or(&running.assignments);
                let (now, omitted) = desired(assignments, &facts, &linked, &gossip_state, running.version);
                parts.snapshot.put_omitted(omitted);
                set_desired(&wanted, now);
            }
            stop.run_until_cancelled(tokio::time::sleep(storage::throttle_delay(&running.assignments))).await;
            tokio::select! {
                count = telling.recv_many(&mut news, SESSION_QUEUE) => match count {
                    0 => break,
                    _ => running.handle_messages(&mut news, &events, &mut worker).await,
                },
                // One after the other follows: a look at all of them together is enough.
                Ok(()) = links.changed() => tokio::time::sleep(DEBOUNCE).await,
                Ok(()) = members.changed() => {}
                Ok(()) = gone.changed() => {}
                Ok(()) = removed.changed() => {}
                Ok(()) = announcement.changed() => {}
                Ok(()) = host.changed() => {}
                Ok(()) = firewall.changed() => {}
                () = in_force.changed() => {}
                // The node is gone: the agent is dropped next.
                Ok(()) = keys_flushed.changed() => drop(events.send(AgentEvent::KeysFlushed).await),
                () = worker.reap() => {}
                () = adoption.wait_for_timeout() => {}
                () = stop.cancelled() => break,
            }
        }
        // What the packet path has begun it ends.
        drop((worker, wanted, running, ending));
        parts_running.shutdown().await;
        if let Some(Err(error)) = keeping.join_next().await {
            tracing::error!(%error, "what this node was told is not kept");
        }
        Ok(())
    }
}

/// Keeps the link to the managers, the packet path and the images going.
fn supervise(
    parts: &AgentConfig,
    session: Session,
    packets: DatapathDriver,
    wants: watch::Receiver<Option<crate::datapath::Desired>>,
    ending: &CancellationToken,
) -> JoinSet<()> {
    let mut running = JoinSet::new();
    let (supervisor, stop) = (parts.supervisor.clone(), ending.clone());
    running.spawn(async move {
        supervisor.supervise("the link to the managers", &stop, || done(session.clone().run())).await;
    });
    let (supervisor, stop) = (parts.supervisor.clone(), ending.clone());
    datapath::run_blocking(&mut running, async move {
        supervisor.supervise("the packet path", &stop, || done(packets.run(wants.clone()))).await;
    });
    let (supervisor, stop, runtime) = (parts.supervisor.clone(), ending.clone(), Arc::clone(&parts.runtime));
    running.spawn(async move {
        supervisor.supervise("the removal of images", &stop, || done(collect_images(Arc::clone(&runtime)))).await;
    });
    running
}

/// Of a part that ends when it is no longer needed.
async fn done(part: impl Future<Output = ()>) -> Result<(), Infallible> {
    part.await;
    Ok(())
}

fn session(
    parts: &AgentConfig,
    reporter: StatusReporter,
    applied: watch::Receiver<u64>,
    told: mpsc::Sender<SessionMessage>,
    leader: watch::Sender<Leader>,
) -> Session {
    let (managers, announcement) = (Arc::clone(&parts.managers), parts.announcement.clone());
    let snapshot = parts.snapshot.clone();
    Session {
        managers,
        announcement,
        reporter,
        applied,
        told,
        leader,
        snapshot,
        name: String::new(),
        version: 0,
        strange: 0,
    }
}

/// What all lives of tasks use.
async fn shared(
    parts: &AgentConfig,
    reporter: StatusReporter,
    payloads: Arc<Payloads>,
    links: watch::Sender<std::collections::BTreeMap<TaskId, task::TaskNetwork>>,
) -> Result<Shared, AgentError> {
    let veths = VethManager::open().map_err(veth_error)?;
    let own = Arc::new(bridge_network::BridgeAddresses::of(veths.aliases().await.map_err(veth_error)?));
    Ok(Shared {
        runtime: Arc::clone(&parts.runtime),
        payloads,
        veths,
        throttle: throttle::Throttle::new(std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN)),
        snapshot: parts.snapshot.clone(),
        reporter,
        clock: parts.clock.clone(),
        announcement: parts.announcement.clone(),
        namespaces: parts.namespaces.clone(),
        links,
        veth_specs: veth_specs(parts, Arc::clone(&own)),
        own,
        targets: targets(Arc::clone(&parts.snapshot.assignments)),
    })
}

/// Removes images that no container uses, as far as the runtime's limit wants it, for ever.
async fn collect_images(runtime: Arc<dyn Runtime>) {
    loop {
        tokio::time::sleep(IMAGE_GC_INTERVAL).await;
        match runtime.collect_images().await {
            Ok(removed) if removed.is_empty() => {}
            Ok(removed) => tracing::info!(images = removed.join(", "), "removed, to keep within the limit"),
            Err(error) => tracing::warn!(error = chain(&error), "images were not looked through"),
        }
    }
}

/// Asks for a state of the packet path, if it is another.
fn set_desired(wanted: &watch::Sender<Option<crate::datapath::Desired>>, now: crate::datapath::Desired) {
    let now = Some(now);
    wanted.send_if_modified(|wanted| {
        let is_other = *wanted != now;
        *wanted = now;
        is_other
    });
}

impl Running {
    /// With what the node was told before the daemon's restart; if that is lost, its managers say it again. Changes are
    /// kept until it is dropped.
    fn begin(parts: &AgentConfig, payloads: Arc<Payloads>) -> (Self, JoinSet<()>) {
        let assignments = storage::load(&parts.state).unwrap_or_else(|error| {
            tracing::warn!(error = chain(&error), "what this node was told is lost: its managers are asked anew");
            Assignments::default()
        });
        parts.snapshot.put_assignments(&assignments);
        let (changed, changes) = watch::channel(());
        let mut keeping = JoinSet::new();
        keeping.spawn(storage::save_on_change(parts.state.clone(), parts.snapshot.clone(), changes));
        let running = Self {
            assignments,
            coming: None,
            fresh: false,
            unread: BTreeSet::new(),
            payloads,
            changed,
            version: 0,
            port: parts.place.port,
            secrets: Vec::new(),
            snapshot: parts.snapshot.clone(),
        };
        (running, keeping)
    }

    /// Tasks follow once, after the last change that is whole.
    async fn handle_messages(
        &mut self,
        news: &mut Vec<SessionMessage>,
        events: &mpsc::Sender<AgentEvent>,
        worker: &mut Worker,
    ) {
        let last = news.iter().rposition(|told| matches!(told, SessionMessage::Change(_, batch, _) if !batch.more));
        for (at, told) in news.drain(..).enumerate() {
            self.handle_message(told, events).await;
            if last == Some(at) {
                self.payloads.follow(&mut self.assignments.tasks);
                self.snapshot.put_assignments(&self.assignments);
                worker.follow(&self.assignments.tasks, self.fresh);
                self.changed.send_replace(());
            }
        }
    }

    async fn handle_message(&mut self, told: SessionMessage, events: &mpsc::Sender<AgentEvent>) {
        // The node is gone: the agent is dropped next.
        let tell = async |what: AgentEvent| drop(events.send(what).await);
        match told {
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
            SessionMessage::Own(body) => match serde_json::from_slice::<NodeRecord>(&body) {
                Ok(own) => {
                    // The same for the whole life of a swarm.
                    self.port = Some(own.data_path_port);
                    tell(AgentEvent::Own(own)).await;
                }
                Err(error) => tracing::warn!(%error, "what the managers hold of this node cannot be read"),
            },
            SessionMessage::Keys(body) => match serde_json::from_slice::<Vec<SharedKey>>(&body) {
                Ok(keys) => {
                    self.secrets = secrets(&keys);
                    tell(AgentEvent::Keys(keys)).await;
                }
                Err(error) => tracing::warn!(%error, "keys that nodes share cannot be read"),
            },
            SessionMessage::Renew(roots, now) => tell(AgentEvent::Renew(roots, now)).await,
            SessionMessage::Invitation(number, request, link) => {
                tell(AgentEvent::Invitation(number, request, link)).await
            }
        }
    }
}

fn facts(place: &NodeAddresses, salt: Option<NonZeroU32>) -> NodeFacts {
    let NodeAddresses { node, vtep, host, firewall, port, kept } = place.clone();
    let (host, firewall) = (host.borrow().clone(), Arc::clone(&firewall.borrow()));
    // Cables do not depend on it, and the packet path waits for it.
    let port = port.unwrap_or(DATA_PATH_PORT);
    NodeFacts { node, vtep, host, firewall, port, kept, salt, secrets: Vec::new() }
}

/// What keys of encrypted networks are made of, the oldest first.
fn secrets(keys: &[SharedKey]) -> Vec<Secret> {
    let mut keys: Vec<_> = keys.iter().filter(|key| key.subsystem == SharedKey::ESP).collect();
    keys.sort_by_key(|key| key.generation);
    keys.into_iter().map(|key| Secret::from(key.key.0.clone())).collect()
}

fn veth_error(error: VethError) -> AgentError {
    AgentError::Wire(Box::new(error))
}

fn veth_specs(parts: &AgentConfig, own: Arc<bridge_network::BridgeAddresses>) -> VethSpecs {
    let (assignments, place, salt) =
        (Arc::clone(&parts.snapshot.assignments), parts.place.clone(), parts.announcement.borrow().salt);
    Box::new(move |assigned, addresses| {
        let facts = facts(&place, salt);
        if !addresses.is_empty() {
            let task = assigned.task.id;
            let alias = own.alias(&veth::host_name(task, 0));
            return Ok(vec![bridge_network::veth_spec(desired::mac(task, 0), addresses.to_vec(), alias, &facts.host)]);
        }
        let assignments = assignments.lock().unwrap_or_else(PoisonError::into_inner);
        desired::veth_specs(assigned, &assignments, &facts)
    })
}

fn targets(assignments: Arc<Mutex<Assignments>>) -> Targets {
    Box::new(move |assigned| {
        let assignments = assignments.lock().unwrap_or_else(PoisonError::into_inner);
        readiness::targets(assigned, &assignments)
    })
}

fn gossip_state(members: &gossip::Members, gone: &gossip::RemovedTasks) -> GossipState {
    let dead: BTreeSet<_> = members
        .iter()
        .filter(|(_, member)| member.liveness == gossip::Liveness::Down)
        .map(|(node, _)| NodeId::from_u128(node.0))
        .collect();
    GossipState { dead, gone: gone.keys().map(|task| TaskId::from_u128(task.0)).collect() }
}
