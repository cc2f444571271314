//! Records the effective configuration of a container, for `docker inspect` and `exec --user`. Running it does not depend on this file.

use std::time::Duration;

use mesh_images::{ImageConfig, ImageHealthcheck};
use mesh_model::container::{ContainerSpec, Healthcheck, Mount};
use mesh_model::meta::Labels;
use mesh_model::places::Places;
use serde::{Deserialize, Serialize};

use super::mounting::DATA;
use super::state_dir::{self, Running, StateDir};
use super::volumes::Volumes;
use super::{bundle, inheritance, logs, mounting};
use crate::{Container, Details, HostPaths, RuntimeError};

const FILE: &str = "details.json";

/// The content of [`FILE`].
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct StoredDetails {
    spec: ContainerSpec,
    image_volumes: Vec<String>,
}

/// Records the spec without syncing, because [`read`] has a fallback.
pub(super) fn write(directory: &StateDir, spec: &ContainerSpec, image: &ImageConfig) -> Result<(), RuntimeError> {
    let image_volumes = image.volumes.iter().flatten().map(|(path, _)| path.clone()).collect();
    let stored = StoredDetails { spec: merge(spec.clone(), image.clone()), image_volumes };
    state_dir::write_volatile(&directory.path.join(FILE), &stored)
}

/// Reads the details. `assigned` stands in for a missing or damaged file.
pub(super) fn read(directory: &StateDir, volumes: &Volumes, assigned: ContainerSpec) -> Details {
    let stored = state_dir::read_if_valid(&directory.path.join(FILE));
    let StoredDetails { spec, image_volumes } =
        stored.unwrap_or(StoredDetails { spec: assigned, image_volumes: Vec::new() });
    let of_image = image_volumes.iter().filter(|path| !spec.mounts.iter().any(|mount| mount.is_at(path)));
    let of_image = of_image.map(|path| Mount { target: path.clone(), ..Mount::default() });
    let mounts = spec.mounts.iter().cloned().chain(of_image).map(|mount| volumes.locate(directory, mount)).collect();
    let paths = HostPaths {
        rootfs: directory.rootfs(),
        upper: directory.upper(),
        log: logs::newest(&directory.logs()).unwrap_or_default(),
        hosts: directory.hosts(),
        // Where earlier versions have put it.
        hostname: Some(directory.files().join("hostname"))
            .filter(|it| it.exists())
            .unwrap_or_else(|| directory.hostname()),
        resolv_conf: directory.files().join("resolv.conf"),
    };
    let started = state_dir::read_if_valid::<Running>(&directory.running()).map(|running| running.since);
    let security = bundle::security(state_dir::read_if_valid(&directory.configuration()).unwrap_or_default());
    let (has_inheritable_volumes, anonymous_data) = inheritance::inheritable_volumes(directory);
    Details {
        places: places(directory, &spec),
        spec,
        image_volumes,
        has_inheritable_volumes,
        anonymous_data,
        mounts,
        started,
        paths,
        security,
    }
}

/// The places of the spec, and where the node keeps its volumes.
fn places(directory: &StateDir, spec: &ContainerSpec) -> Places {
    let mut places = spec.places();
    for volume in mounting::volumes_of(directory).unwrap_or_default() {
        if spec.mounts.iter().any(|mount| mount.is_at(&volume.target) && mount.is_passed_on() && !mount.read_only) {
            places.0.push(volume.volume.join(DATA).join(&volume.subpath));
            places.add_device(&volume.options, &volume.subpath);
        }
    }
    places
}

/// The spec; an empty one if the file is missing or damaged.
pub(super) fn spec(directory: &StateDir) -> ContainerSpec {
    state_dir::read_if_valid::<StoredDetails>(&directory.path.join(FILE)).unwrap_or_default().spec
}

/// The container's labels over those of its image. An image that was committed from a task has Swarm's labels, which
/// would make a standalone container look like part of a service.
pub(super) fn labels(container: &Container, image: &ImageConfig) -> Labels {
    let of_image = image.labels.iter().flatten().filter(|(name, _)| !name.starts_with("com.docker.swarm."));
    of_image.chain(&container.labels).map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Fills the unset fields of a spec from its image.
fn merge(mut spec: ContainerSpec, image: ImageConfig) -> ContainerSpec {
    if spec.command.is_empty() {
        spec.command = image.entrypoint.unwrap_or_default();
        if spec.args.is_empty() {
            spec.args = image.cmd.unwrap_or_default();
        }
    }
    for variable in image.env.unwrap_or_default() {
        if !spec.env.iter().any(|own| own.split('=').next() == variable.split('=').next()) {
            spec.env.push(variable);
        }
    }
    for (own, default) in
        [(&mut spec.user, image.user), (&mut spec.dir, image.working_dir), (&mut spec.stop_signal, image.stop_signal)]
    {
        if own.is_empty() {
            *own = default.unwrap_or_default();
        }
    }
    if let Some(of_image) = image.healthcheck {
        spec.healthcheck = Some(merge_check(spec.healthcheck.unwrap_or_default(), of_image));
    }
    spec
}

fn merge_check(own: Healthcheck, image: ImageHealthcheck) -> Healthcheck {
    let time =
        |own: Option<Duration>, nanos| own.into_iter().chain([Duration::from_nanos(nanos)]).find(|it| !it.is_zero());
    Healthcheck {
        test: if own.test.is_empty() { image.test.unwrap_or_default() } else { own.test },
        interval: time(own.interval, image.interval),
        timeout: time(own.timeout, image.timeout),
        retries: own.retries.into_iter().chain([image.retries]).find(|retries| *retries > 0),
        start_period: time(own.start_period, image.start_period),
        start_interval: time(own.start_interval, image.start_interval),
    }
}

#[test]
fn the_image_fills_what_the_spec_leaves_unset() {
    use serde_json::{from_value, json};
    let image: ImageConfig = from_value(json!({
        "Entrypoint": ["run"], "Cmd": ["fast"], "Env": ["A=image", "B=image"], "User": "web", "WorkingDir": "/srv",
        "Healthcheck": {"Test": ["CMD", "ok"], "Retries": 5}, "Labels": {"a": "b", "com.docker.swarm.task": ""},
    }))
    .unwrap();
    let own = json!({"env": ["A=own"], "user": "7", "healthcheck": {"retries": 2}});
    let expected = json!({
        "command": ["run"], "args": ["fast"], "env": ["A=own", "B=image"], "user": "7", "dir": "/srv",
        "healthcheck": {"test": ["CMD", "ok"], "retries": 2},
    });
    assert_eq!(merge(from_value(own).unwrap(), image.clone()), from_value::<ContainerSpec>(expected).unwrap());
    assert!(merge(from_value(json!({"command": ["sh"]})).unwrap(), image.clone()).args.is_empty());
    let container = Container::new(mesh_model::id::TaskId::from_u128(1), String::new(), ContainerSpec::default());
    assert_eq!(json!(labels(&container, &image)), json!({"a": "b"}));
}
