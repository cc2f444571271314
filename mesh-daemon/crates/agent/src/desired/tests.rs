use mesh_datapath::desired::{Balancing, ReturnPath};
use mesh_model::assignment::{ServiceEndpoint, TunnelSettings};
use mesh_model::meta::Labels;
use mesh_model::service::{BALANCINGS, RETURN_PATHS};
use mesh_model::task::{NetworkAttachment, NetworkAttachmentSpec, Task, TaskSpec};

use super::services::{Attached, most_attached, named};
use super::*;

/// The result of a first pass.
pub(super) fn desired(
    assignments: &Assignments,
    facts: &NodeFacts,
    links: &BTreeMap<TaskId, TaskNetwork>,
    gossip_state: &GossipState,
    version: u64,
) -> (Desired, Omitted) {
    Derivation::default().follow(assignments, facts, links, gossip_state, version)
}

pub(super) fn facts(vtep: &str, salt: u32) -> NodeFacts {
    NodeFacts {
        stages: crate::peers::encryption::Stages::new(),
        stale: StaleAddresses::new(),
        node: NodeId::from_u128(1),
        vtep: vtep.parse().unwrap(),
        host: Host {
            uplink: "eth0".to_owned(),
            mtu: 1500,
            largest_mtu: 1500,
            outside_mtu: 1500,
            addresses: Vec::new(),
            publishing: Publishing::Everywhere,
        },
        firewall: Arc::default(),
        port: 4789,
        reserved_ports: vec![(service::Protocol::Tcp, 2377)],
        masquerade_ports: None,
        salt: NonZeroU32::new(salt),
        esp: EspConfig::default(),
    }
}

#[test]
fn ports_lead_to_the_network_in_which_most_tasks_are() {
    let [a, b] = [1, 2].map(NetworkId::from_u128);
    for (attached, expected) in [
        (vec![], a),
        (vec![(a, 3), (b, 3)], a),
        (vec![(b, 3)], b),
        (vec![(a, 1), (b, 3)], b),
        (vec![(a, 0), (b, 1)], b),
    ] {
        assert_eq!(most_attached(&[a, b], &attached.into_iter().collect()), Some(expected));
    }
    assert_eq!(most_attached(&[], &Attached::new()), None);
}

const NETWORK: NetworkId = NetworkId::from_u128(5);
const SERVICE: ServiceId = ServiceId::from_u128(6);

pub(super) fn member(number: u128, vteps: &[&str]) -> Reached {
    Reached {
        onset: mesh_model::encryption::Onset::default(),
        id: NodeId::from_u128(number),
        hostname: format!("n{number}"),
        vteps: vteps.iter().map(|vtep| vtep.parse().unwrap()).collect(),
        addresses: Vec::new(),
        gossip: None,
        salt: None,
        public_key: None,
        floating: Vec::new(),
        is_drained: false,
        sends_reports: true,
        cut_off: Vec::new(),
    }
}

pub(super) fn attachment(number: u8) -> NetworkAttachment {
    NetworkAttachment {
        network_id: NETWORK,
        link: None,
        addresses: vec![format!("10.0.1.{number}/24").parse().unwrap()],
        aliases: Vec::new(),
        driver_options: BTreeMap::new(),
    }
}

fn backend(number: u8) -> Backend {
    Backend {
        name: format!("web.{number}"),
        networks: vec![attachment(number)],
        ..Backend::new(TaskId::from_u128(u128::from(number) << 100), None, NodeId::from_u128(number.into()))
    }
}

pub(super) fn service_endpoint() -> ServiceEndpoint {
    let network = NetworkAttachmentSpec {
        network_id: NETWORK,
        aliases: Vec::new(),
        driver_options: BTreeMap::new(),
        addresses: Vec::new(),
    };
    ServiceEndpoint {
        is_imported: false,
        id: SERVICE,
        name: "web".to_owned(),
        labels: Labels::default(),
        mode: service::EndpointMode::default(),
        endpoint: service::Endpoint::default(),
        networks: vec![network],
    }
}

/// These members, each with a task in one network.
fn assignments(members: &[Reached]) -> Assignments {
    let mut network = network::Network::new(NETWORK, network::NetworkSpec::default());
    network.vni = Some(Vni(5000));
    let tasks = members.iter().map(|member| backend(u8::try_from(member.id.to_u128()).unwrap()));
    Assignments {
        networks: vec![(NETWORK, network)].into(),
        members: members.iter().map(|member| (member.id, member.clone())).collect(),
        backends: tasks.map(|backend| (backend.id, backend)).collect(),
        ..Assignments::default()
    }
}

#[test]
fn a_node_without_a_tunnel_from_here_costs_its_own_tasks_and_no_other() {
    let assignments = assignments(&[member(2, &["192.0.2.2"]), member(3, &["2001:db8::3"]), member(4, &[])]);
    let (desired, omitted) =
        desired(&assignments, &facts("192.0.2.1", 1), &BTreeMap::new(), &GossipState::default(), 1);
    assert_eq!(desired.check(), Ok(()));
    let nodes: Vec<_> = desired.endpoints().map(|endpoint| endpoint.node.clone()).collect();
    assert_eq!(nodes, [NodeId::from_u128(2).to_string()]);
    let why = |node: &str| (format!("node {node} has no IPv4 address for tunnels"), 1);
    assert_eq!(omitted, [why("n3"), why("n4")].into());
}

#[test]
fn tasks_of_a_node_that_seems_dead_keep_what_connections_they_have() {
    let assignments = assignments(&[member(2, &["192.0.2.2"]), member(3, &["192.0.2.3"])]);
    let gossip_state = GossipState { dead: [NodeId::from_u128(3)].into(), ..GossipState::default() };
    let (desired, _) = desired(&assignments, &facts("192.0.2.1", 1), &BTreeMap::new(), &gossip_state, 1);
    let draining: Vec<_> = desired.endpoints().map(|endpoint| endpoint.draining).collect();
    assert_eq!(draining, [false, true]);
}

#[test]
fn tasks_that_are_cut_off_drain_unless_most_are() {
    for (reporting, expected) in [(1, [true, false, false]), (2, [false; 3])] {
        let mut members = [2, 3, 4].map(|number| member(number, &[]));
        members.iter_mut().take(reporting).for_each(|member| member.cut_off = vec!["web".to_owned()]);
        let mut assignments = assignments(&members);
        assignments.services.insert(SERVICE, service_endpoint());
        let of_service = |(id, backend)| (id, Backend { service: Some(SERVICE), ..backend });
        assignments.backends = assignments.backends.into_iter().map(of_service).collect();
        let gossip_state = GossipState::default();
        assert_eq!(Vec::from_iter(assignments.backends.values().map(gossip_state.drains(&assignments))), expected);
    }
}

#[test]
fn a_port_by_which_nodes_speak_is_no_services() {
    let mut assignments = assignments(&[]);
    let port = |published_port| service::Port { published_port, target_port: 80, ..service::Port::default() };
    let mut web = service_endpoint();
    web.endpoint.ports = vec![port(2377), port(8080)];
    assignments.services.insert(SERVICE, web);
    let (desired, omitted) =
        desired(&assignments, &facts("192.0.2.1", 1), &BTreeMap::new(), &GossipState::default(), 1);
    let published: Vec<_> = desired.services().next().unwrap().ports.iter().map(|port| port.published).collect();
    assert_eq!(published, [8080]);
    assert_eq!(omitted, [("port 2377 is reserved by the swarm".to_owned(), 1)].into());
}

#[test]
fn published_ports_are_reached_by_both_families_if_a_network_has_both() {
    let mut assignments = assignments(&[]);
    let other = NetworkId::from_u128(9);
    let mut dual = network::Network::new(other, network::NetworkSpec::default());
    dual.vni = Some(Vni(5001));
    let subnet = |subnet: &str, gateway: &str| network::Subnet {
        subnet: subnet.parse().unwrap(),
        range: None,
        gateway: gateway.parse().unwrap(),
        reserved: BTreeMap::new(),
    };
    dual.subnets = vec![subnet("10.0.2.0/24", "10.0.2.1"), subnet("fd00:2::/64", "fd00:2::1")];
    assignments.networks.insert(other, dual);
    let mut web = service_endpoint();
    web.networks.push(NetworkAttachmentSpec { network_id: other, ..web.networks[0].clone() });
    web.endpoint.ports = vec![service::Port { published_port: 80, target_port: 80, ..service::Port::default() }];
    assignments.services.insert(SERVICE, web);
    let (desired, _) = desired(&assignments, &facts("192.0.2.1", 1), &BTreeMap::new(), &GossipState::default(), 1);
    let with_ports = desired.services().filter(|service| !service.ports.is_empty());
    assert_eq!(with_ports.map(|service| &*service.network).collect::<Vec<_>>(), [other.to_string()]);
}

#[test]
fn published_ports_lead_to_a_network_from_which_answers_come_back() {
    let [inside, front, ingress] = [(NETWORK, 5000), (NetworkId::from_u128(9), 5001), (NetworkId::from_u128(10), 5002)];
    let mut assignments = assignments(&[]);
    for (id, vni) in [inside, front, ingress] {
        let mut network = network::Network::new(id, network::NetworkSpec::default());
        (network.vni, network.spec.internal, network.spec.ingress) = (Some(Vni(vni)), id == inside.0, id == ingress.0);
        assignments.networks.insert(id, network);
    }
    let attached = |(network_id, _)| NetworkAttachmentSpec { network_id, ..service_endpoint().networks[0].clone() };
    for (networks, expected) in [(vec![inside, front], front), (vec![inside], ingress)] {
        let mut web = service_endpoint();
        web.networks = networks.into_iter().map(attached).collect();
        web.endpoint.ports = vec![service::Port { published_port: 80, target_port: 80, ..service::Port::default() }];
        assignments.services.insert(SERVICE, web);
        let (desired, _) = desired(&assignments, &facts("192.0.2.1", 1), &BTreeMap::new(), &GossipState::default(), 1);
        let with_ports = desired.services().filter(|service| !service.ports.is_empty());
        assert_eq!(with_ports.map(|service| &*service.network).collect::<Vec<_>>(), [expected.0.to_string()]);
    }
}

/// Nodes switch a service's ports to another network at different times.
#[test]
fn published_ports_reach_tasks_in_every_network_of_theirs() {
    let mut assignments = assignments(&[member(1, &["192.0.2.1"])]);
    let to = NetworkId::from_u128(9);
    let mut other = network::Network::new(to, network::NetworkSpec::default());
    other.vni = Some(Vni(5001));
    assignments.networks.insert(to, other);
    let mut web = service_endpoint();
    web.endpoint.ports = vec![service::Port { published_port: 80, target_port: 80, ..service::Port::default() }];
    let published = |assignments: &Assignments| {
        let (desired, _) = desired(assignments, &facts("192.0.2.1", 1), &BTreeMap::new(), &GossipState::default(), 1);
        let with_ports = desired.services().find(|service| !service.ports.is_empty()).map(|service| &service.name);
        desired
            .services()
            .map(|service| service.published && service.ports_of.as_ref() == with_ports)
            .collect::<Vec<_>>()
    };
    let mut task = Backend { service: Some(SERVICE), ..backend(7) };
    let both = [NETWORK, to];
    for (of_service, of_task, expected) in [
        (&both[..], &both[..], 2),
        (&both[1..], &both[..], 2),
        (&both[1..], &both[..1], 2),
        (&both[1..], &both[1..], 1),
    ] {
        let attached =
            |id: &NetworkId| NetworkAttachmentSpec { network_id: *id, ..service_endpoint().networks[0].clone() };
        web.networks = of_service.iter().map(attached).collect();
        let attached = |id: &NetworkId| NetworkAttachment { network_id: *id, ..attachment(7) };
        task.networks = of_task.iter().map(attached).collect();
        assignments.services.insert(SERVICE, web.clone());
        assignments.backends = vec![(task.id, task.clone())].into();
        assert_eq!(published(&assignments), vec![true; expected], "{of_service:?} {of_task:?}");
    }
}

#[test]
fn a_task_serves_on_its_own_node_before_the_managers_say_so() {
    let mut assignments = assignments(&[]);
    assignments.services.insert(SERVICE, service_endpoint());
    let mut task = Task::new(TaskId::from_u128(7 << 100), Some(SERVICE), TaskSpec::default());
    task.networks = vec![attachment(7)];
    let id = task.id;
    let linked = TaskNetwork {
        pinned_link: None,
        names: vec!["v1".to_owned()],
        netns: "/n".into(),
        own: Vec::new(),
        ports: Vec::new(),
        has_derived_ipv6: false,
        is_restarted: false,
        readiness: Readiness::Starting,
    };
    let mut links = BTreeMap::from([(id, linked)]);
    for (wanted, ready, serves) in
        [(TaskState::Running, false, false), (TaskState::Running, true, true), (TaskState::Shutdown, true, false)]
    {
        task.desired_state = wanted;
        let assigned = AssignedTask { task: task.clone(), drained: false };
        assignments.tasks.insert(id, assigned);
        links.get_mut(&id).unwrap().readiness = if ready { Readiness::Listening } else { Readiness::Starting };
        let (desired, _) = desired(&assignments, &facts("192.0.2.1", 1), &links, &GossipState::default(), 1);
        let endpoint = desired.endpoints().next().unwrap();
        assert_eq!((endpoint.service.is_some(), endpoint.is_starting), (serves, !ready), "{wanted:?}, ready: {ready}");
    }
}

#[test]
fn a_task_of_an_encrypted_network_has_smaller_packets_and_is_refused_where_the_kernel_cannot_encrypt() {
    let network = |id: u128, encrypted: bool| {
        let id = NetworkId::from_u128(id);
        let mut network = network::Network::new(id, network::NetworkSpec::default());
        if encrypted {
            network.spec.options.insert("encrypted".to_owned(), String::new());
        }
        (id, network)
    };
    let assignments =
        Assignments { networks: vec![network(2, false), network(3, true)].into(), ..Assignments::default() };
    let mut task = Task::new(TaskId::from_u128(1), None, TaskSpec::default());
    let attached = |id: &NetworkId| NetworkAttachment {
        network_id: *id,
        link: None,
        addresses: Vec::new(),
        aliases: Vec::new(),
        driver_options: BTreeMap::new(),
    };
    task.networks = assignments.networks.keys().map(attached).collect();
    let assigned = AssignedTask { task, drained: false };
    for (vtep, sizes) in [("192.0.2.1", [1450, 1396]), ("2001:db8::1", [1430, 1356])] {
        let veth_specs = veth_specs(&assigned, &assignments, &facts(vtep, 1)).unwrap();
        assert_eq!(veth_specs.iter().map(|veth_spec| veth_spec.mtu).collect::<Vec<_>>(), sizes);
        assert!(veth_specs.iter().all(|veth_spec| veth_spec.link_mtu == 1500), "as clients at this node send");
    }
    let encryption = Some(TunnelSettings { udp_port: std::num::NonZeroU16::new(4500), ..TunnelSettings::default() });
    let in_udp = veth_specs(&assigned, &Assignments { encryption, ..assignments.clone() }, &facts("192.0.2.1", 1));
    assert_eq!(in_udp.unwrap().iter().map(|veth_spec| veth_spec.mtu).collect::<Vec<_>>(), [1450, 1388]);
    for (option, sizes) in [("1400", [1350, 1296]), ("0", [1450, 1396])] {
        let mut assignments = assignments.clone();
        for id in [2, 3].map(NetworkId::from_u128) {
            assignments.networks[&id].spec.options.insert(network::MTU_OPTION.to_owned(), option.to_owned());
        }
        let veth_specs = veth_specs(&assigned, &assignments, &facts("192.0.2.1", 1)).unwrap();
        assert_eq!(veth_specs.iter().map(|veth_spec| veth_spec.mtu).collect::<Vec<_>>(), sizes);
    }
    let refused = veth_specs(&assigned, &assignments, &facts("192.0.2.1", 0)).unwrap_err();
    assert!(refused.contains("the kernel of this node cannot encrypt"), "{refused}");
}

#[test]
fn ports_are_encrypted_with_a_network_of_their_service_or_the_ingress_network() {
    // Another network: whether the service is in it, and whether it is the ingress network.
    for (is_in, ingress, expected) in [(true, false, true), (false, true, true), (false, false, false)] {
        let mut assignments = assignments(&[]);
        let options = [("encrypted".to_owned(), String::new())].into();
        let mut dark = network::Network::new(
            NetworkId::from_u128(9),
            network::NetworkSpec { options, ingress, ..Default::default() },
        );
        dark.vni = Some(Vni::FIRST_ENCRYPTED);
        let mut web = service_endpoint();
        web.endpoint.ports = vec![service::Port { published_port: 8080, target_port: 80, ..service::Port::default() }];
        let attachment = NetworkAttachmentSpec { network_id: dark.id, ..web.networks[0].clone() };
        web.networks.extend(is_in.then_some(attachment));
        assignments.networks.insert(dark.id, dark);
        assignments.services.insert(SERVICE, web);
        let (desired, _) = desired(&assignments, &facts("192.0.2.1", 1), &BTreeMap::new(), &GossipState::default(), 1);
        let with_ports = desired.services().find(|service| !service.ports.is_empty()).unwrap();
        assert_eq!(with_ports.encrypted, expected, "{is_in} {ingress}");
    }
}

#[test]
fn every_accepted_label_value_selects_its_mode() {
    use Balancing::{Adaptive, Client, LeastConnections, Maglev, PreferLocal, RoundRobin};
    let words = |list: &[&str]| list.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
    let balancings: Vec<Balancing> = words(BALANCINGS).iter().map(|word| named(Some(word))).collect();
    assert_eq!(balancings, [Adaptive, Maglev, RoundRobin, LeastConnections, Client, Client, PreferLocal]);
    assert_eq!(named::<Balancing>(None), Adaptive);
    let paths: Vec<ReturnPath> = words(RETURN_PATHS).iter().map(|word| named(Some(word))).collect();
    assert_eq!(paths, [ReturnPath::Tunnel, ReturnPath::Direct, ReturnPath::Direct]);
}

#[test]
fn ports_that_do_not_fit_a_node_of_many_addresses_cost_the_largest_service_alone() {
    let (mut assignments, mut facts) = (assignments(&[]), facts("192.0.2.1", 1));
    for (id, ports) in [(ServiceId::from_u128(1), 10_000..20_000), (ServiceId::from_u128(2), 80..81)] {
        let mut service = ServiceEndpoint { id, ..service_endpoint() };
        service.endpoint.vips.clear();
        service.endpoint.ports =
            ports.map(|published_port| service::Port { published_port, ..Default::default() }).collect();
        assignments.services.insert(id, service);
    }
    facts.host.addresses = (1..=14).map(|last| [192, 0, 2, last].into()).collect();
    let (desired, omitted) = desired(&assignments, &facts, &BTreeMap::new(), &GossipState::default(), 1);
    assert_eq!(desired.services().map(|service| service.ports.len()).collect::<Vec<_>>(), [8191, 1]);
    assert_eq!(
        omitted,
        [("ports from 18191 on, at 14 addresses, do not fit into the SERVICES map".to_owned(), 1809)].into()
    );
}

#[test]
fn a_gone_task_is_answered_for_until_its_time_is_over_or_another_has_its_address() {
    let web = |number| Backend { service: Some(SERVICE), listeners: vec![80], http_ports: vec![80], ..backend(number) };
    let proxy = Backend { service: Some(ServiceId::from_u128(7)), ..backend(1) };
    let mut published = ServiceEndpoint { id: ServiceId::from_u128(7), ..service_endpoint() };
    published.endpoint.ports.push(service::Port { published_port: 443, ..service::Port::default() });
    let mut assignments = assignments(&[]);
    assignments.services = vec![(SERVICE, service_endpoint()), (published.id, published)].into();
    let task = Task::new(proxy.id, proxy.service, TaskSpec::default());
    assignments.tasks.insert(proxy.id, AssignedTask { task, drained: false });
    let (mut upstreams, start) = (Upstreams::default(), tokio::time::Instant::now());
    let heir = Backend { networks: vec![attachment(3)], ..backend(9) };
    for (minute, tasks, expected) in [
        (0, vec![web(2), web(3), web(4)], ""),
        (0, vec![Backend { draining: true, ..web(2) }, web(3), web(4)], "10.0.1.2:80"),
        (1, vec![web(3), web(4)], "10.0.1.2:80"),
        (3, vec![web(4)], "10.0.1.3:80 10.0.1.2:80"),
        (3, vec![Backend { listeners: vec![8080], ..web(4) }], ""),
        (4, vec![heir, web(4)], "10.0.1.2:80"),
        (9, vec![web(4)], ""),
    ] {
        assignments.backends = tasks.into_iter().chain([proxy.clone()]).map(|it| (it.id, it)).collect();
        let stale =
            upstreams.follow(&assignments, &GossipState::default(), start + std::time::Duration::from_mins(minute));
        assert_eq!(Vec::from_iter(stale.values().flatten().map(ToString::to_string)).join(" "), expected, "{minute}");
    }
}
