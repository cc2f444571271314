//! The disk usage of containers, for `ps --size`, `inspect --size` and `system df`.

use mesh_runtime::ContainerId;

use crate::http::error::Error;
use crate::types::ContainerSummary;
use crate::{ApiContext, runtime_error};

/// `SizeRw` and `SizeRootFs` of containers, given by their id and that of their image. Unlike in Docker, both include the
/// logs: no other command would show which container fills the disk with them.
pub(super) async fn measure(api: &ApiContext, containers: &[(&str, &str)]) -> Result<Vec<(i64, i64)>, Error> {
    let ids: Vec<_> = containers.iter().map(|(id, _)| ContainerId((*id).to_owned())).collect();
    let own = api.runtime().container_sizes(&ids).await.map_err(|error| runtime_error(&error))?;
    let images = api.runtime().images().await.map_err(|error| runtime_error(&error))?;
    let images: std::collections::BTreeMap<_, _> =
        images.iter().map(|container| (container.id.to_string(), container.bytes())).collect();
    let signed = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
    let sizes = containers.iter().zip(own).map(|((_, image), own)| {
        (signed(own), signed(own.saturating_add(images.get(*image).copied().unwrap_or_default())))
    });
    Ok(sizes.collect())
}

/// Adds the sizes to the entries of a list.
pub(super) async fn add(api: &ApiContext, listed: &mut [ContainerSummary]) -> Result<(), Error> {
    let containers: Vec<_> =
        listed.iter().map(|container| (container.id.as_str(), container.image_id.as_str())).collect();
    let sizes = measure(api, &containers).await?;
    for (container, sizes) in listed.iter_mut().zip(sizes) {
        (container.size_rw, container.size_root_fs) = sizes;
    }
    Ok(())
}
