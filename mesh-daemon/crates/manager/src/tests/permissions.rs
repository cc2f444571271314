//! Tasks that need a node's permission.

use mesh_model::permission::Permissions;

use super::*;

fn allow(world: &mut Fixture, number: u128, devices: &[&str]) {
    let permissions =
        Permissions { devices: devices.iter().map(|it| (*it).to_owned()).collect(), is_privileged: false };
    world.on_node(number, |node| {
        let description = node.description.as_mut().unwrap();
        description.engine.labels = permissions.labels().collect();
    });
}

fn device(spec: &mut ServiceSpec) {
    spec.task.container.extend_by("devices", "/dev/fuse").unwrap();
}

#[test]
fn a_task_goes_to_a_node_that_allows_its_device_or_names_the_setting() {
    let mut world = Fixture::new(2);
    (1..=2).for_each(|number| allow(&mut world, number, &["/dev/dri"]));
    world.with_service(device);
    assert_eq!(world.states()[0].3, "no suitable node (device not in allow-devices of meshd.toml on 2 nodes)");
    allow(&mut world, 2, &["/dev/fuse"]);
    assert_eq!(world.on_nodes(), [(2, 1)].into());
}

#[test]
fn a_slot_does_not_leave_its_volume_for_a_node_that_allows_its_device() {
    let mut world = Fixture::new(2);
    (1..=2).for_each(|number| allow(&mut world, number, &[]));
    world.with_service(volume);
    let home = world.running()[0].node_id.unwrap().to_u128();
    allow(&mut world, 3 - home, &["/dev/fuse"]);
    world.change(device);
    world.pass_time(120.0);
    assert_eq!(world.on_nodes(), [(home, 1)].into());
    assert!(world.states().iter().any(|(.., error)| error.contains("allow-devices")), "{:?}", world.states());
    allow(&mut world, home, &["/dev/fuse"]);
    world.pass_time(10.0);
    assert!(world.on_nodes() == [(home, 1)].into() && !world.running()[0].spec.container.extensions.is_empty());
}
