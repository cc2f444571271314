//! Downloads manifests and blobs from one endpoint.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _};
use mesh_base::report::chain;
use oci_spec::distribution::Reference;
use oci_spec::image::ImageManifest;
use reqwest::{Method, Response, StatusCode, header};
use tokio::sync::mpsc;

use super::response::{read_body, unreachable};
use super::session::Session;
use crate::content::{Content, DOCUMENT_BYTES};
use crate::manifest::{self, Document, Search};
use crate::{Digest, ImageError, blocking};

/// Total time for the download of a manifest.
const DOCUMENT_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum number of attempts to download a blob; each resumes the previous one.
const MAX_ATTEMPTS: u32 = 5;
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);
/// Concurrent blob downloads per image.
const MAX_IN_FLIGHT: usize = 3;
/// Chunks buffered between the download and the disk.
const CHUNK_QUEUE: usize = 16;

const CONFIG_SIZE: &str = "the size of the configuration";

const MANIFESTS: &[&str] = &[
    manifest::OCI_MANIFEST,
    manifest::OCI_INDEX,
    "application/vnd.docker.distribution.manifest.v2+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
];

/// The descriptor and platforms that a reference resolves to in its registry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Described {
    /// The current digest of the manifest or index.
    pub digest: Digest,
    /// The document's media type.
    pub media_type: String,
    /// The document's size in bytes.
    pub size: u64,
    /// Supported platforms: operating system and architecture.
    pub platforms: Vec<(String, String)>,
}

/// Pulls the missing blobs of an image. Returns the digests of its manifest and, if there is one, its index.
pub(super) async fn image(
    session: &Session,
    content: &Arc<Content>,
    reference: &Reference,
) -> Result<(Digest, Option<Digest>), ImageError> {
    // Docker Hub counts each GET of a manifest as a pull, but no HEAD.
    let announced = match announced(session, reference).await {
        Err(ImageError::Status { .. } | ImageError::Login { .. }) => None,
        other => other?,
    };
    let announced = announced.filter(|digest| reference.digest().is_none_or(|own| own == digest.to_string()));
    let (top, mut document) = store_manifest(session, content, reference, announced).await?;
    let mut search = Search::default();
    let mut manifest = top.clone();
    let parts = loop {
        match document {
            Document::Manifest(parts) => break parts,
            Document::Index(index) => manifest = search.next(&reference.whole(), &index)?,
        }
        let pinned = reference.clone_with_digest(manifest.to_string());
        (_, document) = store_manifest(session, content, &pinned, Some(manifest.clone())).await?;
    };
    let index = Some(top).filter(|top| *top != manifest);
    blob(session, content, config_digest(&parts)?, parts.config().size()).await?;
    // Refuse an unusable image before its layers are downloaded.
    let stored = content.clone();
    let digest = manifest.clone();
    blocking(move || manifest::read(&stored, &digest)).await?;
    let mut layers = BTreeMap::new();
    for layer in parts.layers() {
        layers.insert(manifest::digest(layer)?, layer.size());
    }
    let downloads = futures_util::stream::iter(layers).map(|(digest, size)| blob(session, content, digest, size));
    downloads.buffer_unordered(MAX_IN_FLIGHT).try_collect::<()>().await?;
    Ok((manifest, index))
}

/// Resolves a reference. Downloads no layers and stores nothing.
pub(super) async fn describe(session: &Session, reference: &Reference) -> Result<Described, ImageError> {
    let (digest, bytes) = fetch_manifest(session, reference).await?;
    let what = format!("manifest {digest}");
    let document = Document::parse(&what, &bytes)?;
    let platforms = match &document {
        Document::Index(index) => manifest::platforms(index),
        Document::Manifest(parts) => {
            let response = request_blob(session, &config_digest(parts)?, 0).await?;
            vec![manifest::platform(&what, &read_body(response, CONFIG_SIZE, DOCUMENT_BYTES).await?)?]
        }
    };
    Ok(Described { digest, media_type: document.media_type(), size: bytes.len() as u64, platforms })
}

/// Resolves a reference to its digest.
pub(super) async fn resolve(session: &Session, reference: &Reference) -> Result<Digest, ImageError> {
    match announced(session, reference).await? {
        Some(digest) => Ok(digest),
        None => fetch_manifest(session, reference).await.map(|(digest, ..)| digest),
    }
}

/// The digest that the registry names in its response to HEAD, if it does.
async fn announced(session: &Session, reference: &Reference) -> Result<Option<Digest>, ImageError> {
    match request_manifest(session, Method::HEAD, reference).await {
        Ok(response) => {
            Ok(response.headers().get("docker-content-digest").and_then(|value| value.to_str().ok()?.parse().ok()))
        }
        Err(ImageError::Status { status: StatusCode::METHOD_NOT_ALLOWED | StatusCode::NOT_IMPLEMENTED, .. }) => {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

fn config_digest(parts: &ImageManifest) -> Result<Digest, ImageError> {
    let found = parts.config().size();
    if found > DOCUMENT_BYTES {
        return Err(ImageError::Limit { what: CONFIG_SIZE, found, limit: DOCUMENT_BYTES });
    }
    manifest::digest(parts.config())
}

async fn request_manifest(session: &Session, method: Method, reference: &Reference) -> Result<Response, ImageError> {
    let path = format!("/manifests/{}", reference.digest().or(reference.tag()).unwrap_or("latest"));
    session
        .send(method, &path, |request| request.header(header::ACCEPT, MANIFESTS.join(", ")).timeout(DOCUMENT_TIMEOUT))
        .await
}

/// Fetches a manifest or index, verifying the digest if the reference has one.
async fn fetch_manifest(session: &Session, reference: &Reference) -> Result<(Digest, Vec<u8>), ImageError> {
    let expected = reference.digest().map(str::parse::<Digest>).transpose()?;
    let response = request_manifest(session, Method::GET, reference).await?;
    let bytes = read_body(response, "the length of a manifest", DOCUMENT_BYTES).await?;
    let found = Digest::of(&bytes);
    match expected.filter(|expected| *expected != found) {
        Some(expected) => Err(ImageError::Mismatch { what: "a manifest".to_owned(), expected, found }),
        None => Ok((found, bytes)),
    }
}

/// Fetches and stores a manifest or an index, unless the store has the `known` one.
async fn store_manifest(
    session: &Session,
    content: &Arc<Content>,
    reference: &Reference,
    known: Option<Digest>,
) -> Result<(Digest, Document), ImageError> {
    if let Some(digest) = known {
        let content = content.clone();
        let read = move || Ok((digest.clone(), Document::parse("a manifest", &content.document(&digest)?)?));
        if let Ok(stored) = blocking(read).await {
            return Ok(stored);
        }
    }
    let (digest, bytes) = fetch_manifest(session, reference).await?;
    let content = content.clone();
    let store = move || {
        let document = Document::parse(&format!("manifest {digest}"), &bytes)?;
        Ok((content.ingest(&mut bytes.as_slice(), None)?, document))
    };
    blocking(store).await
}

async fn request_blob(session: &Session, digest: &Digest, offset: u64) -> Result<Response, ImageError> {
    let range = |request: reqwest::RequestBuilder| match offset {
        0 => request,
        _ => request.header(header::RANGE, format!("bytes={offset}-")),
    };
    session.send(Method::GET, &format!("/blobs/{digest}"), range).await
}

async fn blob(session: &Session, content: &Arc<Content>, digest: Digest, length: u64) -> Result<(), ImageError> {
    if content.has(&digest) {
        return Ok(());
    }
    let (chunks, arriving) = mpsc::channel(CHUNK_QUEUE);
    let content = content.clone();
    let expected = digest.clone();
    let writing = blocking(move || write(&content, arriving, &expected, length));
    match tokio::join!(fetch_blob(session, &digest, chunks), writing) {
        // A truncated blob is only a symptom of the failed download; other write errors, such as a full disk, are causes.
        (Err(failed), Err(ImageError::Length { .. } | ImageError::Mismatch { .. })) => Err(failed),
        (_, written) => written,
    }
}

/// Streams a blob to the writer, resuming after transient errors.
async fn fetch_blob(session: &Session, digest: &Digest, chunks: mpsc::Sender<Bytes>) -> Result<(), ImageError> {
    let mut have = 0_u64;
    let mut pause = INITIAL_BACKOFF;
    for _ in 1..MAX_ATTEMPTS {
        match resume(session, digest, &mut have, &chunks).await {
            Err(error) if is_transient(&error) => {
                tracing::debug!(%digest, have, error = chain(&error), "blob download interrupted; resuming")
            }
            done => return done,
        }
        tokio::time::sleep(pause).await;
        pause *= 2;
    }
    resume(session, digest, &mut have, &chunks).await
}

fn is_transient(error: &ImageError) -> bool {
    matches!(error, ImageError::Unreachable { .. } | ImageError::TokenServer { .. })
        || matches!(error, ImageError::Status { status, .. } if status.is_server_error() || *status == StatusCode::TOO_MANY_REQUESTS)
}

async fn resume(
    session: &Session,
    digest: &Digest,
    have: &mut u64,
    chunks: &mpsc::Sender<Bytes>,
) -> Result<(), ImageError> {
    let mut response = request_blob(session, digest, *have).await?;
    // RFC 9110 section 14.2: a server may ignore the range.
    let mut skip = if response.status() == StatusCode::PARTIAL_CONTENT { 0 } else { *have };
    while let Some(mut chunk) = response.chunk().await.map_err(|error| unreachable(response.url())(error))? {
        let known = skip.min(chunk.len() as u64);
        skip -= known;
        let chunk = chunk.split_off(usize::try_from(known).unwrap_or(chunk.len()));
        *have += chunk.len() as u64;
        if chunks.send(chunk).await.is_err() {
            // The writer has failed and reports its own error.
            break;
        }
    }
    Ok(())
}

fn write(
    content: &Content,
    mut arriving: mpsc::Receiver<Bytes>,
    digest: &Digest,
    length: u64,
) -> Result<(), ImageError> {
    let mut ingest = content.begin(Some(length))?;
    while let Some(chunk) = arriving.blocking_recv() {
        ingest.write(&chunk)?;
        // Stop an oversized blob before it fills the disk.
        if ingest.written() > length {
            break;
        }
    }
    ingest.commit(Some(digest)).map(drop)
}
