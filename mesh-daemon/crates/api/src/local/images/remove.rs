//! `DELETE /images/NAME` and `POST /images/prune`.

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use mesh_base::report::chain;
use mesh_images::{ImageError, ImageSummary, is_placeholder, repository};
use mesh_runtime::RuntimeError;
use serde_json::{Value, json};

use super::list::total_bytes;
use super::{Api, all, created, familiar, find, is_tag, matching_names, normalize, tags};
use crate::http::error::Error;
use crate::http::filters::PRUNE;
use crate::http::query::Params;
use crate::{ApiContext, runtime_error, types};

pub(crate) async fn remove(
    State(api): Api,
    Path(name): Path<String>,
    params: Params,
) -> Result<Json<Vec<types::ImageRemoved>>, Error> {
    let image = find(&api, &name).await?;
    let names = match names_to_remove(&image, &name) {
        Some(names) => names,
        None if params.flag("force") => image.names.clone(),
        None => {
            let message = format!(
                "conflict: unable to delete {name} (must be forced) - image is referenced in multiple repositories"
            );
            return Err(Error::Refused { status: StatusCode::CONFLICT, message });
        }
    };
    let mut report = Vec::new();
    remove_names(&api, &image, names, &mut report).await.map_err(|error| runtime_error(&error))?;
    Ok(Json(report))
}

/// The references that `name` stands for. The last tag of a repository takes its digests along. None if `name` is ambiguous.
pub(super) fn names_to_remove(image: &ImageSummary, name: &str) -> Option<Vec<String>> {
    let whole = normalize(name).unwrap_or_default();
    let mut names = matching_names(image, &whole);
    names.retain(|name| is_tag(name) == is_tag(&whole));
    if names.is_empty() {
        let repositories: BTreeSet<_> = image.names.iter().map(|name| repository(name)).collect();
        return (tags(image).len() <= 1 && repositories.len() <= 1).then(|| image.names.clone());
    }
    let others = || image.names.iter().filter(|other| **other != whole && repository(other) == repository(&whole));
    if is_tag(&whole) && !others().any(|other| is_tag(other)) {
        names.extend(others().cloned());
    }
    Some(names)
}

/// Removes the images that no container uses: those without a tag, or all with `dangling=false`.
pub(crate) async fn prune(State(api): Api, params: Params) -> Result<Json<Value>, Error> {
    let filters = params.filters(&[PRUNE, &["dangling"]].concat())?;
    let (takes_tagged, until) = (filters.truth("dangling")? == Some(false), filters.until(api.node.now())?);
    let containers = api.runtime().list().await.map_err(|error| runtime_error(&error))?;
    let in_use: BTreeSet<_> = containers.into_iter().map(|container| container.image_id).collect();
    let (images, mut report) = (all(&api).await?, Vec::new());
    for image in &images {
        let fits = (takes_tagged || tags(image).is_empty()) && created(image) <= until && filters.prunes(&image.labels);
        if !fits || in_use.contains(&image.id.to_string()) {
            continue;
        }
        match remove_names(&api, image, image.names.clone(), &mut report).await {
            // The image may have come into use or been removed in the meantime.
            Ok(()) | Err(RuntimeError::Image(ImageError::InUse { .. } | ImageError::Unknown { .. })) => {}
            Err(error @ RuntimeError::Image(ImageError::Busy { .. })) => {
                tracing::warn!(error = chain(&error), "image prune: skipping an image")
            }
            Err(error) => return Err(runtime_error(&error)),
        }
    }
    let freed = total_bytes(&images).saturating_sub(total_bytes(&all(&api).await?));
    Ok(Json(json!({"ImagesDeleted": report, "SpaceReclaimed": freed})))
}

async fn remove_names(
    api: &ApiContext,
    image: &ImageSummary,
    mut names: Vec<String>,
    report: &mut Vec<types::ImageRemoved>,
) -> Result<(), RuntimeError> {
    // The store keeps the last name of an image in use, which should be a tag.
    names.sort_by_key(|name| is_tag(name));
    for name in &names {
        api.runtime().remove_image(name).await?;
        if !is_placeholder(name) {
            report.push(types::ImageRemoved { untagged: familiar(name), ..types::ImageRemoved::default() });
        }
    }
    if names.len() == image.names.len() {
        report.push(types::ImageRemoved { deleted: image.id.to_string(), ..types::ImageRemoved::default() });
    }
    Ok(())
}
