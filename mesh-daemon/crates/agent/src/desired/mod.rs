//! Computes the desired state of the data path from the node's assignments.
//!
//! Pure: the same assignments and facts give the same state, and the shared parts are identical on all nodes.

mod access;
mod firewall;
mod former_targets;
mod gossip_state;
#[cfg(test)]
mod histories;
mod host;
mod ports;
mod services;
mod slices;
mod source_ports;
mod stale_addresses;
pub(crate) mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::sync::Arc;

use mesh_datapath::desired::{Endpoint, Group, Groups, Member, Network, Scope};
use mesh_datapath::esp::{self, EspConfig, PublicKey};
use mesh_datapath::{Desired, Mac};
use mesh_model::assignment::{AssignedTask, Assignments, Backend, PeerNode as Reached};
use mesh_model::firewall::RuleSets;
use mesh_model::https::PROXY_NETWORK_ID;
use mesh_model::id::{NetworkId, NodeId, ServiceId, TaskId};
use mesh_model::network::{self, HOST_ID, Vni};
use mesh_model::service;
use mesh_model::state::TaskState;

use self::services::{has_ipv6, service_name};
use self::slices::Slice;
use crate::network::task_network::{Readiness, TaskNetwork};
use crate::network::veth::{VethSpec, host_name};
use crate::network::{bridge_network, ipv6};
use crate::peers::encryption::Stages;

pub(super) use self::access::flow_name;
pub(super) use self::firewall::{FirewallSubnets, firewall};
pub(super) use self::gossip_state::GossipState;
pub(super) use self::services::is_rigid;
pub(super) use self::slices::{GroupId, Slicer};
pub(super) use self::stale_addresses::{StaleAddresses, Upstreams};
pub use crate::network::host::Host;
pub use crate::network::host::Publishing;

/// VNI of published-port traffic between nodes; below all allocated VNIs.
pub(super) const INGRESS_VNI: u32 = 4095;
/// VXLAN overhead over IPv4 and over IPv6.
const OVERHEAD: [u32; 2] = [50, 70];
/// The data path recognises encrypted networks by the VNI that the allocator chose.
const _: () = assert!(Vni::FIRST_ENCRYPTED.0 == esp::FIRST_VNI);
const _: () = assert!(Vni::ENCRYPTED_INGRESS.0 == esp::encrypted_ingress(INGRESS_VNI));
/// Managers keep the gateway's address from tasks.
const _: () = assert!(matches!(Mac::ROUTER.bytes, mesh_model::mac::ROUTER));

/// Suffix of the reason for omitting a port that the swarm itself uses.
pub const REASON_RESERVED: &str = "is reserved by the swarm";

/// Suffix of the reason for omitting ports that exceed the map's capacity.
pub const REASON_MAP_FULL: &str = "do not fit into the SERVICES map";

/// Local inputs to the desired state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NodeFacts {
    pub(super) node: NodeId,
    /// The tunnel endpoint.
    pub(super) vtep: IpAddr,
    pub(super) host: Host,
    pub(super) firewall: Arc<RuleSets>,
    /// The VXLAN port.
    pub(super) port: u16,
    /// Management and gossip ports.
    pub(super) reserved_ports: Vec<(service::Protocol, u16)>,
    pub(super) masquerade_ports: Option<mesh_datapath::desired::PortRange>,
    /// This node's salt for IPsec key derivation. None if it cannot encrypt.
    pub(super) salt: Option<NonZeroU32>,
    /// The inputs for keys of pairs. The UDP port comes with the assignments.
    pub(super) esp: EspConfig,
    /// The nodes with which this one should encrypt, and how far it does.
    pub(super) stages: Stages,
    pub(super) stale: StaleAddresses,
}

/// The number of tasks or services omitted from the data path, by reason.
pub(super) type Omitted = BTreeMap<String, usize>;

/// Derives the desired state. It keeps the groups of its last pass, and derives again only those that a change concerns.
#[derive(Default)]
pub(super) struct Derivation {
    slicer: Slicer,
    /// None before the first pass.
    outside: Option<Outside>,
    /// The groups before the rules between them apply.
    groups: Groups,
    omitted: BTreeMap<GroupId, Omitted>,
}

/// The nodes and networks of the desired state, and what they were derived from.
struct Outside {
    assignments: Assignments,
    facts: NodeFacts,
    has_bridge: bool,
    nodes: Arc<Vec<Member>>,
    networks: Arc<Vec<Network>>,
    floating: Vec<IpAddr>,
}

impl Derivation {
    /// Returns the desired state and what had to be omitted from it.
    pub(super) fn follow(
        &mut self,
        assignments: &Assignments,
        facts: &NodeFacts,
        links: &BTreeMap<TaskId, TaskNetwork>,
        gossip_state: &GossipState,
        version: u64,
    ) -> (Desired, Omitted) {
        let mut changed = self.slicer.follow(assignments, gossip_state, links);
        match self.outside.as_ref().map(|outside| &outside.facts).filter(|before| before.are_alike_for_groups(facts)) {
            None => changed.extend(self.slicer.all()),
            Some(before) => {
                let pairs = before.stale.keys().chain(facts.stale.keys());
                let differing = pairs.filter(|pair| before.stale.get(pair) != facts.stale.get(pair));
                changed.extend(differing.map(|(service, _)| service.to_u128()));
            }
        }
        let has_bridge = links.values().any(|linked| !linked.own.is_empty());
        let outside = self.outside.take().filter(|outside| outside.is_of(assignments, facts, has_bridge));
        let Outside { nodes, networks, floating, .. } =
            self.outside.insert(outside.unwrap_or_else(|| Outside::of(assignments, facts, has_bridge)));
        let (nodes, networks, floating) = (Arc::clone(nodes), Arc::clone(networks), floating.clone());
        let node = host::local_node(facts, assignments);
        let mut desired = Desired { version, node, nodes, floating, networks, groups: Groups::new() };
        self.derive_groups(&changed, facts, gossip_state, &mut desired);

        let mut omitted = Omitted::new();
        for (why, count) in self.omitted.values().flatten() {
            *omitted.entry(why.clone()).or_default() += count;
        }
        desired.node.egress.extend(firewall::of_services(assignments, links));
        desired.node.source_ports = source_ports::of_tasks(assignments, links);
        ports::remove_taken_host_ports(&mut desired.groups);
        ports::fit_ports(&mut desired, &mut omitted);
        host::add_stand_in(&mut desired, facts);
        (desired, omitted)
    }

    /// Derives these groups again, and gives `desired` all.
    fn derive_groups(
        &mut self,
        changed: &BTreeSet<GroupId>,
        facts: &NodeFacts,
        gossip_state: &GossipState,
        desired: &mut Desired,
    ) {
        for id in changed {
            let (group, omitted) = group(&self.slicer.slice(*id), facts, gossip_state, desired);
            self.groups.remove(id);
            self.omitted.remove(id);
            desired.groups.extend((group != Group::default()).then(|| (*id, Arc::new(group))));
            self.omitted.extend((!omitted.is_empty()).then_some((*id, omitted)));
        }
        if !desired.groups.is_empty() {
            for (id, wrong) in desired.remove_invalid() {
                *self.omitted.entry(id).or_default().entry(wrong.to_string()).or_default() += 1;
            }
        }
        self.groups.extend(std::mem::take(&mut desired.groups));
        desired.groups.clone_from(&self.groups);
    }
}

impl Outside {
    fn of(assignments: &Assignments, facts: &NodeFacts, has_bridge: bool) -> Self {
        let overlays = assignments.networks.values().filter_map(|network| overlay(network, assignments, facts));
        let floating = assignments.members.values().flat_map(|member| &member.floating).map(|cidr| cidr.address);
        let Assignments { members, networks, encryption, .. } = assignments.clone();
        Self {
            assignments: Assignments { networks, members, encryption, ..Assignments::default() },
            facts: facts.clone(),
            has_bridge,
            nodes: Arc::new(self::members(assignments, facts)),
            networks: Arc::new(overlays.chain(has_bridge.then(|| bridge_network::network(facts.host.mtu))).collect()),
            floating: BTreeSet::from_iter(floating).into_iter().collect(),
        }
    }

    fn is_of(&self, assignments: &Assignments, facts: &NodeFacts, has_bridge: bool) -> bool {
        let Assignments { members, networks, encryption, .. } = &self.assignments;
        (members, networks, encryption) == (&assignments.members, &assignments.networks, &assignments.encryption)
            && (&self.facts, self.has_bridge) == (facts, has_bridge)
    }
}

impl NodeFacts {
    /// Whether groups are the same with the other facts, apart from their stale addresses.
    fn are_alike_for_groups(&self, other: &Self) -> bool {
        let [ours, theirs] = [self, other].map(|facts| {
            let Self {
                node,
                vtep,
                host,
                port,
                reserved_ports,
                firewall: _,
                masquerade_ports: _,
                salt: _,
                esp: _,
                stages: _,
                stale: _,
            } = facts;
            (node, vtep, host, port, reserved_ports)
        });
        ours == theirs
    }
}

/// The group of a slice, and what had to be omitted from it. `desired` has the node and the networks.
fn group(slice: &Slice, facts: &NodeFacts, gossip_state: &GossipState, desired: &Desired) -> (Group, Omitted) {
    let (Slice { assignments, links }, mut group) = (slice, Group::default());
    let made = services::add(assignments, &facts.stale, &mut group.services);
    let mut omitted = ports::exclude_reserved_ports(&mut group, &desired.node, facts);
    let drains = gossip_state.drains(assignments);
    for backend in assignments.backends.values() {
        let local = backend.node == facts.node;
        // A rehearsal has no addresses of the original's nodes, and that is no fault.
        let is_member = |node: &Reached| !(node.vteps.is_empty() && assignments.settings().is_rehearsal);
        let reached = local || assignments.members.get(&backend.node).is_some_and(is_member);
        if !reached || gossip_state.gone.contains(&backend.id) {
            continue;
        }
        if let Some(why) = assignments.members.get(&backend.node).and_then(|member| lacks_tunnel(member, facts)) {
            *omitted.entry(why).or_default() += 1;
            continue;
        }
        let linked = links.get(&backend.id);
        // A local task without links cannot receive packets. Local tasks that are starting are added below.
        if local && (linked.is_none() || backend.is_non_serving) {
            continue;
        }
        let is_idle = backend.is_non_serving || gossip_state.has_exited(backend.id);
        let of_none = is_idle.then(|| Backend { service: None, ..backend.clone() });
        let backend = of_none.as_ref().unwrap_or(backend);
        let first = group.endpoints.len();
        endpoints(backend, drains(backend), linked.filter(|_| local), assignments, &made, &mut group.endpoints);
        group
            .endpoints
            .iter_mut()
            .skip(first)
            .for_each(|it| it.is_silent = gossip_state.silent.contains(&backend.node));
    }
    let bridged = links.iter().filter(|(_, linked)| !linked.own.is_empty());
    group.endpoints.extend(bridged.filter_map(|(task, linked)| bridge_endpoint(*task, linked, assignments, facts)));
    // Tasks that are starting or not yet healthy may already open connections. Their own node must balance to them
    // first, because other nodes do so as soon as the task is reported running.
    let is_known = |task: TaskId| assignments.backends.get(&task).is_some_and(|backend| !backend.is_non_serving);
    for assigned in assignments.tasks.values().filter(|assigned| !is_known(assigned.task.id)) {
        if let Some(linked) = links.get(&assigned.task.id) {
            let serves = linked.readiness >= Readiness::Listening
                && (assigned.task.desired_state <= TaskState::Running || assigned.task.is_spared());
            let backend = own_backend(&assigned.task, facts.node, serves);
            endpoints(&backend, false, Some(linked), assignments, &made, &mut group.endpoints);
        }
    }
    ports::add_host_ports(&mut group, &desired.networks, slice);
    group.access = access::access(assignments, &Vec::from_iter(made.into_keys()), &group.endpoints);
    host::restrict_ports(&mut group, &desired.networks, facts);
    (group, omitted)
}

/// A local task that the managers do not list as serving yet.
fn own_backend(task: &mesh_model::task::Task, node: NodeId, serves: bool) -> Backend {
    Backend {
        name: task.name(),
        networks: task.networks.clone(),
        ..Backend::new(task.id, task.service_id.filter(|_| serves), node)
    }
}

/// The endpoint of a task in the bridge network.
fn bridge_endpoint(
    task: TaskId,
    linked: &TaskNetwork,
    assignments: &Assignments,
    facts: &NodeFacts,
) -> Option<Endpoint> {
    let number = assignments.tasks.get(&task).map_or(Some(0), |assigned| assigned.task.bridge_link())?;
    Some(Endpoint {
        network: bridge_network::NAME.to_owned(),
        node: facts.node.to_string(),
        link: Some(host_name(task, number)),
        mac: Mac { bytes: task.mac(number) },
        addresses: linked.own.iter().map(|cidr| cidr.address).collect(),
        service: None,
        draining: false,
        drain_until: None,
        is_silent: false,
        is_starting: false,
        ports: Vec::new(),
        weight: 1,
    })
}

/// A member's VTEP in the address family of the local one.
fn vtep(member: &Reached, facts: &NodeFacts) -> Option<IpAddr> {
    member.vteps.iter().copied().find(|vtep| vtep.is_ipv4() == facts.vtep.is_ipv4())
}

/// Why another member has no usable VTEP.
fn lacks_tunnel(member: &Reached, facts: &NodeFacts) -> Option<String> {
    let family = if facts.vtep.is_ipv4() { "IPv4" } else { "IPv6" };
    let lacks_one = member.id != facts.node && vtep(member, facts).is_none();
    lacks_one.then(|| format!("node {} has no {family} address for tunnels", member.hostname))
}

fn members(assignments: &Assignments, facts: &NodeFacts) -> Vec<Member> {
    let others = assignments.members.values().filter(|member| member.id != facts.node);
    let reached = others.filter_map(|member| {
        let vtep = vtep(member, facts)?;
        let public_key = member.public_key.as_ref().and_then(|key| key.0.as_slice().try_into().ok()).map(PublicKey);
        Some(Member {
            name: member.id.to_string(),
            vtep,
            addresses: member.addresses.clone(),
            salt: member.salt,
            public_key,
            is_vxlan_only: !assignments.settings().allows_plain([facts.vtep, vtep]),
            encryption: facts.stages.get(&member.id).copied().unwrap_or_default(),
        })
    });
    reached.collect()
}

fn overlay(network: &network::Network, assignments: &Assignments, facts: &NodeFacts) -> Option<Network> {
    let own = network.subnets.iter().map(|it| (it.gateway, it.subnet));
    let derives = !network.spec.internal && network.subnets.iter().all(|subnet| subnet.gateway.is_ipv4());
    let (gateways, subnets) = own.chain(derives.then_some((ipv6::GATEWAY, ipv6::SUBNET))).unzip();
    Some(Network {
        name: network.id.to_string(),
        vni: network.vni?.0,
        mtu: mtu(network, assignments, facts),
        gateways,
        subnets,
        internal: network.spec.internal,
        // As in Swarm, the tasks in the ingress network have nothing in common but published ports.
        scope: if network.spec.ingress { Scope::Isolated } else { Scope::Swarm },
    })
}

fn mtu(network: &network::Network, assignments: &Assignments, facts: &NodeFacts) -> u32 {
    let set = network.spec.underlay_mtu().filter(|mtu| *mtu != 0);
    let (underlay, is_v4) = (set.unwrap_or(facts.host.mtu), facts.vtep.is_ipv4());
    let overhead = if is_v4 { OVERHEAD[0] } else { OVERHEAD[1] };
    let has_pairs = !facts.stages.is_empty();
    let is_in_udp = assignments.esp_udp_port().is_some() || has_pairs && !assignments.settings().has_esp_transport;
    let for_esp = underlay.saturating_sub(if is_in_udp { esp::UDP_LEN } else { 0 });
    let path = if network.spec.is_encrypted() || has_pairs { esp::max_inner_len(for_esp, is_v4) } else { underlay };
    path.saturating_sub(overhead)
}

fn endpoints(
    backend: &Backend,
    draining: bool,
    linked: Option<&TaskNetwork>,
    assignments: &Assignments,
    services: &BTreeMap<(ServiceId, NetworkId), bool>,
    into: &mut Vec<Endpoint>,
) {
    for (index, attachment) in backend.networks.iter().enumerate() {
        let network = attachment.network_id;
        let Some(known) = assignments.networks.get(&network).filter(|network| network.vni.is_some()) else { continue };
        let link = match (linked, attachment.link.map(|number| host_name(backend.id, number))) {
            (None, _) => None,
            (Some(linked), None) => linked.names.get(index).cloned(),
            (Some(linked), Some(name)) if linked.names.contains(&name) => Some(name),
            // A running container is being connected, and has no such link yet.
            (Some(_), Some(_)) => continue,
        };
        let index = attachment.link.unwrap_or(index);
        // A VIP falls back on a task that is to stop. The proxy's requests rather wait for the next one.
        let is_left = network == PROXY_NETWORK_ID && backend.draining;
        let service = backend.service.filter(|service| services.contains_key(&(*service, network)) && !is_left);
        let publishes = service.is_some_and(|service| services.get(&(service, network)) == Some(&true));
        let derives = linked.map_or(publishes && ipv6::is_missing(&backend.networks), |linked| linked.has_derived_ipv6);
        let derived = (derives && !known.spec.internal && !has_ipv6(assignments, network))
            .then(|| ipv6::of_link(backend.id.mac(index)));
        into.push(Endpoint {
            network: network.to_string(),
            node: backend.node.to_string(),
            link,
            mac: Mac { bytes: backend.id.mac(index) },
            addresses: attachment.addresses.iter().map(|cidr| cidr.address).chain(derived).collect(),
            service: service.map(|service| service_name(service, network)),
            draining,
            drain_until: None,
            is_silent: false,
            is_starting: linked.is_some_and(|linked| linked.readiness == Readiness::Starting),
            ports: Vec::new(),
            weight: 1,
        });
    }
}

/// The veths that a local task needs; none in the `host` network.
pub(super) fn veth_specs(
    assigned: &AssignedTask,
    assignments: &Assignments,
    facts: &NodeFacts,
) -> Result<Vec<VethSpec>, String> {
    let attachments = assigned.task.networks.iter().enumerate();
    let veth_spec = attachments.map(|(index, attachment)| {
        let id = attachment.network_id;
        if id == HOST_ID {
            return Ok(None);
        }
        let network = assignments.networks.get(&id).ok_or_else(|| format!("network {id} is not known on this node"))?;
        if network.spec.is_encrypted() && facts.salt.is_none() {
            let name = &network.spec.annotations.name;
            return Err(format!(
                "network {name} is encrypted, and the kernel of this node cannot encrypt: see `meshctl doctor`"
            ));
        }
        let gateways = if network.spec.internal {
            Vec::new()
        } else {
            network.subnets.iter().map(|subnet| subnet.gateway).collect()
        };
        let addresses = attachment.addresses.clone();
        let number = attachment.link.unwrap_or(index);
        let (mac, mtu) = (assigned.task.id.mac(number), mtu(network, assignments, facts));
        let (outside_mtu, link_mtu) = (mtu.min(facts.host.outside_mtu), mtu.max(facts.host.largest_mtu));
        Ok(Some(VethSpec {
            number,
            mac,
            addresses,
            gateways,
            host: None,
            mtu,
            outside_mtu,
            link_mtu,
            alias: None,
            is_pinned: false,
        }))
    });
    veth_spec.filter_map(Result::transpose).collect()
}

#[cfg(test)]
mod tests;
