//! Images that were pushed to the swarm. The store has their names and digests; the managers keep the blobs outside the Raft log.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::id::PushedImageId;
use super::meta::Meta;

/// A swarm with this many records refuses further pushes.
pub const MAX_PUSHED_IMAGES: usize = 2000;

/// An image under one name.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PushedImage {
    /// Its id.
    pub id: PushedImageId,
    /// Version and timestamps.
    #[serde(default)]
    pub meta: Meta,
    /// The fully qualified reference, with a tag and without a digest.
    pub name: String,
    /// Whether the name still leads here, and not to a later push.
    pub is_tagged: bool,
    /// The time of its last push.
    pub pushed_at: Timestamp,
    /// What it consists of.
    pub parts: ImageParts,
}

/// The blobs of an image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageParts {
    /// The digest of its manifest or, with several architectures, its index. Services pin it.
    pub digest: String,
    /// The media type of that document.
    pub media_type: String,
    /// The digest of the configuration for each architecture, as Go names it.
    pub configs: BTreeMap<String, String>,
    /// The size of each blob by its digest, documents included.
    pub blobs: BTreeMap<String, u64>,
}

/// The digest that a reference pins.
#[must_use]
pub fn pinned_digest(reference: &str) -> Option<&str> {
    Some(reference.split_once('@')?.1)
}
