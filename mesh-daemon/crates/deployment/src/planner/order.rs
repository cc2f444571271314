//! The order of a release: which services wait, which pruned ones serve on meanwhile, and which join a new network beforehand.

use std::collections::{BTreeMap, BTreeSet};

use mesh_api_types::{Dependencies, Release, ServiceSpec};
use mesh_model::https::SITES_LABEL;

use super::World;
use crate::spec::{is_exclusive, is_job, is_web_port, mounts, published, site_names, writable};

/// The services that wait for one of `unready`, and those that depend on them.
pub fn blocked<'a>(dependencies: &'a Dependencies, unready: &BTreeSet<&str>) -> BTreeSet<&'a str> {
    let mut blocked = BTreeSet::new();
    loop {
        let before = blocked.len();
        for (key, dependency) in dependencies.iter().flat_map(|(key, all)| all.iter().map(move |one| (key, one))) {
            let other = dependency.service.as_str();
            if blocked.contains(other) || (dependency.is_awaited && unready.contains(other)) {
                blocked.insert(key.as_str());
            }
        }
        if blocked.len() == before {
            return blocked;
        }
    }
}

/// The services that wait at the start.
pub(super) fn waiting(release: &Release) -> BTreeSet<&str> {
    blocked(&release.dependencies, &release.services.keys().map(String::as_str).collect())
}

/// The awaited jobs that run again because a service that waits for them changes, or one that they depend on. Their result also depends
/// on their mounts and on the services that they work on. A job that runs counts as changed for the jobs beside it.
pub(super) fn due_jobs<'a>(release: &'a Release, changed: impl Iterator<Item = &'a ServiceSpec>) -> BTreeSet<&'a str> {
    let edges =
        || release.dependencies.iter().flat_map(|(name, all)| all.iter().map(move |other| (name.as_str(), other)));
    let awaited = edges().filter(|(_, other)| other.is_awaited).map(|(_, other)| other.service.as_str());
    let jobs = BTreeSet::from_iter(awaited.filter(|name| release.services.get(*name).is_some_and(is_job)));
    let mut affected = BTreeMap::<&str, Vec<&str>>::new();
    for (name, other) in edges() {
        affected.entry(name).or_default().extend(other.is_awaited.then_some(other.service.as_str()));
        affected.entry(&other.service).or_default().push(name);
    }
    let (mut due, mut open) = (BTreeSet::new(), Vec::from_iter(changed.map(|spec| spec.name.as_str())));
    while let Some(name) = open.pop() {
        let next = affected.get(name).into_iter().flatten().filter(|job| jobs.contains(**job) && due.insert(**job));
        open.extend(next);
    }
    due
}

/// Whether a pruned service has to go before the `next` ones are submitted. A renamed one serves on while its successor is among the
/// `later` ones, as during a migration.
pub(super) fn makes_way(old: &ServiceSpec, next: &[&ServiceSpec], later: &[&ServiceSpec], world: &World) -> bool {
    let is_successor = |spec: &&&ServiceSpec| !is_job(spec) && !world.services.contains_key(&spec.name);
    let [of_next, of_later] =
        [next, later].map(|specs| specs.iter().filter(is_successor).map(|new| likeness(old, new)).max());
    of_later.is_none() || of_next > of_later || !may_linger(old) || next.iter().any(|spec| may_obstruct(old, spec))
}

/// The specs with which services join a new network before all else, by name.
///
/// Two services lose each other when both change networks and one is slow: it waits for a dependency, or is replaced task by task. So
/// the slow one joins beforehand, with the spec that it has. A database then restarts only once, and its client reaches it also after a
/// failed migration.
pub(super) fn joins(release: &Release, pruned: &BTreeSet<String>, world: &World) -> BTreeMap<String, ServiceSpec> {
    let predecessor = |new: &ServiceSpec| {
        let similar = pruned
            .iter()
            .filter_map(|name| world.spec(name))
            .filter(|it| !is_job(it) && likeness(it, new) != (false, false));
        world.spec(&new.name).or_else(|| similar.max_by_key(|it| likeness(it, new)))
    };
    let changes =
        release.services.values().filter(|new| new.mode.replicated_job.is_none() && new.mode.global_job.is_none());
    let changes = Vec::from_iter(changes.filter_map(|new| Some((predecessor(new)?, new))));
    let (waiting, mut joins) = (waiting(release), BTreeMap::new());
    for (old, new) in changes.iter().filter(|(old, new)| old.task_template.networks != new.task_template.networks) {
        let (mut spec, waits) = ((*old).clone(), waiting.contains(new.name.as_str()));
        let rolls = spec.mode.replicated.as_ref().is_none_or(|mode| mode.replicas > Some(1));
        let is_slow = if spec.name == new.name { waits || rolls } else { waits && may_linger(&spec) };
        for (from, to) in changes.iter().filter(|(from, to)| to.name != new.name && share(old, from)) {
            let common = new.task_template.networks.iter().find(|it| is_in(to, &it.target));
            let missing = common.filter(|_| is_slow && !share(&spec, to) && world.has_converged(&from.name));
            spec.task_template.networks.extend(missing.cloned());
        }
        if spec != **old {
            joins.entry(spec.name.clone()).or_insert(spec);
        }
    }
    joins
}

/// Ranks the new services as successors of an old one, because no file says which it is.
fn likeness(old: &ServiceSpec, new: &ServiceSpec) -> (bool, bool) {
    (shares_port(old, new), repository(old) == repository(new))
}

pub(super) fn may_linger(spec: &ServiceSpec) -> bool {
    !is_job(spec) && !is_exclusive(spec)
}

/// A port or a site has one service, and a job may convert the files of the old one.
fn may_obstruct(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    shares_port(old, new) || writable(old).any(|own| mounts(new).any(|it| it.source == own.source))
}

fn shares_port(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let ports = |spec| published(spec).map(|port| port.published_port);
    let takes_web_ports = !old.labels.contains_key(SITES_LABEL) && new.labels.contains_key(SITES_LABEL);
    let has_same_site = || !BTreeSet::from_iter(site_names(old)).is_disjoint(&site_names(new).collect());
    ports(old).any(|port| ports(new).any(|it| it == port) || takes_web_ports && is_web_port(port)) || has_same_site()
}

/// The last part of the image's name, without tag or digest.
fn repository(spec: &ServiceSpec) -> Option<&str> {
    spec.task_template.container_spec.as_ref()?.image.rsplit('/').next()?.split([':', '@']).next()
}

fn is_in(spec: &ServiceSpec, network: &str) -> bool {
    spec.task_template.networks.iter().any(|it| it.target == network)
}

fn share(one: &ServiceSpec, other: &ServiceSpec) -> bool {
    one.task_template.networks.iter().any(|it| is_in(other, &it.target))
}
