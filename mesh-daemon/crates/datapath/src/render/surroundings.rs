//! What a group's elements depend on besides the group, and which groups a change of that concerns.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use mesh_common::endpoint::Endpoint;
use mesh_common::node::VtepKey;

use super::port_addresses::strong_host;
use crate::desired::{Desired, EgressRules, Group, LocalNode, Member, Network, Port, Subnet};
use crate::facts::Facts;
use crate::subnet::addr;
use crate::tables::Tables;

/// A desired state without its groups, and the host's facts.
pub(super) struct Surroundings {
    pub(super) node: LocalNode,
    pub(super) facts: Facts,
    nodes: Arc<Vec<Member>>,
    floating: Vec<IpAddr>,
    networks: Arc<Vec<Network>>,
    /// The place of each in `networks`, by name.
    places: BTreeMap<String, usize>,
    numbers: BTreeMap<String, u32>,
}

impl Surroundings {
    pub(super) fn of(desired: &Desired, facts: &Facts, before: &Tables) -> Self {
        let Desired { version: _, node, nodes, floating, networks, groups: _ } = desired;
        Self {
            node: node.clone(),
            facts: facts.clone(),
            nodes: Arc::clone(nodes),
            floating: floating.clone(),
            networks: Arc::clone(networks),
            places: networks.iter().enumerate().map(|(place, network)| (network.name.clone(), place)).collect(),
            numbers: number_nodes(desired, before),
        }
    }

    pub(super) fn are_those_of(&self, desired: &Desired, facts: &Facts) -> bool {
        let Desired { version: _, node, nodes, floating, networks, groups: _ } = desired;
        (&self.node, &self.nodes, &self.floating, &self.networks, &self.facts)
            == (node, nodes, floating, networks, facts)
    }

    pub(super) fn network(&self, name: &str) -> Option<&Network> {
        self.networks.get(*self.places.get(name)?)
    }

    pub(super) fn vni(&self, network: &str) -> Option<u32> {
        self.network(network).map(|network| network.vni)
    }

    /// The number of this node or a member.
    pub(super) fn number(&self, node: &str) -> Option<u32> {
        self.numbers.get(node).copied()
    }

    /// The rules for egress that a task's link has of its own.
    pub(super) fn egress_rules(&self, link: &String) -> Option<&EgressRules> {
        let names_it = |rules: &&EgressRules| rules.links.as_ref().is_some_and(|links| links.contains(link));
        self.node.egress.iter().filter(|rules| !rules.is_empty()).rfind(names_it)
    }

    /// Whether a group has the same elements here as in the `other` surroundings.
    pub(super) fn are_alike_for(&self, other: &Self, group: &Group) -> bool {
        let has_same_vni = |network: &String| self.vni(network) == other.vni(network);
        let has_same_number = |node: &String| self.number(node) == other.number(node);
        self.node.ingress_vni == other.node.ingress_vni
            && group.services.iter().all(|service| has_same_vni(&service.network))
            && group.endpoints.iter().all(|task| has_same_vni(&task.network) && has_same_number(&task.node))
            && group.endpoints.iter().flat_map(|task| &task.link).all(|link| self.link(link) == other.link(link))
            && group.access.publishers.iter().flat_map(|publisher| &publisher.node).all(has_same_number)
            && group.ports().all(|port| self.frontends(port) == other.frontends(port))
    }

    fn link(&self, name: &String) -> impl PartialEq + use<> {
        let subnets = |rules: &EgressRules| -> [Vec<Subnet>; 2] { [rules.ban.clone(), rules.admit.clone()] };
        (self.facts.interfaces.get(name).copied(), self.egress_rules(name).map(subnets))
    }

    /// The addresses of a port, and the interfaces by which clients may come to them.
    fn frontends(&self, port: &Port) -> impl PartialEq + use<> {
        let mut tables = Tables::default();
        let addresses = port.addresses(&self.node, &self.facts);
        let flags = Vec::from_iter(addresses.map(|ip| (ip, strong_host(port, addr(ip), &self.facts, &mut tables))));
        (flags, tables.acl)
    }
}

/// A number for each node by name: the one it has, or the lowest that no node has.
fn number_nodes(desired: &Desired, before: &Tables) -> BTreeMap<String, u32> {
    // Of another address of a node `vteps` has the number too.
    let is_its = |number: &u32, vtep| before.nodes.get(number).is_some_and(|node| node.vtep == vtep);
    let known = |vtep: IpAddr| {
        let vtep = addr(vtep);
        before.vteps.get(&VtepKey { addr: vtep }).copied().filter(|number| is_its(number, vtep))
    };
    let mut taken: BTreeSet<u32> = before.vteps.values().copied().collect();
    taken.insert(Endpoint::LOCAL);
    let mut free = (1..).filter(|number| !taken.contains(number));
    let mut numbers = BTreeMap::from([(desired.node.name.clone(), Endpoint::LOCAL)]);
    for member in desired.nodes.iter() {
        if let Some(number) = known(member.vtep).or_else(|| free.next()) {
            numbers.insert(member.name.clone(), number);
        }
    }
    numbers
}
