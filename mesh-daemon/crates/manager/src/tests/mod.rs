//! Tests of all controllers together, with a local store and simulated agents.

mod adoption;
mod disks;
mod ejection;
mod history;
mod homes;
mod imported;
mod inheritance;
mod leaders;
mod leadership;
mod monitoring;
mod networking;
mod partial_updates;
mod permissions;
mod properties;
mod rebalance;
mod reinstatement;
mod schedules;
mod services;
mod silence;
mod spread;
mod standalone;
mod succession;
mod surplus;
mod volume_histories;
mod volume_stacks;
mod volume_steps;
mod volume_tables;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use jiff::Timestamp;
use mesh_model::clock::Clock;
use mesh_model::cluster::Cluster;
use mesh_model::container::Mount;
use mesh_model::id::{ClusterId, NetworkId, NodeId, ServiceId, TaskId};
use mesh_model::meta::Annotations;
use mesh_model::network::{Network, NetworkSpec};
use mesh_model::node::{Node, NodeDescription, NodeState, Role};
use mesh_model::service::{Service, ServiceMode, ServiceSpec, UpdateState};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::{AnyObject, Error, Event, Local, Replica, Store, Tx, View, Watch, WatchEvent};
use parking_lot::Mutex;

use self::disks::Disks;
use super::Controllers;

const SERVICE: ServiceId = ServiceId::from_u128(1);
/// An image that cannot be pulled.
const MISSING: &str = "missing";

/// A cluster in one thread, with a clock that only the test moves.
struct Fixture {
    runtime: tokio::runtime::Runtime,
    clock: Arc<AtomicI64>,
    replica: Replica,
    store: Store,
    watch: Watch,
    view: View,
    controllers: Controllers,
    /// Images whose containers fail on start.
    fails: Arc<Mutex<BTreeSet<String>>>,
    /// The only slot in which they fail, if any.
    fails_in_slot: Option<u64>,
    /// Every state that a task was in, in order.
    log: Vec<(TaskId, TaskState)>,
    /// The number of task ids that all leaders have drawn.
    drawn: Arc<AtomicU64>,
    /// Whether each pass has a new leader.
    is_forgetful: bool,
    /// Whether running tasks ignore the order to stop.
    stops_hang: bool,
    /// The state that nodes take no task beyond.
    last_state: Option<TaskState>,
    /// By how much the clocks of nodes are behind.
    behind: Duration,
    disks: Disks,
}

impl Fixture {
    fn new(nodes: u128) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let clock = Arc::new(AtomicI64::new(1_000_000_000));
        let seen = Arc::clone(&clock);
        let (replica, seen) = (Replica::default(), Clock::new(move || at(seen.load(Ordering::Relaxed))));
        let store = Store::new(replica.clone(), Arc::new(Local::new(replica.clone())), seen);
        let (view, watch) = store.watch();
        let drawn = Arc::default();
        let mut world = Self {
            runtime,
            clock,
            replica,
            store,
            watch,
            view,
            controllers: controllers(&drawn),
            fails: Arc::default(),
            fails_in_slot: None,
            log: Vec::new(),
            drawn,
            is_forgetful: false,
            stops_hang: false,
            last_state: None,
            behind: Duration::ZERO,
            disks: Disks::default(),
        };
        world.write(|tx| {
            tx.create(Cluster::new(ClusterId::from_u128(1)))?;
            let annotations = Annotations::named("ingress");
            let spec = NetworkSpec { annotations, ingress: true, ..NetworkSpec::default() };
            tx.create(Network::new(NetworkId::from_u128(1), spec))?;
            (1..=nodes).try_for_each(|number| tx.create(node(number)))
        });
        world
    }

    fn now(&self) -> Timestamp {
        at(self.clock.load(Ordering::Relaxed))
    }

    fn write(&mut self, run: impl Fn(&mut Tx) -> Result<(), Error>) {
        self.runtime.block_on(self.store.update(run)).unwrap();
    }

    fn with_service(&mut self, change: impl Fn(&mut ServiceSpec)) {
        let mut spec = ServiceSpec { annotations: Annotations::named("web"), ..ServiceSpec::default() };
        change(&mut spec);
        self.write(|tx| tx.create(Service::new(SERVICE, spec.clone())));
        self.settle();
    }

    /// A user changes the service.
    fn change(&mut self, change: impl Fn(&mut ServiceSpec)) {
        self.change_service(SERVICE, change);
    }

    fn change_service(&mut self, id: ServiceId, change: impl Fn(&mut ServiceSpec)) {
        self.admit(id, change).unwrap();
    }

    /// Creates or changes a service as the API does. Returns the refusal.
    fn admit(&mut self, id: ServiceId, change: impl Fn(&mut ServiceSpec)) -> Result<(), String> {
        self.put(id, change, false)
    }

    fn roll_back(&mut self, service: &Service) -> Result<(), String> {
        self.put(service.id, |spec| service.previous_spec.iter().for_each(|before| spec.clone_from(before)), true)
    }

    fn put(&mut self, id: ServiceId, change: impl Fn(&mut ServiceSpec), is_rollback: bool) -> Result<(), String> {
        let (survey, now) = (self.disks.survey(&self.store.view()), self.now());
        let written = self.runtime.block_on(self.store.update(|tx| {
            let before = tx.services().get(id).cloned();
            let mut service = before.as_deref().cloned().unwrap_or_else(|| Service::new(id, ServiceSpec::default()));
            (service.previous_spec, service.update_status) = (before.as_ref().map(|it| it.spec.clone().into()), None);
            change(&mut service.spec);
            let is_forced =
                before.as_ref().is_some_and(|before| before.spec.task.force_update < service.spec.task.force_update);
            if is_forced && !is_rollback {
                service.confirmed = Some(tx.version());
            }
            service.follow_schedule(before.as_deref(), now);
            if before.is_some() { tx.update(service.clone()) } else { tx.create(service.clone()) }?;
            let mut registry = mesh_volume::Registry::new(tx);
            registry.admit(before.as_deref(), &service, &survey, now).map_err(|it| Error::Refused(it.to_string()))?;
            mesh_volume::Change::apply_all(&registry.take_changes(), tx)
        }));
        self.settle();
        written.map(drop).map_err(|error| error.to_string())
    }

    fn on_node(&mut self, number: u128, change: impl Fn(&mut Node)) {
        self.write(|tx| tx.modify::<Node>(NodeId::from_u128(number), &change));
        self.settle();
    }

    /// Passes pending store events to the controllers.
    fn handle_events(&mut self) {
        while let Some(watch_event) = self.watch.try_next() {
            match watch_event {
                WatchEvent::Transaction(transaction) => {
                    self.view = Arc::clone(&transaction.view);
                    for event in &transaction.events {
                        if let (Event::Changed { .. } | Event::Created(_), AnyObject::Task(task)) =
                            (event, event.object())
                        {
                            self.log.push((task.id, task.status.state));
                        }
                        self.controllers.handle_event(&self.view, event);
                    }
                }
                WatchEvent::Resync => {
                    self.view = self.store.view();
                    self.controllers.resync(&self.view);
                }
            }
        }
    }

    /// Controllers and nodes act until nothing changes any more at this time.
    fn settle(&mut self) {
        let mut has_asked = false;
        for _ in 0..1000 {
            self.handle_events();
            if self.is_forgetful && !has_asked {
                self.replace_leader();
            }
            let (now, pass) = (self.now(), self.controllers.pass(&self.view, self.now()));
            let written = self.store.batch(None, &pass.actions, |tx, action| action.apply(tx, now));
            self.runtime.block_on(written).unwrap();
            has_asked = pass.inquiry.is_some();
            if let Some(inquiry) = pass.inquiry {
                self.controllers.handle_survey(inquiry, self.disks.survey(&self.view), now);
            }
            let moved = self.agents();
            if pass.actions.is_empty() && !moved && !has_asked {
                self.handle_events();
                return;
            }
        }
        panic!("the controllers do not come to rest: {:#?}", self.states());
    }

    /// Advances each task on a ready node by one state. Returns whether any changed.
    fn agents(&mut self) -> bool {
        let view = self.store.view();
        let now = self.now() - self.behind;
        let fails = self.fails.lock().clone();
        let is_failing = |task: &Task| {
            fails.contains(&task.spec.container.image) && self.fails_in_slot.is_none_or(|slot| slot == task.slot)
        };
        let next = |task: &Task| -> Option<TaskState> {
            let node = view.nodes().get(task.node_id?)?;
            if node.status.state != NodeState::Ready || !task.status.state.is_on_node() {
                return None;
            }
            if task.desired_state > TaskState::Complete && !task.is_spared() {
                let hangs = self.stops_hang && task.status.state == TaskState::Running;
                return (!hangs).then_some(TaskState::Shutdown);
            }
            match task.status.state {
                state if self.last_state == Some(state) => None,
                TaskState::Assigned => Some(TaskState::Accepted),
                TaskState::Accepted => Some(TaskState::Preparing),
                TaskState::Preparing if task.spec.container.image == MISSING => Some(TaskState::Rejected),
                TaskState::Preparing => Some(TaskState::Ready),
                TaskState::Ready if task.desired_state >= TaskState::Running => Some(TaskState::Starting),
                TaskState::Starting if is_failing(task) => Some(TaskState::Failed),
                TaskState::Starting => Some(TaskState::Running),
                TaskState::Running if task.desired_state == TaskState::Complete => Some(TaskState::Complete),
                _ => None,
            }
        };
        let moves: Vec<_> = view.tasks().iter().filter_map(|task| Some((task.id, next(task)?))).collect();
        for (id, state) in &moves {
            self.write(|tx| tx.modify::<Task>(*id, |task| (task.status.state, task.status.timestamp) = (*state, now)));
        }
        self.report_contents(&moves) || !moves.is_empty()
    }

    /// The ready nodes start and stop their containers, and say what the mounts of their tasks hold. Returns whether that is news.
    fn report_contents(&mut self, moves: &[(TaskId, TaskState)]) -> bool {
        let (view, mut has_news) = (self.store.view(), false);
        let stopped = view.tasks().iter().filter(|task| moves.contains(&(task.id, TaskState::Shutdown)));
        stopped.for_each(|task| self.disks.stop(task));
        self.disks.follow(&view);
        let has_moved = |task: &Task| moves.iter().any(|(id, _)| *id == task.id);
        for task in view.tasks().iter().filter(|task| task.status.state == TaskState::Running || has_moved(task)) {
            let node =
                task.node_id.and_then(|id| view.nodes().get(id)).filter(|node| node.status.state == NodeState::Ready);
            let contents = node.and_then(|node| self.disks.report(task, &disks::host(node)));
            let container =
                contents.map(|contents| mesh_model::task::ContainerStatus { contents, ..Default::default() });
            if container.is_some() && container != task.status.container {
                self.write(|tx| tx.modify::<Task>(task.id, |task| task.status.container.clone_from(&container)));
                has_news = true;
            }
        }
        has_news
    }

    fn pass_time(&mut self, seconds: f64) {
        let end = self.clock.load(Ordering::Relaxed) + (seconds * 1000.0) as i64;
        while self.clock.load(Ordering::Relaxed) < end {
            self.clock.fetch_add(100, Ordering::Relaxed);
            self.settle();
        }
    }

    /// A container ends by itself.
    fn end(&mut self, task: TaskId, state: TaskState) {
        let now = self.now();
        self.write(|tx| tx.modify::<Task>(task, |task| (task.status.state, task.status.timestamp) = (state, now)));
        self.settle();
    }

    fn tasks(&self) -> Vec<Arc<Task>> {
        let mut tasks: Vec<_> = self.store.view().tasks().iter().cloned().collect();
        tasks.sort_by_key(|task| (task.slot, task.node_id, task.meta.created_at, task.id));
        tasks
    }

    fn running(&self) -> Vec<Arc<Task>> {
        let runs =
            |task: &Arc<Task>| task.status.state == TaskState::Running && task.desired_state == TaskState::Running;
        self.tasks().into_iter().filter(runs).collect()
    }

    fn states(&self) -> Vec<(u64, TaskState, TaskState, String)> {
        let row = |task: &Arc<Task>| (task.slot, task.status.state, task.desired_state, task.status.err.clone());
        self.tasks().iter().map(row).collect()
    }

    fn on_nodes(&self) -> BTreeMap<u128, usize> {
        let mut counts = BTreeMap::new();
        for node in self.running().iter().filter_map(|task| task.node_id) {
            *counts.entry(node.to_u128()).or_default() += 1;
        }
        counts
    }

    fn update_state(&self) -> Option<UpdateState> {
        self.store.view().services().get(SERVICE)?.update_status.as_ref().map(|status| status.state)
    }

    /// Simulates a change of leader, which loses the in-memory state.
    fn new_leader(&mut self) {
        self.handle_events();
        self.replace_leader();
        self.settle();
    }

    fn replace_leader(&mut self) {
        self.controllers = controllers(&self.drawn);
        self.controllers.resync(&self.view);
    }
}

fn at(milliseconds: i64) -> Timestamp {
    Timestamp::from_millisecond(milliseconds).unwrap()
}

/// An id with a MAC address of its own.
const fn task_id(number: u128) -> TaskId {
    TaskId::from_u128(number << 88)
}

fn controllers(drawn: &Arc<AtomicU64>) -> Controllers {
    let drawn = Arc::clone(drawn);
    Controllers::new(Box::new(move || task_id((1 << 24) + 1 + u128::from(drawn.fetch_add(1, Ordering::Relaxed)))))
}

fn node(number: u128) -> Node {
    let mut node = Node::new(NodeId::from_u128(number), Role::Worker);
    node.status.state = NodeState::Ready;
    node.description = Some(NodeDescription { hostname: format!("node{number}"), ..NodeDescription::default() });
    if let Some(description) = &mut node.description {
        description.resources.nano_cpus = 8_000_000_000;
        description.resources.memory_bytes = 1 << 33;
    }
    node
}

fn replicas(count: u64) -> impl Fn(&mut ServiceSpec) {
    move |spec| spec.mode = ServiceMode::Replicated { replicas: count }
}

fn image(name: &str) -> impl Fn(&mut ServiceSpec) + '_ {
    move |spec| spec.task.container.image = name.to_owned()
}

fn volume(spec: &mut ServiceSpec) {
    spec.task.container.mounts = vec![Mount { source: "data".into(), target: "/data".into(), ..Mount::default() }];
}
