//! Generated histories, in which what is derived for the changed groups alone must equal what a first pass derives.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mesh_base::access_rule::ALLOW_LABEL;
use mesh_model::assignment::{AssignedTask, Assignments, Backend, ServiceEndpoint, TunnelSettings};
use mesh_model::id::{NetworkId, NodeId, ServiceId, TaskId};
use mesh_model::network::{Network, NetworkSpec, Vni};
use mesh_model::service::{Port, Vip};
use mesh_model::task::{NetworkAttachment, Task, TaskSpec};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::tests::{attachment, desired, facts, member, service_endpoint};
use super::{Derivation, GossipState, NodeFacts, Publishing};
use crate::network::records::{SwarmZone, records};
use crate::network::task_network::{Readiness, TaskNetwork};

/// All inputs of a pass. This node is the first.
struct World {
    random: StdRng,
    assignments: Assignments,
    facts: NodeFacts,
    links: BTreeMap<TaskId, TaskNetwork>,
    gossip_state: GossipState,
}

fn toggle<T: Ord>(set: &mut BTreeSet<T>, item: T) {
    if !set.remove(&item) {
        set.insert(item);
    }
}

fn task_id(number: u8) -> TaskId {
    TaskId::from_u128(u128::from(number) << 100)
}

/// A task keeps its service and its node. Every fourth is a container of its own.
fn backend(number: u8, network_id: NetworkId) -> Backend {
    let service = Some(ServiceId::from_u128((number % 4).into())).filter(|_| !number.is_multiple_of(4));
    Backend {
        name: format!("web{}.{number}", number % 4),
        networks: vec![NetworkAttachment { network_id, ..attachment(number) }],
        ..Backend::new(task_id(number), service, NodeId::from_u128((1 + number % 3).into()))
    }
}

fn service(number: u8, network_id: NetworkId) -> ServiceEndpoint {
    let mut service =
        ServiceEndpoint { id: ServiceId::from_u128(number.into()), name: format!("web{number}"), ..service_endpoint() };
    service.networks[0].network_id = network_id;
    service.endpoint.vips = vec![Vip { network_id, address: format!("10.0.2.{number}/16").parse().unwrap() }];
    service
}

fn network(id: NetworkId) -> Network {
    Network { vni: Some(Vni(5000 + id.to_u128() as u32)), ..Network::new(id, NetworkSpec::default()) }
}

impl World {
    fn new(seed: u64) -> Self {
        let (assignments, links, gossip_state) = Default::default();
        Self { random: StdRng::seed_from_u64(seed), assignments, facts: facts("192.0.2.1", 1), links, gossip_state }
    }

    fn chance(&mut self, one_in: u32) -> bool {
        self.random.random_ratio(1, one_in)
    }

    fn change(&mut self) {
        let (task, node, number) =
            (self.random.random_range(1..=12), self.random.random_range(1..=3), self.random.random_range(1..=3));
        let network_id = NetworkId::from_u128(self.random.random_range(1..=3));
        match self.random.random_range(0..24) {
            0 => drop(self.assignments.networks.remove(&network_id)),
            1 => drop(self.assignments.members.remove(&NodeId::from_u128(node))),
            2 => drop(self.assignments.services.remove(&ServiceId::from_u128(number.into()))),
            3 => drop(self.assignments.backends.remove(&task_id(task))),
            4 => drop(self.assignments.tasks.remove(&task_id(task))),
            5 => drop(self.links.remove(&task_id(task))),
            6..=8 => self.put_network(network_id),
            9..=11 => self.put_member(node),
            12..=14 => self.put_service(number, network_id),
            15..=19 => self.put_task(task, network_id),
            20 | 21 => self.gossip(NodeId::from_u128(node), task_id(task)),
            22 => {
                let stale = Vec::from_iter(self.chance(2).then(|| ([10, 0, 1, task], 80).into()));
                self.facts.stale.insert((ServiceId::from_u128(number.into()), network_id), stale);
            }
            _ if self.chance(2) => {
                self.facts.host.publishing = [Publishing::Everywhere, Publishing::AtUplink][usize::from(task % 2)]
            }
            _ => {
                let udp_port = std::num::NonZeroU16::new(8000 + u16::from(number));
                self.assignments.encryption =
                    Some(TunnelSettings { udp_port, is_rehearsal: self.chance(2), ..TunnelSettings::default() });
            }
        }
    }

    fn put_network(&mut self, id: NetworkId) {
        let mut network = network(id);
        (network.spec.ingress, network.spec.internal) = (id.to_u128() == 1, self.chance(4));
        network.spec.annotations.labels.extend(self.chance(3).then(|| (ALLOW_LABEL.to_owned(), "web1".to_owned())));
        self.assignments.networks.insert(id, network);
    }

    fn put_member(&mut self, number: u128) {
        let mut node =
            if self.chance(5) { member(number, &[]) } else { member(number, &[&format!("192.0.2.{number}")]) };
        node.cut_off.extend(self.chance(3).then(|| "web1".to_owned()));
        self.assignments.members.insert(node.id, node);
    }

    fn put_service(&mut self, number: u8, network_id: NetworkId) {
        let mut service = service(number, network_id);
        let protocol = mesh_model::service::Protocol::Udp;
        let port = Port { protocol, published_port: 8000 + u16::from(number), target_port: 80, ..Port::default() };
        service.endpoint.ports.extend(self.chance(2).then_some(port));
        service.labels.extend(self.chance(3).then(|| (ALLOW_LABEL.to_owned(), "web*".to_owned())));
        self.assignments.services.insert(service.id, service);
    }

    fn put_task(&mut self, number: u8, network_id: NetworkId) {
        let backend =
            Backend { draining: self.chance(5), is_non_serving: self.chance(5), ..backend(number, network_id) };
        if backend.node == self.facts.node && !self.chance(4) {
            let mut task = Task::new(backend.id, backend.service, TaskSpec::default());
            (task.networks, task.node_id) = (backend.networks.clone(), Some(backend.node));
            self.assignments.tasks.insert(task.id, AssignedTask { task, drained: false });
            let protocol = mesh_model::service::Protocol::Udp;
            let linked = TaskNetwork {
                names: vec![format!("v{number}")],
                netns: "/n".into(),
                own: Vec::from_iter(self.chance(4).then(|| format!("172.17.0.{number}/16").parse().unwrap())),
                ports: Vec::from_iter(self.chance(2).then(|| Port {
                    protocol,
                    published_port: 8001,
                    ..Port::default()
                })),
                pinned_link: None,
                has_derived_ipv6: false,
                is_restarted: false,
                readiness: if self.chance(3) { Readiness::Starting } else { Readiness::Linked },
            };
            self.links.insert(backend.id, linked);
        }
        if !self.chance(6) {
            self.assignments.backends.insert(backend.id, backend);
        }
    }

    fn gossip(&mut self, node: NodeId, task: TaskId) {
        let GossipState {
            dead, silent, gone, unconfirmed, draining, indirect, stopped, unhealthy, sick, suspects, ..
        } = &mut self.gossip_state;
        match self.random.random_range(0..10) {
            at @ 0..5 => toggle([dead, silent, unconfirmed, draining, indirect][at], node),
            at => toggle([gone, stopped, unhealthy, sick, suspects][at - 5], task),
        }
    }
}

#[test]
fn the_changed_groups_alone_give_the_desired_state_and_the_names_of_a_full_pass() {
    for seed in 0..60 {
        let (mut world, mut derivation, mut zone) =
            (World::new(seed), Derivation::default(), SwarmZone::new(Arc::default()));
        for step in 0..120 {
            world.change();
            if world.chance(3) {
                continue;
            }
            let is_applied = world.chance(2);
            let World { assignments, facts, links, gossip_state, .. } = &world;
            let expected = desired(assignments, facts, links, gossip_state, step);
            assert_eq!(derivation.follow(assignments, facts, links, gossip_state, step), expected, "seed {seed}");
            zone.follow(assignments, gossip_state, is_applied);
            assert!(!is_applied || zone.has(&records(assignments, gossip_state)), "seed {seed}, step {step}");
        }
    }
}

#[test]
fn a_change_of_one_service_or_a_new_network_leaves_the_other_groups_the_same_objects() {
    let (mut world, mut derivation, network_id) = (World::new(0), Derivation::default(), NetworkId::from_u128(2));
    let assignments = &mut world.assignments;
    assignments.networks.insert(network_id, network(network_id));
    assignments.members.extend([2, 3].map(|number| member(number, &["192.0.2.2"])).map(|node| (node.id, node)));
    assignments
        .services
        .extend((1..=200).map(|number| service(number, network_id)).map(|service| (service.id, service)));
    let mut follow = |assignments: &Assignments| {
        derivation.follow(assignments, &world.facts, &world.links, &world.gossip_state, 0).0
    };
    let before = follow(assignments);
    assignments.backends.insert(task_id(1), backend(1, network_id));
    assignments.networks.insert(NetworkId::from_u128(3), network(NetworkId::from_u128(3)));
    let after = follow(assignments);
    let derived = after.groups.iter().filter(|(id, group)| !Arc::ptr_eq(group, &before.groups[id]));
    assert_eq!(Vec::from_iter(derived.map(|(id, _)| *id)), [1]);
}
