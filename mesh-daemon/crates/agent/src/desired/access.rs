//! Names the endpoints by their services and containers, and gives them the rules of their labels.

use std::collections::{BTreeMap, BTreeSet};

use mesh_base::access_rule::{AccessRule, CONTAINER_PREFIX};
use mesh_datapath::Mac;
use mesh_datapath::desired::Endpoint;
use mesh_datapath::desired::access::{Access, Publisher, Workload};
use mesh_model::assignment::{Assignments, Backend};
use mesh_model::id::{NetworkId, ServiceId, TaskId};
use mesh_model::meta::Labels;
use mesh_model::service::Port;
use mesh_model::task::Task;

use super::{carried, service_name};

static NO_LABELS: Labels = Labels::new();

/// `services` are the pairs of a service and a network that the desired state has.
pub(super) fn access(
    assignments: &Assignments,
    services: impl Iterator<Item = (ServiceId, NetworkId)>,
    endpoints: &[Endpoint],
) -> Access {
    let networks: BTreeMap<_, _> =
        assignments.networks.values().map(|it| (it.id.to_string(), &it.spec.annotations.labels)).collect();
    let workload = |name: &str, labels: &Labels, network: &str| Workload {
        name: name.to_owned(),
        network: network.to_owned(),
        rule: AccessRule::in_network(labels, networks.get(network).unwrap_or(&&NO_LABELS)),
        ..Workload::default()
    };
    let mut workloads = BTreeMap::new();
    for (service, network) in services.filter_map(|(id, network)| Some((assignments.services.get(&id)?, network))) {
        let own = workload(&service.name, &service.labels, &network.to_string());
        let own = Workload { service: Some(service_name(service.id, network)), ..own };
        workloads.insert((service.name.clone(), own.network.clone()), own);
    }
    for endpoint in endpoints {
        let Some((name, labels)) = owner(assignments, endpoint.mac) else { continue };
        let own = workloads.entry((name, endpoint.network.clone()));
        own.or_insert_with_key(|(name, network)| workload(name, labels, network)).tasks.push(endpoint.mac);
    }
    let floating: BTreeSet<_> = assignments.members.values().flat_map(|it| &it.floating).map(|it| it.address).collect();
    Access {
        workloads: workloads.into_values().collect(),
        publishers: publishers(assignments),
        floating: floating.into_iter().collect(),
    }
}

/// The name and the labels of the service or container with this address. A local task outlasts its service with the labels that it had.
fn owner(assignments: &Assignments, mac: Mac) -> Option<(String, &Labels)> {
    let ids = TaskId::with_mac(mac.bytes);
    let local = assignments.tasks.range(ids.clone()).next().map(|(_, assigned)| &assigned.task);
    let backend = assignments.backends.range(ids).next().map(|(_, backend)| backend);
    owner_of(assignments, backend, local)
}

fn owner_of<'a>(
    assignments: &'a Assignments,
    backend: Option<&Backend>,
    local: Option<&'a Task>,
) -> Option<(String, &'a Labels)> {
    let service = backend.map(|it| it.service).or(local.map(|it| it.service_id))?;
    if let Some(service) = service.and_then(|id| assignments.services.get(&id)) {
        return Some((service.name.clone(), &service.labels));
    }
    let name = backend.map(|it| it.name.clone()).or(local.map(|it| it.name()))?;
    Some(match service {
        Some(_) => (name.split('.').next()?.to_owned(), local.map_or(&NO_LABELS, |task| &task.service_labels)),
        None => (format!("{CONTAINER_PREFIX}{name}"), &NO_LABELS),
    })
}

/// The published ports of services, and those of single tasks with a rule.
fn publishers(assignments: &Assignments) -> Vec<Publisher> {
    let services = assignments.services.values().filter_map(|it| {
        let networks = it.networks.iter().map(|it| it.network_id);
        publisher(assignments, &it.name, &it.labels, networks, &it.endpoint.ports)
    });
    let mut seen = BTreeSet::new();
    let tasks = assignments.backends.values().filter_map(|backend| {
        let (guard, (name, _)) = (backend.guard.as_ref()?, owner_of(assignments, Some(backend), None)?);
        let service = backend.service.and_then(|id| assignments.services.get(&id));
        let networks = Vec::from_iter(backend.networks.iter().map(|it| it.network_id));
        let ports = Vec::from_iter(guard.ports.iter().map(|it| (it.protocol, it.published_port)));
        seen.insert((name.clone(), networks.clone(), ports)).then_some(())?;
        let labels = service.map_or(&guard.labels, |service| &service.labels);
        publisher(assignments, &name, labels, networks.into_iter(), &guard.ports)
    });
    services.chain(tasks).collect()
}

fn publisher(
    assignments: &Assignments,
    name: &str,
    labels: &Labels,
    networks: impl Iterator<Item = NetworkId>,
    ports: &[Port],
) -> Option<Publisher> {
    let ports = ports.iter().filter(|port| port.published_port != 0);
    let ports: Vec<_> = ports.filter_map(|port| Some((carried(port.protocol)?, port.published_port))).collect();
    let networks = networks.filter_map(|id| assignments.networks.get(&id));
    let rule = || AccessRule::at_ports(labels, networks.map(|network| &network.spec.annotations.labels));
    (!ports.is_empty()).then(|| Publisher { name: name.to_owned(), ports, rule: rule() })
}
