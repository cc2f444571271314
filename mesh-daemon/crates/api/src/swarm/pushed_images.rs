//! `/mesh/images` and `/mesh/blobs`: images that the managers keep, for `meshctl image push`.
//!
//! A client asks which blobs this manager lacks, sends those, and names the image. Only that last request changes the store.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use futures_util::StreamExt as _;
use mesh_base::finding::Finding;
use mesh_model::id::PushedImageId;
use mesh_model::meta::Meta;
use mesh_model::pushed_image::{ImageParts, MAX_PUSHED_IMAGES, PushedImage, pinned_digest};
use mesh_runtime::images::{Digest, ImageError, familiar};
use mesh_store::{Tables, Tx, retention};
use oci_spec::distribution::Reference;

use crate::http::body;
use crate::http::error::{Error, runtime_error};
use crate::{ApiContext, types};

type Api = State<Arc<ApiContext>>;

/// An upload is aborted after this long without data.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The architectures of one image.
const MAX_CONFIGS: usize = 16;

pub(crate) async fn list(State(api): Api) -> Result<Json<Vec<types::PushedImage>>, Error> {
    let view = api.view().await?;
    let users = retention::image_users(&view);
    let mut images: Vec<_> = view.pushed_images().iter().collect();
    images.sort_by_key(|image| std::cmp::Reverse(image.pushed_at));
    let describe = |image: &Arc<PushedImage>| types::PushedImage {
        name: familiar(&image.name),
        is_tagged: image.is_tagged,
        digest: image.parts.digest.clone(),
        configs: image.parts.configs.clone(),
        size: image.parts.blobs.values().sum(),
        pushed_at: image.pushed_at.to_string(),
        used_by: users.get(image.parts.digest.as_str()).cloned().unwrap_or_default(),
        ..types::PushedImage::default()
    };
    Ok(Json(images.into_iter().map(describe).collect()))
}

/// For `doctor`: the images of which this manager lacks a blob, as after a restore on another machine.
pub(crate) async fn findings(api: &ApiContext) -> Option<Finding> {
    const MAX_NAMED: usize = 8;
    let (view, blobs) = (api.store().ok()?.view(), api.pushed_images.blobs());
    let find = move || {
        let has = |digest: &String| digest.parse().is_ok_and(|digest| blobs.has(&digest));
        let partial = view.pushed_images().iter().filter(|image| !image.parts.blobs.keys().all(has));
        std::collections::BTreeSet::from_iter(partial.map(|image| familiar(&image.name)))
    };
    let names = tokio::task::spawn_blocking(find).await.ok().filter(|names| !names.is_empty())?;
    let more = if names.len() > MAX_NAMED { " and others" } else { "" };
    let found =
        format!("this manager lacks layers of {}{more}", Vec::from_iter(names.into_iter().take(MAX_NAMED)).join(", "));
    Some(Finding::warning("pushed images", found, "if it does not get them from another manager soon, push them again"))
}

pub(crate) async fn missing(State(api): Api, body: Body) -> Result<Json<types::BlobList>, Error> {
    let asked: types::BlobList = body::parse(&body::read(body).await?)?;
    // Only a manager takes images.
    api.store()?;
    let (blobs, mut digests) = (api.pushed_images.blobs(), parse_digests(&asked.digests)?);
    let lacking = tokio::task::spawn_blocking(move || {
        digests.retain(|digest| !blobs.keep(digest));
        digests.iter().map(Digest::to_string).collect()
    });
    let digests = lacking.await.map_err(|_| refused(ImageError::Thread))?;
    Ok(Json(types::BlobList { digests, ..types::BlobList::default() }))
}

/// Takes a blob, compressed with zstd.
pub(crate) async fn receive(State(api): Api, Path(digest): Path<String>, body: Body) -> Result<StatusCode, Error> {
    api.store()?;
    let digest = digest.parse().map_err(|error| refused(ImageError::NotADigest(error)))?;
    let chunks = Arc::new(tokio::sync::Mutex::new(body.into_data_stream()));
    let next = |chunks: Arc<tokio::sync::Mutex<axum::body::BodyDataStream>>| async move {
        let chunk = tokio::time::timeout(IDLE_TIMEOUT, chunks.lock().await.next()).await?;
        io::Result::Ok(chunk.transpose().map_err(io::Error::other)?.map(|chunk| (chunk, chunks)))
    };
    let stream = || futures_util::stream::try_unfold(Arc::clone(&chunks), next).boxed();
    let Err(error) = api.pushed_images.blobs().receive(digest, stream()).await else {
        return Ok(StatusCode::NO_CONTENT);
    };
    // A client that is still sending would get a broken pipe instead of the reason.
    if !matches!(error, ImageError::Transfer { .. } | ImageError::Limit { .. }) {
        stream().for_each(|_| std::future::ready(())).await;
    }
    Err(refused(error))
}

/// Names an image whose blobs this manager has, once a majority has them.
pub(crate) async fn push(State(api): Api, body: Body) -> Result<Json<types::Distribution>, Error> {
    let push: types::ImagePush = body::parse(&body::read(body).await?)?;
    let name = qualified(&push.name).ok_or_else(|| Error::bad(format!("invalid image name \"{}\"", push.name)))?;
    if push.configs.is_empty() || push.configs.len() > MAX_CONFIGS {
        return Err(Error::bad(format!("an image has 1 to {MAX_CONFIGS} configurations")));
    }
    let view = api.view().await?;
    let parts = api.pushed_images.blobs().assemble(parse_digests(&push.configs)?).await.map_err(refused)?;
    check_architectures(&view, &push.name, &parts)?;
    api.pushed_images.replicate(parts.blobs.keys().cloned().collect()).await?;
    let (id, pushed_at) = (PushedImageId::from_u128(api.node.random()), api.node.now());
    let image = PushedImage { id, meta: Meta::default(), name, is_tagged: true, pushed_at, parts };
    api.update(|tx| record(tx, &image)).await?;
    Ok(Json(distribution(&image.parts)))
}

fn record(tx: &mut Tx, image: &PushedImage) -> Result<(), Error> {
    let named: Vec<_> = tx.pushed_images().iter().filter(|other| other.name == image.name).cloned().collect();
    for other in named {
        if other.parts.digest == image.parts.digest {
            tx.remove::<PushedImage>(other.id)?;
        } else if other.is_tagged {
            tx.modify::<PushedImage>(other.id, |other| other.is_tagged = false)?;
        }
    }
    if tx.pushed_images().len() >= MAX_PUSHED_IMAGES {
        let fix = "remove some with `meshctl image rm --pushed`";
        return Err(Error::bad(format!("the swarm has {MAX_PUSHED_IMAGES} pushed images, which is the limit: {fix}")));
    }
    Ok(tx.create(image.clone())?)
}

/// Frees a name. An image that is in use stays without it; an image that is named by its digest must be unused.
pub(crate) async fn remove(State(api): Api, Path(name): Path<String>) -> Result<StatusCode, Error> {
    api.update(|tx| {
        let image = find(tx, &name).cloned().ok_or_else(|| Error::not_found("pushed image", &name))?;
        match retention::image_users(tx).remove(image.parts.digest.as_str()) {
            None => Ok(tx.remove::<PushedImage>(image.id)?),
            Some(user) if pinned_digest(&name).is_some() => Err(Error::bad(format!("image {name} is used by {user}"))),
            Some(_) => Ok(tx.modify::<PushedImage>(image.id, |image| image.is_tagged = false)?),
        }
    })
    .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// The pushed image that a reference names. It takes precedence over a registry's.
pub(crate) fn find<'a>(view: &'a Tables, reference: &str) -> Option<&'a Arc<PushedImage>> {
    if let Some(digest) = pinned_digest(reference) {
        return view.pushed_images().by_name(digest).next();
    }
    let name = qualified(reference).filter(|_| !view.pushed_images().is_empty())?;
    // Two managers may have tagged at once.
    view.pushed_images().iter().filter(|image| image.is_tagged && image.name == name).max_by_key(|it| it.meta.version)
}

/// Pins a service's tag if it is that of a pushed image.
pub(crate) fn pin(view: &Tables, spec: &mut types::ServiceSpec) {
    let Some(image) = spec.task_template.container_spec.as_mut().map(|container| &mut container.image) else { return };
    if let Some(pushed) = find(view, image).filter(|_| pinned_digest(image).is_none()) {
        *image = format!("{image}@{}", pushed.parts.digest);
    }
}

/// Answers a lookup, if this is a manager and the image is a pushed one.
pub(crate) async fn describe(api: &ApiContext, reference: &str) -> Option<types::Distribution> {
    let view = api.view().await.ok()?;
    Some(distribution(&find(&view, reference)?.parts))
}

fn distribution(parts: &ImageParts) -> types::Distribution {
    let platform = |architecture: &String| types::ImagePlatform {
        architecture: architecture.clone(),
        os: "linux".to_owned(),
        ..types::ImagePlatform::default()
    };
    let descriptor = types::ImageDescriptor {
        media_type: parts.media_type.clone(),
        digest: parts.digest.clone(),
        size: parts.blobs.get(&parts.digest).and_then(|size| i64::try_from(*size).ok()).unwrap_or_default(),
        ..types::ImageDescriptor::default()
    };
    let platforms = parts.configs.keys().map(platform).collect();
    types::Distribution { descriptor, platforms, ..types::Distribution::default() }
}

/// The whole name, with registry and tag. None if it is invalid or has a digest.
fn qualified(name: &str) -> Option<String> {
    name.parse::<Reference>().ok().filter(|name| name.digest().is_none()).map(|name| name.whole())
}

/// Refuses an image that no node can run.
fn check_architectures(view: &Tables, name: &str, parts: &ImageParts) -> Result<(), Error> {
    let machines = view.nodes().iter().filter_map(|node| node.description.as_ref());
    let nodes: std::collections::BTreeSet<_> =
        machines.map(|it| types::image_architecture(&it.platform.architecture)).collect();
    if nodes.iter().any(|architecture| parts.configs.contains_key(*architecture)) {
        return Ok(());
    }
    let has = Vec::from_iter(parts.configs.keys().map(String::as_str)).join(", ");
    let needs = Vec::from_iter(nodes.iter().map(|architecture| format!("linux/{architecture}"))).join(",");
    Err(Error::bad(format!("image {name} is for {has}, which no node is: build it with --platform {needs}")))
}

fn parse_digests(texts: &[String]) -> Result<Vec<Digest>, Error> {
    texts.iter().map(|text| text.parse().map_err(|error| refused(ImageError::NotADigest(error)))).collect()
}

fn refused(error: ImageError) -> Error {
    runtime_error(&error.into())
}
