//! All that the dashboard's page shows, as one document. It has no environments, arguments or payloads.

use std::collections::BTreeMap;

use mesh_deployment::planner::Live;
use mesh_model::service::STACK_LABEL;
use serde_json::{Value, json};

use super::daemon::Daemon;
use super::records::Records;
use super::surveys::Surveys;
use super::volumes;
use crate::formatter::image;
use crate::types::{Flow, Network, Node, ServiceState, Task};

/// The reasons for which packets are dropped while tasks start and stop. They tell of no fault if the called service is well.
const DROPS_OF_CHANGE: [&str; 9] = [
    "Asleep",
    "NoBackend",
    "NoNeighbour",
    "NotAttached",
    "UnknownContext",
    "UnknownEndpoint",
    "UnknownFlow",
    "UnknownNeighbour",
    "UnknownSender",
];

pub(super) fn render(daemon: &Daemon, records: &Records, surveys: &Surveys) -> Value {
    let networks = records.networks.iter().map(|network| (network.id.as_str(), network)).collect();
    let rates = surveys.rates();
    let services = records.services.iter().map(|it| service(it, &networks, rates.get(&it.service.id).copied()));
    let states = BTreeMap::from_iter(records.services.iter().map(|it| (&it.service.spec.name, it.condition.state)));
    let (ever, lately) = (surveys.flows.current(), surveys.recent_flows.current());
    let recent = BTreeMap::from_iter(lately.iter().flat_map(|it| &it.flows).map(|flow| (flow.key(), flow)));
    let flows = ever.filter(|_| lately.is_some()).into_iter().flat_map(|it| &it.flows);
    let flows = flows.map(|it| flow(it, recent.get(&it.key()).copied(), states.get(&it.destination).copied()));
    json!({
        "host": daemon.client().selected,
        "services": Vec::from_iter(services),
        "nodes": Vec::from_iter(records.nodes.iter().map(node)),
        "tasks": Vec::from_iter(records.tasks.values().map(task)),
        "flows": Vec::from_iter(flows),
        "silent": lately.map(|it| &it.silent_nodes),
        "stacks": records.stacks.render(),
        "deployments": records.deployments,
        "volumes": volumes::render(records, surveys.sizes.current()),
        "moves": Vec::from_iter(volumes::open_moves(records)),
        "sites": surveys.sites(),
        "findings": surveys.findings(),
        "findingsAge": surveys.doctor.age().map(|age| age.as_millis()),
        "gaps": surveys.gaps(daemon),
        "loads": surveys.loads(),
    })
}

fn service(Live { service, condition }: &Live, networks: &BTreeMap<&str, &Network>, bytes: Option<u64>) -> Value {
    let (spec, status) = (&service.spec, service.service_status.clone().unwrap_or_default());
    let attached =
        spec.task_template.networks.iter().chain(&spec.networks).filter_map(|it| networks.get(it.target.as_str()));
    let attached = attached.map(|network| json!({ "name": network.name, "labels": network.labels }));
    let ports = service.endpoint.ports.iter().take(20);
    json!({
        "id": service.id,
        "name": spec.name,
        "stack": spec.labels.get(STACK_LABEL),
        "image": spec.task_template.container_spec.as_ref().map(|container| image(&container.image)),
        "mode": crate::service::count(service).0,
        "running": status.running_tasks,
        "desired": status.desired_tasks.max(condition.expected),
        "condition": condition,
        "completed": status.completed_tasks,
        "labels": spec.labels,
        "networks": Vec::from_iter(attached),
        "ports": Vec::from_iter(ports.map(|it| format!("{} → {}/{}", it.published_port, it.target_port, it.protocol))),
        "update": service.update_status.as_ref().map(|it| json!({ "state": it.state, "message": it.message })),
        "bytes": bytes,
        "range": crate::service::autoscale_range(service),
        "autoscale": crate::service::autoscale_state(service),
        "schedule": crate::service::schedule_state(service),
    })
}

fn node(node: &Node) -> Value {
    let is_leader = node.manager_status.as_ref().is_some_and(|manager| manager.leader);
    json!({
        "id": node.id,
        "name": node.description.hostname,
        "role": if is_leader { "leader" } else { &node.spec.role },
        "state": node.status.state,
        "availability": node.spec.availability,
        "address": node.status.addr,
        "resources": node.description.resources,
    })
}

fn task(task: &Task) -> Value {
    json!({
        "id": task.id,
        "service": task.service_id,
        "slot": task.slot,
        "node": task.node_id,
        "state": task.status.state,
        "desired": task.desired_state,
        "since": task.status.timestamp,
        "error": task.status.err,
        "image": task.spec.container_spec.as_ref().map(|container| image(&container.image)),
    })
}

/// A pair that was ever seen, with its counts of the last minute.
fn flow(ever: &Flow, recent: Option<&Flow>, callee: Option<ServiceState>) -> Value {
    let none = Flow::default();
    let recent = recent.unwrap_or(&none);
    let is_well = matches!(callee, Some(ServiceState::Healthy | ServiceState::Progressing));
    json!({
        "from": ever.source,
        "to": ever.destination,
        "port": ever.port_text(),
        "hasConnected": ever.connections > ever.refused,
        "connections": recent.connections,
        "refused": recent.refused,
        "audited": recent.audited,
        "dropped": recent.drops.values().sum::<u64>(),
        "hasLastingDrops": recent.drops.keys().any(|reason| !is_well || !DROPS_OF_CHANGE.contains(&reason.as_str())),
        "reasons": recent.drops_text(),
    })
}
