//! The published ports of the desired state, and the rules between those of different groups.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use mesh_datapath::desired::{Bind, Endpoint, Group, Groups, LocalNode, Network, Port, Protocol, Subnet};
use mesh_datapath::subnet::ToPrefix;
use mesh_datapath::{Desired, MAX_SERVICES};
use mesh_model::meta::Labels;
use mesh_model::service;

use super::slices::Slice;
use super::{NodeFacts, Omitted, REASON_MAP_FULL, REASON_RESERVED};

/// Removes the swarm's own ports from services. A node that lost them could not even learn that the service was removed.
pub(super) fn exclude_reserved_ports(group: &mut Group, node: &LocalNode, facts: &NodeFacts) -> Omitted {
    let mut omitted = Omitted::new();
    let reserved_ports =
        facts.reserved_ports.iter().filter_map(|(protocol, number)| Some((carried(*protocol)?, *number)));
    let tunnels = node.esp.udp_port.map(|port| port.get()).into_iter().chain([facts.port]);
    let reserved_ports: Vec<_> = reserved_ports.chain(tunnels.map(|port| (Protocol::Udp, port))).collect();
    for service in &mut group.services {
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

pub(super) fn count(groups: &Groups) -> usize {
    groups.values().map(|group| group.ports().count()).sum()
}

/// Truncates port lists that overflow the SERVICES map on a node with many addresses. The longest list loses its last ports.
pub(super) fn fit_ports(desired: &mut Desired, omitted: &mut Omitted) {
    let addresses = desired.node.addresses.len() + desired.node.floating.len();
    let vips: usize = desired.services().map(|service| service.vips.len() + service.stale.len()).sum();
    // One entry per address, plus one per family for packets that other nodes forward.
    let mut room = (MAX_SERVICES as usize).saturating_sub(vips) / (addresses + 2);
    if count(&desired.groups) <= room {
        return;
    }
    let mut all = Vec::new();
    for Group { services, endpoints, .. } in desired.groups.values_mut().map(Arc::make_mut) {
        all.extend(services.iter_mut().map(|service| &mut service.ports));
        all.extend(endpoints.iter_mut().map(|endpoint| &mut endpoint.ports));
    }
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

/// Adds host-mode ports to each task's egress endpoint (see `veth`).
pub(super) fn add_host_ports(group: &mut Group, networks: &[Network], Slice { assignments, links }: &Slice) {
    for (id, linked) in links.iter().filter(|(_, linked)| !linked.ports.is_empty()) {
        let service = assignments.tasks.get(id).and_then(|assigned| assigned.task.service_id);
        let labels = service.and_then(|id| assignments.services.get(&id)).map(|service| &service.labels);
        let internal = |endpoint: &Endpoint| networks.iter().any(|it| it.name == endpoint.network && it.internal);
        let index = |endpoint: &Endpoint| linked.names.iter().position(|name| endpoint.link.as_ref() == Some(name));
        let ends = group.endpoints.iter().enumerate();
        let has_ipv6 = |endpoint: &Endpoint| endpoint.addresses.iter().any(IpAddr::is_ipv6);
        let rank = |endpoint: &Endpoint| (endpoint.link != linked.pinned_link, internal(endpoint), !has_ipv6(endpoint));
        let ends = ends.filter_map(|(at, endpoint)| Some(((rank(endpoint), index(endpoint)?), at)));
        if let Some((_, at)) = ends.min() {
            group.endpoints[at].ports = host_ports(&linked.ports, labels);
        }
    }
}

/// Leaves each port in host mode to one task. An ingress port wins a conflict that the managers missed.
pub(super) fn remove_taken_host_ports(groups: &mut Groups) {
    let key = |port: &Port| (port.protocol, port.published);
    let of_tasks = groups.values().flat_map(|group| &group.endpoints).flat_map(|endpoint| &endpoint.ports);
    let wanted = Vec::from_iter(of_tasks.map(key));
    if wanted.is_empty() {
        return;
    }
    let mut free = BTreeSet::from_iter(wanted.iter().copied());
    for port in groups.values().flat_map(|group| &group.services).flat_map(|service| &service.ports) {
        free.remove(&key(port));
    }
    if free.len() < wanted.len() {
        let with_ports = groups.values_mut().filter(|group| group.endpoints.iter().any(|task| !task.ports.is_empty()));
        for endpoint in with_ports.flat_map(|group| &mut Arc::make_mut(group).endpoints) {
            endpoint.ports.retain(|port| free.remove(&key(port)));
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

/// SCTP is not supported; the API rejects such ports.
pub(super) const fn carried(protocol: service::Protocol) -> Option<Protocol> {
    match protocol {
        service::Protocol::Tcp => Some(Protocol::Tcp),
        service::Protocol::Udp => Some(Protocol::Udp),
        service::Protocol::Sctp => None,
    }
}

pub(super) fn port(port: &service::Port, labels: Option<&Labels>) -> Option<Port> {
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
