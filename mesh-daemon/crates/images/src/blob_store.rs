//! The blobs of pushed images, as a manager keeps them.
//!
//! Layers are stored uncompressed, so a layer's digest is its diff id. An image's manifest then follows from its configuration, and
//! has the same digest whichever program has saved the image, and in whatever compression.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use mesh_base::locker::Locker;
use mesh_model::pushed_image::ImageParts;
use parking_lot::Mutex;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::blob_source::{self, BlobSource};
use super::content::Content;
use super::manifest::{self, ConfigFile, OCI_INDEX, OCI_MANIFEST, malformed};
use super::{Digest, ImageError, blocking};
use crate::file_stream::FileStream;

/// The largest layer that a node unpacks.
const MAX_BLOB_BYTES: u64 = 32 << 30;
const CHUNK_BYTES: u64 = 256 << 10;
/// A client's zstd stream may make the decoder hold 2^23 bytes.
const MAX_WINDOW_LOG: u32 = 23;

/// A directory of blobs. It exists from the first of them on.
#[derive(Debug)]
pub struct BlobStore {
    root: PathBuf,
    content: Mutex<Option<Arc<Content>>>,
    /// Keeps two callers from fetching one blob.
    fetching: Locker,
}

impl BlobStore {
    /// The store in a directory. Does no I/O.
    #[must_use]
    pub fn new(root: PathBuf) -> Arc<Self> {
        Arc::new(Self { root, content: Mutex::default(), fetching: Locker::default() })
    }

    fn content(&self) -> Result<Arc<Content>, ImageError> {
        let mut content = self.content.lock();
        let opened = content.clone().map_or_else(|| Content::open(&self.root).map(Arc::new), Ok)?;
        Ok(Arc::clone(content.insert(opened)))
    }

    /// Whether the store has ever had a blob.
    pub fn exists(&self) -> bool {
        self.root.exists()
    }

    /// Whether the store has the blob.
    pub fn has(&self, digest: &Digest) -> bool {
        self.content().is_ok_and(|content| content.has(digest))
    }

    /// Whether the store has the blob, for a push that relies on the answer: [`Self::retain`] then counts the blob as new.
    #[expect(clippy::disallowed_methods, reason = "it is compared with the times of files")]
    pub fn keep(&self, digest: &Digest) -> bool {
        let file = self.content().ok().and_then(|content| File::open(content.path(digest)).ok());
        file.is_some_and(|file| file.set_modified(SystemTime::now()).is_ok())
    }

    /// Stores a blob that a client sends, compressed with zstd.
    ///
    /// # Errors
    /// The blob has another digest or is too large, the stream fails, or the disk is full.
    pub async fn receive(&self, digest: Digest, chunks: FileStream) -> Result<(), ImageError> {
        let content = self.content()?;
        let store = move |reader: &mut dyn io::Read| {
            let failed = |source| ImageError::Transfer { digest: digest.clone(), source };
            let mut decoder = zstd::Decoder::new(reader).map_err(failed)?;
            decoder.window_log_max(MAX_WINDOW_LOG).map_err(failed)?;
            content.receive(&mut decoder, &digest, MAX_BLOB_BYTES)
        };
        blob_source::read_blocking(chunks, store).await
    }

    /// Gets a blob from another manager, unless the store has it.
    ///
    /// # Errors
    /// The blob has another digest or is too large, the source fails, or the disk is full.
    pub async fn fetch(&self, source: &dyn BlobSource, digest: &Digest) -> Result<(), ImageError> {
        let _guard = self.fetching.lock(digest.hex()).await;
        if self.keep(digest) {
            Ok(())
        } else {
            blob_source::fetch(self.content()?, source, digest, MAX_BLOB_BYTES).await
        }
    }

    /// Streams a blob. If it turns out to be damaged, the stream fails and the blob is removed, so that it is replaced.
    ///
    /// # Errors
    /// The blob does not exist.
    pub fn read(&self, digest: &Digest) -> io::Result<FileStream> {
        let path = self.content().map_err(io::Error::other)?.path(digest);
        let reader = VerifyingReader { file: File::open(&path)?, path, digest: digest.clone(), hash: Sha256::new() };
        let next = |mut reader: VerifyingReader| async move {
            tokio::task::spawn_blocking(move || Ok(reader.next()?.map(|chunk| (chunk, reader)))).await?
        };
        Ok(stream::try_unfold(reader, next).boxed())
    }

    /// Writes the manifests of an image whose configurations, one for each architecture, and layers it has.
    ///
    /// # Errors
    /// A blob is missing, or a configuration is invalid or not for Linux.
    pub async fn assemble(&self, configs: Vec<Digest>) -> Result<ImageParts, ImageError> {
        let content = self.content()?;
        blocking(move || assemble(&content, &configs)).await
    }

    /// Removes the blobs that are neither `needed` nor newer than `min_age`.
    ///
    /// # Errors
    /// A blob cannot be removed.
    pub fn retain(&self, needed: &BTreeSet<Digest>, min_age: Duration) -> Result<(), ImageError> {
        if !self.exists() {
            return Ok(());
        }
        let content = self.content()?;
        let age = |blob| fs::metadata(content.path(blob)).ok()?.modified().ok()?.elapsed().ok();
        let blobs = content.list()?;
        let mut idle = blobs.iter().filter(|(blob, _)| !needed.contains(blob) && age(blob) >= Some(min_age));
        idle.try_for_each(|(blob, _)| content.remove(blob))
    }
}

struct VerifyingReader {
    file: File,
    path: PathBuf,
    digest: Digest,
    hash: Sha256,
}

impl VerifyingReader {
    fn next(&mut self) -> io::Result<Option<Bytes>> {
        let mut chunk = Vec::with_capacity(CHUNK_BYTES as usize);
        self.file.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk)?;
        self.hash.update(&chunk);
        // Before the last chunk leaves: a receiver stops reading once a blob is too long.
        if (chunk.len() as u64) < CHUNK_BYTES && Digest::from_hash(self.hash.clone()) != self.digest {
            fs::remove_file(&self.path)?;
            tracing::error!(digest = %self.digest, "pushed images: removed a damaged blob");
            return Err(io::Error::new(io::ErrorKind::InvalidData, "its copy was damaged, and is now removed"));
        }
        Ok(Some(Bytes::from(chunk)).filter(|chunk| !chunk.is_empty()))
    }
}

fn assemble(content: &Content, configs: &[Digest]) -> Result<ImageParts, ImageError> {
    let mut parts = ImageParts::default();
    let mut manifests = BTreeMap::new();
    let mut describe = |digest: &Digest, media_type: &str| {
        let size = content.size(digest)?;
        parts.blobs.insert(digest.to_string(), size);
        Ok::<_, ImageError>(json!({ "mediaType": media_type, "digest": digest.to_string(), "size": size }))
    };
    let store = |document: Value| content.ingest(&mut document.to_string().as_bytes(), None);
    for digest in configs {
        let what = format!("image configuration {digest}");
        let bytes = content.document(digest)?;
        let (os, architecture) = manifest::platform(&what, &bytes)?;
        if os != "linux" || parts.configs.insert(architecture.clone(), digest.to_string()).is_some() {
            return Err(ImageError::Unsupported {
                what: "this further platform",
                found: format!("{os}/{architecture}"),
            });
        }
        let config: ConfigFile = serde_json::from_slice(&bytes).map_err(|source| malformed(&what, source))?;
        manifest::check_layer_count(config.rootfs.diff_ids.len())?;
        let layers =
            config.rootfs.diff_ids.iter().map(|diff_id| describe(diff_id, "application/vnd.oci.image.layer.v1.tar"));
        let layers = layers.collect::<Result<Vec<_>, _>>()?;
        let config = describe(digest, "application/vnd.oci.image.config.v1+json")?;
        let manifest =
            store(json!({ "schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": config, "layers": layers }))?;
        let mut entry = describe(&manifest, OCI_MANIFEST)?;
        entry["platform"] = json!({ "architecture": architecture, "os": os });
        manifests.insert(architecture, (manifest, entry));
    }
    let (mut digests, entries): (Vec<_>, Vec<_>) = manifests.into_values().unzip();
    let (top, media_type) = match digests.pop().filter(|_| digests.is_empty()) {
        Some(only) => (only, OCI_MANIFEST),
        None => (store(json!({ "schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries }))?, OCI_INDEX),
    };
    describe(&top, media_type)?;
    Ok(ImageParts { digest: top.to_string(), media_type: media_type.to_owned(), ..parts })
}

#[cfg(test)]
mod tests {
    use futures_util::TryStreamExt as _;
    use futures_util::future::BoxFuture;

    use super::*;
    use crate::{ARCHITECTURE, layout};

    impl BlobSource for BlobStore {
        fn open<'a>(&'a self, digest: &'a Digest) -> BoxFuture<'a, io::Result<FileStream>> {
            Box::pin(std::future::ready(self.read(digest)))
        }
    }

    async fn send(store: &BlobStore, digest: &Digest, bytes: &[u8]) -> Result<(), ImageError> {
        let packed = Bytes::from(zstd::encode_all(bytes, 1).unwrap());
        store.receive(digest.clone(), stream::iter([Ok(packed)]).boxed()).await
    }

    async fn put(store: &BlobStore, bytes: &[u8]) -> Digest {
        send(store, &Digest::of(bytes), bytes).await.unwrap();
        Digest::of(bytes)
    }

    #[tokio::test]
    async fn a_node_finds_its_architecture_in_an_image_whose_digest_depends_on_no_order() {
        let folder = tempfile::tempdir().unwrap();
        let (store, mut configs) = (BlobStore::new(folder.path().join("pushed")), Vec::new());
        for architecture in [ARCHITECTURE, "s390x"] {
            let layer = put(&store, architecture.as_bytes()).await;
            let config = json!({ "os": "linux", "architecture": architecture, "rootfs": { "diff_ids": [layer] } });
            configs.push(put(&store, config.to_string().as_bytes()).await);
        }
        let parts = store.assemble(configs.clone()).await.unwrap();
        assert_eq!(store.assemble(configs.iter().rev().cloned().collect()).await.unwrap(), parts);
        assert_eq!((parts.blobs.len(), parts.media_type.as_str()), (7, OCI_INDEX));
        let found = layout(&*store, &parts.digest.parse().unwrap()).await.unwrap();
        assert_eq!((&found.config, &found.layers[0].0), (&configs[0], &Digest::of(ARCHITECTURE.as_bytes())));
    }

    #[tokio::test]
    async fn a_wrong_blob_is_refused_and_a_damaged_or_idle_one_removed() {
        let folder = tempfile::tempdir().unwrap();
        let store = BlobStore::new(folder.path().to_owned());
        let refused = send(&store, &Digest::of(b"one"), b"other").await;
        assert!(matches!(refused, Err(ImageError::Mismatch { .. })) && !store.has(&Digest::of(b"one")));
        let [damaged, needed, idle] = [put(&store, b"a").await, put(&store, b"b").await, put(&store, b"c").await];
        fs::write(store.content().unwrap().path(&damaged), "x").unwrap();
        assert!(store.read(&damaged).unwrap().try_collect::<Vec<_>>().await.is_err());
        store.retain(&BTreeSet::new(), Duration::from_secs(60)).unwrap();
        assert!(store.has(&idle));
        store.retain(&[needed.clone()].into(), Duration::ZERO).unwrap();
        assert_eq!([damaged, needed, idle].map(|blob| store.has(&blob)), [false, true, false]);
    }
}
