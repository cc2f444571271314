//! What each stage of a silent node costs its tasks.

use mesh_model::node::Availability;
use mesh_model::silence::Stage;
use mesh_model::task::{ContainerStatus, RestartCondition};

use super::homes::cache;
use super::*;

fn enter(world: &mut Fixture, stage: Stage) {
    let now = world.now();
    world.on_node(2, |node| node.status.enter(stage, now));
    world.pass_time(10.0);
}

/// A service whose tasks run on the second node, while the first could take them.
fn on_the_second(is_stateless: bool, change: impl Fn(&mut ServiceSpec)) -> Fixture {
    let mut world = Fixture::new(2);
    world.last_state = Some(TaskState::Running);
    world.on_node(1, |node| node.spec.availability = Availability::Pause);
    world.with_service(change);
    for task in world.tasks() {
        let container = Some(ContainerStatus { is_stateless, ..ContainerStatus::default() });
        world.write(|tx| tx.modify::<Task>(task.id, |task| task.status.container = container.clone()));
    }
    world.on_node(1, |node| node.spec.availability = Availability::Active);
    world
}

fn has_moved(world: &Fixture) -> bool {
    world.tasks().iter().any(|task| task.node_id == Some(NodeId::from_u128(1)))
}

#[test]
fn a_task_moves_at_the_stage_that_its_loss_deserves() {
    let check = |what, is_stateless, change: &dyn Fn(&mut ServiceSpec), expected| {
        let mut world = on_the_second(is_stateless, |spec| (replicas(2)(spec), change(spec)).1);
        let first = [Stage::Absent, Stage::Unreachable, Stage::Down, Stage::Lost].into_iter().find(|stage| {
            enter(&mut world, *stage);
            has_moved(&world)
        });
        assert_eq!(first, expected, "{what}");
    };
    let job = ServiceMode::ReplicatedJob { max_concurrent: 2, total_completions: 2 };
    check("stateless replicas", true, &|_| (), Some(Stage::Unreachable));
    check("a single one", true, &replicas(1), Some(Stage::Down));
    check("an anonymous volume", false, &|_| (), Some(Stage::Down));
    check("a limit of restarts", true, &|spec| spec.task.restart.max_attempts = 3, Some(Stage::Down));
    check("no restarts", true, &|spec| spec.task.restart.condition = RestartCondition::None, None);
    check("a job", true, &|spec| spec.mode = job, Some(Stage::Down));
    check("a volume with `move`", false, &cache, Some(Stage::Lost));
    check("a volume", false, &volume, None);
}

#[test]
fn a_slot_with_move_keeps_running_if_its_node_returns_before_it_is_lost() {
    let mut world = on_the_second(false, cache);
    let before = world.running()[0].id;
    enter(&mut world, Stage::Down);
    assert!(world.tasks().iter().any(|task| task.status.err.contains("may return")), "{:?}", world.states());
    // The node keeps a successor out of the slot.
    world.last_state = Some(TaskState::Ready);
    enter(&mut world, Stage::Present);
    assert_eq!(Vec::from_iter(world.running().iter().map(|task| task.id)), [before]);
}

#[test]
fn with_move_a_drain_does_not_wait_for_the_node_of_a_volume() {
    let mut world = on_the_second(false, cache);
    enter(&mut world, Stage::Down);
    world.on_node(2, |node| node.spec.availability = Availability::Drain);
    assert_eq!(world.on_nodes(), [(1, 1)].into());
}

#[test]
fn replicas_that_found_no_other_node_are_reinstated() {
    let mut world = on_the_second(true, replicas(2));
    let before = Vec::from_iter(world.running().iter().map(|task| task.id));
    world.on_node(1, |node| node.spec.availability = Availability::Pause);
    world.last_state = Some(TaskState::Ready);
    [Stage::Unreachable, Stage::Present].into_iter().for_each(|stage| enter(&mut world, stage));
    assert_eq!(Vec::from_iter(world.running().iter().map(|task| task.id)), before);
}
