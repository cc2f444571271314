//! Recovers images from the content store after their references are lost. They are then known only by digest.

use std::collections::BTreeMap;

use jiff::Timestamp;

use super::content::{Content, DOCUMENT_BYTES};
use super::digest::Digest;
use super::manifest::{self, Document};
use super::references::{Named, Origin};

/// Finds every image in the content store, with its index if there is one.
pub(super) fn images(content: &Content, now: Timestamp) -> Vec<Named> {
    let blobs = content.list().unwrap_or_default();
    let small: Vec<_> = blobs.into_iter().filter(|(_, bytes)| *bytes <= DOCUMENT_BYTES).map(|(blob, _)| blob).collect();
    let is_image = |blob: &&Digest| manifest::read(content, blob).is_ok();
    let mut found: BTreeMap<Digest, Option<Digest>> =
        small.iter().filter(is_image).map(|blob| (blob.clone(), None)).collect();
    for blob in small {
        let document = content.document(&blob).and_then(|bytes| Document::parse("a blob", &bytes));
        let Ok(Document::Index(index)) = document else { continue };
        for entry in index.manifests().iter().filter_map(|entry| manifest::digest(entry).ok()) {
            if let Some(of) = found.get_mut(&entry) {
                *of = Some(blob.clone());
            }
        }
    }
    found.into_iter().map(|(manifest, index)| Named::new(manifest, index, Origin::Local, now)).collect()
}
