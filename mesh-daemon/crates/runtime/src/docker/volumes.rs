//! The engine's volumes, as far as the swarm needs them. The API proxies the requests of users.

use std::collections::BTreeMap;
use std::path::PathBuf;

use bollard::Docker;
use bollard::models::VolumeCreateRequest;
use bollard::query_parameters::{ListVolumesOptions, RemoveVolumeOptions};

use super::{failed, is};
use crate::{RuntimeError, VolumeSpec};

pub(super) async fn find(docker: &Docker, name: &str) -> Result<Option<(PathBuf, VolumeSpec)>, RuntimeError> {
    let volume = match docker.inspect_volume(name).await {
        Err(error) if is(&error, 404) => return Ok(None),
        found => found.map_err(failed(format!("inspect volume {name}")))?,
    };
    let [labels, options] = [volume.labels, volume.options].map(|all| all.into_iter().collect());
    Ok(Some((volume.mountpoint.into(), VolumeSpec { labels, options })))
}

/// Only the driver `local` has its files on the node.
pub(super) async fn users(docker: &Docker) -> Result<BTreeMap<String, Vec<String>>, RuntimeError> {
    let listed = docker.list_volumes(None::<ListVolumesOptions>).await.map_err(failed("list volumes"))?;
    let local = listed.volumes.into_iter().flatten().filter(|volume| volume.driver == "local");
    let mut users = BTreeMap::from_iter(local.map(|volume| (volume.name, Vec::new())));
    for container in docker.list_containers(None).await.map_err(failed("list containers"))? {
        let name = container.names.iter().flatten().next().map_or("", |name| name.trim_start_matches('/'));
        for volume in container.mounts.iter().flatten().filter_map(|mount| mount.name.as_ref()) {
            users.get_mut(volume).into_iter().for_each(|running| running.push(name.to_owned()));
        }
    }
    Ok(users)
}

pub(super) async fn make(docker: &Docker, name: &str, spec: VolumeSpec) -> Result<(), RuntimeError> {
    let [labels, driver_opts] = [spec.labels, spec.options].map(|all| Some(all.into_iter().collect()));
    let request = VolumeCreateRequest { name: Some(name.to_owned()), labels, driver_opts, ..Default::default() };
    docker.create_volume(request).await.map(drop).map_err(failed(format!("create volume {name}")))
}

/// The engine does not tell the bytes that it has freed.
pub(super) async fn remove(docker: &Docker, name: &str) -> Result<u64, RuntimeError> {
    match docker.remove_volume(name, None::<RemoveVolumeOptions>).await {
        Err(error) if is(&error, 404) => Err(RuntimeError::NoVolume { name: name.to_owned() }),
        removed => removed.map(|()| 0).map_err(failed(format!("remove volume {name}"))),
    }
}
