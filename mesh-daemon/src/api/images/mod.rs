//! `/images`: list, inspect, load, pull, tag and remove. Storage is up to the runtime.
//!
//! The API uses familiar references (`web:1`); the runtime uses fully qualified ones (`docker.io/library/web:1`).

mod load;
mod pull;

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use jiff::Timestamp;
use oci_client::Reference;
use serde_json::{Value, json};

use super::error::Error;
use super::query::Params;
use super::{Shared, runtime_error, types};
use crate::runtime::images::{ARCHITECTURE, Digest, ImageSummary};

pub(super) use load::load;
pub(super) use pull::{credentials, pull, registry_auth};

type Api = State<Arc<Shared>>;

/// Prefixes that familiar references omit.
const HUB: &str = "docker.io/";
const LIBRARY: &str = "docker.io/library/";

/// Shortens a fully qualified reference to its familiar form.
pub(super) fn familiar(whole: &str) -> String {
    whole.strip_prefix(LIBRARY).or_else(|| whole.strip_prefix(HUB)).unwrap_or(whole).to_owned()
}

/// Returns the fully qualified reference, or None if `name` is invalid.
fn normalize(name: &str) -> Option<String> {
    name.parse::<Reference>().ok().map(|reference| reference.whole())
}

/// The image's `RepoDigests`, by which it can be pulled again.
fn digests(image: &ImageSummary) -> Vec<String> {
    let digest = image.index.as_ref().unwrap_or(&image.manifest);
    let repository = |name: &String| {
        let familiar = familiar(name);
        let cut = familiar.rfind(':').filter(|at| !familiar[*at..].contains('/')).unwrap_or(familiar.len());
        format!("{}@{digest}", familiar[..cut].split('@').next().unwrap_or_default())
    };
    let mut all: Vec<_> = image.names.iter().map(repository).collect();
    all.dedup();
    all
}

fn tags(image: &ImageSummary) -> Vec<String> {
    image.names.iter().filter(|name| !name.contains('@')).map(|name| familiar(name)).collect()
}

pub(super) async fn list(State(api): Api, params: Params) -> Result<Json<Vec<types::ImageSummary>>, Error> {
    let filters = params.filters(&["reference", "dangling"])?;
    let dangling = filters.truth("dangling")?;
    let images = api.runtime().images().await.map_err(|error| runtime_error(&error))?;
    let fits = |image: &ImageSummary| {
        let named = filters.any("reference", |wanted| {
            let of = |name: &str| name == wanted || name.rsplit_once(':').is_some_and(|(name, _)| name == wanted);
            tags(image).iter().any(|name| of(name))
        });
        named && dangling.is_none_or(|dangling| dangling == image.names.is_empty())
    };
    let mut all: Vec<_> = images.iter().filter(|image| fits(image)).map(summary).collect();
    all.sort_by(|a, b| b.created.cmp(&a.created).then_with(|| a.repo_tags.cmp(&b.repo_tags)));
    Ok(Json(all))
}

/// All images with their container counts, and their total size in bytes.
pub(super) async fn used(api: &Shared) -> Result<(Vec<types::ImageSummary>, u64), Error> {
    let images = api.runtime().images().await.map_err(|error| runtime_error(&error))?;
    let containers = api.runtime().list().await.map_err(|error| runtime_error(&error))?;
    let parts = parts(&images);
    let used = |image: &ImageSummary| {
        let of = containers.iter().filter(|one| one.image_id == image.id.to_string()).count();
        let counted = i64::try_from(of).unwrap_or(i64::MAX);
        let shared_size = i64::try_from(shared(image, &parts)).unwrap_or(i64::MAX);
        types::ImageSummary { containers: counted, shared_size, ..summary(image) }
    };
    Ok((images.iter().map(used).collect(), parts.values().map(|(bytes, _)| bytes).sum()))
}

/// The size and reference count of each distinct blob and layer.
fn parts(all: &[ImageSummary]) -> BTreeMap<&Digest, (u64, usize)> {
    let mut parts = BTreeMap::new();
    for (part, bytes) in all.iter().flat_map(|image| &image.parts) {
        parts.entry(part).or_insert((*bytes, 0)).1 += 1;
    }
    parts
}

/// Bytes that the image shares with other images.
fn shared(image: &ImageSummary, parts: &BTreeMap<&Digest, (u64, usize)>) -> u64 {
    let have = |part: &Digest| parts.get(part).is_some_and(|(_, images)| *images > 1);
    image.parts.iter().filter(|(part, _)| have(part)).map(|(_, bytes)| bytes).sum()
}

fn summary(image: &ImageSummary) -> types::ImageSummary {
    let created = image.created.as_ref().and_then(|created| created.parse::<Timestamp>().ok());
    types::ImageSummary {
        id: image.id.to_string(),
        repo_tags: tags(image),
        repo_digests: digests(image),
        created: created.map_or(0, Timestamp::as_second),
        size: image.bytes(),
        // Docker's value for "not calculated".
        shared_size: -1,
        containers: -1,
        ..types::ImageSummary::default()
    }
}

/// Finds an image by name, id or id prefix.
pub(super) async fn find(api: &Shared, name: &str) -> Result<ImageSummary, Error> {
    let images = api.runtime().images().await.map_err(|error| runtime_error(&error))?;
    let whole = normalize(name);
    let by_name = |image: &&ImageSummary| {
        image.names.iter().any(|other| Some(other) == whole.as_ref())
            || digests(image).iter().any(|other| other == name)
    };
    if let Some(image) = images.iter().find(by_name) {
        return Ok(image.clone());
    }
    let id = name.strip_prefix("sha256:").unwrap_or(name);
    let hex = id.len() >= 2 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    let begins = |image: &&ImageSummary| image.id.to_string().trim_start_matches("sha256:").starts_with(id);
    let mut found = images.iter().filter(|image| hex && begins(image));
    match (found.next(), found.count()) {
        (Some(image), 0) => Ok(image.clone()),
        (Some(_), more) => Err(Error::Ambiguous { what: "image", name: name.to_owned(), matches: more + 1 }),
        (None, _) => Err(absent(name)),
    }
}

/// Returns a reference under which the runtime knows a local image: `name` itself, unless it is an id.
pub(super) async fn known(api: &Shared, name: &str) -> Result<String, Error> {
    let image = find(api, name).await?;
    let is_name = normalize(name).is_some_and(|whole| image.names.contains(&whole));
    let known = if is_name { Some(name.to_owned()) } else { image.names.first().cloned() };
    known.ok_or_else(|| absent(name))
}

fn absent(name: &str) -> Error {
    let tagged = if name.contains(':') { name.to_owned() } else { format!("{name}:latest") };
    Error::Refused { status: StatusCode::NOT_FOUND, message: format!("No such image: {tagged}") }
}

/// `GET /images/NAME/json`: names have slashes.
pub(super) async fn inspect(State(api): Api, Path(rest): Path<String>) -> Result<Json<types::ImageDetails>, Error> {
    let name = rest.strip_suffix("/json").ok_or(Error::NoPage)?;
    let image = find(&api, name).await?;
    Ok(Json(types::ImageDetails {
        id: image.id.to_string(),
        repo_tags: tags(&image),
        repo_digests: digests(&image),
        created: image.created.clone().unwrap_or_default(),
        // The runtime stores only this host's platform.
        architecture: ARCHITECTURE.to_owned(),
        os: "linux".to_owned(),
        size: image.bytes(),
        ..types::ImageDetails::default()
    }))
}

/// `DELETE /images/NAME`.
pub(super) async fn remove(
    State(api): Api,
    Path(name): Path<String>,
    params: Params,
) -> Result<Json<Vec<types::ImageRemoved>>, Error> {
    let image = find(&api, &name).await?;
    let whole = normalize(&name).filter(|whole| image.names.contains(whole));
    let names = match whole {
        Some(one) => vec![one],
        None if image.names.len() > 1 && !params.flag("force") => {
            let message = format!(
                "conflict: unable to delete {name} (must be forced) - image is referenced in multiple repositories"
            );
            return Err(Error::Refused { status: StatusCode::CONFLICT, message });
        }
        None => image.names.clone(),
    };
    let mut done = Vec::new();
    for name in &names {
        api.runtime().remove_image(name).await.map_err(|error| runtime_error(&error))?;
        done.push(types::ImageRemoved { untagged: familiar(name), ..types::ImageRemoved::default() });
    }
    if names.len() == image.names.len() {
        done.push(types::ImageRemoved { deleted: image.id.to_string(), ..types::ImageRemoved::default() });
    }
    Ok(Json(done))
}

/// With `-a`, removes the images that no container uses. Without it removes nothing, because the store has no dangling images.
pub(super) async fn prune(State(api): Api, params: Params) -> Result<Json<Value>, Error> {
    let all = params.filters(&["dangling"])?.truth("dangling")? == Some(false);
    let (before, mut removed) = (used(&api).await?, Vec::new());
    for image in before.0.iter().filter(|image| all && image.containers == 0) {
        for name in &image.repo_tags {
            // Skip an image that has come into use in the meantime.
            if let Some(whole) = normalize(name)
                && api.runtime().remove_image(&whole).await.is_ok()
            {
                removed.push(types::ImageRemoved { untagged: name.clone(), ..types::ImageRemoved::default() });
            }
        }
    }
    let freed = before.1.saturating_sub(used(&api).await?.1);
    Ok(Json(json!({"ImagesDeleted": removed, "SpaceReclaimed": freed})))
}

/// `POST /images/NAME/ACTION`.
pub(super) async fn post_action(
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
async fn tag(api: &Shared, name: &str, params: &Params) -> Result<StatusCode, Error> {
    let repository = params.get("repo").unwrap_or_default();
    let wanted = match params.get("tag").filter(|tag| !tag.is_empty()) {
        Some(tag) => format!("{repository}:{tag}"),
        None => repository.to_owned(),
    };
    let wanted = normalize(&wanted).ok_or_else(|| Error::bad("invalid reference format"))?;
    api.runtime().tag(&known(api, name).await?, &wanted).await.map_err(|error| runtime_error(&error))?;
    Ok(StatusCode::CREATED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_shown_as_people_write_them() {
        for (whole_name, short) in [
            ("docker.io/library/web:1", "web:1"),
            ("docker.io/me/web:1", "me/web:1"),
            ("10.0.0.1:5000/web:1", "10.0.0.1:5000/web:1"),
        ] {
            assert_eq!(familiar(whole_name), short);
            assert_eq!(normalize(short).as_deref(), Some(whole_name));
        }
        assert_eq!(normalize("web").as_deref(), Some("docker.io/library/web:latest"));
        assert_eq!(normalize("UPPER"), None);
    }

    #[test]
    fn a_name_with_a_digest_has_no_tag() {
        let digest = crate::runtime::images::Digest::of(b"x");
        let image = |name: &str| ImageSummary {
            names: vec![name.to_owned()],
            manifest: digest.clone(),
            index: None,
            id: digest.clone(),
            created: None,
            parts: BTreeMap::from([(digest.clone(), 1)]),
        };
        for (name, repository) in
            [("docker.io/library/web:1", "web"), ("r:5000/web:1", "r:5000/web"), ("r:5000/web", "r:5000/web")]
        {
            assert_eq!(digests(&image(name)), [format!("{repository}@{digest}")]);
        }
    }

    #[test]
    fn a_layer_of_two_images_is_shared_and_counted_once() {
        let digest = |of: &str| Digest::of(of.as_bytes());
        let image = |name: &str, of: &[(&str, u64)]| ImageSummary {
            names: vec![name.to_owned()],
            manifest: digest(name),
            index: None,
            id: digest(name),
            created: None,
            parts: of.iter().map(|(part, bytes)| (digest(part), *bytes)).collect(),
        };
        let all = [image("a", &[("base", 100), ("a", 5)]), image("b", &[("base", 100), ("b", 7)])];
        assert_eq!(all.each_ref().map(ImageSummary::bytes), [105, 107]);
        let here = parts(&all);
        assert_eq!(all.each_ref().map(|one| shared(one, &here)), [100, 100]);
        assert_eq!(here.values().map(|(bytes, _)| bytes).sum::<u64>(), 112);
        assert_eq!(shared(&all[0], &parts(&all[..1])), 0);
    }
}
