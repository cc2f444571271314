//! The services of the desired state: one for each network in which a service is balanced.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use mesh_datapath::desired::balancing::Balancing;
use mesh_datapath::desired::{Port, Service};
use mesh_datapath::maglev;
use mesh_model::assignment::{Assignments, ServiceEndpoint};
use mesh_model::https::{self, PROXY_NETWORK_ID};
use mesh_model::id::{NetworkId, ServiceId};
use mesh_model::network;
use mesh_model::service::{AFFINITY_LABEL, BALANCING_LABEL, NEW_FLOWS_LABEL, PublishMode, RETURN_LABEL};
use serde::de::DeserializeOwned;
use serde::de::value::StrDeserializer;

use super::former_targets;
use super::ports::port;
use super::stale_addresses::StaleAddresses;

/// Adds each service once per network. Returns the pairs added, and whether the service publishes ports.
pub(super) fn add(
    assignments: &Assignments,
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
        all.retain(|network| assignments.networks.get(network).is_some_and(|network| network.vni.is_some()));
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

pub(super) fn has_ipv6(assignments: &Assignments, network: NetworkId) -> bool {
    let network = assignments.networks.get(&network);
    network.is_some_and(|network| network.subnets.iter().any(|subnet| subnet.subnet.address.is_ipv6()))
}

/// A service's task count per network, excluding draining tasks.
pub(super) type Attached = BTreeMap<NetworkId, usize>;

/// The network with the most tasks; the first one on a tie.
pub(super) fn most_attached(networks: &[NetworkId], attached: &Attached) -> Option<NetworkId> {
    let indexed = networks.iter().enumerate();
    let most = indexed.max_by_key(|(index, network)| (attached.get(network).copied(), std::cmp::Reverse(*index)));
    most.map(|(_, network)| *network)
}

/// Whether the service has ingress-mode ports.
fn publishes(service: &ServiceEndpoint) -> bool {
    service.endpoint.ports.iter().any(|port| port.publish_mode == PublishMode::Ingress)
}

/// The networks in which a service is balanced: its own, ingress if none of them has egress, and that of the proxies for its sites.
fn service_networks(service: &ServiceEndpoint, assignments: &Assignments) -> Vec<NetworkId> {
    let mut networks: Vec<_> = service.networks.iter().map(|network| network.network_id).collect();
    if networks.is_empty() || publishes(service) && networks.iter().all(|network| is_internal(assignments, *network)) {
        networks.extend(assignments.networks.values().filter(|network| network.spec.ingress).map(|network| network.id));
    }
    networks.extend(https::has_sites(&service.labels).then_some(PROXY_NETWORK_ID));
    networks
}

pub(super) fn service_name(service: ServiceId, network: NetworkId) -> String {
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
pub(crate) fn is_rigid(assignments: &Assignments, service: ServiceId) -> bool {
    let policy = |service: &ServiceEndpoint| named::<Balancing>(service.labels.get(BALANCING_LABEL));
    assignments.services.get(&service).is_none_or(|service| policy(service).is_rigid())
}

/// Parses a label value as an enum of the desired state. The API rejects unknown values.
pub(super) fn named<T: Default + DeserializeOwned>(word: Option<&String>) -> T {
    let read = |word: &String| T::deserialize(StrDeserializer::<serde::de::value::Error>::new(word)).ok();
    word.and_then(read).unwrap_or_default()
}

/// Size of a service's Maglev table: room for twice its highest replica count, as a start-first update needs. The table
/// never shrinks, because that would cut connections of the remaining tasks.
fn slots(service: &ServiceEndpoint, tasks: usize) -> u32 {
    let most = usize::try_from(service.endpoint.most_tasks).unwrap_or(usize::MAX).saturating_mul(2);
    maglev::size(most.max(tasks), 0)
}
