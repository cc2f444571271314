//! Generated histories, in which a renderer that skips unchanged parts must agree with a full render after every step.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use mesh_base::access_rule::AccessRule;
use mesh_common::addr::Mac;
use mesh_common::esp::FIRST_VNI;
use mesh_common::service::ServiceKey;
use proptest::prelude::*;

use super::{Renderer, render};
use crate::desired::access::{Access, Publisher, Sleeper, Workload};
use crate::desired::{Bind, EgressRules, Endpoint, Group, Member, Network, Port, Protocol, Service};
use crate::facts::{Facts, Interface};
use crate::subnet::addr;
use crate::tables::{Patch, Tables};
use crate::{Desired, toml_file};

const FLOW_SETS: u32 = 1024;
const GROUPS: u8 = 4;

/// A desired state with the maps that follow it.
struct World {
    desired: Desired,
    facts: Facts,
    renderer: Renderer,
    tables: Tables,
}

/// The bits of a random number, as choices.
struct Choices(u64);

impl Choices {
    fn below(&mut self, limit: u8) -> u8 {
        let choice = self.0 % u64::from(limit);
        self.0 /= u64::from(limit);
        choice as u8
    }

    fn flip(&mut self) -> bool {
        self.below(2) == 1
    }
}

fn interface(ifindex: u32) -> Interface {
    Interface {
        ifindex,
        mac: Mac { bytes: [2, 0, 0, 0, 0, ifindex as u8] },
        mtu: 1500,
        xdp_program: None,
        is_l3: false,
    }
}

fn task(group: u8, number: u8, node: u8, network: &str) -> Endpoint {
    Endpoint {
        network: network.to_owned(),
        node: format!("node{node}"),
        link: (node == 0).then(|| format!("v{group}")),
        mac: Mac { bytes: [2, 0x42, 0, 0, group, number] },
        addresses: vec![[10, 1, group, 10 + number].into()],
        service: Some(format!("service{group}")),
        ports: Vec::new(),
        draining: false,
        drain_until: None,
        is_silent: false,
        is_starting: false,
        weight: 1,
    }
}

/// A service whose ACLs, ports in host mode, rules and words of the bitmap of ports are those of other groups too.
fn group(number: u8, choices: &mut Choices) -> Group {
    let (name, network) = (format!("service{number}"), format!("net{}", choices.below(3)));
    let port = |published| Port {
        allow: vec![["10.0.0.0/8", "192.168.0.0/16"][usize::from(published % 2)].parse().unwrap()],
        bind: if published % 3 == 0 { vec![Bind::Interface("eth0".to_owned())] } else { Vec::new() },
        former_targets: vec![(Mac::ZERO, 81)],
        ..Port::new(Protocol::Tcp, published, 80)
    };
    let ports = Vec::from_iter((0..choices.below(3)).map(|at| port(8000 + u16::from(number + at * GROUPS))));
    let mut endpoints =
        Vec::from_iter((1..=choices.below(4)).map(|at| task(number, at, 1 + choices.below(3), &network)));
    endpoints.iter_mut().for_each(|task| task.draining = choices.below(4) == 0);
    if choices.flip() {
        let ports = Vec::from_iter(choices.flip().then(|| port(9000 + u16::from(number))));
        endpoints.push(Endpoint { ports, ..task(number, 0, 0, &network) });
    }
    let sources = [["service*"], ["service1"]].get(usize::from(choices.below(4)));
    let rule = sources.map(|sources| AccessRule { sources: sources.map(str::to_owned).into(), is_audit: false });
    let tasks = endpoints.iter().map(|task| task.mac).collect();
    let service = Some(name.clone());
    let workload =
        Workload { name: name.clone(), network: network.clone(), service, tasks, is_proxy: false, rule: rule.clone() };
    let node = Some(format!("node{}", choices.below(4)));
    let publisher =
        choices.flip().then(|| Publisher { name: name.clone(), node, ports: vec![(Protocol::Tcp, 443)], rule });
    let sleeper = Sleeper { name: name.clone(), holds: choices.flip(), network: None };
    let access = Access { workloads: vec![workload], publishers: Vec::from_iter(publisher), sleepers: vec![sleeper] };
    let vips = vec![[10, 1, number, 1].into()];
    let service = Service { name, network, vips, ports, encrypted: choices.flip(), ..Service::default() };
    Group { services: vec![service], endpoints, access }
}

fn toggle<T: PartialEq>(list: &mut Vec<T>, item: T) {
    match list.iter().position(|other| *other == item) {
        Some(at) => drop(list.remove(at)),
        None => list.push(item),
    }
}

impl World {
    fn new() -> Self {
        let text = r#"
            node = { name = "node0", uplinks = ["eth0"], vtep = "192.0.2.10", ingress_vni = 4096 }
            nodes = [{ name = "node1", vtep = "192.0.2.1" }, { name = "node2", vtep = "192.0.2.2" }]
            networks = [{ name = "net0", vni = 5000, subnets = ["10.1.0.0/16"] }, { name = "net1", vni = 5001 }]
        "#;
        let mut desired = toml_file::parse(Path::new("test"), text).unwrap();
        desired.groups.clear();
        let addresses = [(desired.node.vtep, 2)].into();
        let facts = Facts { interfaces: [("eth0".to_owned(), interface(2))].into(), addresses, ..Facts::default() };
        Self { desired, facts, renderer: Renderer::default(), tables: Tables::default() }
    }

    fn change(&mut self, mut choices: Choices) {
        let (Self { desired, facts, .. }, number) = (self, choices.below(GROUPS));
        let (link, ip) = (format!("v{number}"), IpAddr::from([198, 51, 100, number]));
        match choices.below(20) {
            0 => drop(desired.groups.remove(&number.into())),
            1 => {
                let name = format!("node{}", 1 + choices.below(3));
                let vtep = [192, 0, 2, name.as_bytes()[4] - b'0'].into();
                let (salt, public_key, encryption) = Default::default();
                toggle(
                    Arc::make_mut(&mut desired.nodes),
                    Member { name, vtep, addresses: vec![], salt, public_key, encryption, is_vxlan_only: false },
                );
            }
            2 => {
                let network = Network {
                    name: "net2".to_owned(),
                    vni: FIRST_VNI + u32::from(number),
                    ..desired.networks[0].clone()
                };
                let networks = Arc::make_mut(&mut desired.networks);
                networks.truncate(2);
                networks.extend(choices.flip().then_some(network));
            }
            3 | 4 => drop(facts.interfaces.insert(link, interface(u32::from(10 + number + GROUPS * choices.below(2))))),
            5 => drop(facts.interfaces.remove(&link)),
            6 => toggle(&mut desired.node.addresses, ip),
            7 => drop(facts.addresses.insert(ip, 2 + u32::from(choices.below(2)))),
            8 => toggle(&mut desired.floating, ip),
            9 => {
                let ban = vec![["10.0.0.0/8", "172.16.0.0/12"][usize::from(choices.below(2))].parse().unwrap()];
                toggle(&mut desired.node.egress, EgressRules { links: Some(vec![link]), ban, admit: Vec::new() });
            }
            10 => desired.node.ingress_vni = Some(4095 + u32::from(choices.below(2))),
            _ => drop(desired.groups.insert(number.into(), Arc::new(group(number, &mut choices)))),
        }
    }

    /// Brings the maps up to date, and compares them with a full render.
    fn follow(&mut self) -> Patch {
        let (expected, expected_waiting) = render(&self.desired, &self.facts, FLOW_SETS, &self.tables);
        let (patch, waiting) = self.renderer.render(&self.desired, &self.facts, FLOW_SETS, &self.tables);
        patch.plan(&self.tables).into_iter().for_each(|change| self.tables.apply(change));
        assert_eq!(crate::tables::plan(&self.tables, &expected), []);
        assert_eq!(waiting, expected_waiting);
        patch
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(109), ..ProptestConfig::with_cases(80) })]

    #[test]
    fn skipping_unchanged_parts_gives_the_tables_of_a_full_render(steps in prop::collection::vec((any::<u64>(), any::<bool>()), 40)) {
        let mut world = World::new();
        for (choices, has_pass) in steps {
            world.change(Choices(choices));
            if has_pass {
                world.follow();
            }
        }
    }
}

fn plain_group(number: u8, tasks: u8, ports: &[u16]) -> Arc<Group> {
    let ports = ports.iter().map(|port| Port::new(Protocol::Tcp, *port, 80)).collect();
    let service = Service { name: format!("service{number}"), network: "net0".to_owned(), ports, ..Service::default() };
    let endpoints = (1..=tasks).map(|at| task(number, at, 1, "net0")).collect();
    Arc::new(Group { services: vec![service], endpoints, access: Access::default() })
}

#[test]
fn a_new_task_touches_as_many_elements_among_two_hundred_services_as_among_two() {
    let touched = [2, 200].map(|count| {
        let mut world = World::new();
        world
            .desired
            .groups
            .extend((0..count).map(|number| (number.into(), plain_group(number, 1, &[8000 + u16::from(number)]))));
        world.follow();
        assert_eq!(world.follow().to.usage().iter().map(|(_, used, _)| used).sum::<usize>(), 1, "only NODE");
        world.desired.groups.insert(1, plain_group(1, 2, &[8001]));
        world.follow().to.usage()
    });
    assert_eq!(touched[0], touched[1]);
}

#[test]
fn a_port_that_goes_to_another_service_does_not_take_the_slots_of_the_first_along() {
    let mut world = World::new();
    for ports in [[&[80, 443][..], &[]], [&[443], &[80]]] {
        world.desired.groups =
            [0, 1].map(|number| (number.into(), plain_group(number, 1, ports[usize::from(number)]))).into();
        world.follow();
    }
    let reached = [443_u16, 80].map(|port| {
        let service =
            world.tables.services[&ServiceKey::published(addr(world.desired.node.vtep), 6, port.to_be_bytes())];
        world.tables.backends[&world.tables.slots[&service.slots_at][0].current].mac
    });
    assert_eq!(reached, [0, 1].map(|group| task(group, 1, 1, "net0").mac));
}
