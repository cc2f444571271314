//! Keeps two services in reach of each other when both change to another network, and one has to wait for a dependency first.
//!
//! The one that waits joins the new network beforehand, with the spec that it has. So a database restarts only once, and its client
//! reaches it also after a failed migration, or after a rollback of the client's own update.

use anyhow::Result;

use super::super::client::Client;
use super::super::columns::{line, warn};
use super::deployment::Deployment;
use super::pruning::{likeness, may_linger};
use super::readiness::{self, Readiness, is_job};
use super::rollout;
use crate::types::{Service, ServiceSpec};

/// Returns the specs to deploy before all others, and names them.
pub(super) fn plan(client: &Client, deployment: &Deployment<'_>) -> Result<Vec<ServiceSpec>> {
    let Deployment { name, specs, dependencies, .. } = deployment;
    let waiting = rollout::blocked(dependencies, &specs.keys().map(String::as_str).collect());
    let changes = specs.iter().filter(|(_, new)| !is_job(new));
    let changes = Vec::from_iter(changes.filter_map(|(key, new)| Some((key, predecessor(deployment, new)?, new))));
    let mut interim = Vec::<ServiceSpec>::new();
    for (key, old, new) in changes.iter().filter(|(key, ..)| waiting.contains(key.as_str())) {
        let mut spec = old.spec.clone();
        for (_, _, peer) in changes.iter().filter(|(other, from, _)| other != key && share(&old.spec, &from.spec)) {
            let common = new.task_template.networks.iter().find(|it| is_in(peer, &it.target));
            let missing = common.filter(|_| !share(&spec, peer));
            spec.task_template.networks.extend(missing.cloned());
        }
        let is_removed = spec.name != new.name && !may_linger(&spec);
        if spec == old.spec || is_removed || interim.iter().any(|it| it.name == spec.name) {
            continue;
        }
        // A spec that fails must neither replace the tasks that still serve, nor hold up its correction.
        let tasks = readiness::current_tasks(client, name)?.remove(&old.id).unwrap_or_default();
        if readiness::decide(&readiness::as_updated((*old).clone()), &tasks, 0) == Readiness::Ready {
            line(format!("Service {} first restarts in both its old and new networks", spec.name))?;
            interim.push(spec);
        } else {
            warn(&format!(
                "WARNING: service {} has not converged, so it follows its peers to their new network only after its dependencies",
                spec.name
            ));
        }
    }
    Ok(interim)
}

/// The service of that name, or else the pruned one that is most like it.
fn predecessor<'a>(deployment: &'a Deployment<'_>, new: &ServiceSpec) -> Option<&'a Service> {
    let similar = deployment.pruned.iter().filter(|it| !is_job(&it.spec) && likeness(&it.spec, new) != (false, false));
    let same = deployment.live.iter().find(|it| it.spec.name == new.name);
    same.or_else(|| similar.max_by_key(|it| likeness(&it.spec, new)))
}

fn is_in(spec: &ServiceSpec, network: &str) -> bool {
    spec.task_template.networks.iter().any(|it| it.target == network)
}

fn share(one: &ServiceSpec, other: &ServiceSpec) -> bool {
    one.task_template.networks.iter().any(|it| is_in(other, &it.target))
}
