//! `GET /images/get` and `GET /images/NAME/get`: streams an archive of images.

use std::collections::BTreeSet;

use axum::body::Body;
use axum::extract::{Query, State};
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use mesh_images::{Export, ImageSummary, repository};

use super::{Api, all, matching_names, normalize, select};
use crate::http::error::Error;
use crate::{ApiContext, runtime_error};

pub(crate) async fn save(State(api): Api, Query(query): Query<Vec<(String, String)>>) -> Result<Response, Error> {
    let names: Vec<_> = query.iter().filter(|(key, _)| key == "names").map(|(_, name)| name.as_str()).collect();
    if names.is_empty() {
        return Err(Error::bad("no image to save: the parameter names is missing"));
    }
    archive(&api, &names).await
}

pub(crate) async fn archive(api: &ApiContext, names: &[&str]) -> Result<Response, Error> {
    let (images, mut wanted) = (all(api).await?, BTreeSet::new());
    for name in names {
        wanted.extend(exports(&images, name)?);
    }
    let archive = api.runtime().save(wanted).await.map_err(|error| runtime_error(&error))?;
    Ok(([(header::CONTENT_TYPE, "application/x-tar")], Body::from_stream(archive)).into_response())
}

/// As in Docker, a repository stands for all its tags, and an id for the image without its names.
pub(super) fn exports(images: &[ImageSummary], name: &str) -> Result<Vec<Export>, Error> {
    let whole = normalize(name).unwrap_or_default();
    let is_of_repository = |other: &&String| repository(name) == name && repository(other) == repository(&whole);
    let names = images.iter().flat_map(|image| &image.names).filter(is_of_repository);
    let of_repository: Vec<_> = names.cloned().map(Export::Named).collect();
    if !of_repository.is_empty() {
        return Ok(of_repository);
    }
    let image = select(images, name)?;
    if matching_names(image, &whole).is_empty() {
        return Ok(image.names.iter().take(1).cloned().map(Export::Unnamed).collect());
    }
    Ok(vec![Export::Named(whole)])
}
