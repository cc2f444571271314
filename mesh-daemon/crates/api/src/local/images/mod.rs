//! `/images`: list, inspect, load, save, pull, tag and remove. Storage is up to the runtime.
//!
//! The API uses familiar references (`web:1`); the runtime uses fully qualified ones (`docker.io/library/web:1`).

mod inspect;
mod list;
pub(crate) mod load;
mod pattern;
mod pull;
mod registry_config;
mod remove;
pub(crate) mod save;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use jiff::Timestamp;
use mesh_images::{ImageDetails, ImageSummary, is_placeholder, repository};
use oci_spec::distribution::Reference;

use crate::http::error::Error;
use crate::http::query::Params;
use crate::{ApiContext, runtime_error};

pub(crate) use self::list::{list, used};
pub(crate) use self::load::load;
pub(crate) use self::pull::{credentials, pull, registry_auth};
pub(crate) use self::registry_config::registry_config;
pub(crate) use self::remove::{prune, remove};
pub(crate) use self::save::save;
pub(crate) use mesh_images::familiar;

type Api = State<Arc<ApiContext>>;

/// Whether a request only inspects an image, which managers may do on every node.
pub(crate) fn is_inspection<B>(request: &axum::http::Request<B>) -> bool {
    let name = request.uri().path().strip_prefix("/images/").and_then(|rest| rest.strip_suffix("/json"));
    request.method() == axum::http::Method::GET && name.and_then(normalize).is_some()
}

/// Returns the fully qualified reference, or None if `name` is invalid.
fn normalize(name: &str) -> Option<String> {
    name.parse::<Reference>().ok().map(|reference| reference.whole())
}

/// The image's `RepoDigests`, by which it can be pulled again.
fn digests(image: &ImageSummary) -> Vec<String> {
    let named = image.digests.iter().filter(|(name, _)| !is_placeholder(name));
    let all: BTreeSet<_> = named.map(|(name, digest)| format!("{}@{digest}", familiar(repository(name)))).collect();
    all.into_iter().collect()
}

fn is_tag(name: &str) -> bool {
    !name.contains('@')
}

fn tags(image: &ImageSummary) -> Vec<String> {
    image.names.iter().filter(|name| is_tag(name)).map(|name| familiar(name)).collect()
}

fn created(image: &ImageSummary) -> Timestamp {
    image.created.as_ref().and_then(|created| created.parse().ok()).unwrap_or(Timestamp::UNIX_EPOCH)
}

/// The image's references that a fully qualified one selects. Beside a digest, the tag is ignored.
fn matching_names(image: &ImageSummary, whole: &str) -> Vec<String> {
    let has_digest = |name: &str| image.digests.get(name).is_some_and(|digest| whole.ends_with(&format!("@{digest}")));
    let fits = |name: &&String| *name == whole || (repository(name) == repository(whole) && has_digest(name));
    image.names.iter().filter(fits).cloned().collect()
}

async fn all(api: &ApiContext) -> Result<Vec<ImageSummary>, Error> {
    api.runtime().images().await.map_err(|error| runtime_error(&error))
}

pub(crate) async fn find(api: &ApiContext, name: &str) -> Result<ImageSummary, Error> {
    select(&all(api).await?, name).cloned()
}

/// Selects an image by name, id or id prefix.
fn select<'a>(images: &'a [ImageSummary], name: &str) -> Result<&'a ImageSummary, Error> {
    let whole = normalize(name).unwrap_or_default();
    if let Some(image) = images.iter().find(|image| !matching_names(image, &whole).is_empty()) {
        return Ok(image);
    }
    let id = name.strip_prefix("sha256:").unwrap_or(name);
    let hex = id.len() >= 2 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    let begins = |image: &&ImageSummary| image.id.to_string().trim_start_matches("sha256:").starts_with(id);
    let mut found = images.iter().filter(|image| hex && begins(image));
    match (found.next(), found.count()) {
        (Some(image), 0) => Ok(image),
        (Some(_), more) => {
            Err(mesh_control::Error::Ambiguous { what: "image", name: name.to_owned(), matches: more + 1 }.into())
        }
        (None, _) => Err(absent(name)),
    }
}

/// Returns a reference under which the runtime knows a local image: `name` itself, unless it is an id.
pub(crate) async fn known(api: &ApiContext, name: &str) -> Result<String, Error> {
    let image = find(api, name).await?;
    let is_name = normalize(name).is_some_and(|whole| !matching_names(&image, &whole).is_empty());
    let known = if is_name { Some(name.to_owned()) } else { image.names.first().cloned() };
    known.ok_or_else(|| absent(name))
}

fn absent(name: &str) -> Error {
    let tagged = if name.contains(':') { name.to_owned() } else { format!("{name}:latest") };
    Error::Refused { status: StatusCode::NOT_FOUND, message: format!("No such image: {tagged}") }
}

/// `GET /images/NAME/ACTION`: names have slashes.
pub(crate) async fn get_action(State(api): Api, Path(rest): Path<String>) -> Result<Response, Error> {
    match rest.rsplit_once('/') {
        Some((name, "json")) => {
            let (image, details) = with_details(&api, name).await?;
            Ok(Json(inspect::inspect(&image, &details)).into_response())
        }
        Some((name, "history")) => {
            let (image, details) = with_details(&api, name).await?;
            Ok(Json(inspect::history(&image, &details)).into_response())
        }
        Some((name, "get")) => save::archive(&api, &[name]).await,
        _ => Err(Error::NoPage),
    }
}

async fn with_details(api: &ApiContext, name: &str) -> Result<(ImageSummary, ImageDetails), Error> {
    let image = find(api, name).await?;
    let details = match api.runtime().image_details(image.names.first().ok_or_else(|| absent(name))?).await {
        // A corrupt image has no parts. docker-py inspects every listed image, so an error would fail its whole list.
        Err(_) if image.parts.is_empty() => ImageDetails::default(),
        details => details.map_err(|error| runtime_error(&error))?,
    };
    Ok((image, details))
}

/// `POST /images/NAME/ACTION`.
pub(crate) async fn post_action(
    State(api): Api,
    Path(rest): Path<String>,
    params: Params,
) -> Result<StatusCode, Error> {
    match rest.rsplit_once('/') {
        Some((name, "tag")) => tag(&api, name, &params).await,
        _ => Err(Error::NoPage),
    }
}

/// Tags an image. An existing tag moves to it.
async fn tag(api: &ApiContext, name: &str, params: &Params) -> Result<StatusCode, Error> {
    let repository = params.get("repo").unwrap_or_default();
    let wanted = match params.get("tag").filter(|tag| !tag.is_empty()) {
        Some(tag) => format!("{repository}:{tag}"),
        None => repository.to_owned(),
    };
    let wanted = normalize(&wanted).ok_or_else(|| Error::bad("invalid reference format"))?;
    api.runtime().tag(&known(api, name).await?, &wanted).await.map_err(|error| runtime_error(&error))?;
    Ok(StatusCode::CREATED)
}
