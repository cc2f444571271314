//! Warns of specs that endanger a service's data, and refuses those that are sure to.

use std::path::Path;
use std::sync::Arc;

use mesh_model::container::{Mount, MountKind};
use mesh_model::home::{VOLUMES_LABEL, is_disk};
use mesh_model::id::ServiceId;
use mesh_model::service::{Service, ServiceMode, ServiceSpec, UpdateOrder};
use mesh_model::standby::{self, STANDBY_LABEL};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::{Key, Tables, Tx, node_matches};
use mesh_volume::{Change, Registry, Survey};

use super::previous_spec::has_started;
use crate::Error;

/// Refuses two writers for a service that has said that it keeps data. One that has them already can still be scaled.
pub(super) fn check(spec: &ServiceSpec, current: Option<&Service>) -> Result<(), Error> {
    check_standby(spec)?;
    let fault = |spec: &ServiceSpec| two_writers(spec).filter(|_| spec.waits());
    let is_new = |why: &String| current.and_then(|service| fault(&service.spec)).as_ref() != Some(why);
    fault(spec)
        .filter(is_new)
        .map_or(Ok(()), |why| Err(Error::invalid(format!("{VOLUMES_LABEL}=wait allows one writer, but {why}"))))
}

/// Refuses the label of a standby copy where it would keep none.
fn check_standby(spec: &ServiceSpec) -> Result<(), Error> {
    let is_plain = |mount: &Mount| mount.kind == MountKind::Volume && mount.location()[1].is_empty();
    let why = match standby::interval(&spec.annotations.labels).map_err(Error::invalid)? {
        None => return Ok(()),
        Some(_) if !matches!(spec.mode, ServiceMode::Replicated { .. }) => "it is global or a job".to_owned(),
        Some(_) if !spec.keeps_data() => {
            format!("it writes to no volume, or its label {VOLUMES_LABEL} lets it start without its data")
        }
        Some(_) if spec.task.container.shared_writable_mounts().any(is_plain) => return Ok(()),
        Some(_) => "it writes to no named volume without options".to_owned(),
    };
    Err(Error::invalid(format!("service {} cannot have the label {STANDBY_LABEL}: {why}", spec.annotations.name)))
}

/// Refuses that label while a manager would ignore it.
pub(super) fn check_standby_format(view: &Tables, spec: &ServiceSpec) -> Result<(), Error> {
    let Some(cluster) = view.cluster().filter(|_| spec.annotations.labels.contains_key(STANDBY_LABEL)) else {
        return Ok(());
    };
    let allowed = cluster.may_write(standby::FORMAT, view.nodes().iter().map(AsRef::as_ref));
    allowed.map_err(|why| Error::invalid(format!("label {STANDBY_LABEL} cannot be used: {why}")))
}

/// Stores what a service that has just got its spec says about its volumes, or refuses it. Returns the warning of the survey.
pub(super) fn admit(
    tx: &mut Tx,
    before: Option<&Service>,
    id: ServiceId,
    found: &Survey,
    now: jiff::Timestamp,
) -> Result<Option<String>, Error> {
    let service = tx.find::<Service>(id)?;
    if service.spec.home_policy().is_none() {
        return Ok(None);
    }
    let mut registry = Registry::new(tx);
    let was_held = before.is_some_and(|former| registry.is_held(former));
    let warning =
        registry.admit(before, &service, found, now).map_err(|doubt| Error::precondition(doubt.to_string()))?;
    Change::apply_all(&registry.take_changes(), tx)?;
    // A volume that only the backup's spec has is outdated, and no rollback may return to it.
    let has_left_data =
        |former: &ServiceSpec| former.data_sources().any(|had| service.spec.data_sources().all(|kept| kept != had));
    if was_held && !registry.is_held(&service) && service.previous_spec.as_deref().is_some_and(has_left_data) {
        tx.modify::<Service>(id, |stored| (stored.previous_spec, stored.previous_spec_version) = (None, None))?;
    }
    Ok(warning)
}

/// Refuses to replace a running database by `new` services that have its volume, unless one of them would start on its node.
pub(super) fn check_succession(view: &Tables, removed: &Service, new: &[&Service]) -> Result<(), Error> {
    let runs =
        |task: &&Arc<Task>| task.slot == 1 && task.status.state == TaskState::Running && removed.spec.keeps_data();
    let mut tasks =
        view.tasks().by_key(Key::Service(removed.id)).filter(|task| task.desired_state == TaskState::Running);
    let Some(node) = tasks.find(runs).and_then(|task| view.nodes().get(task.node_id?)) else { return Ok(()) };
    let is_inherited = |mount: &Mount| {
        let mut had = removed.spec.task.container.shared_writable_mounts();
        mount.is_passed_on()
            && !mount.source.contains(".Service.")
            && had.any(|old_mount| old_mount.source == mount.source)
    };
    let mut heirs = new.iter().filter(|service| {
        service.spec.keeps_data() && service.spec.task.container.shared_writable_mounts().any(is_inherited)
    });
    let starts_there = |service: &&Service| node_matches(node, &service.spec.task.placement.constraints);
    let Some(heir) = heirs.clone().next().filter(|_| !heirs.any(starts_there)) else { return Ok(()) };
    let old = &removed.spec.annotations.name;
    let new = &heir.spec.annotations.name;
    let node = node.name();
    Err(Error::precondition(format!(
        "service {old} runs with its data on node {node}, and {new} would not start there: constrain {new} to that node. If it is not \
         to have that data, remove {old} first"
    )))
}

/// The warnings for a service that has just got its spec.
pub(super) fn warnings(view: &Tables, service: &Service) -> impl Iterator<Item = String> {
    let spec = &service.spec;
    let name = &service.spec.annotations.name;
    let registry = &Registry::new(view);
    let has_home = registry.used_by(name).next().is_some();
    [
        two_writers(spec).map(|why| format!("WARNING: {why}")),
        misplaced_label(spec),
        waits_in_vain(spec),
        unstable_device(spec),
        shares_data(view, service),
        shares_with_container(view, service),
        leaves_data(registry, service),
        moves_target(service).filter(|_| has_home),
        leaves_former_data(registry, service),
        misses_data(registry, service),
    ]
    .into_iter()
    .flatten()
}

/// Warns if another service writes to the same volume or directory, and either has asked to stay with it.
fn shares_data(view: &Tables, service: &Service) -> Option<String> {
    let waits = |service: &Service| service.spec.waits();
    let is_data = |mount: &&Mount| !mount.read_only && (mount.is_passed_on() || mount.kind == MountKind::Bind);
    let is_same = |mount: &&Mount| !mount.source.contains(".Service.") && !mount.source.ends_with(".sock");
    let own: Vec<_> = service.spec.task.container.mounts.iter().filter(is_data).filter(is_same).collect();
    let mut others = view.services().iter().filter(|other| other.id != service.id && (waits(service) || waits(other)));
    own.first().and_then(|_| {
        others.find_map(|other| {
            let mut mounts = other.spec.task.container.mounts.iter().filter(is_data);
            let (source, is_on_any_node) =
                mounts.find_map(|mount| own.iter().find_map(|own| common_place(own, mount)))?;
            let or = if waits(service) && waits(other) { ", or one waits for the other" } else { "" };
            let nodes = if is_on_any_node { "on nodes that share it" } else { "on one node" };
            let name = &other.spec.annotations.name;
            Some(format!("WARNING: service {name} writes to {source} too: {nodes} the two corrupt a database{or}"))
        })
    })
}

/// The volume, directory or device to which two mounts both write, and whether several nodes may have that one.
fn common_place<'a>(own: &'a Mount, other: &Mount) -> Option<(&'a str, bool)> {
    let [source, device, subpath] = own.location();
    let [its_source, its_device, its_subpath] = other.location();
    let is_nested = Path::new(subpath).starts_with(its_subpath) || Path::new(its_subpath).starts_with(subpath);
    let options = |mount: &Mount| mount.volume.as_ref().map(|volume| volume.driver_options.clone());
    let is_same_device = device == its_device && device.contains('/') && !device.contains(".Service.");
    // An export has its server in the other options.
    let is_shared = is_same_device && (is_disk(device) || is_nested && options(own) == options(other));
    let place = if source == its_source && is_nested { source } else { Some(device).filter(|_| is_shared)? };
    Some((place, is_shared))
}

/// Warns if a running standalone container writes to the data of a service that has asked to stay with it.
fn shares_with_container(view: &Tables, service: &Service) -> Option<String> {
    let places = Some(service.spec.task.container.places()).filter(|_| service.spec.waits())?;
    let is_running = |task: &&Arc<Task>| task.service_id.is_none() && task.status.state == TaskState::Running;
    let container =
        view.tasks().iter().filter(is_running).find(|task| task.spec.container.places().overlap(&places))?;
    let name = &service.spec.annotations.name;
    let node = view.nodes().get(container.node_id?)?.name();
    Some(format!(
        "WARNING: container {} on node {node} writes to a volume or directory of service {name}: on one node the two corrupt a database, and on another the service lacks that data",
        container.name()
    ))
}

/// Warns if the last update has taken a volume with data from the service, or has put another device or subpath under its name.
fn leaves_data(view: &Registry, service: &Service) -> Option<String> {
    let previous = service.previous_spec.as_ref()?;
    let mounts = &service.spec.task.container.mounts;
    let home = view.used_by(&service.spec.annotations.name).next();
    let has = |mounts: &[Mount], left: &Mount| mounts.iter().any(|mount| mount.location() == left.location());
    let tasks = || view.tasks().by_key(Key::Service(service.id));
    // A scaling to 0 leaves no tasks to tell.
    let was_idle = home.is_some() && previous.mode == ServiceMode::Replicated { replicas: 0 };
    let was_used =
        |left: &Mount| was_idle || tasks().any(|task| has_started(task) && has(&task.spec.container.mounts, left));
    let name = &service.spec.annotations.name;
    let mut left = previous.task.container.mounts.iter().filter(|left| !has(mounts, left) && was_used(left));
    left.find_map(|left @ Mount { source, .. }| {
        if left.is_passed_on() && !left.read_only && mounts.iter().any(|mount| mount.source == *source) {
            return Some(format!(
                "WARNING: service {name} now mounts another device or subpath as volume {source}: its data is not copied there"
            ));
        }
        let had_data = if source.contains("{{") { home.is_some() } else { view.used_by(name).any(|had| had == source.trim_end_matches('/')) };
        (had_data && previous.data_sources().any(|other| other == source)).then(|| left_behind(name, source))
    })
}

/// Names no node: the home may be that of the new volume already, and the user may have moved or removed the old one.
fn left_behind(service: &str, source: &str) -> String {
    format!("WARNING: service {service} no longer mounts {source}, and mesh neither copies nor removes its data")
}

/// Warns if the last update has left the path of a volume with data uncovered. The program then starts afresh there.
fn moves_target(service: &Service) -> Option<String> {
    let previous = service.previous_spec.as_ref()?;
    let mounts = &service.spec.task.container.mounts;
    let name = &service.spec.annotations.name;
    let had_data = |old: &&Mount| !old.read_only && previous.data_sources().any(|source| source == old.source);
    let is_bare = |old: &&Mount| !mounts.iter().any(|mount| mount.is_at(&old.target));
    previous.task.container.mounts.iter().filter(had_data).filter(is_bare).find_map(|old| {
        let new = mounts.iter().find(|mount| mount.location() == old.location())?;
        Some(format!(
            "WARNING: service {name} now mounts {} at {}: a program that looks for its data at {} starts without it",
            new.source, new.target, old.target
        ))
    })
}

/// Warns if a service returns under its name without a volume in which it has kept data.
fn leaves_former_data(registry: &Registry, service: &Service) -> Option<String> {
    let name = &service.spec.annotations.name;
    let slot = mesh_volume::Slot::of_service(service, 1);
    let is_mounted = |had: &str| slot.as_ref().is_some_and(|slot| slot.mounts(had));
    let mut former = registry.used_by(name).filter(|_| service.previous_spec.is_none());
    let source = former.find(|had| !had.starts_with('/') && !is_mounted(had))?;
    Some(left_behind(name, source))
}

/// Warns if the constraints keep a service from the volume of another.
fn misses_data(registry: &Registry, service: &Service) -> Option<String> {
    let (volume, other, node) = registry.excluded(service)?;
    let name = &service.spec.annotations.name;
    Some(format!(
        "WARNING: service {other} has used volume {volume} on node {node}, which the constraints of {name} exclude: it gets a volume of its own"
    ))
}

/// Warns if the label is one of the containers and not of the service.
fn misplaced_label(spec: &ServiceSpec) -> Option<String> {
    let is_misplaced =
        spec.task.container.labels.contains_key(VOLUMES_LABEL) && !spec.annotations.labels.contains_key(VOLUMES_LABEL);
    let name = &spec.annotations.name;
    is_misplaced.then(|| {
        format!("WARNING: container label {VOLUMES_LABEL} has no effect: give it to service {name}, with --label or deploy.labels")
    })
}

/// Warns if `mesh.volumes=wait` does not give each slot data of its own.
fn waits_in_vain(spec: &ServiceSpec) -> Option<String> {
    if !spec.waits() {
        return None;
    }
    let name = &spec.annotations.name;
    if spec.data_sources().next().is_none() {
        return Some(format!(
            "WARNING: label {VOLUMES_LABEL} has no effect: service {name} has no named volume and no bind mount"
        ));
    }
    if spec.mode.is_global() {
        return Some(format!(
            "WARNING: label {VOLUMES_LABEL} does not keep service {name} with its data: it is global, so its tasks follow its constraints"
        ));
    }
    let ServiceMode::Replicated { replicas } = spec.mode else { return None };
    let device = |mount: &Mount| mount.volume.as_ref()?.driver_options.get("device").cloned();
    let mut devices = spec.task.container.mounts.iter().filter(|mount| !mount.read_only).filter_map(device);
    if let Some(disk) = devices.find(|device| replicas > 1 && is_disk(device) && !device.contains("{{")) {
        return Some(format!(
            "WARNING: all replicas of service {name} mount {disk}, which corrupts it if their nodes share that disk"
        ));
    }
    let may_share_node = replicas > 1 && spec.task.placement.max_replicas != 1;
    let is_shared = |mount: &&Mount| mount.is_passed_on() && !mount.read_only && !mount.source.contains(".Task.Slot");
    let volume = &spec.task.container.mounts.iter().find(is_shared).filter(|_| may_share_node)?.source;
    Some(format!(
        "WARNING: replicas of service {name} on one node have the same volume {volume}, so all but one wait, and each other node has a volume of its own: name it {volume}-{{{{.Task.Slot}}}}, or allow one replica per node"
    ))
}

/// Warns of a disk by the name that the kernel gives it in the order of detection. A node cannot tell another disk from it.
fn unstable_device(spec: &ServiceSpec) -> Option<String> {
    let is_unstable =
        |path: &&str| ["/dev/sd", "/dev/vd", "/dev/xvd", "/dev/nvme"].iter().any(|prefix| path.starts_with(prefix));
    let device = spec.data_directories().find(is_unstable)?;
    Some(format!("WARNING: {device} may be another disk after a reboot: name it by its link in /dev/disk/by-uuid"))
}

/// Says so if an update or rollback runs a slot's old and new task on one volume.
fn two_writers(spec: &ServiceSpec) -> Option<String> {
    let orders = [("update", spec.update().order), ("rollback", spec.rollback().order)];
    let (what, _) = orders.into_iter().find(|(_, order)| *order == UpdateOrder::StartFirst && !spec.mode.is_job())?;
    let mount = spec.task.container.mounts.iter().find(|mount| mount.is_passed_on() && !mount.read_only);
    let source = mount.map(|mount| mount.source.as_str()).or_else(|| spec.data_directories().next())?;
    Some(format!(
        "service {} has the {what} order start-first, so its old and new task write to volume {source} at the same time, which corrupts a database: use stop-first, or mount the volume read-only",
        spec.annotations.name
    ))
}

#[test]
fn a_service_that_keeps_data_cannot_get_two_writers() {
    use serde_json::json;
    for (policy, mount, is_refused) in [
        ("wait", json!({"source": "data"}), true),
        ("wait", json!({"kind": "bind", "source": "/srv/db"}), true),
        ("wait", json!({"source": "data", "read_only": true}), false),
        ("move", json!({"source": "data"}), false),
    ] {
        let spec =
            json!({"annotations": {"labels": {VOLUMES_LABEL: policy}}, "task": {"container": {"mounts": [mount]}}});
        let mut spec: ServiceSpec = serde_json::from_value(spec).unwrap();
        assert!(check(&spec, None).is_ok());
        spec.update.get_or_insert_default().order = UpdateOrder::StartFirst;
        assert_eq!(check(&spec, None).is_err(), is_refused, "{policy} {mount}");
        assert!(check(&spec, Some(&Service::new(mesh_model::id::ServiceId::from_u128(1), spec.clone()))).is_ok());
    }
}
