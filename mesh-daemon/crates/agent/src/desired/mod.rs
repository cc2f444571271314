//! Computes the desired state of the data path from the node's assignments.
//!
//! Pure: the same assignments and facts give the same state, and the shared parts are identical on all nodes.

mod access;
mod firewall;
mod former_targets;
mod gossip_state;
mod host;
mod source_ports;
mod stale_addresses;
pub(crate) mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::sync::Arc;

use mesh_datapath::desired::balancing::Balancing;
use mesh_datapath::desired::{Bind, Endpoint, Member, Network, Port, Protocol, Scope, Service, Subnet};
use mesh_datapath::esp::{self, EspConfig, PublicKey};
use mesh_datapath::subnet::ToPrefix;
use mesh_datapath::{Desired, MAX_SERVICES, Mac, maglev};
use mesh_model::assignment::{AssignedTask, Assignments, Backend, PeerNode as Reached, ServiceEndpoint};
use mesh_model::firewall::RuleSets;
use mesh_model::id::{NetworkId, NodeId, ServiceId, TaskId};
use mesh_model::meta::Labels;
use mesh_model::network::{self, HOST_ID, Vni};
use mesh_model::service::{self, AFFINITY_LABEL, BALANCING_LABEL, NEW_FLOWS_LABEL, PublishMode, RETURN_LABEL};
use mesh_model::state::TaskState;
use serde::de::DeserializeOwned;
use serde::de::value::StrDeserializer;

use crate::network::task_network::{Readiness, TaskNetwork};
use crate::network::veth::{VethSpec, host_name};
use crate::network::{bridge_network, ipv6};
use crate::peers::encryption::Stages;

pub(super) use self::access::flow_name;
pub(super) use self::firewall::{FirewallSubnets, firewall};
pub(super) use self::gossip_state::GossipState;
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

/// Returns the desired state and what had to be omitted from it.
pub(super) fn desired(
    assignments: &Assignments,
    facts: &NodeFacts,
    links: &BTreeMap<TaskId, TaskNetwork>,
    gossip_state: &GossipState,
    version: u64,
) -> (Desired, Omitted) {
    let mut desired = Desired {
        version,
        node: host::local_node(facts, assignments),
        nodes: members(assignments, facts),
        networks: assignments.networks.values().filter_map(|network| overlay(network, assignments, facts)).collect(),
        services: Vec::new(),
        endpoints: Vec::new(),
        access: Default::default(),
    };
    let networks: BTreeSet<NetworkId> =
        assignments.networks.values().filter(|network| network.vni.is_some()).map(|network| network.id).collect();
    let made = services(assignments, &networks, &facts.stale, &mut desired.services);
    let (unreachable, mut omitted) =
        (unreachable_members(assignments, facts), exclude_reserved_ports(&mut desired, facts));
    let drains = gossip_state.drains(assignments);
    for backend in assignments.backends.values() {
        let local = backend.node == facts.node;
        // A rehearsal has no addresses of the original's nodes, and that is no fault.
        let is_member = |node: &Reached| !(node.vteps.is_empty() && assignments.settings().is_rehearsal);
        let reached = local || assignments.members.get(&backend.node).is_some_and(is_member);
        if !reached || gossip_state.gone.contains(&backend.id) {
            continue;
        }
        if let Some(why) = unreachable.get(&backend.node) {
            *omitted.entry(why.clone()).or_default() += 1;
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
        let first = desired.endpoints.len();
        endpoints(backend, drains(backend), linked.filter(|_| local), assignments, &made, &mut desired.endpoints);
        desired
            .endpoints
            .iter_mut()
            .skip(first)
            .for_each(|it| it.is_silent = gossip_state.silent.contains(&backend.node));
    }
    let is_own = |linked: &TaskNetwork| !linked.own.is_empty();
    if links.values().any(is_own) {
        desired.networks.push(bridge_network::network(facts.host.mtu));
    }
    desired.endpoints.extend(
        links
            .iter()
            .filter(|(_, linked)| is_own(linked))
            .filter_map(|(task, linked)| bridge_endpoint(*task, linked, assignments, facts)),
    );
    // Tasks that are starting or not yet healthy may already open connections. Their own node must balance to them
    // first, because other nodes do so as soon as the task is reported running.
    let is_known = |task: TaskId| assignments.backends.get(&task).is_some_and(|backend| !backend.is_non_serving);
    for assigned in assignments.tasks.values().filter(|assigned| !is_known(assigned.task.id)) {
        if let Some(linked) = links.get(&assigned.task.id) {
            let serves = linked.readiness >= Readiness::Listening
                && (assigned.task.desired_state <= TaskState::Running || assigned.task.is_spared());
            let backend = own_backend(&assigned.task, facts.node, serves);
            endpoints(&backend, false, Some(linked), assignments, &made, &mut desired.endpoints);
        }
    }
    add_host_ports(&mut desired, links, assignments);
    desired.node.egress.extend(firewall::of_services(assignments, links));
    desired.node.source_ports = source_ports::of_tasks(assignments, links);
    desired.access = access::access(assignments, &Vec::from_iter(made.into_keys()), &desired.endpoints);
    fit_ports(&mut desired, &mut omitted);
    host::publish(&mut desired, facts);
    for wrong in desired.remove_invalid() {
        *omitted.entry(wrong.to_string()).or_default() += 1;
    }
    (desired, omitted)
}

/// A local task that the managers do not list as serving yet.
fn own_backend(task: &mesh_model::task::Task, node: NodeId, serves: bool) -> Backend {
    Backend {
        name: task.name(),
        networks: task.networks.clone(),
        ..Backend::new(task.id, task.service_id.filter(|_| serves), node)
    }
}

/// Adds each service once per network. Returns the pairs added, and whether the service publishes ports.
fn services(
    assignments: &Assignments,
    networks: &BTreeSet<NetworkId>,
    stale: &StaleAddresses,
    into: &mut Vec<Service>,
) -> BTreeMap<(ServiceId, NetworkId), bool> {
    let mut made = BTreeMap::new();
    // Count from assignments only, not from local knowledge: Maglev tables must have the same size on all nodes.
    let mut tasks: BTreeMap<ServiceId, (usize, Attached)> = BTreeMap::new();
    for backend in assignments.backends.values().filter(|backend| !backend.is_non_serving) {
        let Some(service) = backend.service else { continue };
        let (count, attached) = tasks.entry(service).or_default();
        *count += 1;
        for attachment in &backend.networks {
            *attached.entry(attachment.network_id).or_default() += usize::from(!backend.draining);
        }
    }
    let ingress = assignments.networks.values().find(|network| network.spec.ingress);
    for service in assignments.services.values() {
        let (tasks, attached) = tasks.remove(&service.id).unwrap_or_default();
        // While an update moves tasks between networks, the service stays reachable in the old one.
        let mut all = service_networks(service, assignments);
        all.extend(attached.keys().filter(|network| !all.contains(network)).copied().collect::<Vec<_>>());
        all.retain(|network| networks.contains(network));
        // Prefer networks with IPv6, since the task then has none elsewhere. Replies cannot leave an internal network.
        all.sort_by_key(|network| (is_internal(assignments, *network), !has_ipv6(assignments, *network)));
        let out =
            all.iter().copied().filter(|network| !is_internal(assignments, *network) && attached.contains_key(network));
        let ports_in = most_attached(&out.collect::<Vec<_>>(), &attached).or_else(|| most_attached(&all, &attached));
        let is_encrypted = encrypts_ports(&all, ingress, assignments);
        for network in all {
            made.insert((service.id, network), publishes(service));
            let mut balanced = balanced(service, network, Some(network) == ports_in, tasks);
            // Nodes switch the ports to another network at different times, so every network must accept the traffic.
            balanced.published = publishes(service);
            balanced.ports_of =
                ports_in.filter(|_| balanced.published).map(|network| service_name(service.id, network));
            balanced.encrypted = is_encrypted;
            // Other nodes remember the tasks that are gone, so those of today say nothing.
            balanced.substitutes = !balanced.balancing.is_rigid();
            balanced.stale = stale.get(&(service.id, network)).cloned().unwrap_or_default();
            former_targets::add(&mut balanced.ports, service, assignments);
            into.push(balanced);
        }
    }
    made
}

/// Whether traffic to the published ports of a service in these networks is encrypted between nodes.
fn encrypts_ports(networks: &[NetworkId], ingress: Option<&network::Network>, assignments: &Assignments) -> bool {
    let own = networks.iter().filter_map(|network| assignments.networks.get(network));
    own.chain(ingress).any(|network| network.spec.is_encrypted())
}

fn is_internal(assignments: &Assignments, network: NetworkId) -> bool {
    assignments.networks.get(&network).is_some_and(|network| network.spec.internal)
}

fn has_ipv6(assignments: &Assignments, network: NetworkId) -> bool {
    let network = assignments.networks.get(&network);
    network.is_some_and(|network| network.subnets.iter().any(|subnet| subnet.subnet.address.is_ipv6()))
}

/// Removes the swarm's own ports from services. A node that lost them could not even learn that the service was removed.
fn exclude_reserved_ports(desired: &mut Desired, facts: &NodeFacts) -> Omitted {
    let mut omitted = Omitted::new();
    let reserved_ports =
        facts.reserved_ports.iter().filter_map(|(protocol, number)| Some((carried(*protocol)?, *number)));
    let tunnels = desired.node.esp.udp_port.map(|port| port.get()).into_iter().chain([facts.port]);
    let reserved_ports: Vec<_> = reserved_ports.chain(tunnels.map(|port| (Protocol::Udp, port))).collect();
    for service in &mut desired.services {
        service.ports.retain(|port| {
            let is_reserved = reserved_ports.contains(&(port.protocol, port.published));
            if is_reserved {
                *omitted.entry(format!("port {} {REASON_RESERVED}", port.published)).or_default() += 1;
            }
            !is_reserved
        });
    }
    omitted
}

/// Truncates port lists that overflow the SERVICES map on a node with many addresses. The longest list loses its last ports.
fn fit_ports(desired: &mut Desired, omitted: &mut Omitted) {
    let addresses = desired.node.addresses.len() + desired.node.floating.len();
    let vips: usize = desired.services.iter().map(|service| service.vips.len() + service.stale.len()).sum();
    // One entry per address, plus one per family for packets that other nodes forward.
    let mut room = (MAX_SERVICES as usize).saturating_sub(vips) / (addresses + 2);
    let of_services = desired.services.iter_mut().map(|service| &mut service.ports);
    let mut all: Vec<_> = of_services.chain(desired.endpoints.iter_mut().map(|endpoint| &mut endpoint.ports)).collect();
    all.sort_by_key(|ports| ports.len());
    for ports in all {
        let fitting = ports.len().min(room);
        room -= fitting;
        if let Some(first) = ports.get(fitting) {
            let why = format!("ports from {} on, at {addresses} addresses, {REASON_MAP_FULL}", first.published);
            omitted.insert(why, ports.len() - fitting);
            ports.truncate(fitting);
        }
    }
}

/// A service's task count per network, excluding draining tasks.
type Attached = BTreeMap<NetworkId, usize>;

/// The network with the most tasks; the first one on a tie.
fn most_attached(networks: &[NetworkId], attached: &Attached) -> Option<NetworkId> {
    let indexed = networks.iter().enumerate();
    let most = indexed.max_by_key(|(index, network)| (attached.get(network).copied(), std::cmp::Reverse(*index)));
    most.map(|(_, network)| *network)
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
        ports: Vec::new(),
        weight: 1,
    })
}

/// Adds host-mode ports to each task's egress endpoint (see `veth`). An ingress port wins a conflict that the managers missed.
fn add_host_ports(desired: &mut Desired, links: &BTreeMap<TaskId, TaskNetwork>, assignments: &Assignments) {
    let of_services = desired.services.iter().flat_map(|service| &service.ports);
    let mut taken: BTreeSet<_> = of_services.map(|port| (port.protocol, port.published)).collect();
    for (id, linked) in links.iter().filter(|(_, linked)| !linked.ports.is_empty()) {
        let service = assignments.tasks.get(id).and_then(|assigned| assigned.task.service_id);
        let labels = service.and_then(|id| assignments.services.get(&id)).map(|service| &service.labels);
        let own = host_ports(&linked.ports, labels).into_iter();
        let own = own.filter(|port| taken.insert((port.protocol, port.published)));
        let own: Vec<_> = own.collect();
        let internal =
            |endpoint: &Endpoint| desired.networks.iter().any(|it| it.name == endpoint.network && it.internal);
        let index = |endpoint: &Endpoint| linked.names.iter().position(|name| endpoint.link.as_ref() == Some(name));
        let ends = desired.endpoints.iter().enumerate();
        let has_ipv6 = |endpoint: &Endpoint| endpoint.addresses.iter().any(IpAddr::is_ipv6);
        let rank = |endpoint: &Endpoint| (endpoint.link != linked.pinned_link, internal(endpoint), !has_ipv6(endpoint));
        let ends = ends.filter_map(|(at, endpoint)| Some(((rank(endpoint), index(endpoint)?), at)));
        if let Some((_, at)) = ends.min() {
            desired.endpoints[at].ports = own;
        }
    }
}

/// Merges the bindings of each port. Those to a loopback address are served by a proxy instead.
fn host_ports(bindings: &[service::Port], labels: Option<&Labels>) -> Vec<Port> {
    let mut merged: BTreeMap<_, Port> = BTreeMap::new();
    for binding in bindings.iter().filter(|binding| !binding.is_on_loopback()) {
        let Some(port) = port(binding, labels) else { continue };
        let port = merged.entry((port.published, port.protocol)).or_insert(port);
        port.bind.extend(binding.host_ip.map(|address| Bind::Subnet(Subnet::host(address))));
    }
    merged.into_values().collect()
}

/// A member's VTEP in the address family of the local one.
fn vtep(member: &Reached, facts: &NodeFacts) -> Option<IpAddr> {
    member.vteps.iter().copied().find(|vtep| vtep.is_ipv4() == facts.vtep.is_ipv4())
}

/// Members without a usable VTEP, with the reason.
fn unreachable_members(assignments: &Assignments, facts: &NodeFacts) -> BTreeMap<NodeId, String> {
    let family = if facts.vtep.is_ipv4() { "IPv4" } else { "IPv6" };
    let others = assignments.members.values().filter(|member| member.id != facts.node && vtep(member, facts).is_none());
    others.map(|member| (member.id, format!("node {} has no {family} address for tunnels", member.hostname))).collect()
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

/// Whether the service has ingress-mode ports.
fn publishes(service: &ServiceEndpoint) -> bool {
    service.endpoint.ports.iter().any(|port| port.publish_mode == PublishMode::Ingress)
}

/// The networks in which a service is balanced: its own, plus ingress if none of them has egress.
fn service_networks(service: &ServiceEndpoint, assignments: &Assignments) -> Vec<NetworkId> {
    let mut networks: Vec<_> = service.networks.iter().map(|network| network.network_id).collect();
    if networks.is_empty() || publishes(service) && networks.iter().all(|network| is_internal(assignments, *network)) {
        networks.extend(assignments.networks.values().filter(|network| network.spec.ingress).map(|network| network.id));
    }
    networks
}

fn service_name(service: ServiceId, network: NetworkId) -> String {
    format!("{service}@{network}")
}

/// A service in one of its networks. Only one network carries the published ports.
fn balanced(service: &ServiceEndpoint, network: NetworkId, has_ports: bool, tasks: usize) -> Service {
    let vips = service.endpoint.vips.iter().filter(|vip| vip.network_id == network).map(|vip| vip.address.address);
    let ports = service.endpoint.ports.iter().filter(|port| has_ports && port.publish_mode == PublishMode::Ingress);
    // Docker's rules would translate the probes of the gate, and so deny every client.
    let ungated = |port| Port { is_ungated: service.is_imported, ..port };
    Service {
        name: service_name(service.id, network),
        network: network.to_string(),
        vips: vips.collect(),
        ports: ports.filter_map(|published| port(published, Some(&service.labels))).map(ungated).collect(),
        return_path: named(service.labels.get(RETURN_LABEL)),
        balancing: named(service.labels.get(BALANCING_LABEL)),
        affinity_seconds: service.labels.get(AFFINITY_LABEL).and_then(|text| text.parse().ok()),
        slots: Some(slots(service, tasks)),
        // A stored label may have any value.
        new_flows_per_second: service
            .labels
            .get(NEW_FLOWS_LABEL)
            .and_then(|text| text.parse().ok())
            .map(NonZeroU32::get),
        ..Service::default()
    }
}

/// Whether each task of a service keeps its clients, however it serves them.
pub(super) fn is_rigid(assignments: &Assignments, service: ServiceId) -> bool {
    let policy = |service: &ServiceEndpoint| named::<Balancing>(service.labels.get(BALANCING_LABEL));
    assignments.services.get(&service).is_none_or(|service| policy(service).is_rigid())
}

/// Parses a label value as an enum of the desired state. The API rejects unknown values.
fn named<T: Default + DeserializeOwned>(word: Option<&String>) -> T {
    let read = |word: &String| T::deserialize(StrDeserializer::<serde::de::value::Error>::new(word)).ok();
    word.and_then(read).unwrap_or_default()
}

/// Size of a service's Maglev table: room for twice its highest replica count, as a start-first update needs. The table
/// never shrinks, because that would cut connections of the remaining tasks.
fn slots(service: &ServiceEndpoint, tasks: usize) -> u32 {
    let most = usize::try_from(service.endpoint.most_tasks).unwrap_or(usize::MAX).saturating_mul(2);
    maglev::size(most.max(tasks), 0)
}

/// SCTP is not supported; the API rejects such ports.
const fn carried(protocol: service::Protocol) -> Option<Protocol> {
    match protocol {
        service::Protocol::Tcp => Some(Protocol::Tcp),
        service::Protocol::Udp => Some(Protocol::Udp),
        service::Protocol::Sctp => None,
    }
}

fn port(port: &service::Port, labels: Option<&Labels>) -> Option<Port> {
    let protocol = carried(port.protocol)?;
    // Fast path: most services have no port labels, and some have ten thousand ports.
    let labels = labels.filter(|labels| service::has_port_labels(labels));
    let label = |what| labels?.get(&service::port_label(port.published_port, what));
    let subnets = |what| Vec::from_iter(label(what).into_iter().flat_map(|list| mesh_model::firewall::subnets(list)));
    let (mut allow, deny) = (subnets("allow"), subnets("deny"));
    // The API rejects a prefix that is both allowed and denied. Here it would invalidate the whole desired state.
    allow.retain(|allowed| deny.iter().all(|denied| denied.to_prefix() != allowed.to_prefix()));
    let bind = label("bind")
        .into_iter()
        .flat_map(|list| list.split(','))
        .map(|part| Bind::from(part.trim().to_owned()))
        .collect();
    Some(Port { allow, deny, bind, ..Port::new(protocol, port.published_port, port.target_port) })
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
        let service = backend.service.filter(|service| services.contains_key(&(*service, network)));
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
