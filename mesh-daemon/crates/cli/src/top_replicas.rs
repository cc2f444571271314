//! `meshctl top SERVICE`: the clients and the load of each replica.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::Result;
use serde_json::{Value, json};

use super::client::{Client, filters};
use super::columns::Listing;
use super::replica_load::Activity;
use super::{formatter, service};
use crate::types::{Load, Node, NodeUsage, Task};

/// A service, with the last reading of all tasks.
pub(super) struct Replicas<'a> {
    client: &'a Client,
    id: String,
    name: String,
    loads: BTreeMap<String, Load>,
    read_at: Instant,
}

impl<'a> Replicas<'a> {
    pub(super) fn of(client: &'a Client, name: &str) -> Result<Self> {
        let service = service::get(client, name)?;
        Ok(Self {
            client,
            loads: loads(client, &service.id)?,
            id: service.id,
            name: service.spec.name,
            read_at: Instant::now(),
        })
    }

    /// What the replicas have done since the last reading.
    pub(super) fn next(&mut self) -> Result<(Listing, Value)> {
        let before = std::mem::replace(&mut self.loads, loads(self.client, &self.id)?);
        let interval = std::mem::replace(&mut self.read_at, Instant::now()).elapsed();
        let nodes: Vec<Node> = self.client.get("/nodes")?;
        let mut tasks: Vec<Task> = self.client.get(&format!("/tasks{}", filters(&[("service", &self.id)])))?;
        tasks.retain(|task| task.status.state == "running");
        tasks.sort_by_key(|task| (task.slot, task.node_id.clone()));
        let mut table =
            Listing::new(["TASK", "NODE", "CONN/S", "IN FLIGHT", "REFUSED/S", "FIRST BYTE", "CPU", "MEMORY", "STATE"]);
        let mut rows = Vec::new();
        for task in tasks {
            let name = if task.slot == 0 { self.name.clone() } else { format!("{}.{}", self.name, task.slot) };
            let node = nodes.iter().find(|node| node.id == task.node_id).map_or("", |node| &node.description.hostname);
            let before = before.get(&task.id).map(|load| (load, interval));
            let activity = self.loads.get(&task.id).map(|load| Activity::of(load, before));
            table.push(cells(&name, node, &task, activity.as_ref()));
            rows.push(json!({"task": name, "id": task.id, "node": node, "load": activity}));
        }
        Ok((table, rows.into()))
    }
}

fn loads(client: &Client, service: &str) -> Result<BTreeMap<String, Load>> {
    let nodes: Vec<NodeUsage> = client.get(&format!("/mesh/usage?load=true&service={service}"))?;
    Ok(nodes.into_iter().flat_map(|node| node.loads).collect())
}

fn cells(name: &str, node: &str, task: &Task, activity: Option<&Activity>) -> [String; 9] {
    let cell = |text: fn(&Activity) -> Option<String>| activity.and_then(text).unwrap_or_else(|| "-".to_owned());
    let state = match activity.map(|it| (&it.ailment, it.is_ejected)) {
        None => "its node has not answered".to_owned(),
        Some((Some(ailment), true)) => format!("ejected: {ailment}"),
        Some((Some(ailment), false)) => format!("sick: {ailment}"),
        Some((None, _)) if task.desired_state == "running" => "serving".to_owned(),
        Some((None, _)) => "draining".to_owned(),
    };
    [
        name.to_owned(),
        node.to_owned(),
        cell(|it| Some(format!("{:.0}", it.connections_per_s?))),
        cell(|it| Some(it.in_flight?.to_string())),
        cell(|it| Some(format!("{:.0}", it.refusals_per_s?))),
        cell(|it| Some(format!("{:.1} ms", it.first_byte_ms?))),
        cell(|it| Some(format!("{:.0}%", 100.0 * it.cpu?))),
        cell(|it| Some(formatter::bytes(it.memory.try_into().ok()?))),
        state,
    ]
}
