//! Tests that updates and scaling keep a service spread, and get past replicas without a node.

use mesh_model::resources::Preference;
use mesh_model::service::{UpdateConfig, UpdateOrder};

use super::*;

fn order(order: UpdateOrder) -> Option<UpdateConfig> {
    Some(UpdateConfig { order, ..UpdateConfig::default() })
}

#[test]
fn an_update_reaches_all_running_tasks_despite_a_limit_per_node_and_a_pending_replica() {
    for (order_of, count) in [(UpdateOrder::StopFirst, 4), (UpdateOrder::StartFirst, 4), (UpdateOrder::StartFirst, 3)] {
        let mut world = Fixture::new(3);
        world.with_service(|spec| {
            replicas(count)(spec);
            (spec.task.placement.max_replicas, spec.update) = (1, order(order_of));
        });
        world.change(image("new"));
        world.pass_time(10.0);
        assert_eq!(world.on_nodes(), BTreeMap::from([(1, 1), (2, 1), (3, 1)]), "{order_of:?} {count}");
        assert!(world.running().iter().all(|task| task.spec.container.image == "new"), "{order_of:?} {count}");
    }
}

#[test]
fn updates_that_fit_nowhere_cost_one_replica_however_many_they_are() {
    let mut world = Fixture::new(3);
    world.with_service(replicas(3));
    for gib in [100, 200, 300] {
        world.change(|spec| spec.task.resources.reservations.memory_bytes = gib << 30);
        world.pass_time(100.0);
        assert_eq!(world.running().len(), 2);
    }
    world.change(|spec| spec.task.resources.reservations.memory_bytes = 1 << 30);
    world.pass_time(10.0);
    assert_eq!((world.running().len(), world.update_state()), (3, Some(UpdateState::Completed)));
}

#[test]
fn scaling_down_keeps_the_spread_over_zones() {
    let mut world = Fixture::new(3);
    for (node, zone) in [(1, "a"), (2, "a"), (3, "b")] {
        world.on_node(node, |node| drop(node.spec.annotations.labels.insert("zone".to_owned(), zone.to_owned())));
    }
    world.with_service(|spec| {
        replicas(8)(spec);
        spec.task.placement.preferences = vec![Preference::Spread("node.labels.zone".to_owned())];
    });
    for count in [6, 4, 2] {
        world.change(replicas(count));
        assert_eq!((world.running().len() as u64, world.on_nodes()[&3] as u64), (count, count / 2));
    }
}

#[test]
fn a_start_first_update_keeps_the_spread_beside_a_busier_node() {
    for busy in ["node1", "node2"] {
        let mut world = Fixture::new(2);
        world.with_service(|spec| {
            replicas(2)(spec);
            spec.update = order(UpdateOrder::StartFirst);
        });
        let mut other = world.store.view().services().get(SERVICE).unwrap().spec.clone();
        (other.annotations.name, other.task.placement.constraints) =
            ("other".to_owned(), vec![format!("node.hostname=={busy}")]);
        world.write(|tx| tx.create(Service::new(ServiceId::from_u128(2), other.clone())));
        world.settle();
        let before = world.on_nodes();
        world.change(image("new"));
        world.pass_time(10.0);
        assert_eq!((world.on_nodes(), world.update_state()), (before, Some(UpdateState::Completed)));
    }
}
