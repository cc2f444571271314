//! Tests of standalone containers.

use mesh_cluster::rpc::{Code, RpcError};
use mesh_model::network::NetworkSpec;
use mesh_model::service::{Port, PublishMode};
use mesh_model::standalone::{Attachment, ContainerChange, ContainerRequest, Standalone};
use mesh_model::task::TaskStatus;

use super::*;
use crate::standalone::execute;

const ID: TaskId = TaskId::from_u128(7);

fn wanted(network: &str, auto_remove: bool) -> Standalone {
    Standalone {
        id: ID,
        name: "box".to_owned(),
        container: Default::default(),
        resources: Default::default(),
        log_driver: None,
        networks: vec![Attachment { network: network.to_owned(), ..Attachment::default() }],
        ports: Vec::new(),
        auto_remove,
    }
}

fn with_networks() -> Fixture {
    let mut world = Fixture::new(2);
    world.write(|tx| {
        [("front", true), ("closed", false)].iter().enumerate().try_for_each(|(number, (name, attachable))| {
            let annotations = Annotations::named(*name);
            let spec = NetworkSpec { annotations, attachable: *attachable, ..NetworkSpec::default() };
            tx.create(Network::new(NetworkId::from_u128(number as u128 + 2), spec))
        })
    });
    world.settle();
    world
}

fn ask(world: &mut Fixture, node: u128, container_request: ContainerRequest) -> Result<TaskStatus, RpcError> {
    let done = world.runtime.block_on(execute(&world.store, NodeId::from_u128(node), container_request, world.now()));
    world.settle();
    done
}

#[test]
fn one_is_made_on_its_node_waits_for_its_start_and_goes_when_it_is_removed() {
    let mut world = with_networks();
    // Availability applies only to services.
    world.on_node(2, |node| node.spec.availability = mesh_model::node::Availability::Drain);
    ask(&mut world, 2, ContainerRequest::Make(Box::new(wanted("front", false)))).unwrap();
    let [task] = &world.tasks()[..] else { panic!("{:?}", world.states()) };
    assert_eq!((task.status.state, task.node_id), (TaskState::Ready, Some(NodeId::from_u128(2))));
    assert_eq!(task.networks[0].addresses.len(), 1);
    ask(&mut world, 2, ContainerRequest::Start(ID)).unwrap();
    assert_eq!(ask(&mut world, 2, ContainerRequest::Watch(ID, TaskState::Running)).unwrap().state, TaskState::Running);
    // It is not restarted, and is kept for its logs.
    world.end(ID, TaskState::Failed);
    world.pass_time(20.0);
    assert_eq!(world.states().len(), 1);
    world.new_leader();
    ask(&mut world, 2, ContainerRequest::Remove(ID)).unwrap();
    assert!(world.tasks().is_empty(), "{:?}", world.states());
}

#[test]
fn nothing_stays_of_one_that_removes_itself_or_whose_node_is_gone() {
    for auto_remove in [true, false] {
        let mut world = with_networks();
        ask(&mut world, 2, ContainerRequest::Make(Box::new(wanted("front", auto_remove)))).unwrap();
        ask(&mut world, 2, ContainerRequest::Start(ID)).unwrap();
        assert_eq!(world.running().len(), 1);
        if auto_remove {
            world.end(ID, TaskState::Complete);
        } else {
            world.write(|tx| tx.remove::<Node>(NodeId::from_u128(2)));
            world.settle();
        }
        assert!(world.tasks().is_empty(), "{:?}", world.states());
    }
}

/// A node may be compromised.
#[test]
fn a_node_gets_no_more_than_its_users_may_have() {
    let mut world = with_networks();
    let mut with_secret = wanted("front", false);
    with_secret.container.secrets.push(mesh_model::container::SecretReference {
        secret_id: mesh_model::id::SecretId::from_u128(1),
        secret_name: "key".to_owned(),
        file: Default::default(),
    });
    for (wanted, code) in [
        (wanted("closed", false), Code::PermissionDenied),
        (wanted("nowhere", false), Code::NotFound),
        (with_secret, Code::PermissionDenied),
    ] {
        assert_eq!(ask(&mut world, 1, ContainerRequest::Make(Box::new(wanted))).unwrap_err().code, code);
    }
    ask(&mut world, 1, ContainerRequest::Make(Box::new(wanted("front", false)))).unwrap();
    // A node cannot remove another node's container or a service's task.
    assert_eq!(ask(&mut world, 2, ContainerRequest::Remove(ID)).unwrap_err().code, Code::NotFound);
    world.with_service(replicas(1));
    let of_service = world.running()[0].id;
    let node = world.running()[0].node_id.unwrap().to_u128();
    assert_eq!(ask(&mut world, node, ContainerRequest::Remove(of_service)).unwrap_err().code, Code::NotFound);
}

#[test]
fn a_port_that_a_service_has_on_all_nodes_is_no_containers() {
    let mut world = with_networks();
    let port = Port { published_port: 8080, target_port: 80, ..Port::default() };
    let mut spec = ServiceSpec { annotations: Annotations::named("web"), ..ServiceSpec::default() };
    spec.endpoint.ports = vec![port.clone(), Port { published_port: 0, target_port: 81, ..port.clone() }];
    world.write(|tx| tx.create(Service::new(SERVICE, spec.clone())));
    world.settle();
    let on_node = |number| Port { published_port: number, publish_mode: PublishMode::Host, ..port.clone() };
    let container_request = |number| {
        ContainerRequest::Make(Box::new(Standalone { ports: vec![on_node(number)], ..wanted("front", false) }))
    };
    let refused = ask(&mut world, 2, container_request(8080)).unwrap_err();
    assert_eq!(
        (refused.code, refused.text.as_str()),
        (Code::AlreadyExists, "Bind for :::8080 failed: port is already allocated to service web on all nodes")
    );
    // Dynamic ports do not conflict.
    ask(&mut world, 2, container_request(0)).unwrap();
}

#[test]
fn those_of_one_node_have_a_share_of_the_store() {
    let mut world = with_networks();
    let large = |number: u128| {
        let mut large = Standalone { id: task_id(100 + number), ..wanted("front", false) };
        large.container.env = vec!["x".repeat(1_450_000)];
        ContainerRequest::Make(Box::new(large))
    };
    let refused = (0..20).find_map(|number| Some((number, ask(&mut world, 1, large(number)).err()?.code)));
    assert_eq!(refused, Some((11, Code::ResourceExhausted)));
    ask(&mut world, 2, large(20)).unwrap();
}

fn change(world: &mut Fixture, change: ContainerChange) -> Result<TaskStatus, RpcError> {
    ask(world, 2, ContainerRequest::Change(ID, change))
}

fn front(addresses: &[std::net::IpAddr]) -> Attachment {
    Attachment { network: "front".to_owned(), addresses: addresses.to_vec(), ..Attachment::default() }
}

#[test]
fn a_stopped_container_gives_up_its_address_and_is_renewed_once() {
    let mut world = with_networks();
    ask(&mut world, 2, ContainerRequest::Make(Box::new(wanted("front", false)))).unwrap();
    let address = world.tasks()[0].networks[0].addresses[0];
    world.end(ID, TaskState::Complete);
    let other = Standalone { id: task_id(8), networks: vec![front(&[address.address])], ..wanted("", false) };
    ask(&mut world, 1, ContainerRequest::Make(Box::new(other))).unwrap();
    for _ in 0..2 {
        change(&mut world, ContainerChange::Renew(0)).unwrap();
    }
    let view = world.store.view();
    let task = view.tasks().get(ID).unwrap();
    assert_eq!((task.status.run, task.status.state), (1, TaskState::Ready));
    assert_ne!(task.networks[0].addresses[0], address);
    assert_eq!(view.tasks().get(task_id(8)).unwrap().networks[0].addresses, [address]);
}

#[test]
fn links_keep_their_numbers_and_a_refused_network_leaves_no_trace() {
    let mut world = with_networks();
    let in_bridge = Standalone { networks: Vec::new(), ..wanted("", false) };
    ask(&mut world, 2, ContainerRequest::Make(Box::new(in_bridge))).unwrap();
    change(&mut world, ContainerChange::Connect(front(&[[192, 0, 2, 1].into()]))).unwrap();
    assert_eq!(world.tasks()[0].options.allocation_error, "address 192.0.2.1 is not available in network front");
    change(&mut world, ContainerChange::Connect(front(&[]))).unwrap();
    let attached = world.tasks()[0].networks[0].clone();
    assert_eq!((attached.link, world.tasks()[0].bridge_link()), (Some(1), Some(0)));
    change(&mut world, ContainerChange::Connect(front(&[]))).expect("it does not run yet");
    for network in ["bridge", "closed", "host"] {
        let refused =
            change(&mut world, ContainerChange::Connect(Attachment { network: network.to_owned(), ..front(&[]) }));
        assert_eq!(refused.unwrap_err().code, Code::PermissionDenied, "{network}");
    }
    world.new_leader();
    change(&mut world, ContainerChange::Disconnect("bridge".to_owned())).unwrap();
    assert_eq!((&world.tasks()[0].networks[0], world.tasks()[0].bridge_link()), (&attached, None));
    change(&mut world, ContainerChange::Disconnect("front".to_owned())).unwrap();
    change(&mut world, ContainerChange::Connect(front(&[attached.addresses[0].address]))).unwrap();
    assert_eq!(world.tasks()[0].networks[0].addresses, attached.addresses, "the address was released");
}

#[test]
fn a_stopped_container_follows_a_network_that_was_created_again() {
    let mut world = with_networks();
    ask(&mut world, 2, ContainerRequest::Make(Box::new(wanted("front", false)))).unwrap();
    let old = world.tasks()[0].networks[0].network_id;
    world.end(ID, TaskState::Complete);
    let new =
        Network { id: NetworkId::from_u128(99), ..Network::clone(world.store.view().networks().get(old).unwrap()) };
    world.write(|tx| tx.remove::<Network>(old));
    assert_eq!(change(&mut world, ContainerChange::Renew(0)).unwrap_err().text, "network front not found");
    world.write(|tx| tx.create(new.clone()));
    change(&mut world, ContainerChange::Renew(0)).unwrap();
    assert_eq!(world.tasks()[0].spec.networks[0].network_id, new.id);
}

#[test]
fn a_container_cannot_have_the_mac_of_another_task_or_of_the_gateway() {
    let mut world = with_networks();
    world.with_service(replicas(1));
    let make = |id| ContainerRequest::Make(Box::new(Standalone { id, ..wanted("front", false) }));
    let of_service = world.running()[0].id;
    // A repeated request succeeds.
    for _ in 0..2 {
        ask(&mut world, 1, make(ID)).unwrap();
    }
    let twin = |id: TaskId| TaskId::from_u128(id.to_u128() ^ 1 << 87);
    for id in [of_service, twin(of_service), ID, twin(ID), task_id(0x42_6d65_7368)] {
        let refused = ask(&mut world, 2, make(id)).unwrap_err().to_string();
        assert!(refused.contains("MAC address"), "{refused}");
    }
    assert_eq!(world.tasks().len(), 2);
}

#[test]
fn a_task_of_a_service_gets_another_id_if_its_mac_is_taken() {
    let mut world = with_networks();
    ask(&mut world, 1, ContainerRequest::Make(Box::new(wanted("front", false)))).unwrap();
    // The container's address, the gateway's, and one address twice in the same pass.
    let mut draws = [0, 0x42_6d65_7368, 5, 5, 6].into_iter().zip(100..);
    world.controllers = Controllers::new(Box::new(move || {
        let (mac, rest) = draws.next().unwrap();
        TaskId::from_u128(task_id(mac).to_u128() | rest)
    }));
    world.controllers.resync(&world.store.view());
    world.with_service(replicas(2));
    let mut macs: Vec<_> = world.tasks().iter().map(|task| task.id.mac(0)[5]).collect();
    macs.sort_unstable();
    assert_eq!(macs, [0, 5, 6]);
}
