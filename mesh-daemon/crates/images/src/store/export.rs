//! Streams images as a tar archive that is both an OCI image layout and a `docker save` archive.
//!
//! Blobs are written as stored, so the image id and the digest that services pin stay the same on the loading node.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mesh_archive::{BLOCK_BYTES, DOCKER_MANIFEST, INDEX, NAME_ANNOTATION, TAG_ANNOTATION, padding};
use serde_json::{Value, json};
use tokio_util::io::ReaderStream;

use super::ImageStore;
use crate::FileStream;
use crate::{Digest, ImageError, blocking, familiar, manifest, references};

const CHUNK_BYTES: usize = 128 << 10;

/// An image to export, by one of its references.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Export {
    /// The archive records the reference.
    Named(String),
    /// The image has no name in the archive.
    Unnamed(String),
}

/// The size of each blob of an archive.
pub(super) type ExportedBlobs = BTreeMap<Digest, u64>;

#[derive(Default)]
struct ArchivePlan {
    blobs: ExportedBlobs,
    /// The entries of `index.json`.
    descriptors: Vec<Value>,
    /// The entries of `manifest.json`, by image id.
    images: BTreeMap<Digest, Value>,
}

impl ImageStore {
    /// Returns the archive of some images. The stream holds no lease, so a slow reader blocks no removal.
    ///
    /// # Errors
    /// An image does not exist, or lacks a blob.
    pub async fn export(&self, images: BTreeSet<Export>) -> Result<FileStream, ImageError> {
        let _lease = self.lease().await;
        let store = self.clone();
        let plan = move || images.iter().try_fold(ArchivePlan::default(), |plan, image| store.plan_export(plan, image));
        let ArchivePlan { blobs, descriptors, images } = blocking(plan).await?;
        let protected = Arc::new(blobs.clone());
        let mut exports = self.inner.exports.lock();
        exports.retain(|export| export.strong_count() > 0);
        exports.push(Arc::downgrade(&protected));

        let documents = [
            document("oci-layout", &json!({ "imageLayoutVersion": "1.0.0" })),
            document(INDEX, &json!({ "schemaVersion": 2, "mediaType": manifest::OCI_INDEX, "manifests": descriptors })),
            document(DOCKER_MANIFEST, &images.into_values().collect()),
        ];
        let content = self.inner.content.clone();
        let blobs = stream::iter(blobs).flat_map(move |(digest, size)| {
            let _protected = &protected;
            let file = stream::once(tokio::fs::File::open(content.path(&digest)));
            let chunks = file.map_ok(|file| ReaderStream::with_capacity(file, CHUNK_BYTES)).try_flatten();
            member(&blob_path(&digest), size, chunks.boxed())
        });
        Ok(stream::iter(documents).flatten().chain(blobs).chain(zeros(2 * BLOCK_BYTES)).boxed())
    }

    fn plan_export(&self, mut plan: ArchivePlan, export: &Export) -> Result<ArchivePlan, ImageError> {
        let (Export::Named(reference) | Export::Unnamed(reference)) = export;
        let content = &self.inner.content;
        let parsed = references::parse(reference)?;
        let named = self.references().find(&parsed).map(|(_, named)| named.clone());
        let named = named.ok_or_else(|| ImageError::Unknown { reference: reference.clone() })?;
        let image = manifest::read(content, &named.manifest)?;
        let layers = || image.layers.iter().map(|layer| &layer.blob);
        // Of nested indexes the store keeps only the outermost, which alone leads nowhere.
        let lists_it = |top: Vec<u8>| String::from_utf8_lossy(&top).contains(image.manifest.hex());
        let root = if content.document(named.digest()).is_ok_and(lists_it) { named.digest() } else { &image.manifest };
        for blob in [root, &image.manifest, &image.id].into_iter().chain(layers()) {
            if !content.has(blob) {
                return Err(ImageError::Incomplete { reference: reference.clone(), blob: blob.clone() });
            }
            plan.blobs.insert(blob.clone(), content.size(blob)?);
        }
        let top = content.document(root)?;
        let media_type = manifest::Document::parse(reference, &top)?.media_type();
        let mut descriptor = json!({ "mediaType": media_type, "digest": root, "size": top.len() });
        let paths: Vec<_> = layers().map(blob_path).collect();
        let entry = json!({ "Config": blob_path(&image.id), "RepoTags": [], "Layers": paths });
        let entry = plan.images.entry(image.id.clone()).or_insert(entry);
        if let Export::Named(_) = export {
            descriptor["annotations"] = json!({ NAME_ANNOTATION: parsed.whole() });
            if let (Some(tag), None, Some(tags)) = (parsed.tag(), parsed.digest(), entry["RepoTags"].as_array_mut()) {
                descriptor["annotations"][TAG_ANNOTATION] = tag.into();
                tags.push(familiar(&parsed.whole()).into());
            }
        }
        plan.descriptors.push(descriptor);
        Ok(plan)
    }
}

fn blob_path(digest: &Digest) -> String {
    format!("blobs/sha256/{}", digest.hex())
}

fn document(path: &str, value: &Value) -> FileStream {
    let text = value.to_string();
    member(path, text.len() as u64, chunk(Ok(text.into())))
}

/// Frames the content of one file.
fn member(path: &str, size: u64, content: FileStream) -> FileStream {
    // Unlike ustar, the GNU format has sizes above 8 GiB.
    let mut header = tar::Header::new_gnu();
    let header = header.set_path(path).map(|()| {
        header.set_entry_type(tar::EntryType::Regular);
        header.set_size(size);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_cksum();
        Bytes::copy_from_slice(header.as_bytes())
    });
    chunk(header).chain(content).chain(zeros(padding(size))).boxed()
}

fn zeros(count: u64) -> FileStream {
    chunk(Ok((0..count).map(|_| 0).collect()))
}

fn chunk(bytes: io::Result<Bytes>) -> FileStream {
    stream::iter([bytes]).boxed()
}
