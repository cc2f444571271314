//! Gives images to the engine as archives: a user's, and those made of a pushed image's blobs.

use std::collections::HashMap;
use std::io;
use std::path::Path;

use bollard::query_parameters::{ImportImageOptions, ListImagesOptions};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _};
use mesh_images::{BlobSource, Digest, ImageError, Layout, familiar, layout, repository};
use serde_json::json;
use tokio::sync::mpsc;

use super::{DockerRuntime, failed};
use crate::RuntimeError;

/// The unit of a tar archive.
const BLOCK_BYTES: u64 = 512;
/// Chunks that wait for the engine.
const CHUNK_QUEUE: usize = 8;
/// The images of a repository in which layers are looked for, newest first.
const MAX_COMPARED: usize = 4;

type Archive = mpsc::Sender<io::Result<Bytes>>;

impl DockerRuntime {
    pub(super) async fn load_archive(&self, archive: &Path) -> Result<Vec<String>, RuntimeError> {
        let file = tokio::fs::File::open(archive).await.map_err(RuntimeError::file("open", archive))?;
        self.import(&archive.display().to_string(), tokio_util::io::ReaderStream::with_capacity(file, 64 << 10)).await
    }

    /// An image that the engine has loaded has no digest there, so it gets the digest as its tag.
    pub(super) async fn load_pushed(&self, reference: &str, source: &dyn BlobSource) -> Result<String, RuntimeError> {
        let digest = reference.split_once('@').unwrap_or_default().1;
        let digest: Digest = digest.parse().map_err(ImageError::NotADigest)?;
        let name = format!("{}:sha256-{}", repository(reference), digest.hex());
        let _guard = self.loading.lock(&name).await;
        if self.docker.inspect_image(&name).await.is_ok() {
            return Ok(name);
        }
        let layout = layout(source, &digest).await?;
        let shared = self.shared_layers(repository(reference), &layout).await;
        // The classic image store opens no layer that it has. That of containerd may want all.
        if shared == 0 || self.load_layers(&name, &layout, shared, source).await.is_err() {
            self.load_layers(&name, &layout, 0, source).await?;
        }
        Ok(name)
    }

    /// How many of the lowest layers an image of this repository has too.
    async fn shared_layers(&self, repository: &str, layout: &Layout) -> usize {
        let filters = Some(HashMap::from([("reference".to_owned(), vec![familiar(repository)])]));
        let listed = self.docker.list_images(Some(ListImagesOptions { filters, ..ListImagesOptions::default() })).await;
        let mut most = 0;
        for image in listed.unwrap_or_default().iter().take(MAX_COMPARED) {
            let layers = self.docker.inspect_image(&image.id).await.ok().and_then(|image| image.root_fs?.layers);
            let pairs = layers.iter().flatten().zip(&layout.layers);
            most = most.max(pairs.take_while(|(theirs, (ours, _))| **theirs == ours.to_string()).count());
        }
        most
    }

    /// Streams an archive without the `skipped` lowest layers. The engine verifies the layers against the configuration.
    async fn load_layers(
        &self,
        name: &str,
        layout: &Layout,
        skipped: usize,
        source: &dyn BlobSource,
    ) -> Result<(), RuntimeError> {
        let (archive, mut chunks) = mpsc::channel(CHUNK_QUEUE);
        let chunks = futures_util::stream::poll_fn(move |context| chunks.poll_recv(context));
        let write = async move {
            let layers: Vec<_> = layout.layers.iter().map(|(digest, _)| digest.hex()).collect();
            let list = json!([{ "Config": layout.config.hex(), "RepoTags": [name], "Layers": layers }]).to_string();
            let documents = layout.documents.iter().map(|(digest, bytes)| (digest.hex(), bytes.clone()));
            let written = |source| ImageError::Transfer { digest: layout.config.clone(), source };
            for (path, bytes) in documents.chain([("manifest.json", list.into_bytes())]) {
                let (size, chunks) = (bytes.len() as u64, futures_util::stream::iter([Ok(bytes.into())]));
                append(&archive, path, size, chunks).await.map_err(written)?;
            }
            for (digest, size) in layout.layers.iter().skip(skipped) {
                let copied = async { append(&archive, digest.hex(), *size, source.open(digest).await?).await };
                copied.await.map_err(|source| ImageError::Transfer { digest: digest.clone(), source })?;
            }
            Ok::<_, RuntimeError>(())
        };
        tokio::try_join!(write, self.import(name, chunks)).map(drop)
    }

    async fn import(
        &self,
        what: &str,
        chunks: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    ) -> Result<Vec<String>, RuntimeError> {
        let mut progress = Box::pin(self.docker.import_image_stream(ImportImageOptions::default(), chunks, None));
        let mut names = Vec::new();
        while let Some(step) = progress.next().await {
            let text = step.map_err(failed(format!("load {what}")))?.stream.unwrap_or_default();
            names.extend(text.lines().filter_map(|line| line.strip_prefix("Loaded image: ")).map(str::to_owned));
        }
        Ok(names)
    }
}

/// Appends a file. An engine that has stopped reading says why in its answer.
async fn append(
    archive: &Archive,
    path: &str,
    size: u64,
    mut chunks: impl Stream<Item = io::Result<Bytes>> + Unpin,
) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_path(path)?;
    header.set_size(size);
    header.set_mode(0o600);
    header.set_cksum();
    let send = async |bytes: Bytes| archive.send(Ok(bytes)).await.is_ok();
    let mut is_read = send(header.as_bytes().to_vec().into()).await;
    while is_read && let Some(chunk) = chunks.try_next().await? {
        is_read = send(chunk).await;
    }
    send(vec![0; (size.wrapping_neg() % BLOCK_BYTES) as usize].into()).await;
    Ok(())
}
