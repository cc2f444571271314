use std::collections::BTreeSet;
use std::net::IpAddr;

use mesh_base::cidr::Cidr;
use mesh_model::cluster::Cluster;
use mesh_model::id::{ClusterId, NetworkId, ServiceId, TaskId};
use mesh_model::meta::Annotations;
use mesh_model::network::{IpamConfig, Network, NetworkSpec, Vni};
use mesh_model::service::{Endpoint, EndpointMode, Port, Protocol, PublishMode, Service, ServiceSpec};
use mesh_model::state::TaskState;
use mesh_model::task::{NetworkAttachmentSpec, Task, TaskSpec};
use proptest::prelude::*;

use super::{AllocateError, Allocator, DYNAMIC, PortError};

fn cluster() -> Cluster {
    Cluster::new(ClusterId::from_u128(0xab_cdef_0123 << 88))
}

fn allocator() -> Allocator {
    Allocator::load(&cluster(), [], [], [])
}

fn network(number: u128, change: impl FnOnce(&mut NetworkSpec)) -> Network {
    let annotations = Annotations::named(format!("net{number}"));
    let mut spec = NetworkSpec { annotations, ..NetworkSpec::default() };
    change(&mut spec);
    Network::new(NetworkId::from_u128(number), spec)
}

fn with_subnet(number: u128, subnet: &str) -> Network {
    let subnet = Some(subnet.parse().unwrap());
    network(number, |spec| spec.ipam = vec![IpamConfig { subnet, ..IpamConfig::default() }])
}

fn allocated(allocator: &mut Allocator, network: &Network) -> Network {
    allocator.allocate_network(network).unwrap().unwrap()
}

fn attach(networks: &[&Network]) -> Vec<NetworkAttachmentSpec> {
    let spec = |network: &&Network| NetworkAttachmentSpec {
        network_id: network.id,
        aliases: Vec::new(),
        driver_options: Default::default(),
        addresses: Vec::new(),
    };
    networks.iter().map(spec).collect()
}

fn service(number: u128, networks: &[&Network], ports: Vec<Port>) -> Service {
    let mut spec = ServiceSpec::default();
    spec.task.networks = attach(networks);
    spec.endpoint.ports = ports;
    Service::new(ServiceId::from_u128(number), spec)
}

fn port(published_port: u16, target_port: u16) -> Port {
    Port { published_port, target_port, ..Port::default() }
}

fn task(number: u128, service: &Service) -> Task {
    Task::new(TaskId::from_u128(number), Some(service.id), service.spec.task.clone())
}

fn addresses(allocator: &mut Allocator, task: &Task, service: &Service) -> Result<Vec<String>, AllocateError> {
    let attachments = allocator.allocate_task(task, Some(service))?;
    Ok(attachments.iter().flat_map(|attachment| &attachment.addresses).map(ToString::to_string).collect())
}

#[test]
fn networks_get_the_next_subnet_and_number() {
    let mut allocator = allocator();
    for (number, subnet) in [(1, "10.0.0.0/24"), (2, "10.0.1.0/24"), (3, "10.0.2.0/24")] {
        let network = allocated(&mut allocator, &network(number, |_| ()));
        assert_eq!(network.subnets[0].subnet, subnet.parse().unwrap());
        assert_eq!(network.subnets[0].gateway.to_string(), subnet.replace(".0/24", ".1"));
        assert_eq!(network.vni, Some(Vni(4095 + u32::try_from(number).unwrap())));
    }
}

#[test]
fn a_subnet_given_back_is_given_again_and_one_asked_for_is_left_out() {
    let mut allocator = allocator();
    allocated(&mut allocator, &with_subnet(1, "10.0.1.0/25"));
    let first = allocated(&mut allocator, &network(2, |_| ()));
    let second = allocated(&mut allocator, &network(3, |_| ()));
    assert_eq!(first.subnets[0].subnet.to_string(), "10.0.0.0/24");
    assert_eq!(second.subnets[0].subnet.to_string(), "10.0.2.0/24");
    allocator.free_network(first.id);
    let third = allocated(&mut allocator, &network(4, |_| ()));
    assert_eq!((third.subnets, third.vni), (first.subnets, first.vni));
}

#[test]
fn both_families_come_from_pools_of_their_own() {
    let mut allocator = allocator();
    let first = allocated(&mut allocator, &network(1, |spec| spec.ipv6 = true));
    let second = allocated(&mut allocator, &network(2, |spec| (spec.ipv4, spec.ipv6) = (false, true)));
    let subnets = |network: &Network| -> Vec<_> { network.subnets.iter().map(|one| one.subnet.to_string()).collect() };
    assert_eq!(subnets(&first), ["10.0.0.0/24", "fdab:cdef:123::/64"]);
    assert_eq!(subnets(&second), ["fdab:cdef:123:1::/64"]);
}

#[test]
fn what_a_network_cannot_have_is_named() {
    let mut allocator = allocator();
    allocated(&mut allocator, &with_subnet(1, "10.9.0.0/16"));
    let overlap = allocator.allocate_network(&with_subnet(2, "10.9.3.0/24"));
    assert_eq!(overlap, Err(AllocateError::Overlap("10.9.3.0/24".parse().unwrap())));
    let mut gateway = with_subnet(3, "10.8.0.0/24");
    gateway.spec.ipam[0].gateway = Some("10.7.0.1".parse().unwrap());
    assert!(matches!(allocator.allocate_network(&gateway), Err(AllocateError::Gateway { .. })));
    for wanted in ["4096", "0", "8388608", "x"] {
        let option = |spec: &mut NetworkSpec| {
            spec.options.insert("com.docker.network.driver.overlay.vxlanid_list".into(), wanted.into());
        };
        let among = (Vni(1), Vni(8_388_607));
        assert_eq!(
            allocator.allocate_network(&network(4, option)),
            Err(AllocateError::Vni { wanted: wanted.into(), among })
        );
    }
    // Failed requests allocated nothing.
    assert_eq!(allocated(&mut allocator, &with_subnet(5, "10.8.0.0/24")).vni, Some(Vni(4097)));
}

#[test]
fn the_number_of_an_encrypted_network_says_so() {
    let mut allocator = allocator();
    // Docker's driver looks whether the option is there: "false" encrypts as well.
    let encrypted = |spec: &mut NetworkSpec| drop(spec.options.insert("encrypted".into(), "false".into()));
    assert_eq!(allocated(&mut allocator, &network(1, encrypted)).vni, Some(Vni(8_388_608)));
    assert_eq!(allocated(&mut allocator, &network(2, |_| ())).vni, Some(Vni(4096)));
    assert_eq!(allocated(&mut allocator, &network(3, encrypted)).vni, Some(Vni(8_388_609)));
    let in_the_clear = |spec: &mut NetworkSpec| {
        encrypted(spec);
        spec.options.insert(super::VNI_OPTION.into(), "5000".into());
    };
    assert!(matches!(allocator.allocate_network(&network(4, in_the_clear)), Err(AllocateError::Vni { .. })));
}

#[test]
fn pools_end() {
    let mut cluster = cluster();
    cluster.default_address_pools = vec!["10.1.0.0/30".parse().unwrap()];
    cluster.subnet_size = 31;
    let mut allocator = Allocator::load(&cluster, [], [], []);
    for number in 1..3 {
        allocated(&mut allocator, &network(number, |_| ()));
    }
    assert_eq!(allocator.allocate_network(&network(3, |_| ())), Err(AllocateError::PoolsExhausted));
}

#[test]
fn networks_of_a_node_need_nothing() {
    let bridge = network(1, |spec| spec.driver = "bridge".into());
    assert_eq!(allocator().allocate_network(&bridge), Ok(None));
}

#[test]
fn a_service_gets_an_address_in_each_of_its_networks_and_one_for_its_ports() {
    let mut allocator = allocator();
    let ingress = allocated(&mut allocator, &network(1, |spec| spec.ingress = true));
    let own = allocated(&mut allocator, &network(2, |spec| spec.ipv6 = true));
    let mut web = service(1, &[&own], vec![port(80, 8080)]);
    let endpoint = allocator.allocate_service(&web, |_| false).unwrap().unwrap();
    let vips: Vec<_> = endpoint.vips.iter().map(|vip| (vip.network_id, vip.address.to_string())).collect();
    assert_eq!(
        vips,
        [
            (own.id, "10.0.1.2/24".to_owned()),
            (own.id, "fdab:cdef:123::2/64".to_owned()),
            (ingress.id, "10.255.192.2/18".to_owned())
        ]
    );
    web.endpoint = Some(endpoint);
    assert_eq!(allocator.allocate_service(&web, |_| false), Ok(None));
    // It moves to another network, and keeps its addresses in the one that it leaves until no task is there.
    let next = allocated(&mut allocator, &network(3, |_| ()));
    let networks = |endpoint: &Endpoint| endpoint.vips.iter().map(|vip| vip.network_id).collect::<Vec<_>>();
    let mut moving = web.clone();
    moving.spec.task.networks = service(1, &[&next], Vec::new()).spec.task.networks;
    let during = allocator.allocate_service(&moving, |network| network == own.id).unwrap().unwrap();
    assert_eq!(networks(&during), [own.id, own.id, ingress.id, next.id]);
    moving.endpoint = Some(during);
    assert_eq!(allocator.allocate_service(&moving, |network| network == own.id), Ok(None));
    let after = allocator.allocate_service(&moving, |_| false).unwrap().unwrap();
    assert_eq!(networks(&after), [ingress.id, next.id]);
    web.spec.endpoint.mode = EndpointMode::Dnsrr;
    web.spec.endpoint.ports.clear();
    assert_eq!(allocator.allocate_service(&web, |_| false).unwrap().unwrap().vips, []);
}

#[test]
fn a_service_without_networks_and_ports_gets_no_address() {
    let endpoint = allocator().allocate_service(&service(1, &[], Vec::new()), |_| false).unwrap().unwrap();
    assert_eq!((endpoint.vips, endpoint.ports), (Vec::new(), Vec::new()));
}

#[test]
fn ports_are_kept_chosen_and_refused() {
    let mut allocator = allocator();
    let mut web = service(1, &[], vec![port(0, 80), port(30_000, 81)]);
    let endpoint = allocator.allocate_service(&web, |_| false).unwrap().unwrap();
    let published = |ports: &[Port]| -> Vec<_> { ports.iter().map(|port| port.published_port).collect() };
    assert_eq!(published(&endpoint.ports), [30_001, 30_000]);
    web.endpoint = Some(endpoint);
    web.spec.endpoint.ports.push(port(0, 82));
    let endpoint = allocator.allocate_service(&web, |_| false).unwrap().unwrap();
    assert_eq!(published(&endpoint.ports), [30_001, 30_000, 30_002]);
    web.endpoint = Some(endpoint);

    let other = service(2, &[], vec![port(30_000, 80)]);
    let refused = PortError::InUse { port: 30_000, service: web.id };
    assert_eq!(allocator.allocate_service(&other, |_| false), Err(refused.into()));
    let udp = Port { protocol: Protocol::Udp, ..port(30_000, 80) };
    assert!(allocator.allocate_service(&service(3, &[], vec![udp]), |_| false).is_ok());
    allocator.free_service(web.id);
    assert!(allocator.allocate_service(&other, |_| false).is_ok());
}

#[test]
fn a_host_port_is_the_nodes_affair() {
    let mut allocator = allocator();
    let host = Port { publish_mode: PublishMode::Host, ..port(0, 80) };
    let endpoint = allocator.allocate_service(&service(1, &[], vec![host]), |_| false).unwrap().unwrap();
    assert_eq!(endpoint.ports[0].published_port, 0);
    assert_eq!(endpoint.vips, []);
}

#[test]
fn a_dynamic_port_avoids_the_programs_of_hosts() {
    let mut allocator = allocator();
    allocator.avoid_ports([(Protocol::Tcp, 30_000), (Protocol::Udp, 30_001)].into());
    let endpoint = allocator.allocate_service(&service(1, &[], vec![port(0, 80)]), |_| false).unwrap().unwrap();
    assert_eq!(endpoint.ports[0].published_port, 30_001);
}

#[test]
fn dynamic_ports_end() {
    let mut allocator = allocator();
    let all = DYNAMIC.map(|target| port(0, target)).collect();
    allocator.allocate_service(&service(1, &[], all), |_| false).unwrap();
    let exhausted = PortError::Exhausted { protocol: Protocol::Tcp };
    assert_eq!(allocator.allocate_service(&service(2, &[], vec![port(0, 1)]), |_| false), Err(exhausted.into()));
}

#[test]
fn a_full_network_gives_nothing_and_an_address_given_back_is_the_last_to_be_given_again() {
    let mut allocator = allocator();
    let small = allocated(&mut allocator, &with_subnet(1, "10.5.0.0/29"));
    let web = service(1, &[&small], Vec::new());
    let mut tasks: Vec<_> = (1..=5).map(|number| task(number, &web)).collect();
    for (task, last) in tasks.iter_mut().zip(2..) {
        task.networks = allocator.allocate_task(task, Some(&web)).unwrap();
        assert_eq!(task.networks[0].addresses[0].to_string(), format!("10.5.0.{last}/29"));
    }
    let full = AllocateError::AddressesExhausted("net1".into());
    assert_eq!(addresses(&mut allocator, &task(6, &web), &web), Err(full));
    allocator.free_task(tasks[1].id);
    assert_eq!(addresses(&mut allocator, &task(6, &web), &web), Ok(vec!["10.5.0.3/29".into()]));
}

#[test]
fn a_task_that_publishes_and_has_no_network_is_in_the_one_of_ports() {
    let mut allocator = allocator();
    let ingress = allocated(&mut allocator, &network(1, |spec| spec.ingress = true));
    let web = service(1, &[], vec![port(80, 80)]);
    let attachments = allocator.allocate_task(&task(1, &web), Some(&web)).unwrap();
    assert_eq!(attachments[0].network_id, ingress.id);
    let quiet = service(2, &[], Vec::new());
    assert_eq!(allocator.allocate_task(&task(2, &quiet), Some(&quiet)), Ok(Vec::new()));

    // Answers to clients do not leave an internal network.
    let inside = allocated(&mut allocator, &network(3, |spec| spec.internal = true));
    let front = allocated(&mut allocator, &network(4, |_| ()));
    for (number, networks, ports, expected) in [
        (3, vec![&inside], vec![port(81, 80)], vec![inside.id, ingress.id]),
        (4, vec![&inside], Vec::new(), vec![inside.id]),
        (5, vec![&inside, &front], vec![port(82, 80)], vec![inside.id, front.id]),
    ] {
        let service = service(number, &networks, ports);
        let given = allocator.allocate_task(&task(number, &service), Some(&service)).unwrap();
        assert_eq!(given.iter().map(|it| it.network_id).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn an_address_asked_for_is_given_once() {
    let mut allocator = allocator();
    let net = allocated(&mut allocator, &network(1, |_| ()));
    let mut web = service(1, &[&net], Vec::new());
    web.spec.task.networks[0].addresses = vec!["10.0.0.77".parse().unwrap()];
    assert_eq!(addresses(&mut allocator, &task(1, &web), &web), Ok(vec!["10.0.0.77/24".into()]));
    assert!(matches!(addresses(&mut allocator, &task(2, &web), &web), Err(AllocateError::Address { .. })));
}

#[test]
fn a_network_that_is_missing_is_named() {
    let missing = network(9, |_| ());
    let web = service(1, &[&missing], Vec::new());
    let error = addresses(&mut allocator(), &task(1, &web), &web);
    assert_eq!(error, Err(AllocateError::NetworkNotReady(missing.id)));
}

/// A new leader rebuilds the same state from the store.
#[test]
fn a_new_leader_gives_nothing_twice() {
    let mut old = allocator();
    let net = allocated(&mut old, &network(1, |spec| spec.ingress = true));
    let mut web = service(1, &[&net], vec![port(0, 80)]);
    web.endpoint = old.allocate_service(&web, |_| false).unwrap();
    let mut running = task(1, &web);
    running.networks = old.allocate_task(&running, Some(&web)).unwrap();
    let mut ended = task(2, &web);
    ended.networks = old.allocate_task(&ended, Some(&web)).unwrap();
    ended.status.state = TaskState::Failed;

    let mut new = Allocator::load(&cluster(), [&net], [&web], [&running, &ended]);
    // A proxy may still dial the address of the task that has ended.
    assert_eq!(addresses(&mut new, &task(3, &web), &web), Ok(vec!["10.255.192.5/18".into()]));
    assert_eq!(new.allocate_network(&network(2, |_| ())).unwrap().unwrap().vni, Some(Vni(4097)));
    let other = service(2, &[], vec![port(0, 80)]);
    assert_eq!(new.allocate_service(&other, |_| false).unwrap().unwrap().ports[0].published_port, 30_001);
    assert_eq!(new.allocate_network(&net), Ok(None));
    assert_eq!(new.allocate_service(&web, |_| false), Ok(None));
}

/// An allocation may never reach the store before its object is deleted or allocated again.
#[test]
fn what_was_never_written_is_free_when_its_owner_goes_or_asks_again() {
    let mut allocator = allocator();
    let ingress = allocated(&mut allocator, &network(1, |spec| spec.ingress = true));
    let small = with_subnet(2, "10.5.0.0/30");
    let given = allocated(&mut allocator, &small);
    assert_eq!(allocated(&mut allocator, &small), given);
    allocator.free_network(small.id);
    assert_eq!(allocated(&mut allocator, &small), given);

    let (web, other) = (service(1, &[], vec![port(80, 80)]), service(2, &[], vec![port(80, 80)]));
    let endpoint = allocator.allocate_service(&web, |_| false).unwrap().unwrap();
    assert_eq!(endpoint.vips[0].network_id, ingress.id);
    assert_eq!(allocator.allocate_service(&web, |_| false).unwrap().unwrap().ports, endpoint.ports);
    allocator.free_service(web.id);
    assert_eq!(allocator.allocate_service(&other, |_| false).unwrap().unwrap().ports, endpoint.ports);

    // There is room for one.
    let db = service(3, &[&given], Vec::new());
    let only = Ok(vec!["10.5.0.2/30".into()]);
    assert_eq!(addresses(&mut allocator, &task(1, &db), &db), only);
    assert_eq!(addresses(&mut allocator, &task(1, &db), &db), only);
    let full = AllocateError::AddressesExhausted("net2".into());
    assert_eq!(addresses(&mut allocator, &task(2, &db), &db), Err(full));
    allocator.free_task(TaskId::from_u128(1));
    assert_eq!(addresses(&mut allocator, &task(2, &db), &db), only);
}

proptest! {
    #[test]
    fn no_address_is_had_by_two(steps in proptest::collection::vec((any::<bool>(), 0_usize..20), 1..200)) {
        let mut allocator = allocator();
        let net = allocated(&mut allocator, &with_subnet(1, "10.5.0.0/28"));
        let web = service(1, &[&net], Vec::new());
        let mut alive: Vec<Task> = Vec::new();
        for (number, (gives, which)) in (1..).zip(steps) {
            if gives {
                let mut task = Task::new(TaskId::from_u128(number), None, TaskSpec::default());
                task.spec.networks = web.spec.task.networks.clone();
                match allocator.allocate_task(&task, None) {
                    Ok(networks) => { task.networks = networks; alive.push(task); }
                    Err(error) => {
                        prop_assert_eq!(error, AllocateError::AddressesExhausted("net1".into()));
                        prop_assert_eq!(alive.len(), 13);
                    }
                }
            } else if !alive.is_empty() {
                allocator.free_task(alive.swap_remove(which % alive.len()).id);
            }
            let used: BTreeSet<IpAddr> = alive.iter().map(|task| task.networks[0].addresses[0].address).collect();
            prop_assert_eq!(used.len(), alive.len());
        }
    }
}

#[test]
fn a_network_keeps_away_from_where_nodes_have_a_way_of_their_own() {
    let cidr = |text: &str| text.parse::<Cidr>().unwrap();
    let given = |ways: &[&str]| {
        let mut allocator = allocator();
        allocator.avoid(ways.iter().map(|way| cidr(way)));
        let network = allocator.allocate_network(&network(1, |_| ())).unwrap().unwrap();
        network.subnets[0].subnet.to_string()
    };
    let first = given(&[]);
    assert_eq!(given(&["192.0.2.0/24"]), first);
    assert_ne!(given(&[&first]), first);
    // A route that covers the whole pool, and a pool of which nothing else is left.
    assert_eq!(given(&["10.0.0.0/8"]), first);
    assert_eq!(given(&["0.0.0.0/1", "10.0.0.0/9", "10.128.0.0/9"]), first);
}

#[test]
fn the_ingress_network_is_large_and_out_of_the_way() {
    for (pool, route, ingress, first) in [
        ("10.0.0.0/8", "192.168.0.0/24", "10.255.192.0/18", "10.0.1.0/24"),
        ("10.0.0.0/8", "10.255.0.0/16", "10.254.192.0/18", "10.0.1.0/24"),
        ("10.0.0.0/8", "10.0.0.0/8", "198.19.192.0/18", "10.0.1.0/24"),
        ("10.20.0.0/16", "192.168.0.0/24", "10.20.240.0/20", "10.20.1.0/24"),
        ("10.20.0.0/23", "192.168.0.0/24", "10.20.1.0/24", "10.20.0.0/24"),
    ] {
        let cluster = Cluster { default_address_pools: vec![pool.parse().unwrap()], ..cluster() };
        let mut allocator = Allocator::load(&cluster, [], [], []);
        allocator.avoid([route.parse().unwrap()].into_iter());
        let networks = [network(1, |spec| spec.ingress = true), network(2, |_| ())];
        let subnets = networks.map(|network| allocated(&mut allocator, &network).subnets[0].subnet.to_string());
        assert_eq!(subnets, [ingress, first], "{pool} beside {route}");
    }
}
