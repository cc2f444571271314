//! Keeps two services in reach of each other when both change to another network, and one is slow: it waits for a dependency, or is
//! replaced task by task.
//!
//! The slow one joins the new network beforehand, with the spec that it has. So a database restarts only once, and its client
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
pub(super) fn plan(client: &Client, deployment: &Deployment<'_>, is_watched: bool) -> Result<Vec<ServiceSpec>> {
    let Deployment { name, specs, dependencies, .. } = deployment;
    let waiting = rollout::blocked(dependencies, &specs.keys().map(String::as_str).collect());
    let changes = specs.iter().filter(|(_, new)| !is_job(new));
    let changes = Vec::from_iter(changes.filter_map(|(key, new)| Some((key, predecessor(deployment, new)?, new))));
    let mut interim = Vec::<ServiceSpec>::new();
    if changes.iter().all(|(_, old, new)| old.spec.task_template.networks == new.task_template.networks) {
        return Ok(interim);
    }
    // A spec that fails must neither replace the tasks that still serve, nor hold up its correction.
    let tasks = readiness::current_tasks(client, name)?;
    let is_ready = |it: &Service| {
        let own = tasks.get(&it.id).map_or(&[][..], Vec::as_slice);
        readiness::decide(&readiness::as_updated(it.clone()), own, 0) == Readiness::Ready
    };
    for (key, old, new) in &changes {
        let (mut spec, waits) = (old.spec.clone(), waiting.contains(key.as_str()));
        let rolls = spec.mode.replicated.as_ref().is_none_or(|mode| mode.replicas > Some(1));
        let is_slow = if spec.name == new.name { waits || rolls } else { waits && may_linger(&spec) };
        for (_, from, to) in changes.iter().filter(|(other, from, _)| other != key && share(&old.spec, &from.spec)) {
            let common = new.task_template.networks.iter().find(|it| is_in(to, &it.target));
            let missing = common.filter(|_| is_slow && !share(&spec, to) && is_ready(from));
            spec.task_template.networks.extend(missing.cloned());
        }
        if spec == old.spec || interim.iter().any(|it| it.name == spec.name) {
            continue;
        }
        let obstacle = match is_ready(old) {
            false => "it has not converged",
            true if !is_watched && waiting.is_empty() => "--detach=false avoids that",
            true => {
                line(format!("Service {} first restarts in both its old and new networks", spec.name))?;
                interim.push(spec);
                continue;
            }
        };
        warn(&format!("WARNING: service {} loses its peers until it has changed networks too: {obstacle}", spec.name));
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
