//! Asks the engine where a container can write files that others may see.

use bollard::Docker;
use bollard::models::ContainerSummary;
use mesh_model::container::ContainerSpec;

use super::to_engine::TASK;
use crate::{ContainerId, Details, ForeignWriter, RuntimeError, SERVICE_TASK_LABEL};

/// The spec, with its places and those that only the engine knows: a volume's stored options, and the mounts of a container
/// that an earlier daemon has created.
pub(super) async fn details(docker: &Docker, id: &ContainerId, spec: ContainerSpec) -> Result<Details, RuntimeError> {
    let mut places = spec.places();
    let container = docker.inspect_container(&id.0, None).await.map_err(|error| super::of(id, "inspect", error))?;
    let image_volumes = container.config.and_then(|config| config.volumes).unwrap_or_default();
    for mount in container.mounts.into_iter().flatten().filter(|mount| mount.rw == Some(true)) {
        places.0.extend(mount.source.filter(|source| !source.is_empty()).map(Into::into));
        if let Some(name) = mount.name.filter(|name| !name.is_empty()) {
            let volume = docker.inspect_volume(&name).await.map_err(super::failed(format!("inspect volume {name}")))?;
            places.add_device(&volume.options.into_iter().collect(), "");
            places.0.push(name.into());
        }
    }
    Ok(Details { spec, places, image_volumes, ..Details::default() })
}

/// The engine's default listing has the containers that run, are paused or restart.
pub(super) async fn foreign_writers(docker: &Docker) -> Result<Vec<ForeignWriter>, RuntimeError> {
    let listed = docker.list_containers(None).await.map_err(super::failed("list containers"))?;
    let writer = |container: ContainerSummary| {
        let (id, labels) = (container.id?, container.labels.unwrap_or_default());
        let writes = container.mounts?.iter().any(|mount| mount.rw == Some(true));
        let name = container.names.iter().flatten().next().unwrap_or(&id).trim_start_matches('/').to_owned();
        let is_task = labels.contains_key(SERVICE_TASK_LABEL);
        (writes && !labels.contains_key(TASK)).then_some(ForeignWriter { id: ContainerId(id), name, is_task })
    };
    Ok(listed.into_iter().filter_map(writer).collect())
}
