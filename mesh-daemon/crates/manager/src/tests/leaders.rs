//! Tests that a new leader decides as the old one would have.

use mesh_model::node::Availability;
use mesh_model::service::{FailureAction, UpdateConfig, UpdateOrder};
use proptest::prelude::*;

use super::*;

const BROKEN: &str = "broken";

fn rolls_back(spec: &mut ServiceSpec) {
    let (delay, monitor) = (Duration::from_secs(10), Duration::from_secs(2));
    spec.update = Some(UpdateConfig { delay, monitor, failure_action: FailureAction::Rollback, ..Default::default() });
}

fn keep_history(world: &mut Fixture, limit: i64) {
    let set = |cluster: &mut Cluster| cluster.spec.orchestration.task_history_retention_limit = limit;
    world.write(|tx| tx.modify::<Cluster>(ClusterId::from_u128(1), set));
}

fn attempts(world: &Fixture) -> usize {
    world.log.iter().map(|(task, _)| task).collect::<BTreeSet<_>>().len()
}

#[test]
fn the_limit_of_attempts_holds_under_any_leader_until_the_service_is_updated() {
    for (history, window) in [(5, 0), (0, 0), (5, 20)] {
        let mut world = Fixture::new(2);
        keep_history(&mut world, history);
        world.fails.lock().insert(BROKEN.to_owned());
        world.with_service(|spec| {
            image(BROKEN)(spec);
            (spec.task.restart.max_attempts, spec.task.restart.window) = (2, Duration::from_secs(window));
        });
        for _ in 0..10 {
            world.pass_time(4.0);
            world.new_leader();
        }
        assert_eq!(attempts(&world), 3, "history {history}, window {window}");
        world.change(image("mended"));
        assert_eq!(world.running().len(), 1);
    }
}

#[test]
fn a_failure_after_the_monitoring_period_is_none_for_the_next_leader_either() {
    let mut world = Fixture::new(2);
    world.with_service(|spec| {
        replicas(3)(spec);
        rolls_back(spec);
    });
    world.change(image("new"));
    world.pass_time(4.0);
    world.end(world.running()[0].id, TaskState::Failed);
    world.new_leader();
    world.pass_time(40.0);
    assert_eq!(world.update_state(), Some(UpdateState::Completed));
    assert!(world.running().iter().all(|task| task.spec.container.image == "new"));
}

#[test]
fn the_failure_ratio_is_of_all_slots_under_any_leader_and_any_history() {
    for (failures, state) in [(1, UpdateState::Completed), (2, UpdateState::RollbackCompleted)] {
        let mut world = Fixture::new(2);
        keep_history(&mut world, 0);
        world.with_service(|spec| {
            replicas(4)(spec);
            rolls_back(spec);
            spec.update.as_mut().unwrap().max_failure_ratio = 0.3;
        });
        world.change(image("new"));
        for slot in [1, 3].into_iter().take(failures) {
            let is_new = |task: &Arc<Task>| task.slot == slot && task.spec.container.image == "new";
            while !world.running().iter().any(is_new) {
                world.pass_time(0.1);
            }
            world.end(world.running().into_iter().find(is_new).unwrap().id, TaskState::Failed);
            world.pass_time(16.0);
            world.new_leader();
        }
        world.pass_time(60.0);
        assert_eq!(world.update_state(), Some(state));
    }
}

#[test]
fn a_leader_that_dies_between_two_writes_counts_a_failure_once() {
    for written in 0..4 {
        let mut world = Fixture::new(2);
        world.with_service(|spec| {
            replicas(4)(spec);
            rolls_back(spec);
            spec.update.as_mut().unwrap().max_failure_ratio = 0.3;
        });
        world.change(image("new"));
        let task = world.running()[0].id;
        world.write(|tx| tx.modify::<Task>(task, |task| task.status.state = TaskState::Failed));
        world.handle_events();
        let (now, pass) = (world.now(), world.controllers.pass(&world.view, world.now()));
        pass.actions.iter().take(written).for_each(|action| world.write(|tx| action.apply(tx, now)));
        world.new_leader();
        let rollout = world.store.view().services().get(SERVICE).unwrap().rollout.unwrap();
        assert_eq!((rollout.slots, rollout.failures, world.tasks()[2].history.restarts), (4, 1, 1), "{written}");
    }
}

/// Something that happens to a cluster.
#[derive(Debug, Clone)]
enum Step {
    Scale(u64),
    Image(&'static str),
    End(usize, TaskState),
    Node(u128, NodeState, Availability),
    Time(u8),
}

fn step() -> impl Strategy<Value = Step> {
    use proptest::sample::select;
    let states = select(&[NodeState::Ready, NodeState::Ready, NodeState::Down, NodeState::Disconnected]);
    let availabilities = select(&[Availability::Active, Availability::Active, Availability::Drain]);
    prop_oneof![
        1 => (0_u64..5).prop_map(Step::Scale),
        2 => select(&["a", "b", BROKEN, MISSING]).prop_map(Step::Image),
        3 => (any::<usize>(), select(&[TaskState::Failed, TaskState::Complete])).prop_map(|(at, to)| Step::End(at, to)),
        2 => (1_u128..4, states, availabilities).prop_map(|(node, state, to)| Step::Node(node, state, to)),
        4 => (1_u8..12).prop_map(Step::Time),
    ]
}

fn spec() -> impl Strategy<Value = ServiceSpec> {
    use proptest::sample::select;
    let actions = select(&[FailureAction::Pause, FailureAction::Rollback, FailureAction::Continue]);
    let update = (actions, select(&[UpdateOrder::StopFirst, UpdateOrder::StartFirst]), select(&[0.0, 0.4]), 0_u64..4);
    let kinds = (select(&[false, false, true]), any::<bool>());
    (update, (0_u64..3, select(&[0, 6])), kinds).prop_map(|(update, (attempts, window), (is_global, has_volume))| {
        let (failure_action, order, max_failure_ratio, delay) = update;
        let (delay, monitor) = (Duration::from_secs(delay), Duration::from_secs(2));
        let mut spec = ServiceSpec { annotations: Annotations::named("web"), ..ServiceSpec::default() };
        spec.mode = if is_global { ServiceMode::Global } else { ServiceMode::Replicated { replicas: 3 } };
        spec.update = Some(UpdateConfig { parallelism: 1, delay, failure_action, monitor, max_failure_ratio, order });
        spec.task.restart.delay = Duration::from_secs(1);
        (spec.task.restart.max_attempts, spec.task.restart.window) = (attempts, Duration::from_secs(window));
        if has_volume {
            volume(&mut spec);
        }
        spec
    })
}

fn play(world: &mut Fixture, step: &Step) {
    match *step {
        Step::Scale(count) => world.change(|spec| {
            if !spec.mode.is_global() {
                replicas(count)(spec);
            }
        }),
        Step::Image(name) => world.change(image(name)),
        Step::End(at, state) => {
            let running = world.running();
            running.get(at % running.len().max(1)).into_iter().for_each(|task| world.end(task.id, state));
        }
        Step::Node(number, state, availability) => {
            world.on_node(number, |node| (node.status.state, node.spec.availability) = (state, availability));
        }
        Step::Time(seconds) => (0..seconds).for_each(|_| {
            world.clock.fetch_add(1000, Ordering::Relaxed);
            world.settle();
        }),
    }
}

/// A node that is down is the limit of this rule.
fn assert_one_writer(world: &Fixture) {
    let view = world.store.view();
    let is_up =
        |task: &Task| task.node_id.is_some_and(|id| view.nodes().get(id).unwrap().status.state != NodeState::Down);
    let writes = |task: &&Arc<Task>| task.spec.container.writes_shared_files() && !task.starts_first && is_up(task);
    let wanted = |task: &&Arc<Task>| task.desired_state == TaskState::Running && !task.status.state.is_terminal();
    let mut slots = BTreeSet::new();
    for task in view.tasks().iter().filter(writes).filter(wanted) {
        assert!(slots.insert((task.slot, task.node_id.filter(|_| task.slot == 0))), "{:?}", world.states());
    }
}

/// What has been decided. A new leader asks the nodes for their volumes again, so it may store the same decisions in another order
/// and in other writes. Hence no position in the log counts, except for the order of the specs' versions.
fn decided(world: &Fixture) -> String {
    let mut tasks = Vec::from_iter(world.tasks().iter().map(|task| Task::clone(task)));
    tasks.iter_mut().for_each(|task| (task.meta.version, task.stamp) = Default::default());
    let mut service = Service::clone(world.store.view().services().get(SERVICE).unwrap());
    service.meta.version = Default::default();
    let text = format!("Version(0) {tasks:?} {service:?}");
    let parts = text.split("Version(").skip(1).map(|part| part.split_once(')').unwrap());
    let parts = Vec::from_iter(parts.map(|(version, rest)| (version.parse::<u64>().unwrap(), rest)));
    let versions = BTreeSet::from_iter(parts.iter().map(|(version, _)| *version));
    parts.iter().map(|(version, rest)| format!("#{}{rest}", versions.range(..version).count())).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, max_shrink_time: 20_000, ..ProptestConfig::default() })]

    /// One cluster keeps its leader. The other gets a new one before every pass.
    #[test]
    fn a_change_of_leader_at_every_step_changes_nothing(
        spec in spec(),
        history in proptest::sample::select(&[0, 5]),
        steps in proptest::collection::vec(step(), 1..20),
    ) {
        let mut worlds = [false, true].map(|is_forgetful| {
            let mut world = Fixture { is_forgetful, ..Fixture::new(3) };
            keep_history(&mut world, history);
            world.fails.lock().insert(BROKEN.to_owned());
            world.with_service(|new| *new = spec.clone());
            world
        });
        for step in &steps {
            let [kept, changed] = worlds.each_mut().map(|world| {
                play(world, step);
                assert_one_writer(world);
                decided(world)
            });
            prop_assert_eq!(kept, changed, "after {:?}", step);
        }
    }
}
