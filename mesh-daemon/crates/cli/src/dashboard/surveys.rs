//! What takes a question to every node: the findings of `doctor`, the load, the requests of sites, and the sizes of volumes. Each is fetched in a thread of its own while a page is
//! open, so that a silent node does not hold up the picture.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::Result;
use mesh_base::finding::{Finding, Level};
use serde_json::{Value, json};

use super::super::client::Client;
use crate::replica_load::Activity;
use crate::types::{Load, NodeUsage, NodeVolumes, Site, Volume};

/// The time from one answer to the next question.
const DOCTOR_INTERVAL: Duration = Duration::from_secs(10);
const LOAD_INTERVAL: Duration = Duration::from_secs(3);
/// Each node walks its volumes for this.
const SIZE_INTERVAL: Duration = Duration::from_secs(45);
/// Findings from before a tab was hidden are not shown again.
const MAX_AGE: Duration = Duration::from_mins(1);

#[derive(Default)]
pub(super) struct Surveys {
    doctor: RepeatedQuery<Vec<Finding>>,
    load: RepeatedQuery<Vec<NodeUsage>>,
    sizes: RepeatedQuery<Vec<NodeVolumes>>,
    sites: RepeatedQuery<Vec<Site>>,
}

#[derive(Default)]
struct RepeatedQuery<T> {
    question: Option<JoinHandle<(Result<T>, Instant)>>,
    last: Option<(Result<T>, Instant)>,
    before: Option<(Result<T>, Instant)>,
}

impl<T: serde::de::DeserializeOwned + Send + 'static> RepeatedQuery<T> {
    fn refresh(&mut self, client: &Arc<Client>, path: &'static str, interval: Duration) {
        if let Some(answer) = self.question.take_if(|it| it.is_finished()).and_then(|it| it.join().ok()) {
            self.before = self.last.replace(answer);
        }
        self.last.take_if(|(_, at)| at.elapsed() > MAX_AGE);
        if self.question.is_none() && self.last.as_ref().is_none_or(|(_, at)| at.elapsed() >= interval) {
            let client = Arc::clone(client);
            self.question = Some(std::thread::spawn(move || (client.get(path), Instant::now())));
        }
    }
}

impl Surveys {
    pub(super) fn refresh(&mut self, client: &Arc<Client>) {
        self.doctor.refresh(client, "/doctor", DOCTOR_INTERVAL);
        self.load.refresh(client, "/mesh/usage?load=true", LOAD_INTERVAL);
        self.sizes.refresh(client, "/mesh/volumes", SIZE_INTERVAL);
        self.sites.refresh(client, "/mesh/sites", LOAD_INTERVAL);
    }

    /// The volumes that the swarm has recorded, and the other named ones that the nodes have. One that its node lacks is left out unless
    /// a service has it.
    pub(super) fn volumes(&self, recorded: &[NodeVolumes]) -> Vec<Value> {
        let measured = self.sizes.last.iter().flat_map(|(answer, _)| answer.iter().flatten());
        let measured =
            BTreeMap::from_iter(measured.filter(|it| it.error.is_empty()).map(|it| (&it.node_id, &it.volumes)));
        let mut all = Vec::new();
        for node in recorded {
            let found = measured.get(&node.node_id).map_or(&[][..], |it| &it[..]);
            let is_other = |it: &&Volume| {
                !it.labels.contains_key(crate::volume::ANONYMOUS_LABEL)
                    && node.recorded.iter().all(|known| known.name != it.name)
            };
            for volume in node.recorded.iter().chain(found.iter().filter(is_other)) {
                let usage =
                    found.iter().find(|it| it.name == volume.name).map(|it| it.usage_data.clone().unwrap_or_default());
                if usage.is_some() || !volume.services.is_empty() {
                    let (bytes, is_partial) =
                        (usage.as_ref().map(|it| it.size).filter(|it| *it >= 0), usage.is_some_and(|it| it.partial));
                    all.push(json!({"name": volume.name, "node": node.node, "isAway": !node.error.is_empty(), "state": volume.state,
                        "services": volume.services, "bytes": bytes, "isPartial": is_partial}));
                }
            }
        }
        all
    }

    /// The sites, each with a row for each replica.
    pub(super) fn sites(&self) -> Vec<Value> {
        let site = |site: &Site| {
            json!({"name": site.name, "service": site.service, "state": site.certificate.state, "end": site.certificate.not_after,
                "error": site.error, "replicas": Vec::from_iter(site.replicas.iter().map(crate::site::figures))})
        };
        self.sites.last.iter().flat_map(|(answer, _)| answer.iter().flatten()).map(site).collect()
    }

    /// What is broken or doubtful. None until `doctor` has answered.
    pub(super) fn findings(&self) -> Option<Vec<Finding>> {
        Some(match &self.doctor.last.as_ref()?.0 {
            Ok(all) => all.iter().filter(|it| it.level != Level::Ok).cloned().collect(),
            Err(error) => {
                vec![Finding::warning("doctor", format!("the nodes and tunnels are not checked: {error:#}"), "")]
            }
        })
    }

    /// What each task and node does, by its ID.
    pub(super) fn loads(&self) -> BTreeMap<&String, Activity> {
        let [before, last] = [&self.load.before, &self.load.last].map(|answer| {
            let mut loads = BTreeMap::<_, (&Load, Instant)>::new();
            if let Some((Ok(nodes), at)) = answer {
                for node in nodes {
                    loads.extend(
                        node.loads
                            .iter()
                            .map(|(id, load)| (if id.is_empty() { &node.node_id } else { id }, (load, *at))),
                    );
                }
            }
            loads
        });
        let activity =
            |id, now, at: Instant| Activity::of(now, before.get(id).map(|(earlier, then)| (*earlier, at - *then)));
        last.iter().map(|(id, (load, at))| (*id, activity(id, load, *at))).collect()
    }
}
