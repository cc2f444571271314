//! Fetches the blobs of a pushed image from whoever keeps them, and verifies them.

use std::io::{self, Read};
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, TryStreamExt as _};
use tokio::sync::mpsc;

use super::content::{Content, DOCUMENT_BYTES};
use super::manifest::{self, Document, Search};
use super::{Digest, ImageError, blocking};
use crate::file_stream::FileStream;

/// Chunks that wait between the network and the disk.
const CHUNK_QUEUE: usize = 8;

/// A source of blobs, by their digests.
pub trait BlobSource: Send + Sync {
    /// Streams a blob. The caller verifies it.
    fn open<'a>(&'a self, digest: &'a Digest) -> BoxFuture<'a, io::Result<FileStream>>;
}

/// The documents of an image for this node's platform.
pub struct Layout {
    /// The digest of the manifest.
    pub manifest: Digest,
    /// The digest of the configuration.
    pub config: Digest,
    /// The digest and content of each document.
    pub documents: Vec<(Digest, Vec<u8>)>,
    /// The digest and size of each layer, lowest first.
    pub layers: Vec<(Digest, u64)>,
}

/// Reads the manifest or index `top`, and the documents that it leads to.
///
/// # Errors
/// A document cannot be read or is malformed, or the image is not for this platform.
pub async fn layout(source: &dyn BlobSource, top: &Digest) -> Result<Layout, ImageError> {
    let mut search = Search::default();
    let mut documents = Vec::new();
    let mut next = top.clone();
    let parts = loop {
        let bytes = document(source, &next).await?;
        let parsed = Document::parse(&format!("manifest {next}"), &bytes)?;
        documents.push((next.clone(), bytes));
        match parsed {
            Document::Manifest(parts) => break parts,
            Document::Index(index) => next = search.next(&top.to_string(), &index)?,
        }
    };
    let config = manifest::digest(parts.config())?;
    documents.push((config.clone(), document(source, &config).await?));
    let layers = parts.layers().iter().map(|layer| Ok((manifest::digest(layer)?, layer.size())));
    Ok(Layout { manifest: next, config, documents, layers: layers.collect::<Result<_, ImageError>>()? })
}

async fn document(source: &dyn BlobSource, digest: &Digest) -> Result<Vec<u8>, ImageError> {
    let failed = |source| ImageError::Transfer { digest: digest.clone(), source };
    let mut chunks = source.open(digest).await.map_err(failed)?;
    let mut bytes = Vec::new();
    while let Some(chunk) = chunks.try_next().await.map_err(failed)?.filter(|_| bytes.len() as u64 <= DOCUMENT_BYTES) {
        bytes.extend_from_slice(&chunk);
    }
    match Digest::of(&bytes) {
        found if found == *digest => Ok(bytes),
        found => Err(ImageError::Mismatch { what: "a manifest".to_owned(), expected: digest.clone(), found }),
    }
}

/// Stores a blob of a known size.
pub(super) async fn fetch(
    content: Arc<Content>,
    source: &dyn BlobSource,
    digest: &Digest,
    size: u64,
) -> Result<(), ImageError> {
    let chunks = source.open(digest).await.map_err(|source| ImageError::Transfer { digest: digest.clone(), source })?;
    let digest = digest.clone();
    read_blocking(chunks, move |reader| content.receive(reader, &digest, size)).await
}

/// Lets a thread read a stream. If the caller is cancelled, that thread sees the stream end.
pub(super) async fn read_blocking(
    mut chunks: FileStream,
    read: impl FnOnce(&mut dyn Read) -> Result<(), ImageError> + Send + 'static,
) -> Result<(), ImageError> {
    let (sender, chunks_left) = mpsc::channel(CHUNK_QUEUE);
    let forward = async move {
        while let Some(chunk) = chunks.next().await {
            if sender.send(chunk).await.is_err() {
                break;
            }
        }
        drop(sender);
        std::future::pending().await
    };
    tokio::select! {
        done = blocking(move || read(&mut ChunkReader { chunks_left, chunk: Bytes::new() })) => done,
        never = forward => never,
    }
}

struct ChunkReader {
    chunks_left: mpsc::Receiver<io::Result<Bytes>>,
    chunk: Bytes,
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            let Some(chunk) = self.chunks_left.blocking_recv() else { return Ok(0) };
            self.chunk = chunk?;
        }
        let count = buffer.len().min(self.chunk.len());
        self.chunk.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}
