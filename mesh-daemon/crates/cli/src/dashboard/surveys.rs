//! What takes a question to every node: the findings of `doctor`, the flows, the load, the requests of sites, and the sizes of volumes.
//! Each is asked by itself, so that a silent node does not hold up the picture.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use mesh_base::finding::{Finding, Level};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::daemon::{Daemon, get_if_served};
use super::query::RepeatedQuery;
use super::records::Records;
use super::volumes::{Layouts, Sizes};
use crate::client::Client;
use crate::replica_load::Activity;
use crate::types::{Flows, Load, NodeUsage, Site};

const TRAFFIC_INTERVAL: Duration = Duration::from_secs(1);
const LOAD_INTERVAL: Duration = Duration::from_secs(3);
const DOCTOR_INTERVAL: Duration = Duration::from_secs(10);
/// Each node walks its volumes for this.
const SIZE_INTERVAL: Duration = Duration::from_secs(45);
/// A node that hangs delays each answer by up to 6 s, and figures do not vanish for that.
const MAX_FIGURE_AGE: Duration = Duration::from_secs(20);
/// The page names the age of findings well before this.
const MAX_FINDING_AGE: Duration = Duration::from_mins(1);
const MAX_SIZE_AGE: Duration = Duration::from_secs(80);

pub(super) struct Surveys {
    pub(super) doctor: RepeatedQuery<Vec<Finding>>,
    /// All that the nodes remember.
    pub(super) flows: RepeatedQuery<Flows>,
    pub(super) recent_flows: RepeatedQuery<Flows>,
    pub(super) sizes: RepeatedQuery<Sizes>,
    traffic: RepeatedQuery<Vec<NodeUsage>>,
    load: RepeatedQuery<Vec<NodeUsage>>,
    sites: RepeatedQuery<Vec<Site>>,
}

impl Default for Surveys {
    fn default() -> Self {
        Self {
            doctor: RepeatedQuery::new(DOCTOR_INTERVAL, MAX_FINDING_AGE),
            flows: RepeatedQuery::new(TRAFFIC_INTERVAL, MAX_FIGURE_AGE),
            recent_flows: RepeatedQuery::new(TRAFFIC_INTERVAL, MAX_FIGURE_AGE),
            sizes: RepeatedQuery::new(SIZE_INTERVAL, MAX_SIZE_AGE),
            traffic: RepeatedQuery::new(TRAFFIC_INTERVAL, MAX_FIGURE_AGE),
            load: RepeatedQuery::new(LOAD_INTERVAL, MAX_FIGURE_AGE),
            sites: RepeatedQuery::new(LOAD_INTERVAL, MAX_FIGURE_AGE),
        }
    }
}

impl Surveys {
    pub(super) fn refresh(&mut self, client: &Arc<Client>, records: &Records) {
        let for_doctor = Arc::clone(client);
        self.doctor.refresh(move || for_doctor.get("/doctor"));
        self.flows.refresh(question(client, "/mesh/flows"));
        self.recent_flows.refresh(question(client, "/mesh/flows?seconds=60"));
        self.traffic.refresh(question(client, "/mesh/usage"));
        self.load.refresh(question(client, "/mesh/usage?load=true"));
        self.sites.refresh(question(client, "/mesh/sites"));
        let layouts = Layouts::of(records);
        let measure = || {
            let (client, layouts) = (Arc::clone(client), layouts.clone());
            move || Sizes::read(&client, layouts)
        };
        self.sizes.refresh(measure());
        if self.sizes.current().is_some_and(|sizes| sizes.layouts != layouts) {
            self.sizes.ask_now(measure());
        }
    }

    /// Waits for the answers that usually come at once, until their questions are as old as `patience`.
    pub(super) fn wait(&mut self, patience: Duration) {
        self.flows.wait(patience);
        self.recent_flows.wait(patience);
        self.traffic.wait(patience);
        self.load.wait(patience);
        self.sites.wait(patience);
        self.sizes.wait(patience);
        self.doctor.wait(Duration::ZERO);
    }

    /// A sentence for each survey that has failed.
    pub(super) fn gaps(&self, daemon: &Daemon) -> Vec<String> {
        let failures = [
            ("The nodes and tunnels are not checked", self.doctor.failure()),
            ("The connections are unknown", self.flows.failure().or(self.recent_flows.failure())),
            ("The load is unknown", self.load.failure().or(self.traffic.failure())),
            ("The sites are unknown", self.sites.failure()),
            ("The sizes of volumes are unknown", self.sizes.failure()),
        ];
        failures.into_iter().filter_map(|(what, error)| Some(format!("{what}. {}", daemon.explain(error?)))).collect()
    }

    /// The sites, each with a row for each replica.
    pub(super) fn sites(&self) -> Vec<Value> {
        let site = |site: &Site| {
            json!({"name": site.name, "service": site.service, "state": site.certificate.state, "end": site.certificate.not_after,
                "error": site.error, "replicas": Vec::from_iter(site.replicas.iter().map(crate::site::figures))})
        };
        self.sites.current().into_iter().flatten().map(site).collect()
    }

    /// What is broken or doubtful. None until `doctor` has answered.
    pub(super) fn findings(&self) -> Option<Vec<&Finding>> {
        Some(self.doctor.current()?.iter().filter(|it| it.level != Level::Ok).collect())
    }

    /// Bytes a second towards each service, of the nodes that have answered twice.
    pub(super) fn rates(&self) -> BTreeMap<&String, u64> {
        let mut rates = BTreeMap::new();
        if let Some((now, (before, time))) = self.traffic.current().zip(self.traffic.previous()) {
            let (before, millis) = (bytes_by_node(before), u64::try_from(time.as_millis()).unwrap_or(u64::MAX).max(1));
            for (key, bytes) in bytes_by_node(now) {
                let more = before.get(&key).map_or(0, |before| bytes.saturating_sub(*before));
                *rates.entry(key.1).or_default() += more.saturating_mul(1000) / millis;
            }
        }
        rates
    }

    /// What each task and node does, by its ID.
    pub(super) fn loads(&self) -> BTreeMap<&String, Activity> {
        let before = self.load.previous().map(|(nodes, time)| (loads_by_id(nodes), time));
        let earlier = |id| before.as_ref().and_then(|(loads, time)| Some((*loads.get(id)?, *time)));
        let last = self.load.current().into_iter().flat_map(|nodes| loads_by_id(nodes));
        last.map(|(id, load)| (id, Activity::of(load, earlier(id)))).collect()
    }
}

fn question<T: DeserializeOwned + Default>(
    client: &Arc<Client>,
    path: &'static str,
) -> impl FnOnce() -> Result<T> + use<T> {
    let client = Arc::clone(client);
    move || get_if_served(&client, path)
}

/// By the IDs of node and service.
fn bytes_by_node(nodes: &[NodeUsage]) -> BTreeMap<(&String, &String), u64> {
    nodes.iter().flat_map(|node| node.services.iter().map(|it| ((&node.node_id, &it.service_id), it.bytes))).collect()
}

fn loads_by_id(nodes: &[NodeUsage]) -> BTreeMap<&String, &Load> {
    let all = nodes.iter().flat_map(|node| node.loads.iter().map(move |(id, load)| (node, id, load)));
    all.map(|(node, id, load)| (if id.is_empty() { &node.node_id } else { id }, load)).collect()
}
