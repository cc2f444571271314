//! Describes the images of the store.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde_json::Value;

use super::{ImageStore, Lease, parts};
use crate::references::Named;
use crate::{Digest, ImageError, blocking, manifest};

/// One image, as a list shows it. Manifests with the same configuration, such as a gzip and a zstd variant, are one image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageSummary {
    /// The image's references.
    pub names: Vec<String>,
    /// For each reference, the digest of the index or manifest by which a registry knows it.
    pub digests: BTreeMap<String, Digest>,
    /// Digest of one of its manifests.
    pub manifest: Digest,
    /// Digest of its configuration.
    pub id: Digest,
    /// The creation time in the image configuration.
    pub created: Option<String>,
    /// When the image last got a reference, if known.
    pub tagged: Option<Timestamp>,
    /// The labels in the image configuration.
    pub labels: BTreeMap<String, String>,
    /// The size of each blob and unpacked layer. Other images may share them.
    pub parts: BTreeMap<Digest, u64>,
}

impl ImageSummary {
    /// An image of which only the digests are known.
    #[must_use]
    pub fn new(id: Digest, manifest: Digest) -> Self {
        let (names, digests, labels, parts) = Default::default();
        Self { names, digests, manifest, id, created: None, tagged: None, labels, parts }
    }

    /// The total size, including shared content.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.parts.values().sum()
    }
}

/// What `docker image inspect` and `docker history` show beyond the summary.
#[derive(Clone, Debug, Default)]
pub struct ImageDetails {
    /// The whole image configuration (image-spec, config.md).
    pub configuration: Value,
    /// The size of each layer, lowest first: of its files once it is unpacked, and of its blob until then.
    pub layer_bytes: Vec<u64>,
}

impl ImageStore {
    /// Lists the local images. Blocks.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn list(&self, _lease: &Lease) -> Result<Vec<ImageSummary>, ImageError> {
        let mut by_manifest: BTreeMap<Digest, Vec<(String, Named)>> = BTreeMap::new();
        for (name, named) in self.references().iter() {
            by_manifest.entry(named.manifest.clone()).or_default().push((name.to_owned(), named.clone()));
        }
        let sizes = self.inner.sizes()?;
        let mut by_id = BTreeMap::new();
        for (manifest, references) in by_manifest {
            // List a corrupt image too, so that the user can remove it.
            let image = manifest::read(&self.inner.content, &manifest).ok();
            let id = image.as_ref().map_or(&manifest, |image| &image.id).clone();
            let summary = by_id.entry(id.clone()).or_insert_with(|| ImageSummary::new(id, manifest));
            for (name, named) in references {
                summary.tagged = summary.tagged.max(named.tagged);
                summary.digests.insert(name, named.digest().clone());
            }
            summary.names = summary.digests.keys().cloned().collect();
            if let Some(image) = image {
                let size = |part: Digest| sizes.get(&part).map(|bytes| (part, *bytes));
                summary.parts.extend(parts(&image).into_iter().filter_map(size));
                summary.created = image.created;
                summary.labels = image.config.labels.unwrap_or_default();
            }
        }
        Ok(by_id.into_values().collect())
    }

    /// Reads the details of a local image.
    ///
    /// # Errors
    /// The image does not exist or is corrupt.
    pub async fn details(&self, reference: &str) -> Result<ImageDetails, ImageError> {
        let store = self.clone();
        let reference = reference.to_owned();
        let lease = self.lease().await;
        let read = move || {
            let image = store.find(&lease, &reference)?.ok_or(ImageError::Unknown { reference })?;
            let content = &store.inner.content;
            let layers = &store.inner.layers;
            let configuration = serde_json::from_slice(&content.document(&image.id)?)
                .map_err(|source| manifest::malformed(&format!("image configuration {}", image.id), source))?;
            let sizes = image.layers.iter().map(|layer| layers.size(layer).or_else(|| content.size(&layer.blob).ok()));
            Ok(ImageDetails { configuration, layer_bytes: sizes.map(Option::unwrap_or_default).collect() })
        };
        blocking(read).await
    }
}
