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
use mesh_control::pushed_images::{self, check_architectures, find, qualified, record};
use mesh_images::{Digest, ImageError, familiar};
use mesh_model::id::PushedImageId;
use mesh_model::meta::Meta;
use mesh_model::pushed_image::{ImageParts, PushedImage};
use mesh_store::retention;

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
    api.apply(|tx| record(tx, &image)).await?;
    Ok(Json(distribution(&image.parts)))
}

pub(crate) async fn remove(State(api): Api, Path(name): Path<String>) -> Result<StatusCode, Error> {
    api.apply(|tx| pushed_images::remove(tx, &name)).await?;
    Ok(StatusCode::NO_CONTENT)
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

fn parse_digests(texts: &[String]) -> Result<Vec<Digest>, Error> {
    texts.iter().map(|text| text.parse().map_err(|error| refused(ImageError::NotADigest(error)))).collect()
}

fn refused(error: ImageError) -> Error {
    runtime_error(&error.into())
}
