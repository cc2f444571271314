mod claims;
mod cost;
mod encryption;
mod host_names;
mod inventories;
mod liveness;
mod rounds;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt as _;
use mesh_base::cidr::Cidr;
use mesh_cluster::ca::{KeyId, Peer};
use mesh_cluster::rpc::{self, AgentMessage, Code, Hello, MAX_MESSAGE, ManagerMessage, Relays};
use mesh_model::assignment::{Announcement, Assignments, Batch, Item, ItemKey};
use mesh_model::clock::Clock;
use mesh_model::container::{ConfigReference, FileTarget};
use mesh_model::id::{ClusterId, ConfigId, NetworkId, NodeId, TaskId};
use mesh_model::meta::Annotations;
use mesh_model::node::{ManagerStatus, Node, NodeDescription, NodeState, Reachability, Role};
use mesh_model::payload::{Config, Payload, PayloadId, PayloadSpec};
use mesh_model::service::{Endpoint, Port};
use mesh_model::state::TaskState;
use mesh_model::task::{NetworkAttachment, Task, TaskSpec};
use mesh_store::{Store, WatchEvent};
use proptest::prelude::*;
use tokio::sync::watch;

use super::assignments::AssignmentSet;
use super::{DRAIN_TIMEOUT, Dispatcher, Gossip, MAX_DRAIN, Presence, drain_timeout, payloads};

fn node_id(number: u128) -> NodeId {
    NodeId::from_u128(number)
}

/// A task in network 1.
fn attached(number: u128, node: u128, state: TaskState) -> Task {
    let mut task = Task::new(TaskId::from_u128(number), None, TaskSpec::default());
    task.node_id = Some(node_id(node));
    task.status.state = state;
    let address = Cidr { address: [10, 0, 0, u8::try_from(number).unwrap()].into(), prefix: 24 };
    task.networks = vec![NetworkAttachment {
        network_id: NetworkId::from_u128(1),
        link: None,
        addresses: vec![address],
        aliases: Vec::new(),
        driver_options: BTreeMap::new(),
    }];
    task
}

/// A store, its assignment set, and the assignments of two nodes.
struct Fixture {
    runtime: tokio::runtime::Runtime,
    store: Store,
    watch: mesh_store::Watch,
    assignment_set: AssignmentSet,
    known: BTreeMap<NodeId, (u64, Assignments)>,
    /// Whether the assignment set misses the transactions.
    is_lagging: bool,
}

impl Fixture {
    fn new() -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let store = Store::local(Clock::new(|| jiff::Timestamp::UNIX_EPOCH));
        let (view, watch) = store.watch();
        let mut assignment_set = AssignmentSet::default();
        assignment_set.rebuild(&view);
        let known = [1, 2].into_iter().map(|number| (node_id(number), Default::default())).collect();
        let mut world = Self { runtime, store, watch, assignment_set, known, is_lagging: false };
        for number in [1, 2] {
            let mut node = Node::new(node_id(number), Role::Worker);
            node.status.state = NodeState::Ready;
            world.write(|tx| tx.create(node.clone()));
        }
        world
    }

    fn write(&mut self, run: impl Fn(&mut mesh_store::Tx) -> Result<(), mesh_store::Error>) {
        self.runtime.block_on(self.store.update(run)).unwrap();
        while let Some(watch_event) = self.watch.try_next() {
            let WatchEvent::Transaction(transaction) = watch_event else { panic!("a resync of a short test") };
            if !self.is_lagging {
                self.assignment_set.handle_event(&transaction.view, &transaction.events);
            }
        }
    }

    fn catch_up(&mut self) {
        if std::mem::take(&mut self.is_lagging) {
            self.assignment_set.catch_up(&self.store.view());
        }
    }

    /// Applies pending changes to the node's assignments.
    fn send_changes(&mut self, node: NodeId) {
        let (since, assignments) = self.known.get_mut(&node).unwrap();
        let changes = self.assignment_set.changes_since(node, *since);
        if changes.complete {
            *assignments = Assignments::default();
        }
        let set = changes.set.iter().map(|item| serde_json::from_str(item.json().get()).unwrap()).collect();
        assignments.apply(Batch { set, gone: changes.gone, ..Batch::default() });
        *since = changes.version;
    }

    fn assignments(&mut self, number: u128) -> Assignments {
        self.send_changes(node_id(number));
        self.known[&node_id(number)].1.clone()
    }

    /// Creates a task with a published port, which all nodes receive.
    fn task(&mut self, number: u128, node: u128, state: TaskState) {
        let endpoint = Some(Endpoint { ports: vec![Port::default()], ..Endpoint::default() });
        let task = Task { endpoint, ..attached(number, node, state) };
        self.write(|tx| tx.create(task.clone()));
    }

    fn change(&mut self, number: u128, change: impl Fn(&mut Task)) {
        self.write(|tx| tx.modify::<Task>(TaskId::from_u128(number), &change));
    }
}

#[test]
fn a_task_is_its_nodes_and_is_reached_by_all_while_it_runs() {
    let mut world = Fixture::new();
    world.task(1, 1, TaskState::Assigned);
    let task = TaskId::from_u128(1);
    assert!(world.assignments(1).tasks.contains_key(&task));
    assert!(world.assignments(2).tasks.is_empty());
    assert!(!world.assignments(2).backends[&task].serves(), "it does not run yet");
    world.change(1, |task| task.status.state = TaskState::Running);
    assert!(world.assignments(2).backends[&task].serves());
    world.change(1, |task| task.status.state = TaskState::Failed);
    assert!(world.assignments(2).backends.is_empty());
    assert!(world.assignments(1).tasks.contains_key(&task), "its node keeps its output");
    world.write(|tx| tx.remove::<Task>(task));
    assert!(world.assignments(1).tasks.is_empty());
}

#[test]
fn a_drain_waits_longer_for_a_node_that_is_slow_than_for_one_that_says_nothing() {
    let rows = [
        ("nobody is there, or none has a packet path", None, DRAIN_TIMEOUT),
        ("who is there has it in force", Some(7), DRAIN_TIMEOUT),
        ("one is behind", Some(6), MAX_DRAIN),
    ];
    for (what, slowest, expected) in rows {
        assert_eq!(drain_timeout(7, slowest), expected, "{what}");
    }
}

fn dispatcher(store: &Store, leading: watch::Receiver<Option<u64>>) -> Dispatcher {
    let clock = Clock::new(|| jiff::Timestamp::UNIX_EPOCH);
    Dispatcher::new(store.clone(), leading, || None, clock, Relays::new(|| 1), 1)
}

fn worker(number: u128) -> Peer {
    Peer {
        node: node_id(number),
        role: Role::Worker,
        cluster: ClusterId::from_u128(1),
        issuer: KeyId::default(),
        serial: String::new(),
        not_before: std::time::UNIX_EPOCH,
        not_after: std::time::UNIX_EPOCH,
    }
}

/// A node that sends Hello and then stays silent.
fn connect() -> rpc::Stream<AgentMessage> {
    connect_with(&Announcement::default())
}

fn connect_with(announcement: &Announcement) -> rpc::Stream<AgentMessage> {
    let description = serde_json::to_vec(announcement).unwrap().into();
    let source = announcement.gossip.map(|at| at.ip());
    let hello = AgentMessage::Hello(Hello { description, source, ..Hello::default() });
    futures_util::stream::iter([Ok(hello)]).chain(futures_util::stream::pending()).boxed()
}

#[tokio::test(start_paused = true)]
async fn heartbeats_missed_while_a_manager_was_suspended_do_not_count() {
    let store = Store::local(Clock::new(|| jiff::Timestamp::UNIX_EPOCH));
    store.update(|tx| tx.create(Node::new(node_id(2), Role::Worker))).await.unwrap();
    let (_leads, leading) = watch::channel(Some(1));
    let dispatcher = dispatcher(&store, leading);
    let _session = rpc::Dispatcher::session(&dispatcher, worker(2), connect()).await.unwrap();
    let (_present, presence) = watch::channel(Presence::default());
    let state = || store.view().nodes().get(node_id(2)).unwrap().status.state;
    let half = Duration::from_millis(500);
    let story = async {
        tokio::time::sleep(half).await;
        // Jump ahead, so that all timers fire late.
        tokio::time::advance(half * 40).await;
        tokio::time::sleep(half).await;
        assert_eq!(state(), NodeState::Ready);
        tokio::time::sleep(half * 40).await;
        assert_eq!(state(), NodeState::Down);
    };
    tokio::select! {
        ended = dispatcher.supervise(1, presence) => panic!("{ended:?}"),
        () = story => {}
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_whom_nobody_reaches_gives_up_no_node_that_lives() {
    let store = Store::local(Clock::new(|| jiff::Timestamp::UNIX_EPOCH));
    store.update(|tx| (2..4).try_for_each(|id| tx.create(Node::new(node_id(id), Role::Worker)))).await.unwrap();
    let (_leads, leading) = watch::channel(Some(1));
    let (_present, presence) = watch::channel(Presence::from([(node_id(2), Gossip::Alive)]));
    let dispatcher = dispatcher(&store, leading);
    tokio::time::timeout(Duration::from_mins(5), dispatcher.supervise(1, presence)).await.unwrap_err();
    let states: Vec<_> = store.view().nodes().iter().map(|node| node.status.state).collect();
    assert_eq!(states, [NodeState::Disconnected, NodeState::Down]);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_came_when_a_manager_led_before_is_given_time_to_come_again() {
    let store = Store::local(Clock::new(|| jiff::Timestamp::UNIX_EPOCH));
    store.update(|tx| tx.create(Node::new(node_id(2), Role::Worker))).await.unwrap();
    let (leads, leading) = watch::channel(Some(1));
    let dispatcher = dispatcher(&store, leading);
    let (_present, presence) = watch::channel(Presence::default());
    let state = || store.view().nodes().get(node_id(2)).unwrap().status.state;
    drop(rpc::Dispatcher::session(&dispatcher, worker(2), connect()).await.unwrap());
    leads.send_replace(None);
    tokio::time::sleep(Duration::from_mins(5)).await;
    leads.send_replace(Some(3));
    let story = async {
        tokio::time::sleep(Duration::from_secs(31)).await;
        assert_eq!(state(), NodeState::Ready, "it is on its way");
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(state(), NodeState::Down, "it has not come");
        let _session = rpc::Dispatcher::session(&dispatcher, worker(2), connect()).await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(state(), NodeState::Ready);
    };
    tokio::select! {
        ended = dispatcher.supervise(3, presence) => panic!("{ended:?}"),
        () = story => {}
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_is_down_once_another_has_joined_at_its_address() {
    let store = Store::local(Clock::new(|| jiff::Timestamp::UNIX_EPOCH));
    let address = Some(([192, 0, 2, 3], 7946).into());
    let mut former = Node::new(node_id(2), Role::Worker);
    (former.status.state, former.gossip_addr) = (NodeState::Ready, address);
    let nodes = [former, Node::new(node_id(3), Role::Worker)];
    store.update(|tx| nodes.iter().try_for_each(|node| tx.create(node.clone()))).await.unwrap();
    let (_leads, leading) = watch::channel(Some(1));
    let dispatcher = dispatcher(&store, leading);
    let away = Presence::from([(node_id(2), Gossip::Away)]);
    let (_present, presence) = watch::channel(away);
    let state = |number| store.view().nodes().get(node_id(number)).unwrap().status.state;
    let story = async {
        tokio::time::sleep(Duration::from_secs(20)).await;
        assert_eq!(state(2), NodeState::Disconnected, "its place is held");
        let says = connect_with(&Announcement { gossip: address, ..Announcement::default() });
        let _session = rpc::Dispatcher::session(&dispatcher, worker(3), says).await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!((state(2), state(3)), (NodeState::Down, NodeState::Ready));
    };
    tokio::select! {
        ended = dispatcher.supervise(1, presence) => panic!("{ended:?}"),
        () = story => {}
    }
}

#[tokio::test(start_paused = true)]
async fn an_up_to_date_node_receives_no_unrelated_changes_and_delays_no_drain() {
    let store = Store::local(Clock::new(|| jiff::Timestamp::UNIX_EPOCH));
    for number in [1, 2] {
        store.update(|tx| tx.create(Node::new(node_id(number), Role::Worker))).await.unwrap();
    }
    let (_leads, leading) = watch::channel(Some(1));
    let dispatcher = dispatcher(&store, leading);
    let following = dispatcher.clone();
    let mut follows = tokio::task::JoinSet::new();
    follows.spawn(async move { following.run().await });
    let description = serde_json::to_vec(&Announcement::default()).unwrap().into();
    let (up, mut incoming) = tokio::sync::mpsc::channel(8);
    up.send(AgentMessage::Hello(Hello { description, ..Hello::default() })).await.unwrap();
    let incoming = futures_util::stream::poll_fn(move |cx| incoming.poll_recv(cx)).map(Ok).boxed();
    let mut session = rpc::Dispatcher::session(&dispatcher, worker(2), incoming).await.unwrap();
    let silence = Duration::from_secs(1);
    let mut sent = 0;
    while let Ok(Some(Ok(down))) = tokio::time::timeout(silence, session.next()).await {
        if let ManagerMessage::Assignments { version, .. } = down {
            sent = version;
            up.send(AgentMessage::Applied(version)).await.unwrap();
        }
    }
    assert!(sent > 0, "it was told of the nodes");
    let mut task = Task::new(TaskId::from_u128(1), None, TaskSpec::default());
    (task.node_id, task.status.state) = (Some(node_id(1)), TaskState::Assigned);
    store.update(|tx| tx.create(task.clone())).await.unwrap();
    assert!(tokio::time::timeout(silence, session.next()).await.is_err(), "the task is another node's");
    let version = dispatcher.inner.assignment_set().version();
    assert!(version > sent);
    assert_eq!(dispatcher.inner.sessions().of[&node_id(2)].applied, version);
}

/// Two tasks on node 1: one uses `configs` configs of 999,000 bytes, the other none.
async fn reader(configs: u128) -> Store {
    let store = Store::local(Clock::new(|| jiff::Timestamp::UNIX_EPOCH));
    store.update(|tx| tx.create(Node::new(node_id(1), Role::Worker))).await.unwrap();
    let mut spec = TaskSpec::default();
    for number in 1..=configs {
        let id = ConfigId::from_u128(number);
        let annotations = Annotations { name: format!("big{number}"), ..Annotations::default() };
        let big = PayloadSpec { annotations, data: Payload(vec![7; 999_000]), ..PayloadSpec::default() };
        store.update(|tx| tx.create(Config::new(id, big.clone()))).await.unwrap();
        let file = Some(FileTarget::default());
        spec.container.configs.push(ConfigReference { config_id: id, config_name: format!("big{number}"), file });
    }
    for (number, spec) in [(1, spec), (2, TaskSpec::default())] {
        let mut task = Task::new(TaskId::from_u128(number), None, spec);
        (task.node_id, task.status.state) = (Some(node_id(1)), TaskState::Assigned);
        store.update(|tx| tx.create(task.clone())).await.unwrap();
    }
    store
}

/// The assignments that a node receives within a second, and their size.
async fn received(dispatcher: &Dispatcher) -> (Assignments, usize) {
    let mut session = rpc::Dispatcher::session(dispatcher, worker(1), connect()).await.unwrap();
    let (mut assignments, mut bytes) = (Assignments::default(), 0);
    while let Ok(Some(incoming)) = tokio::time::timeout(Duration::from_secs(1), session.next()).await {
        if let ManagerMessage::Assignments { body, .. } = incoming.unwrap() {
            assert!(body.len() < MAX_MESSAGE, "{} bytes in one message", body.len());
            bytes += body.len();
            assignments.apply(serde_json::from_slice(&body).unwrap());
        }
    }
    (assignments, bytes)
}

#[tokio::test(start_paused = true)]
async fn config_data_is_not_sent_with_a_task() {
    let (_leads, leading) = watch::channel(Some(1));
    let dispatcher = dispatcher(&reader(2).await, leading);
    dispatcher.inner.assignment_set().rebuild(&dispatcher.inner.store.view());
    let (assignments, bytes) = received(&dispatcher).await;
    assert_eq!(assignments.tasks.len(), 2);
    assert!(bytes < 10_000, "{bytes} bytes for two tasks");
}

#[tokio::test]
async fn a_payload_is_sent_in_chunks_to_nodes_whose_tasks_use_it() {
    let store = reader(1).await;
    let fetch = |node, config, offset| {
        payloads::chunk(&store.view(), node_id(node), PayloadId::Config(ConfigId::from_u128(config)), offset)
    };
    let mut whole = Vec::new();
    while whole.len() < 999_000 {
        let chunk = fetch(1, 1, whole.len() as u64).unwrap();
        assert_eq!((chunk.size, chunk.is_template), (999_000, false));
        assert!((1..=256 << 10).contains(&chunk.data.0.len()));
        whole.extend(chunk.data.0);
    }
    assert_eq!(whole, vec![7; 999_000]);
    let refused = [fetch(2, 1, 0), fetch(1, 2, 0), fetch(1, 1, 999_001)].map(|answer| answer.unwrap_err().code);
    assert_eq!(refused, [Code::PermissionDenied, Code::PermissionDenied, Code::OutOfRange]);
    let ends = |task: &mut Task| task.status.state = TaskState::Failed;
    store.update(|tx| tx.modify(TaskId::from_u128(1), ends)).await.unwrap();
    let rpc_error = payloads::chunk(&store.view(), node_id(1), PayloadId::Config(ConfigId::from_u128(1)), 0);
    assert_eq!(rpc_error.unwrap_err().code, Code::PermissionDenied, "nothing of it runs any more");
}

#[test]
fn a_node_that_joined_through_a_follower_learns_the_other_managers() {
    let mut world = Fixture::new();
    let addr = ([10, 0, 0, 1], 2377).into();
    let leads =
        ManagerStatus { raft_id: 1, addr, leader: true, reachability: Reachability::Reachable, message: String::new() };
    world.write(|tx| tx.modify::<Node>(node_id(1), |node| node.manager = Some(leads.clone())));
    let (_leads, leading) = watch::channel(None);
    let dispatcher = dispatcher(&world.store, leading);
    let comes = |world: &Fixture| {
        let session = rpc::Dispatcher::session(&dispatcher, worker(2), futures_util::stream::pending().boxed());
        world.runtime.block_on(async { session.await?.next().await.transpose() })
    };
    let Ok(Some(ManagerMessage::Managers(managers))) = comes(&world) else { panic!("it is not told") };
    assert_eq!(managers.iter().map(|manager| manager.address.as_str()).collect::<Vec<_>>(), ["10.0.0.1:2377"]);
    // Also for a node that had a session: all managers that it knew may be gone.
    world.write(|tx| tx.modify::<Node>(node_id(2), |node| node.description = Some(NodeDescription::default())));
    assert!(matches!(comes(&world), Ok(Some(ManagerMessage::Managers(_)))));
}

#[test]
fn a_task_stops_when_no_node_sends_to_it_any_more() {
    let mut world = Fixture::new();
    world.task(1, 1, TaskState::Running);
    let task = TaskId::from_u128(1);
    world.change(1, |task| task.desired_state = TaskState::Shutdown);
    assert!(!world.assignments(1).tasks[&task].drained);
    assert!(world.assignments(2).backends[&task].draining);
    let sent = world.assignment_set.version();
    assert!(!world.assignment_set.applied_everywhere(sent - 1));
    assert!(!world.assignments(1).tasks[&task].drained);
    assert!(world.assignment_set.applied_everywhere(sent));
    assert!(world.assignments(1).tasks[&task].drained);
}

#[test]
fn what_was_in_force_for_another_leader_does_not_end_a_drain() {
    let mut world = Fixture::new();
    world.task(1, 1, TaskState::Running);
    let task = TaskId::from_u128(1);
    world.assignment_set.start_term(3);
    world.change(1, |task| task.desired_state = TaskState::Shutdown);
    let sent = world.assignment_set.version();
    // Another manager, which has followed the same store, leads.
    let mut next = AssignmentSet::default();
    next.rebuild(&world.store.view());
    next.start_term(4);
    assert!(!next.applied_everywhere(sent), "told by the leader before");
    assert!(next.applied_everywhere(next.version()));
    assert!(
        matches!(next.changes_since(node_id(1), 0).set.iter().find(|item| item.key() == ItemKey::Task(task)).map(|item| &***item),
        Some(Item::Task(assigned)) if assigned.drained)
    );
}

#[test]
fn a_task_that_was_never_announced_need_not_be_drained() {
    let mut world = Fixture::new();
    world.task(1, 1, TaskState::Preparing);
    world.change(1, |task| task.desired_state = TaskState::Shutdown);
    assert!(world.assignments(1).tasks[&TaskId::from_u128(1)].drained);
}

#[test]
fn tasks_of_a_node_that_is_down_serve_nobody_and_what_it_sends_is_taken() {
    let mut world = Fixture::new();
    let serving = |world: &mut Fixture| world.assignments(2).backends.values().filter(|it| it.serves()).count();
    world.task(1, 1, TaskState::Running);
    assert_eq!(serving(&mut world), 1);
    let vtep = vec![std::net::IpAddr::from([192, 0, 2, 1])];
    world.write(|tx| {
        tx.modify::<Node>(node_id(1), |node| (node.status.state, node.vteps) = (NodeState::Down, vtep.clone()))
    });
    assert_eq!((serving(&mut world), world.assignments(2).members.len()), (0, 2));
    // Its host rejoins as another node.
    world.write(|tx| tx.modify::<Node>(node_id(2), |node| node.vteps = vtep.clone()));
    assert_eq!(world.assignments(2).members.keys().copied().collect::<Vec<_>>(), [node_id(2)]);
    world.write(|tx| tx.modify::<Node>(node_id(2), |node| node.vteps = Vec::new()));
    world.write(|tx| tx.modify::<Node>(node_id(1), |node| node.status.state = NodeState::Ready));
    assert_eq!((serving(&mut world), world.assignments(2).members.len()), (1, 2));
}

/// A starting task opens connections, and replies must reach it.
#[test]
fn a_task_that_does_not_serve_is_announced_as_such() {
    let mut world = Fixture::new();
    world.task(1, 1, TaskState::Assigned);
    world.change(1, |task| task.status.state = TaskState::Preparing);
    let non_serving =
        |world: &mut Fixture| world.assignments(2).backends.values().map(|it| it.is_non_serving).collect::<Vec<_>>();
    assert_eq!(non_serving(&mut world), [true]);
    world.change(1, |task| task.status.state = TaskState::Running);
    assert_eq!(non_serving(&mut world), [false]);
    world.write(|tx| tx.modify::<Node>(node_id(1), |node| node.status.state = NodeState::Down));
    assert_eq!(non_serving(&mut world), [true], "its daemon is gone, and it may not be");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    /// Incremental updates give the same result as one complete set.
    #[test]
    fn chunks_add_up_to_the_whole(steps in proptest::collection::vec((0_u128..6, 0_u8..5, any::<bool>()), 1..60)) {
        let mut world = Fixture::new();
        for (number, what, looks) in steps {
            let id = TaskId::from_u128(number);
            let there = world.store.view().tasks().get(id).cloned();
            match (there, what) {
                (None, _) => world.task(number, 1 + number % 2, TaskState::Assigned),
                (Some(_), 0) => world.write(|tx| tx.remove::<Task>(id)),
                (Some(task), 1) if task.status.state < TaskState::Failed => {
                    world.change(number, |task| task.status.state = TaskState::Failed);
                }
                (Some(task), 2) if task.desired_state < TaskState::Shutdown => {
                    world.change(number, |task| task.desired_state = TaskState::Shutdown);
                }
                (Some(task), _) if task.status.state < TaskState::Running => {
                    world.change(number, |task| task.status.state = TaskState::Running);
                }
                _ => { let version = world.assignment_set.version(); world.assignment_set.applied_everywhere(version); }
            }
            if looks {
                world.send_changes(node_id(1));
            }
        }
        let bit_by_bit = world.assignments(1);
        world.known.insert(node_id(1), Default::default());
        prop_assert_eq!(world.assignments(1), bit_by_bit);
    }
}
