//! Pulls images from registries.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _};
use oci_client::client::{BlobResponse, ClientConfig, ClientProtocol};
use oci_client::errors::{OciDistributionError, OciErrorCode};
use oci_client::{Client, Reference, RegistryOperation};
use oci_spec::image::Descriptor;
use tokio::sync::mpsc;

use super::ImageError;
use super::content::Content;
use super::credentials::Credentials;
use super::digest::Digest;
use super::login::Login;
use super::manifest::{self, Document};

/// A request fails after this long without data.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of attempts to download a blob; each resumes the previous one.
const MAX_ATTEMPTS: u32 = 5;
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);
/// Concurrent blob downloads per image.
const MAX_IN_FLIGHT: usize = 3;
/// Chunks buffered between the download and the disk.
const CHUNK_QUEUE: usize = 16;

/// Larger image configurations are rejected.
const MAX_CONFIG: usize = 4 << 20;

const MANIFESTS: &[&str] = &[
    "application/vnd.oci.image.manifest.v1+json",
    "application/vnd.oci.image.index.v1+json",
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

/// How long to wait for a connection to a registry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ConnectTimeout {
    /// A task needs the image.
    Long,
    /// A user waits for the lookup. Allows one SYN retransmission.
    Short,
    /// A user waits, and the image is already local, so it may not be in any registry.
    Least,
}

impl ConnectTimeout {
    fn time(self) -> Duration {
        Duration::from_millis(match self {
            Self::Long => 10_000,
            Self::Short => 1500,
            Self::Least => 400,
        })
    }
}

/// A client for one registry and one user. `oci_client` caches the first credentials for each registry, so users cannot
/// share a client.
#[derive(Clone)]
pub(super) struct Registry {
    client: Client,
    credentials: Credentials,
    protocol: ClientProtocol,
    timeout: ConnectTimeout,
}

impl Registry {
    /// `protocol` selects HTTP or HTTPS.
    pub(super) fn new(
        reference: &Reference,
        credentials: &Credentials,
        protocol: ClientProtocol,
        timeout: ConnectTimeout,
    ) -> Result<Self, ImageError> {
        let config = ClientConfig {
            protocol: protocol.clone(),
            read_timeout: Some(IDLE_TIMEOUT),
            connect_timeout: Some(timeout.time()),
            user_agent: concat!("meshd/", env!("CARGO_PKG_VERSION")),
            ..ClientConfig::default()
        };
        let client = Client::try_from(config).map_err(|source| failed(reference, credentials, source))?;
        Ok(Self { client, credentials: credentials.clone(), protocol, timeout })
    }

    /// Returns a client that is authorised to pull `reference`.
    async fn authenticated(&self, reference: &Reference) -> Result<Self, ImageError> {
        let registry = if matches!(self.credentials, Credentials::Identity(_)) {
            let login = Login::new(reference.resolve_registry(), &self.protocol, &self.credentials)?;
            let token = login.token(reference.repository()).await.map_err(|error| match error {
                ImageError::Login { .. } => unauthorised(reference, &self.credentials),
                error => error,
            })?;
            let credentials = token.map_or(Credentials::Anonymous, Credentials::Bearer);
            Self::new(reference, &credentials, self.protocol.clone(), self.timeout)?
        } else {
            self.clone()
        };
        let auth = registry.credentials.for_client();
        let entered = registry.client.auth(reference, &auth, RegistryOperation::Pull).await;
        entered.map_err(|source| self.failed(reference, source))?;
        Ok(registry)
    }

    /// Pulls the missing blobs of an image. Returns the digests of its manifest and, if there is one, its index.
    pub(super) async fn pull(
        &self,
        content: &Arc<Content>,
        reference: &Reference,
    ) -> Result<(Digest, Option<Digest>), ImageError> {
        let entered = self.authenticated(reference).await?;
        let (top, bytes) = entered.document(content, reference).await?;
        let (manifest, index, parts) = match Document::parse(&format!("manifest {top}"), &bytes)? {
            Document::Manifest(parts) => (top, None, parts),
            Document::Index(index) => {
                let chosen = manifest::digest(manifest::choose(&reference.whole(), &index)?)?;
                let (manifest, bytes) =
                    entered.document(content, &reference.clone_with_digest(chosen.to_string())).await?;
                let what = format!("manifest {manifest}");
                let Document::Manifest(parts) = Document::parse(&what, &bytes)? else {
                    return Err(manifest::malformed(&what, "expected a manifest, found an index"));
                };
                (manifest, Some(top), parts)
            }
        };
        let blobs: Vec<Descriptor> = std::iter::once(parts.config()).chain(parts.layers()).cloned().collect();
        let entered = &entered;
        let fetched = blobs.into_iter().map(|blob| async move {
            // A token obtained with an identity token expires in minutes, and the blob may have been queued for longer.
            match self.credentials {
                Credentials::Identity(_) => self.authenticated(reference).await?.blob(content, reference, blob).await,
                _ => entered.blob(content, reference, blob).await,
            }
        });
        futures_util::stream::iter(fetched).buffer_unordered(MAX_IN_FLIGHT).try_collect::<()>().await?;
        Ok((manifest, index))
    }

    /// Resolves a reference. Downloads no layers and stores nothing.
    pub(super) async fn describe(&self, reference: &Reference) -> Result<Described, ImageError> {
        let entered = self.authenticated(reference).await?;
        let (client, auth) = (&entered.client, entered.credentials.for_client());
        let error = |source| self.failed(reference, source);
        let (bytes, digest) = client.pull_manifest_raw(reference, &auth, MANIFESTS).await.map_err(error)?;
        let what = format!("manifest {digest}");
        let document = Document::parse(&what, &bytes)?;
        let is_index = matches!(document, Document::Index(_));
        let platforms = match document {
            Document::Index(index) => manifest::platforms(&index),
            Document::Manifest(parts) => {
                let config = parts.config().digest().to_string();
                let mut chunks = client.pull_blob_stream(reference, config.as_str()).await.map_err(error)?.stream;
                let mut config = Vec::new();
                while let Some(chunk) = chunks.try_next().await.map_err(|source| error(source.into()))? {
                    config.extend_from_slice(&chunk);
                    if config.len() > MAX_CONFIG {
                        let (found, limit) = (config.len() as u64, MAX_CONFIG as u64);
                        return Err(ImageError::Limit { what: "the size of the configuration", found, limit });
                    }
                }
                vec![manifest::platform(&what, &config)?]
            }
        };
        let digest = digest.parse()?;
        Ok(Described {
            digest,
            media_type: manifest::media_type(&bytes, is_index),
            size: bytes.len() as u64,
            platforms,
        })
    }

    /// Fetches and stores a manifest or index, verifying the digest if the reference has one.
    async fn document(&self, content: &Arc<Content>, reference: &Reference) -> Result<(Digest, Bytes), ImageError> {
        let auth = self.credentials.for_client();
        let pulled = self.client.pull_manifest_raw(reference, &auth, MANIFESTS).await;
        let (bytes, _) = pulled.map_err(|source| self.failed(reference, source))?;
        let expected = reference.digest().map(str::parse::<Digest>).transpose()?;
        let (content, kept) = (content.clone(), bytes.clone());
        let digest = blocking(move || content.ingest(&mut kept.as_ref(), expected.as_ref())).await?;
        Ok((digest, bytes))
    }

    async fn blob(&self, content: &Arc<Content>, reference: &Reference, blob: Descriptor) -> Result<(), ImageError> {
        let digest = manifest::digest(&blob)?;
        if content.has(&digest) {
            return Ok(());
        }
        let (chunks, arriving) = mpsc::channel(CHUNK_QUEUE);
        let (content, length) = (content.clone(), blob.size());
        let writing = blocking(move || write(&content, arriving, &digest, length));
        let fetching = async {
            let fetched = self.fetch(reference, &blob, chunks).await;
            fetched.map_err(|source| self.failed(reference, source))
        };
        let (fetched, written) = tokio::join!(fetching, writing);
        match (fetched, written) {
            // A truncated blob is only a symptom of the failed download; other write errors, such as a full disk, are causes.
            (Err(failed), Err(ImageError::Length { .. } | ImageError::Mismatch { .. })) => Err(failed),
            (_, written) => written,
        }
    }

    /// Streams a blob to the writer, resuming after transient errors.
    async fn fetch(
        &self,
        reference: &Reference,
        blob: &Descriptor,
        chunks: mpsc::Sender<Bytes>,
    ) -> Result<(), OciDistributionError> {
        let digest = blob.digest().to_string();
        let (mut have, mut pause) = (0_u64, INITIAL_BACKOFF);
        for left in (0..MAX_ATTEMPTS).rev() {
            let failure = match self.resume(reference, &digest, &mut have, &chunks).await {
                Ok(()) => return Ok(()),
                Err(failure) => failure,
            };
            let lasting = !matches!(
                failure,
                OciDistributionError::RequestError(_)
                    | OciDistributionError::IoError(_)
                    | OciDistributionError::ServerError { code: 500.., .. }
            );
            if lasting || left == 0 {
                return Err(failure);
            }
            tracing::debug!(%digest, have, error = %failure, "blob download interrupted; resuming");
            tokio::time::sleep(pause).await;
            pause *= 2;
        }
        Ok(())
    }

    async fn resume(
        &self,
        reference: &Reference,
        digest: &str,
        have: &mut u64,
        chunks: &mpsc::Sender<Bytes>,
    ) -> Result<(), OciDistributionError> {
        // `oci_client` verifies the digest of a full download, but cannot for a partial one.
        let (mut stream, mut skip) = if *have == 0 {
            (self.client.pull_blob_stream(reference, digest).await?, 0)
        } else {
            match self.client.pull_blob_stream_partial(reference, digest, *have, None).await? {
                BlobResponse::Partial(stream) => (stream, 0),
                BlobResponse::Full(stream) => (stream, *have),
            }
        };
        while let Some(mut chunk) = stream.stream.try_next().await? {
            let known = skip.min(chunk.len() as u64);
            skip -= known;
            let chunk = chunk.split_off(usize::try_from(known).unwrap_or(chunk.len()));
            *have += chunk.len() as u64;
            if chunks.send(chunk).await.is_err() {
                // The writer has failed and reports its own error.
                return Ok(());
            }
        }
        Ok(())
    }

    fn failed(&self, reference: &Reference, source: OciDistributionError) -> ImageError {
        failed(reference, &self.credentials, source)
    }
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

pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ImageError> + Send + 'static,
) -> Result<T, ImageError> {
    tokio::task::spawn_blocking(work).await.map_err(|_| ImageError::Thread)?
}

fn unauthorised(reference: &Reference, credentials: &Credentials) -> ImageError {
    let (registry, anonymous) = (reference.resolve_registry().to_owned(), *credentials == Credentials::Anonymous);
    ImageError::Unauthorised { registry, reference: reference.whole(), anonymous }
}

fn failed(reference: &Reference, credentials: &Credentials, source: OciDistributionError) -> ImageError {
    use OciDistributionError as E;
    let (registry, name) = (reference.resolve_registry().to_owned(), reference.whole());
    let unauthorised = || unauthorised(reference, credentials);
    let not_found = || ImageError::NotFound { registry: registry.clone(), reference: name.clone() };
    match &source {
        E::UnauthorizedError { .. } | E::AuthenticationFailure(_) | E::ServerError { code: 401 | 403, .. } => {
            unauthorised()
        }
        E::ImageManifestNotFoundError(_) | E::ServerError { code: 404, .. } => not_found(),
        E::RegistryError { envelope, .. } => match envelope.errors.first().map(|error| &error.code) {
            Some(OciErrorCode::Unauthorized | OciErrorCode::Denied) => unauthorised(),
            Some(OciErrorCode::ManifestUnknown | OciErrorCode::NameUnknown | OciErrorCode::NotFound) => not_found(),
            _ => ImageError::Registry { registry, reference: name, source: Box::new(source) },
        },
        _ => ImageError::Registry { registry, reference: name, source: Box::new(source) },
    }
}
