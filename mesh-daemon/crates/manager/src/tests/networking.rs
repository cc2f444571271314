//! Scenario tests of the ports and networks of services.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_model::id::NetworkId;
use mesh_model::meta::Annotations;
use mesh_model::network::{Network, NetworkSpec};
use mesh_model::problem::{NO_ENCRYPTION, Problem};
use mesh_model::service::{Port, ServiceSpec, UpdateConfig, UpdateOrder};
use mesh_model::task::{NetworkAttachmentSpec, Task};

use super::{Fixture, MISSING, SERVICE, image, replicas};

#[test]
fn outdated_tasks_keep_their_target_port_until_they_are_replaced() {
    let mut world = Fixture::new(1);
    let target = |target_port| {
        move |spec: &mut ServiceSpec| {
            spec.endpoint.ports = vec![Port { published_port: 8080, target_port, ..Port::default() }]
        }
    };
    let targets = |world: &Fixture| -> Vec<_> {
        let endpoint = world.store.view().services().get(SERVICE).unwrap().endpoint.clone().unwrap();
        let of = |task: &Arc<Task>| {
            let former = endpoint.former_targets.iter().find(|former| former.spec_version == task.spec_version);
            former.map_or(endpoint.ports[0].target_port, |former| former.target_port)
        };
        world.running().iter().map(of).collect()
    };
    world.with_service(|spec| {
        replicas(2)(spec);
        target(79)(spec);
        spec.update = Some(UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::default() });
    });
    world.change(target(80));
    assert_eq!(targets(&world), [80, 80], "no task is replaced for this");
    let working = world.running()[0].spec.container.image.clone();
    for port in [81, 82] {
        world.change(|spec| {
            image(MISSING)(spec);
            target(port)(spec);
        });
        world.new_leader();
        world.pass_time(1.0);
        assert_eq!(targets(&world), [80, 80], "the update to {port} fails");
    }
    world.change(|spec| spec.task.container.image.clone_from(&working));
    assert_eq!(targets(&world), [82, 82], "the tasks are up to date again");
    world.change(|spec| {
        image("next")(spec);
        target(83)(spec);
    });
    world.pass_time(60.0);
    assert_eq!(targets(&world), [83, 83]);
    assert_eq!(world.store.view().services().get(SERVICE).unwrap().endpoint.as_ref().unwrap().former_targets, []);
}

#[test]
fn tasks_of_an_internal_network_lose_their_way_out_with_their_last_port() {
    let mut world = Fixture::new(1);
    let network_id = NetworkId::from_u128(77);
    let spec = NetworkSpec { annotations: Annotations::named("inside"), internal: true, ..NetworkSpec::default() };
    world.write(|tx| tx.create(Network::new(network_id, spec.clone())));
    world.with_service(|spec| {
        let (aliases, driver_options, addresses) = Default::default();
        spec.task.networks = vec![NetworkAttachmentSpec { network_id, aliases, driver_options, addresses }];
        spec.endpoint.ports = vec![Port { target_port: 80, ..Port::default() }];
    });
    assert_eq!(world.running()[0].networks.len(), 2);
    world.change(|spec| spec.endpoint.ports.clear());
    world.pass_time(60.0);
    assert_eq!(world.running()[0].networks.len(), 1);
}

#[test]
fn tasks_of_an_encrypted_network_avoid_nodes_that_cannot_encrypt() {
    let mut world = Fixture::new(2);
    world.on_node(1, |node| node.description.get_or_insert_default().problems = vec![Problem::new(NO_ENCRYPTION, "")]);
    let (network_id, options) = (NetworkId::from_u128(77), [("encrypted".to_owned(), String::new())].into());
    let spec = NetworkSpec { annotations: Annotations::named("secret"), options, ..NetworkSpec::default() };
    world.write(|tx| tx.create(Network::new(network_id, spec.clone())));
    world.with_service(|spec| {
        replicas(4)(spec);
        let (aliases, driver_options, addresses) = Default::default();
        spec.task.networks = vec![NetworkAttachmentSpec { network_id, aliases, driver_options, addresses }];
    });
    assert_eq!(world.on_nodes(), BTreeMap::from([(2, 4)]));
}
