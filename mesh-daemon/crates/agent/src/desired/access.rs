//! Names the endpoints by their services and containers, and gives them the rules of their labels.
//!
//! In the proxies' network only the proxy opens connections, whatever the labels say.

use std::collections::{BTreeMap, BTreeSet};

use mesh_base::access_rule::{AccessRule, CONTAINER_PREFIX};
use mesh_datapath::Mac;
use mesh_datapath::desired::Endpoint;
use mesh_datapath::desired::access::{Access, Publisher, Sleeper, Workload};
use mesh_model::assignment::{Assignments, Backend, ServiceEndpoint};
use mesh_model::autoscale::Policy;
use mesh_model::https::{PROXY_NAME, PROXY_NETWORK_ID};
use mesh_model::id::{NetworkId, ServiceId, TaskId};
use mesh_model::meta::Labels;
use mesh_model::service::{Port, PublishMode};
use mesh_model::task::Task;

use super::ports::carried;
use super::services::service_name;
use super::stale_addresses::is_proxy;

static NO_LABELS: Labels = Labels::new();

/// `services` are the pairs of a service and a network that the desired state has.
pub(super) fn access(assignments: &Assignments, services: &[(ServiceId, NetworkId)], endpoints: &[Endpoint]) -> Access {
    let labels_of =
        |network: &str| Some(&assignments.networks.get(&network.parse::<NetworkId>().ok()?)?.spec.annotations.labels);
    let workload = |name: &str, labels: &Labels, network: &str| Workload {
        name: name.to_owned(),
        network: network.to_owned(),
        rule: match network.parse() {
            Ok(PROXY_NETWORK_ID) => Some(AccessRule { sources: [PROXY_NAME.to_owned()].into(), is_audit: false }),
            Ok(_) | Err(_) => AccessRule::in_network(labels, labels_of(network).unwrap_or(&NO_LABELS)),
        },
        ..Workload::default()
    };
    let mut workloads = BTreeMap::new();
    for (service, network) in
        services.iter().filter_map(|(id, network)| Some((assignments.services.get(id)?, *network)))
    {
        let own = workload(&service.name, &service.labels, &network.to_string());
        let own = Workload { service: Some(service_name(service.id, network)), is_proxy: is_proxy(service), ..own };
        workloads.insert((service.name.clone(), own.network.clone()), own);
    }
    for endpoint in endpoints {
        let Some((name, labels)) = owner(assignments, endpoint.mac) else { continue };
        let own = workloads.entry((name, endpoint.network.clone()));
        own.or_insert_with_key(|(name, network)| workload(name, labels, network)).tasks.push(endpoint.mac);
    }
    Access {
        workloads: workloads.into_values().collect(),
        publishers: publishers(assignments),
        sleepers: sleepers(assignments, services, endpoints),
    }
}

/// What flows call a local task.
pub(crate) fn flow_name(assignments: &Assignments, task: &Task) -> Option<String> {
    Some(owner_of(assignments, None, Some(task))?.0)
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
    let service = backend.map(|it| it.service).or(local.map(Task::acts_as))?;
    if let Some(service) = service.and_then(|id| assignments.services.get(&id)) {
        return Some((service.name.clone(), &service.labels));
    }
    let name = backend.map(|it| it.name.clone()).or(local.map(|it| it.name()))?;
    Some(match service {
        Some(_) => (name.split('.').next()?.to_owned(), local.map_or(&NO_LABELS, |task| &task.service_labels)),
        None => (format!("{CONTAINER_PREFIX}{name}"), &NO_LABELS),
    })
}

/// The services that may sleep, and the sites without a task. Only their proxies wait for those.
fn sleepers(assignments: &Assignments, services: &[(ServiceId, NetworkId)], endpoints: &[Endpoint]) -> Vec<Sleeper> {
    let sleeps = |service: &&ServiceEndpoint| Policy::of(&service.labels).is_some_and(|policy| policy.sleeps());
    let mut holds: BTreeMap<_, _> = assignments.services.values().filter(sleeps).map(|it| (it.id, true)).collect();
    let mut sites =
        Vec::from_iter(services.iter().filter(|(id, network)| *network == PROXY_NETWORK_ID && !holds.contains_key(id)));
    if holds.is_empty() && sites.is_empty() {
        return Vec::new();
    }
    let serving: BTreeSet<_> =
        endpoints.iter().filter(|it| !it.draining).filter_map(|it| it.service.as_ref()).collect();
    for (id, network) in services {
        holds.entry(*id).and_modify(|holds| *holds &= !serving.contains(&service_name(*id, *network)));
    }
    sites.retain(|(id, network)| !serving.contains(&service_name(*id, *network)));
    let sleeper =
        |id, holds, network| Some(Sleeper { name: assignments.services.get(&id)?.name.clone(), holds, network });
    let sites = sites.into_iter().filter_map(|(id, network)| sleeper(*id, true, Some(network.to_string())));
    holds.into_iter().filter_map(|(id, holds)| sleeper(id, holds, None)).chain(sites).collect()
}

/// The published ports of services. In host mode they have a rule only at the nodes of their tasks.
fn publishers(assignments: &Assignments) -> Vec<Publisher> {
    let services = assignments.services.values().flat_map(|it| {
        [PublishMode::Ingress, PublishMode::Host].map(|mode| {
            let (networks, ports) = (it.networks.iter().map(|it| it.network_id), it.endpoint.ports.iter());
            let all =
                publisher(assignments, &it.name, &it.labels, networks, ports.filter(|it| it.publish_mode == mode))?;
            Some(Publisher { rule: all.rule.filter(|_| mode == PublishMode::Ingress), ..all })
        })
    });
    let tasks = assignments.backends.values().map(|backend| {
        let (guard, (name, _)) = (backend.guard.as_ref()?, owner_of(assignments, Some(backend), None)?);
        let networks = backend.networks.iter().map(|it| it.network_id);
        let own = publisher(assignments, &name, &guard.labels, networks, guard.ports.iter())?;
        Some(Publisher { node: Some(backend.node.to_string()), ..own })
    });
    services.chain(tasks).flatten().collect()
}

fn publisher<'a>(
    assignments: &Assignments,
    name: &str,
    labels: &Labels,
    networks: impl Iterator<Item = NetworkId>,
    ports: impl Iterator<Item = &'a Port>,
) -> Option<Publisher> {
    let ports = ports.filter(|port| port.published_port != 0);
    let ports: Vec<_> = ports.filter_map(|port| Some((carried(port.protocol)?, port.published_port))).collect();
    let networks = networks.filter_map(|id| assignments.networks.get(&id));
    let rule = || AccessRule::at_ports(labels, networks.map(|network| &network.spec.annotations.labels));
    (!ports.is_empty()).then(|| Publisher { name: name.to_owned(), node: None, ports, rule: rule() })
}
