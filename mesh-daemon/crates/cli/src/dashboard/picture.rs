//! All that the dashboard's page shows, as one document. It has no environments, arguments or payloads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use anyhow::Result;
use mesh_deployment::planner::Live;
use serde_json::{Value, json};

use super::super::client::{Client, escape, filters};
use super::super::formatter::image;
use super::surveys::Surveys;
use crate::conditions;
use crate::types::{Deployment, Flow, Flows, Network, Node, NodeUsage, Revision, Task};

const STACK_LABEL: &str = "com.docker.stack.namespace";
/// The services in trouble whose ended tasks are read, and the stacks whose revisions are.
const MAX_REQUESTS: usize = 30;

/// What the next picture needs of the last.
#[derive(Default)]
pub(super) struct Picture {
    /// The bytes that each node had counted for each service.
    bytes: BTreeMap<(String, String), u64>,
    counted_at: Option<Instant>,
    surveys: Surveys,
}

impl Picture {
    pub(super) fn take(&mut self, client: &Arc<Client>) -> Result<Value> {
        self.surveys.refresh(client);
        let services = conditions::list(client, None)?;
        let networks: Vec<Network> = client.get("/networks")?;
        let networks = networks.iter().map(|network| (network.id.as_str(), network)).collect();
        let nodes: Vec<Node> = client.get("/nodes")?;
        // dockerd has neither.
        let [ever, lately] =
            ["", "?seconds=60"].map(|query| client.get::<Flows>(&format!("/mesh/flows{query}")).unwrap_or_default());
        let recent: BTreeMap<_, _> = lately.flows.iter().map(|flow| (flow.key(), flow)).collect();
        let rates = self.rates(client.get("/mesh/usage").unwrap_or_default());
        let stacks: BTreeSet<_> = services.iter().filter_map(|it| it.service.spec.labels.get(STACK_LABEL)).collect();
        let revisions =
            |name: &&String| client.get::<Vec<Revision>>(&format!("/mesh/stacks/{}/revisions", escape(name)));
        let stacks: BTreeMap<_, _> =
            stacks.iter().take(MAX_REQUESTS).map(|name| (name, revisions(name).unwrap_or_default())).collect();
        Ok(json!({
            "host": client.selected,
            "services": Vec::from_iter(services.iter().map(|it| service(it, &networks, rates.get(&it.service.id).copied()))),
            "nodes": Vec::from_iter(nodes.iter().map(node)),
            "tasks": Vec::from_iter(tasks(client, &services)?.values().map(task)),
            "flows": Vec::from_iter(ever.flows.iter().map(|it| flow(it, recent.get(&it.key()).copied()))),
            "silent": lately.silent_nodes,
            "stacks": stacks,
            "deployments": client.get::<Vec<Deployment>>("/mesh/deployments").unwrap_or_default(),
            "volumes": self.surveys.volumes(&client.get::<Vec<_>>("/mesh/volumes?recorded=1").unwrap_or_default()),
            "sites": self.surveys.sites(),
            "findings": self.surveys.findings(),
            "loads": self.surveys.loads(),
        }))
    }

    /// Bytes a second towards each service, of the nodes that have answered twice.
    fn rates(&mut self, nodes: Vec<NodeUsage>) -> BTreeMap<String, u64> {
        let of_node = |node: NodeUsage| {
            node.services.into_iter().map(move |it| ((node.node_id.clone(), it.service_id), it.bytes))
        };
        let (now, mut rates) = (nodes.into_iter().flat_map(of_node).collect::<BTreeMap<_, _>>(), BTreeMap::new());
        if let Some(then) = self.counted_at {
            let millis = u64::try_from(then.elapsed().as_millis()).unwrap_or(u64::MAX).max(1);
            for (key, bytes) in &now {
                let more = self.bytes.get(key).map_or(0, |before| bytes.saturating_sub(*before));
                *rates.entry(key.1.clone()).or_default() += more.saturating_mul(1000) / millis;
            }
        }
        (self.bytes, self.counted_at) = (now, Some(Instant::now()));
        rates
    }
}

/// The tasks that run or are to, and the ended ones of services in trouble, which tell why.
fn tasks(client: &Client, services: &[Live]) -> Result<BTreeMap<String, Task>> {
    let troubled = services.iter().filter(|it| !it.condition.state.has_converged()).map(|it| &it.service);
    let troubled = Vec::from_iter(troubled.take(MAX_REQUESTS).map(|it| ("service", it.id.as_str())));
    let mut tasks: Vec<Task> = client.get(&format!("/tasks{}", filters(&[("desired-state", "running")])))?;
    if !troubled.is_empty() {
        // One of them may have been removed meanwhile.
        tasks.extend(client.get::<Vec<Task>>(&format!("/tasks{}", filters(&troubled))).unwrap_or_default());
    }
    Ok(tasks.into_iter().filter(|task| !task.service_id.is_empty()).map(|task| (task.id.clone(), task)).collect())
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
fn flow(ever: &Flow, recent: Option<&Flow>) -> Value {
    let none = Flow::default();
    let recent = recent.unwrap_or(&none);
    json!({
        "from": ever.source,
        "to": ever.destination,
        "port": ever.port_text(),
        "hasConnected": ever.connections > ever.refused,
        "connections": recent.connections,
        "refused": recent.refused,
        "audited": recent.audited,
        "dropped": recent.drops.values().sum::<u64>(),
        "reasons": recent.drops_text(),
    })
}
