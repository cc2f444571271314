//! Warnings about specs that endanger a service's data.

use super::previous::has_started;
use crate::model::container::{Mount, MountKind};
use crate::model::home::{Policy, VOLUMES_LABEL, is_named_alike};
use crate::model::service::{Service, ServiceMode, ServiceSpec, UpdateOrder};
use crate::store::{Key, Tables};

/// The warnings for a service that has just been stored.
pub(super) fn warnings(view: &Tables, service: &Service) -> impl Iterator<Item = String> {
    let spec = &service.spec;
    [
        two_writers(spec),
        waits_in_vain(spec),
        shares_data(view, service),
        leaves_data(view, service),
        misses_data(view, service),
    ]
    .into_iter()
    .flatten()
}

/// Warns if another service writes to the same volume or directory, and either has asked to stay with it.
fn shares_data(view: &Tables, service: &Service) -> Option<String> {
    let waits = |service: &Service| service.spec.labelled_policy() == Some(Policy::Wait);
    let is_data = |mount: &&Mount| !mount.read_only && (mount.is_passed_on() || mount.kind == MountKind::Bind);
    let is_same = |mount: &&Mount| !mount.source.contains(".Service.") && !mount.source.ends_with(".sock");
    let own: Vec<_> = service.spec.task.container.mounts.iter().filter(is_data).filter(is_same).collect();
    let mut others = view.services().iter().filter(|other| other.id != service.id && (waits(service) || waits(other)));
    own.first().and_then(|_| {
        others.find_map(|other| {
            let mut mounts = other.spec.task.container.mounts.iter().filter(is_data);
            let source = &mounts.find(|mount| own.iter().any(|own| own.source == mount.source))?.source;
            let or = if waits(service) && waits(other) { ", or one waits for the other" } else { "" };
            let name = &other.spec.annotations.name;
            Some(format!("WARNING: service {name} writes to {source} too: on one node the two corrupt a database{or}"))
        })
    })
}

/// Warns if the last update has taken a volume with data from the service.
fn leaves_data(view: &Tables, service: &Service) -> Option<String> {
    let (previous, home) = (service.previous_spec.as_ref()?, service.homes.values().next()?);
    let mounts = &service.spec.task.container.mounts;
    let has = |mounts: &[Mount], source: &str| mounts.iter().any(|mount| mount.source == source);
    let tasks = || view.tasks().by_key(Key::Service(service.id));
    let was_used = |source: &str| tasks().any(|task| has_started(task) && has(&task.spec.container.mounts, source));
    let source = previous.data_sources().find(|source| !has(mounts, source) && was_used(source))?;
    let name = &service.spec.annotations.name;
    Some(format!("WARNING: service {name} no longer mounts {source}, whose data stays on node {}", home.hostname))
}

/// Warns if the service has just got a volume that another has given up, whose data may be on another node.
fn misses_data(view: &Tables, service: &Service) -> Option<String> {
    let has = |spec: &ServiceSpec, source: &str| spec.data_sources().any(|own| own == source);
    let had = |service: &Service, source: &str| service.previous_spec.as_ref().is_some_and(|spec| has(spec, source));
    service.spec.data_sources().filter(|source| is_named_alike(source) && !had(service, source)).find_map(|source| {
        let has_given_up = |other: &Service| match has(&other.spec, source) {
            true => other.spec.mode == ServiceMode::Replicated { replicas: 0 },
            false => had(other, source),
        };
        let mut homes = view.services().iter().filter(|other| has_given_up(other)).filter_map(|other| other.homes.get(&1));
        let home = homes.find(|home| service.homes.get(&1).is_none_or(|own| own.node != home.node))?;
        let (name, node) = (&service.spec.annotations.name, &home.hostname);
        Some(format!("WARNING: the data of volume {source} is on node {node}: service {name} finds it only with a constraint to that node"))
    })
}

/// Warns if `mesh.volumes=wait` does not give each slot data of its own.
fn waits_in_vain(spec: &ServiceSpec) -> Option<String> {
    spec.labelled_policy().filter(|policy| *policy == Policy::Wait)?;
    let name = &spec.annotations.name;
    if spec.home_policy().is_none() {
        let why = if spec.mode.is_global() {
            "is global, so its tasks follow its constraints"
        } else {
            "has no named volume and no bind mount"
        };
        return Some(format!("WARNING: label {VOLUMES_LABEL} has no effect: service {name} {why}"));
    }
    let ServiceMode::Replicated { replicas } = spec.mode else { return None };
    let device = |mount: &Mount| mount.volume.as_ref()?.driver_options.get("device").cloned();
    let mut devices = spec.task.container.mounts.iter().filter(|mount| !mount.read_only).filter_map(device);
    if let Some(disk) = devices.find(|it| replicas > 1 && it.starts_with("/dev/") && !it.contains("{{")) {
        return Some(format!(
            "WARNING: all replicas of service {name} mount {disk}, which corrupts it if their nodes share that disk"
        ));
    }
    let may_share_node = replicas > 1 && spec.task.placement.max_replicas != 1;
    let is_shared = |mount: &&Mount| mount.is_passed_on() && !mount.read_only && !mount.source.contains(".Task.Slot");
    let volume = &spec.task.container.mounts.iter().find(is_shared).filter(|_| may_share_node)?.source;
    Some(format!(
        "WARNING: replicas of service {name} on one node write to the same volume {volume}, which corrupts a database: name it {volume}-{{{{.Task.Slot}}}}, or allow one replica per node"
    ))
}

/// Warns if an update or rollback runs a slot's old and new task on one volume.
fn two_writers(spec: &ServiceSpec) -> Option<String> {
    let orders = [("update", spec.update().order), ("rollback", spec.rollback().order)];
    let (what, _) = orders.into_iter().find(|(_, order)| *order == UpdateOrder::StartFirst && !spec.mode.is_job())?;
    let mount = spec.task.container.mounts.iter().find(|mount| mount.is_passed_on() && !mount.read_only)?;
    Some(format!(
        "WARNING: service {} has the {what} order start-first, so its old and new task write to volume {} at the same time, which corrupts a database: use stop-first, or mount the volume read-only",
        spec.annotations.name, mount.source
    ))
}
