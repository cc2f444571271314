//! Tests of rebalancing.

use std::collections::BTreeMap;

use mesh_model::history::Movable;
use mesh_model::node::{Availability, NodeState};
use mesh_model::service::{REBALANCE_LABEL, Service, ServiceSpec, UpdateConfig, UpdateOrder};
use mesh_model::state::TaskState;
use mesh_model::task::{ContainerStatus, Task};

use super::{Fixture, image, replicas};

fn moving(count: u64, seconds: &'static str) -> impl Fn(&mut ServiceSpec) {
    move |spec| {
        replicas(count)(spec);
        spec.annotations.labels.insert(REBALANCE_LABEL.to_owned(), seconds.to_owned());
    }
}

/// Node 3 goes, its tasks go elsewhere, it comes back.
fn gone_and_back(world: &mut Fixture) {
    world.on_node(3, |node| node.status.state = NodeState::Down);
    world.pass_time(6.0);
    world.on_node(3, |node| node.status.state = NodeState::Ready);
}

#[test]
fn a_node_that_comes_back_gets_tasks_one_by_one_and_no_slot_is_ever_empty() {
    let mut world = Fixture::new(3);
    world.with_service(moving(6, "10"));
    gone_and_back(&mut world);
    assert_eq!(world.on_nodes(), BTreeMap::from([(1, 3), (2, 3)]));
    world.pass_time(3.0);
    assert_eq!(world.on_nodes(), BTreeMap::from([(1, 3), (2, 3)]), "not at once");
    let mut seen = Vec::new();
    for _ in 0..400 {
        world.pass_time(0.1);
        let now = world.on_nodes();
        assert!(world.running().len() >= 6, "{now:?}");
        if seen.last() != Some(&now) {
            seen.push(now);
        }
    }
    assert_eq!(seen.last(), Some(&BTreeMap::from([(1, 2), (2, 2), (3, 2)])));
    // Two moves, and each is over before the next.
    let ended = world.tasks().iter().filter(|task| task.status.state == TaskState::Shutdown).count();
    assert!(ended >= 2, "{ended}");
    let before: Vec<_> = world.running().iter().map(|task| task.id).collect();
    world.pass_time(100.0);
    let after: Vec<_> = world.running().iter().map(|task| task.id).collect();
    assert_eq!(before, after, "what is even stays");
}

#[test]
fn without_the_label_a_node_that_comes_back_gets_nothing() {
    let mut world = Fixture::new(3);
    world.with_service(replicas(6));
    gone_and_back(&mut world);
    world.pass_time(60.0);
    assert_eq!(world.on_nodes(), BTreeMap::from([(1, 3), (2, 3)]));
}

#[test]
fn a_node_that_takes_none_gets_none() {
    let mut world = Fixture::new(3);
    world.with_service(|spec| {
        moving(6, "10")(spec);
        spec.task.placement.constraints = vec!["node.hostname != node3".to_owned()];
    });
    world.pass_time(60.0);
    assert_eq!(world.on_nodes(), BTreeMap::from([(1, 3), (2, 3)]));
    let mut world = Fixture::new(3);
    world.on_node(3, |node| node.spec.availability = Availability::Pause);
    world.with_service(moving(6, "10"));
    world.pass_time(60.0);
    assert_eq!(world.on_nodes(), BTreeMap::from([(1, 3), (2, 3)]));
}

#[test]
fn a_move_that_fails_leaves_the_task_where_it_was_and_is_tried_less_and_less() {
    let mut world = Fixture::new(2);
    world.on_node(2, |node| node.spec.availability = Availability::Drain);
    world.with_service(moving(4, "10"));
    let before: Vec<_> = world.running().iter().map(|task| task.id).collect();
    // From now on no task of the image starts.
    world.fails.lock().insert(String::new());
    world.on_node(2, |node| node.spec.availability = Availability::Active);
    world.pass_time(300.0);
    let after: Vec<_> = world.running().iter().map(|task| task.id).collect();
    assert_eq!(before, after);
    let tried = world.tasks().iter().filter(|task| task.status.state == TaskState::Failed).count();
    assert!((2..=6).contains(&tried), "{tried} in 300 s");
}

#[test]
fn a_change_of_the_service_comes_first_and_another_leader_goes_on() {
    let mut world = Fixture::new(3);
    world.with_service(moving(6, "5"));
    gone_and_back(&mut world);
    world.change(image("other"));
    world.new_leader();
    world.pass_time(120.0);
    assert_eq!(world.on_nodes(), BTreeMap::from([(1, 2), (2, 2), (3, 2)]));
    assert!(world.running().iter().all(|task| task.spec.container.image == "other"));
    let slots: Vec<_> = world.running().iter().map(|task| task.slot).collect();
    assert_eq!(slots, [1, 2, 3, 4, 5, 6]);
}

fn cut_off(world: &mut Fixture, node: u128, service: &str) {
    let names = [service.to_owned()].into();
    world.on_node(node, move |node| node.description.as_mut().unwrap().cut_off.clone_from(&names));
}

#[test]
fn tasks_that_are_cut_off_move_to_a_node_on_which_nothing_is() {
    for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
        let mut world = Fixture::new(3);
        world.with_service(|spec| {
            replicas(6)(spec);
            spec.update = Some(UpdateConfig { order, ..UpdateConfig::default() });
        });
        let name = world.running()[0].service_name.clone();
        cut_off(&mut world, 2, "other");
        cut_off(&mut world, 1, &name);
        for _ in 0..200 {
            world.pass_time(0.1);
            let (running, starts_first) = (world.running().len(), order == UpdateOrder::StartFirst);
            assert!(if starts_first { running >= 6 } else { (5..=6).contains(&running) }, "{order:?}: {running}");
        }
        assert_eq!(world.on_nodes(), BTreeMap::from([(2, 2), (3, 4)]), "{order:?}");
    }
}

#[test]
fn tasks_that_are_cut_off_stay_if_most_nodes_are_or_no_other_takes_them() {
    for (nodes, cut, constraint) in [(5, 4, "node.hostname != none"), (3, 1, "node.hostname == node1")] {
        let mut world = Fixture::new(nodes);
        world.with_service(|spec| {
            replicas(10)(spec);
            spec.task.placement.constraints = vec![constraint.to_owned()];
        });
        let (name, before) = (world.running()[0].service_name.clone(), world.on_nodes());
        (1..=cut).for_each(|node| cut_off(&mut world, node, &name));
        world.pass_time(60.0);
        assert_eq!(world.on_nodes(), before, "{cut} of {nodes}");
    }
}

#[test]
fn without_the_label_only_a_replica_that_is_found_movable_leaves_a_node_that_has_all() {
    let cases =
        [("a web server", None, true, true, 9), ("off", Some("0"), true, true, 9), ("a worker", None, false, true, 9)];
    let more = [("with a volume of its image", None, true, false, 9), ("an old finding", None, true, true, 0)];
    for (what, label, listens, is_stateless, lifetime) in cases.into_iter().chain(more) {
        let mut world = Fixture::new(2);
        world.on_node(2, |node| node.spec.availability = Availability::Drain);
        world.with_service(|spec| {
            replicas(3)(spec);
            spec.annotations.labels.extend(label.map(|seconds| (REBALANCE_LABEL.to_owned(), seconds.to_owned())));
        });
        world.on_node(2, |node| node.spec.availability = Availability::Active);
        let task = world.running()[0].clone();
        let container =
            ContainerStatus { is_stateless, listeners: Vec::from_iter(listens.then_some(80)), ..Default::default() };
        world.write(|tx| tx.modify::<Task>(task.id, |task| task.status.container = Some(container.clone())));
        world.pass_time(100.0);
        assert_eq!(world.on_nodes(), BTreeMap::from([(1, 3)]), "{what}");
        let movable = Movable { task: task.id, until: world.now() + jiff::SignedDuration::from_secs(lifetime) };
        world.write(|tx| tx.modify::<Service>(task.service_id.unwrap(), |service| service.movable = Some(movable)));
        for _ in 0..100 {
            world.pass_time(0.1);
            assert!(world.running().len() >= 3, "{what}");
        }
        let has_left = world.running().iter().all(|other| other.id != task.id);
        let expected =
            if what == "a web server" { (BTreeMap::from([(1, 2), (2, 1)]), true) } else { ([(1, 3)].into(), false) };
        assert_eq!((world.on_nodes(), has_left), expected, "{what}");
    }
}
