//! Tests of nodes that return from `Down` with their tasks.

use mesh_model::node::Availability;
use mesh_model::service::{UpdateConfig, UpdateOrder};

use super::*;

/// Two nodes, of which the second has the service's only task; and that task.
fn on_the_second(change: impl Fn(&mut ServiceSpec)) -> (Fixture, TaskId) {
    let mut world = Fixture::new(2);
    world.on_node(1, |node| node.spec.availability = Availability::Drain);
    world.with_service(change);
    let task = world.running()[0].id;
    (world, task)
}

fn set_state(world: &mut Fixture, state: NodeState) {
    let now = world.now();
    world.on_node(2, |node| (node.status.state, node.status.since) = (state, Some(now)));
}

fn activate_the_first(world: &mut Fixture) {
    world.on_node(1, |node| node.spec.availability = Availability::Active);
}

fn ids(world: &Fixture) -> Vec<TaskId> {
    world.running().iter().map(|task| task.id).collect()
}

fn get(world: &Fixture, task: TaskId) -> Arc<Task> {
    Arc::clone(world.store.view().tasks().get(task).unwrap())
}

#[test]
fn a_task_whose_successor_has_not_started_gets_its_slot_back() {
    let cases: [&dyn Fn(&mut ServiceSpec); 3] = [&|_| (), &volume, &|spec| spec.mode = ServiceMode::Global];
    for change in cases {
        let (mut world, task) = on_the_second(change);
        // The node keeps a successor out of the slot.
        world.last_state = Some(TaskState::Ready);
        set_state(&mut world, NodeState::Down);
        world.pass_time(10.0);
        assert_eq!(ids(&world), []);
        set_state(&mut world, NodeState::Ready);
        world.new_leader();
        world.pass_time(10.0);
        assert_eq!((ids(&world), world.tasks().len()), (vec![task], 1), "{:#?}", world.states());
    }
}

#[test]
fn a_task_serves_until_its_successor_on_another_node_runs() {
    let (mut world, task) = on_the_second(|_| ());
    activate_the_first(&mut world);
    world.last_state = Some(TaskState::Starting);
    set_state(&mut world, NodeState::Down);
    set_state(&mut world, NodeState::Ready);
    world.pass_time(30.0);
    assert!(get(&world, task).is_spared());
    world.last_state = None;
    world.settle();
    assert_eq!((get(&world, task).status.state, world.on_nodes()), (TaskState::Shutdown, [(1, 1)].into()));
}

#[test]
fn a_task_outlasts_a_successor_that_has_run_and_died() {
    let (mut world, task) = on_the_second(|_| ());
    activate_the_first(&mut world);
    set_state(&mut world, NodeState::Down);
    let successor = ids(&world)[0];
    set_state(&mut world, NodeState::Ready);
    world.end(successor, TaskState::Failed);
    world.pass_time(10.0);
    assert_eq!(ids(&world), [task], "{:#?}", world.states());
}

#[test]
fn a_writer_with_a_successor_elsewhere_an_outdated_task_and_a_removed_one_are_not_spared() {
    let moves = |world: &mut Fixture| activate_the_first(world);
    let cases: [&dyn Fn(&mut Fixture); 3] =
        [&moves, &|world| world.change(image("new")), &|world| world.change(replicas(0))];
    for happen in cases {
        let (mut world, task) = on_the_second(super::homes::cache);
        set_state(&mut world, NodeState::Down);
        assert!(get(&world, task).is_spared());
        world.last_state = Some(TaskState::Preparing);
        happen(&mut world);
        assert!(!get(&world, task).is_spared(), "{:#?}", world.states());
    }
}

#[test]
fn a_task_that_a_reboot_has_ended_costs_its_successor_nothing() {
    let (mut world, task) = on_the_second(volume);
    world.last_state = Some(TaskState::Ready);
    set_state(&mut world, NodeState::Down);
    set_state(&mut world, NodeState::Ready);
    world.last_state = None;
    world.end(task, TaskState::Failed);
    assert_eq!((world.running().len(), world.tasks().len()), (1, 2), "{:#?}", world.states());
}

#[test]
fn the_successor_of_a_lost_writer_never_starts_first() {
    for mode in [ServiceMode::Replicated { replicas: 1 }, ServiceMode::Global] {
        let (mut world, task) = on_the_second(|spec| {
            volume(spec);
            spec.mode = mode;
            spec.update = Some(UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::default() });
        });
        world.last_state = Some(TaskState::Ready);
        set_state(&mut world, NodeState::Down);
        set_state(&mut world, NodeState::Ready);
        assert_eq!(Vec::from_iter(world.tasks().iter().map(|it| it.starts_first)), [true, false], "{mode:?}");
        world.pass_time(10.0);
        assert_eq!(ids(&world), [task]);
    }
}

#[test]
fn a_slot_that_is_updated_while_its_node_is_away_gets_one_successor() {
    let (mut world, _) = on_the_second(|spec| {
        spec.update = Some(UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::default() });
    });
    set_state(&mut world, NodeState::Down);
    world.change(image("new"));
    let live = world.tasks().into_iter().filter(|task| task.desired_state <= TaskState::Running);
    assert_eq!(Vec::from_iter(live.map(|task| task.spec.container.image.clone())), ["new"], "{:#?}", world.states());
}
