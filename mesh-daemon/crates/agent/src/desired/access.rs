//! Names the endpoints by their services and containers, and gives them the rules of their labels.

use std::collections::{BTreeMap, BTreeSet};

use mesh_base::access_rule::{AccessRule, CONTAINER_PREFIX};
use mesh_datapath::Mac;
use mesh_datapath::desired::Endpoint;
use mesh_datapath::desired::access::{Access, Publisher, Workload};
use mesh_model::assignment::{Assignments, ServiceEndpoint};
use mesh_model::id::{NetworkId, ServiceId, TaskId};
use mesh_model::meta::Labels;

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
        publishers: assignments.services.values().filter_map(|service| publisher(assignments, service)).collect(),
        floating: floating.into_iter().collect(),
    }
}

/// The name and the labels of the service or container with this address. A local task outlasts its service with the labels that it had.
fn owner(assignments: &Assignments, mac: Mac) -> Option<(String, &Labels)> {
    let ids = TaskId::with_mac(mac.bytes);
    let local = assignments.tasks.range(ids.clone()).next().map(|(_, assigned)| &assigned.task);
    let backend = assignments.backends.range(ids).next().map(|(_, backend)| backend);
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

fn publisher(assignments: &Assignments, service: &ServiceEndpoint) -> Option<Publisher> {
    let ports = service.endpoint.ports.iter().filter(|port| port.published_port != 0);
    let ports: Vec<_> = ports.filter_map(|port| Some((carried(port.protocol)?, port.published_port))).collect();
    let networks = service.networks.iter().filter_map(|it| assignments.networks.get(&it.network_id));
    let rule = || AccessRule::at_ports(&service.labels, networks.map(|network| &network.spec.annotations.labels));
    (!ports.is_empty()).then(|| Publisher { name: service.name.clone(), ports, rule: rule() })
}
