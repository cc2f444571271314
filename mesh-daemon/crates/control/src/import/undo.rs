//! Decides whether the services can go back to Docker, and with which specs. Pure.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;

use mesh_model::home::MAX_HOMES;
use mesh_model::import::{Host, Import, Phase};
use mesh_model::node::NodeState;
use mesh_model::service::Service;
use mesh_store::Tables;

use super::plan_of;
use crate::types::{ImportService, ServiceSpec};
use crate::{Error, convert};

/// What only one of the two systems may have.
#[derive(Debug)]
enum Claim {
    Volume(String),
    /// A directory of the host, a disk or a share, to which it writes.
    Path(String),
    Port(u32, String),
}

impl Claim {
    fn overlaps(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Volume(one), Self::Volume(other)) => one == other,
            (Self::Path(one), Self::Path(other)) => {
                Path::new(one).starts_with(other) || Path::new(other).starts_with(one)
            }
            (Self::Port(one, its), Self::Port(other, protocol)) => (one, its) == (other, protocol),
            (Self::Volume(_) | Self::Path(_) | Self::Port(..), _) => false,
        }
    }
}

impl fmt::Display for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Volume(name) => write!(f, "volume {name}"),
            Self::Path(path) => f.write_str(path),
            Self::Port(number, protocol) => write!(f, "port {number}/{protocol}"),
        }
    }
}

fn claims(spec: &ServiceSpec) -> impl Iterator<Item = Claim> {
    let mounts = spec
        .task_template
        .container_spec
        .iter()
        .flat_map(|container| &container.mounts)
        .filter(|mount| !mount.source.is_empty());
    let of_mounts = mounts.flat_map(|mount| {
        let options = mount.volume_options.as_ref().and_then(|volume| volume.driver_config.as_ref());
        let (volume, path) = match mount.effective_kind() {
            "volume" => (
                Some(&mount.source),
                options.and_then(|driver| driver.options.get("device")).filter(|device| device.contains('/')),
            ),
            "bind" => (None, Some(&mount.source).filter(|source| !source.ends_with(".sock"))),
            _ => (None, None),
        };
        [volume.cloned().map(Claim::Volume), path.filter(|_| !mount.read_only).cloned().map(Claim::Path)]
    });
    let ports = spec.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports).filter(|port| port.published_port != 0);
    let protocol = |name: &str| if name.is_empty() { "tcp" } else { name }.to_owned();
    of_mounts.flatten().chain(ports.map(move |port| Claim::Port(port.published_port, protocol(&port.protocol))))
}

/// Refuses if Docker's old specs may not fit the data that mesh's services have written, or if a service that stays on mesh has a [`Claim`]
/// of theirs.
pub(super) fn check(view: &Tables, import: &Import) -> Result<(), Error> {
    let mut reasons = Vec::new();
    let mut restored = Vec::new();
    for group in view.import_groups().iter().filter(|group| matches!(group.phase, Phase::Starting | Phase::Moved)) {
        let plan = plan_of(group)?;
        for planned in &plan.services {
            let (name, Some(live)) = (&planned.spec.name, view.services().named(&planned.spec.name)) else { continue };
            let spec = convert::service(live).spec;
            if let Some(count) = has_added_slots(&planned.spec, &spec) {
                reasons.push(format!(
                    "service {name} has volumes for replicas that Docker does not know, and they would stay behind: run `meshctl \
                     service scale {name}={count}`"
                ));
            }
            if let Some(what) = change(&planned.spec, &spec) {
                reasons.push(format!(
                    "service {name} has other {what} than at the import: if the former ones can read its data, return to them with \
                     `meshctl stack rollback` or `meshctl service rollback`"
                ));
            }
            if let Some((slot, node)) = stray_slot(view, live, planned) {
                reasons.push(format!(
                    "{name}.{slot} has files on node {node}, where Docker would not run it: copy what you need, and run `meshctl \
                     service scale {name}={}`",
                    planned.imported.homes.len()
                ));
            }
            for (slot, home) in &planned.imported.homes {
                let slot_now = mesh_volume::Slot::of_service(live, *slot);
                let now =
                    slot_now.and_then(|slot| mesh_volume::Registry::new(view).home_node(&slot).map(|(node, _)| node));
                if now.is_some_and(|now| now != *home) {
                    reasons.push(format!("{name}.{slot} has left its node: return with `meshctl volume choose`"));
                }
            }
        }
        restored.extend(plan.services.iter().flat_map(|service| claims(&service.spec)));
        restored.extend(plan.volumes.into_iter().map(Claim::Volume));
    }
    let planned = view.import_groups().iter().map(|group| plan_of(group)).collect::<Result<Vec<_>, _>>()?;
    let planned = BTreeSet::from_iter(planned.iter().flat_map(|plan| &plan.services).map(|service| &service.spec.name));
    for other in view.services().iter().filter(|service| !planned.contains(&service.spec.annotations.name)) {
        let spec = convert::service(other).spec;
        if let Some(claim) = claims(&spec).find(|own| restored.iter().any(|claim| claim.overlaps(own))) {
            reasons.push(format!("service {} is not Docker's, and has {claim}: remove it", spec.name));
        }
    }
    let is_away = |host: &&Host| view.nodes().get(host.node).is_some_and(|node| node.status.state == NodeState::Down);
    reasons
        .extend(import.hosts.iter().filter(is_away).map(|host| format!("node {} is down: bring it back", host.name)));
    if reasons.is_empty() {
        return Ok(());
    }
    let reasons = reasons.join("; ");
    Err(Error::precondition(format!(
        "nothing is undone: {reasons}. To stay on mesh, run `meshctl import swarm --finish`"
    )))
}

/// A replica that was added since the import, and has data on a node that [`at_homes`] rules out. Also returns that node's name.
fn stray_slot(view: &Tables, live: &Service, planned: &ImportService) -> Option<(u64, String)> {
    let (registry, homes) = (mesh_volume::Registry::new(view), &planned.imported.homes);
    let mut added = (1..=live.replicas()?.min(MAX_HOMES)).filter(|number| !homes.contains_key(number));
    added.find_map(|number| {
        let slot = mesh_volume::Slot::of_service(live, number).filter(|slot| registry.has_data(slot))?;
        let (node, name) = registry.home_node(&slot)?;
        homes.values().all(|home| *home != node).then(|| (number, name.to_owned()))
    })
}

fn change(before: &ServiceSpec, now: &ServiceSpec) -> Option<&'static str> {
    let [before, now] = [before, now].map(|spec| spec.task_template.container_spec.clone().unwrap_or_default());
    let [secrets, mounts] = [
        [&before, &now]
            .map(|container| BTreeSet::from_iter(container.secrets.iter().map(|secret| [&*secret.secret_id, ""]))),
        [&before, &now].map(|container| {
            BTreeSet::from_iter(container.mounts.iter().map(|mount| [&*mount.source, &*mount.target]))
        }),
    ];
    let changes = [
        ("images", before.image != now.image),
        ("commands", (&before.command, &before.args) != (&now.command, &now.args)),
        ("secrets", secrets[0] != secrets[1]),
        ("mounts", mounts[0] != mounts[1]),
    ];
    changes.into_iter().find_map(|(what, is_changed)| is_changed.then_some(what))
}

/// The former number of replicas, if there are more now and each has a volume of its own.
fn has_added_slots(before: &ServiceSpec, now: &ServiceSpec) -> Option<u64> {
    let mut mounts = now.task_template.container_spec.iter().flat_map(|container| &container.mounts);
    let is_per_slot = mounts.any(|mount| mount.effective_kind() == "volume" && mount.source.contains(".Task.Slot"));
    let [before, now] = [before, now].map(|spec| spec.mode.replicated.as_ref()?.replicas);
    before.filter(|_| is_per_slot && now > before)
}

/// A spec that Swarm runs only where the service has its data. Swarm knows no homes, so that takes constraints.
pub fn at_homes(mut spec: ServiceSpec, service: &ImportService, hosts: &[Host]) -> ServiceSpec {
    let (homes, others): (Vec<_>, Vec<_>) =
        hosts.iter().partition(|host| service.imported.homes.values().any(|home| *home == host.node));
    let wanted = match &homes[..] {
        _ if homes.is_empty() || others.is_empty() => return spec,
        [home] => vec![format!("node.id=={}", home.docker_node)],
        _ => others.iter().map(|host| format!("node.id!={}", host.docker_node)).collect(),
    };
    let constraints = &mut spec.task_template.placement.get_or_insert_default().constraints;
    let names_node = |text: &String| {
        mesh_model::constraint::Constraint::parse(text).is_ok_and(|constraint| constraint.names_one_node())
    };
    if !constraints.iter().any(names_node) {
        let new = Vec::from_iter(wanted.into_iter().filter(|constraint| !constraints.contains(constraint)));
        constraints.extend(new);
    }
    spec
}

#[test]
fn swarm_is_led_to_the_data_by_constraints() {
    let node = mesh_model::id::NodeId::from_u128;
    let host = |at| Host {
        name: String::new(),
        node: node(at),
        docker_node: format!("d{at}"),
        is_manager: false,
        availability: String::new(),
    };
    for (homes, before, after) in [
        (&[][..], "", ""),
        (&[2], "node.role==worker", "node.role==worker node.id==d2"),
        (&[2], "node.hostname==b", "node.hostname==b"),
        (&[1, 3], "", "node.id!=d2"),
        (&[1, 3], "node.id!=d2", "node.id!=d2"),
        (&[1, 2, 3], "", ""),
    ] {
        let mut service = ImportService::default();
        let mut spec = ServiceSpec::default();
        service.imported.homes = (1..).zip(homes.iter().copied().map(node)).collect();
        spec.task_template.placement.get_or_insert_default().constraints =
            before.split_whitespace().map(str::to_owned).collect();
        let spec = at_homes(spec, &service, &[1, 2, 3].map(host));
        assert_eq!(spec.task_template.placement.unwrap().constraints.join(" "), after);
    }
}

#[test]
fn only_added_replicas_with_volumes_of_their_own_hold_an_undo_up() {
    for (source, now, expected) in [("v{{.Task.Slot}}", 3, Some(2)), ("v{{.Task.Slot}}", 2, None), ("v", 3, None)] {
        let task = serde_json::json!({"ContainerSpec": {"Mounts": [{"Type": "volume", "Source": source}]}});
        let spec = |count| serde_json::json!({"TaskTemplate": task, "Mode": {"Replicated": {"Replicas": count}}});
        let [before, now] = [2, now].map(|replicas| serde_json::from_value(spec(replicas)).unwrap());
        assert_eq!(has_added_slots(&before, &now), expected, "{source}");
    }
}

#[test]
fn a_service_that_stays_may_share_no_volume_port_or_written_path_with_dockers() {
    use serde_json::{Value, json};
    let spec = |mount: &Value, port: u16| {
        let task = json!({"ContainerSpec": {"Mounts": [mount]}});
        serde_json::from_value(json!({"TaskTemplate": task, "EndpointSpec": {"Ports": [{"PublishedPort": port}]}}))
            .unwrap()
    };
    let bind = |path, is_read_only| json!({"Type": "bind", "Source": path, "ReadOnly": is_read_only});
    let device =
        json!({"Type": "volume", "Source": "v", "VolumeOptions": {"DriverConfig": {"Options": {"device": "/srv"}}}});
    let restored: ServiceSpec = spec(&bind("/srv/files", false), 80);
    for (mount, port, expected) in [
        (bind("/srv/files/", false), 0, "/srv/files/"),
        (bind("/srv/files/new", false), 0, "/srv/files/new"),
        (device, 0, "/srv"),
        (bind("/srv/files2", false), 81, ""),
        (bind("/", true), 0, ""),
        (bind("/", true), 80, "port 80/tcp"),
    ] {
        let other = spec(&mount, port);
        let found = claims(&other).find(|own| claims(&restored).any(|claim| claim.overlaps(own)));
        assert_eq!(found.map(|claim| claim.to_string()).unwrap_or_default(), expected);
    }
}
