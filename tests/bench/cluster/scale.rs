//! A leader of a thousand nodes and a hundred thousand tasks, in this process: its real store, controllers and
//! dispatcher; nodes that run their assignments in the fake runtime. No log, no disk, no wire, and no networks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, ensure};
use futures_util::StreamExt as _;
use jiff::Timestamp;
use mesh_daemon::cluster::ca::{KeyId, Peer as Caller};
use mesh_daemon::cluster::rpc::{AgentMessage, Dispatcher as _, Hello, ManagerMessage, Relays, Stream};
use mesh_daemon::images::Credentials;
use mesh_daemon::manager::dispatcher::{Dispatcher, Gossip, Presence};
use mesh_daemon::model::assignment::{Announcement, AssignedTask, Batch, Item, Report};
use mesh_daemon::model::clock::Clock;
use mesh_daemon::model::cluster::Cluster;
use mesh_daemon::model::id::{ClusterId, NodeId, ServiceId, TaskId};
use mesh_daemon::model::meta::{Annotations, Version};
use mesh_daemon::model::node::{Node, Role};
use mesh_daemon::model::service::{Service, ServiceMode, ServiceSpec};
use mesh_daemon::model::silence::HEARTBEAT_INTERVAL;
use mesh_daemon::model::state::TaskState;
use mesh_daemon::runtime::fake::{FakeRuntime, Script};
use mesh_daemon::runtime::{Container, ContainerId, Containers as _};
use mesh_daemon::store::{Local, Pending, Proposal, ProposeError, Proposer, Replica, Store, View};
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};

use super::row::{Peer, Row};
use crate::Effort;
use crate::goal::Goal;

const SERVICES: u128 = 100;
/// The term in which the one manager leads.
const TERM: u64 = 1;
/// Between two looks at all tasks.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// It takes no longer, or has failed.
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

/// Places the tasks, takes a node away, and says how long both took.
pub(super) fn run(effort: Effort) -> Result<Vec<Row>> {
    let (nodes, tasks) = (effort.of(1000, 100), effort.of(100_000, 10_000));
    let threads = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let before = resident()?;
    threads.block_on(async {
        let replica = Replica::default();
        let store = Store::new(replica.clone(), Arc::new(Yielding(Local::new(replica))), clock());
        let mut parts = JoinSet::new();
        let fixture = Fixture::start(&store, nodes, &mut parts).await?;
        let begun = Instant::now();
        for number in 1..=SERVICES {
            let service = service(number, tasks / usize::try_from(SERVICES)?);
            store.update(|tx| tx.create(service.clone())).await?;
        }
        until(&store, |view| running(view, None) == tasks).await.context("tasks run")?;
        let placed = begun.elapsed();
        ensure!(store.view().tasks().len() == tasks, "the leader has replaced tasks of nodes that are up");
        let memory = resident()?.saturating_sub(before);
        let lost = NodeId::from_u128(1);
        ensure!(running(&store.view(), Some(lost)) > 0, "the node that is to be lost has no tasks");
        let begun = Instant::now();
        fixture.lose(lost);
        let anew = |view: &View| running(view, Some(lost)) == 0 && running(view, None) == tasks;
        until(&store, anew).await.context("the tasks of the lost node run elsewhere")?;
        let replaced = begun.elapsed();
        parts.shutdown().await;
        let row = |what: String, seen: f64, limit: f64| Row {
            what,
            seen: vec![seen],
            goal: Goal::Below(limit),
            swarm: Peer::None,
        };
        #[expect(clippy::cast_precision_loss, reason = "mebibytes")]
        let memory = memory as f64 / 1024.0;
        Ok(vec![
            row(format!("{tasks} tasks placed on {nodes} simulated nodes, and running, s"), placed.as_secs_f64(), 10.0),
            row("memory of that leader and all its nodes, MiB".to_owned(), memory, 1400.0),
            row("one of those nodes lost -> its tasks run elsewhere, s".to_owned(), replaced.as_secs_f64(), 7.0),
        ])
    })
}

/// Lets other tasks run during each write, as Raft does. Otherwise the dispatcher would wait until the controllers have written all.
struct Yielding(Local);

impl Proposer for Yielding {
    fn propose(&self, proposal: Proposal) -> Pending<'_, Result<Version, ProposeError>> {
        Box::pin(async move {
            let committed = self.0.propose(proposal).await;
            tokio::task::yield_now().await;
            committed
        })
    }

    fn barrier(&self) -> Pending<'_, Result<(), ProposeError>> {
        self.0.barrier()
    }
}

fn clock() -> Clock {
    Clock::new(Timestamp::now)
}

/// KiB of this process.
fn resident() -> Result<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("no VmRSS")?;
    Ok(line.trim().trim_end_matches(" kB").parse()?)
}

fn service(number: u128, replicas: usize) -> Service {
    let mut spec = ServiceSpec { annotations: Annotations::named(format!("s{number}")), ..ServiceSpec::default() };
    spec.mode = ServiceMode::Replicated { replicas: replicas as u64 };
    Service::new(ServiceId::from_u128(number), spec)
}

/// Tasks that run and should, of a node or of all.
fn running(view: &View, node: Option<NodeId>) -> usize {
    let runs = |task: &&Arc<mesh_daemon::model::task::Task>| {
        task.desired_state == TaskState::Running && task.status.state == TaskState::Running
    };
    view.tasks().iter().filter(runs).filter(|task| node.is_none() || task.node_id == node).count()
}

async fn until(store: &Store, is: impl Fn(&View) -> bool) -> Result<()> {
    let begun = Instant::now();
    while !is(&store.view()) {
        ensure!(begun.elapsed() < WAIT_TIMEOUT, "not within {WAIT_TIMEOUT:?}: {} run", running(&store.view(), None));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Nodes, and what membership says of them.
struct Fixture {
    nodes: BTreeMap<NodeId, AbortHandle>,
    presence: watch::Sender<Presence>,
}

impl Fixture {
    /// Starts the leader's parts and the nodes, and waits until all of them are ready.
    async fn start(store: &Store, count: usize, parts: &mut JoinSet<()>) -> Result<Self> {
        let ids: BTreeSet<_> = (1..=count as u128).map(NodeId::from_u128).collect();
        let listed: Vec<_> = ids.iter().copied().collect();
        store.update(|tx| tx.create(Cluster::new(ClusterId::from_u128(1)))).await?;
        let made = store.batch(None, &listed, |tx, id| tx.create(Node::new(*id, Role::Worker))).await;
        made.map_err(|(_, error)| error)?;
        let (leads, leading) = watch::channel(Some(TERM));
        let dispatcher = Dispatcher::new(store.clone(), leading, || None, clock(), Relays::new(|| 1), 1);
        let presence = watch::Sender::new(Presence::default());
        let (store, following) = (store.clone(), dispatcher.clone());
        parts.spawn(async move { following.run().await });
        let (supervising, present) = (dispatcher.clone(), presence.subscribe());
        parts.spawn(async move { drop(supervising.supervise(TERM, present).await) });
        let leader = store.clone();
        parts.spawn(async move {
            let mut last = 0;
            let ids = Box::new(move || {
                last += 1;
                TaskId::from_u128(last << 88)
            });
            let nobody = |_| async { mesh_daemon::volume::Survey::default() };
            let _ended = mesh_daemon::manager::lead(&leader, TERM, &clock(), ids, nobody).await;
            // The term lasts as long as its leader.
            drop(leads);
        });
        let nodes = ids.iter().map(|id| (*id, parts.spawn(live(dispatcher.clone(), *id)))).collect();
        until(&store, |view| {
            view.nodes().iter().filter(|node| node.status.state == mesh_daemon::model::node::NodeState::Ready).count()
                == count
        })
        .await
        .context("nodes are ready")?;
        Ok(Self { nodes, presence })
    }

    /// Takes a node's power; membership tells at once.
    fn lose(&self, node: NodeId) {
        if let Some(running) = self.nodes.get(&node) {
            running.abort();
        }
        self.presence.send_modify(|presence| {
            presence.insert(node, Gossip::Ended);
        });
    }
}

/// A node's life; what ends it early is seen by its tasks that never run.
async fn live(dispatcher: Dispatcher, node: NodeId) {
    if let Err(error) = session(dispatcher, node).await {
        report(node, &error);
    }
}

#[expect(clippy::print_stderr, reason = "it talks to the person who started it")]
fn report(node: NodeId, error: &anyhow::Error) {
    eprintln!("node {node}: {error:#}");
}

async fn session(dispatcher: Dispatcher, node: NodeId) -> Result<()> {
    let caller = Caller {
        node,
        role: Role::Worker,
        cluster: ClusterId::from_u128(1),
        issuer: KeyId::default(),
        serial: String::new(),
        not_before: SystemTime::UNIX_EPOCH,
        not_after: SystemTime::UNIX_EPOCH,
    };
    let (up, mut sent) = mpsc::channel(64);
    let hello = Hello { description: serde_json::to_vec(&Announcement::default())?.into(), ..Hello::default() };
    up.send(AgentMessage::Hello(hello)).await?;
    let upward: Stream<AgentMessage> = futures_util::stream::poll_fn(move |cx| sent.poll_recv(cx)).map(Ok).boxed();
    let down = dispatcher.session(caller, upward).await?;
    let (received, batches) = mpsc::unbounded_channel();
    // On a busy machine, one batch can take longer than the leader waits for a heartbeat.
    tokio::select! {
        ended = listen(down, received) => ended,
        ended = send_heartbeats(&up) => ended,
        ended = run_tasks(batches, &up) => ended,
    }
}

/// Passes each batch on with its version. The leader reads a node's messages only while this polls its session.
async fn listen(mut down: Stream<ManagerMessage>, received: mpsc::UnboundedSender<(u64, Batch)>) -> Result<()> {
    while let Some(message) = down.next().await.transpose()? {
        if let ManagerMessage::Assignments { version, body, .. } = message {
            received.send((version, serde_json::from_slice(&body)?))?;
        }
    }
    Ok(())
}

async fn send_heartbeats(up: &mpsc::Sender<AgentMessage>) -> Result<()> {
    loop {
        up.send(AgentMessage::Heartbeat).await?;
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
    }
}

async fn run_tasks(mut batches: mpsc::UnboundedReceiver<(u64, Batch)>, up: &mpsc::Sender<AgentMessage>) -> Result<()> {
    let runtime = FakeRuntime::new(Timestamp::now(), Box::new(|_| Script::default()));
    let mut batch = 0;
    while let Some((version, news)) = batches.recv().await {
        let mut report = Report::default();
        for item in news.set {
            if let Item::Task(assigned) = item
                && let Some(state) = apply_desired_state(&runtime, &assigned).await?
            {
                let mut status = assigned.task.status.clone();
                (status.state, status.timestamp) = (state, Timestamp::now());
                report.statuses.push((assigned.task.id, status));
            }
        }
        if !report.statuses.is_empty() {
            batch += 1;
            up.send(AgentMessage::Statuses { batch, body: serde_json::to_vec(&report)?.into() }).await?;
        }
        up.send(AgentMessage::Applied(version)).await?;
    }
    Ok(())
}

/// Does what is wanted of a task; its new state, if it has one.
async fn apply_desired_state(runtime: &FakeRuntime, assigned: &AssignedTask) -> Result<Option<TaskState>> {
    let task = &assigned.task;
    if !task.status.state.is_on_node() {
        return Ok(None);
    }
    if task.desired_state > TaskState::Complete {
        runtime.remove(&ContainerId(task.id.to_string())).await?;
        return Ok(Some(TaskState::Shutdown));
    }
    if task.status.state == TaskState::Running {
        return Ok(None);
    }
    let container = Container {
        task: task.id,
        predecessor: None,
        name: task.name(),
        spec: task.spec.container.clone(),
        resources: task.spec.resources.clone(),
        log: None,
        labels: BTreeMap::new(),
        secrets: Vec::new(),
        configs: Vec::new(),
        netns: None,
        host_names: mesh_daemon::runtime::HostNames::default(),
        addresses: Vec::new(),
        nameservers: Vec::new(),
        credentials: Credentials::default(),
        pull: mesh_daemon::runtime::PullPolicy::Missing,
    };
    let id = runtime.prepare(&container).await?;
    runtime.start(&id).await?;
    Ok(Some(TaskState::Running))
}
