//! What the leader does for load balancing: it stops sick tasks first, and holds addresses back from new ones.

use mesh_model::ailment::{Ailment, AilmentKind, Sickness};
use mesh_model::service::{Port, ServiceSpec};
use mesh_model::state::TaskState;
use mesh_model::task::Task;

use super::{Fixture, image, replicas};

#[test]
fn scaling_down_and_an_update_stop_an_ejected_task_first() {
    let changes: [&dyn Fn(&mut ServiceSpec); 2] = [&replicas(1), &image("new")];
    for (change, sick) in changes.into_iter().flat_map(|change| [(change, 0), (change, 1)]) {
        let mut world = Fixture::new(2);
        world.with_service(replicas(2));
        let (sick, ailment) = (world.running()[sick].id, Ailment { kind: AilmentKind::Refuses, port: 80 });
        world.write(|tx| {
            tx.modify::<Task>(sick, |task| {
                task.status.container.get_or_insert_default().sickness = Some(Sickness { ailment, is_ejected: true })
            })
        });
        world.stops_hang = true;
        world.change(change);
        let stopping = world.tasks().into_iter().filter(|task| task.desired_state > TaskState::Running);
        assert_eq!(Vec::from_iter(stopping.map(|task| task.id)), [sick]);
    }
}

#[test]
fn a_new_leader_holds_back_the_addresses_of_removed_tasks() {
    let mut world = Fixture::new(2);
    world.with_service(|spec| {
        replicas(3)(spec);
        spec.endpoint.ports.push(Port { target_port: 80, ..Port::default() });
    });
    let addresses = |world: &Fixture| Vec::from_iter(world.running().iter().map(|task| task.networks[0].addresses[0]));
    let before = addresses(&world);
    for task in world.running() {
        world.write(|tx| {
            tx.modify::<Task>(task.id, |it| it.status.container.get_or_insert_default().http_ports = vec![80])
        });
    }
    world.change(replicas(1));
    assert_eq!(world.tasks().len(), 1, "the store has forgotten the others");
    world.new_leader();
    world.change(replicas(3));
    let after = addresses(&world);
    assert_eq!((after.len(), after.iter().filter(|address| before.contains(address)).count()), (3, 1));
}
