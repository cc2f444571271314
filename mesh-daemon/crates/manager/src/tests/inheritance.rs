//! Tests of a lone replica with anonymous volumes: which task it inherits from, and where it runs.

use mesh_model::node::Availability;
use mesh_model::service::{UpdateConfig, UpdateOrder};
use mesh_model::task::ContainerStatus;

use super::*;

/// Two nodes without a history of tasks. The service runs on the second one, which the spread would not choose.
fn fixture(change: impl Fn(&mut ServiceSpec)) -> Fixture {
    let mut world = Fixture::new(2);
    world.write(|tx| {
        tx.modify::<Cluster>(ClusterId::from_u128(1), |cluster| {
            cluster.spec.orchestration.task_history_retention_limit = 0;
        })
    });
    world.on_node(1, |node| node.spec.availability = Availability::Pause);
    world.with_service(|spec| {
        replicas(1)(spec);
        change(spec);
    });
    world.on_node(1, |node| node.spec.availability = Availability::Active);
    world
}

/// Reports, as its node would, that the first running task has volumes to pass on, and returns that task.
fn report_volumes(world: &mut Fixture) -> TaskId {
    let id = world.running()[0].id;
    let container = ContainerStatus { has_inheritable_volumes: true, ..ContainerStatus::default() };
    world.write(|tx| tx.modify::<Task>(id, |task| task.status.container = Some(container.clone())));
    id
}

/// The node of the only running task, and its predecessor.
fn heir(world: &Fixture) -> (u128, Option<TaskId>) {
    let [task] = &world.running()[..] else { panic!("{:#?}", world.states()) };
    (task.node_id.unwrap().to_u128(), task.predecessor.map(|predecessor| predecessor.task))
}

#[test]
fn a_lone_replica_follows_its_predecessor_through_any_number_of_crashes_and_an_update() {
    let mut world = fixture(|_| ());
    for _ in 0..8 {
        let crashed = report_volumes(&mut world);
        world.end(crashed, TaskState::Failed);
        world.pass_time(6.0);
        assert_eq!(heir(&world), (2, Some(crashed)));
    }
    let outdated = report_volumes(&mut world);
    world.change(image("new"));
    assert_eq!(heir(&world), (2, Some(outdated)));
    assert_eq!(world.tasks().len(), 1);
}

#[test]
fn a_predecessor_outlasts_the_history_while_no_successor_starts() {
    let mut world = fixture(|_| ());
    let first = report_volumes(&mut world);
    world.change(image(MISSING));
    world.pass_time(60.0);
    assert!(world.running().is_empty() && world.tasks().iter().any(|task| task.id == first));
    let has_tried_elsewhere = world.tasks().iter().any(|task| task.node_id == Some(NodeId::from_u128(1)));
    assert!(has_tried_elsewhere, "{:#?}", world.states());

    world.change(image("mended"));
    world.pass_time(10.0);
    assert_eq!(heir(&world), (2, Some(first)));
    assert_eq!(world.tasks().len(), 1);
}

#[test]
fn a_lone_replica_never_waits_for_the_node_of_its_predecessor() {
    let leaving: [fn(&mut Node); 2] =
        [|node| node.spec.availability = Availability::Drain, |node| node.status.state = NodeState::Down];
    for leave in leaving {
        let mut world = fixture(|_| ());
        report_volumes(&mut world);
        world.on_node(2, leave);
        assert_eq!(heir(&world).0, 1);
    }
}

#[test]
fn nothing_is_inherited_with_start_first_or_among_several_replicas() {
    let start_first = |spec: &mut ServiceSpec| {
        spec.update = Some(UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::default() });
    };
    for (mut world, count) in [(fixture(start_first), 1), (fixture(replicas(2)), 2)] {
        let crashed = report_volumes(&mut world);
        world.end(crashed, TaskState::Failed);
        world.pass_time(6.0);
        assert_eq!(Vec::from_iter(world.running().iter().map(|task| task.predecessor)), vec![None; count]);
    }
}
