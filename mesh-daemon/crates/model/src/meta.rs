//! Metadata of all objects: version, timestamps, name and labels.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::unknown::Unknown;

/// A store version. An object carries the version of its last write, and an update must present it (optimistic locking).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Version(pub u64);

/// Version and timestamps of an object. Only the store writes them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meta {
    /// The change that wrote the object last.
    pub version: Version,
    /// When the object was made.
    pub created_at: Timestamp,
    /// When it was written last.
    pub updated_at: Timestamp,
    /// Fields written by a newer meshd.
    #[serde(skip)]
    pub unknown: Unknown,
}

/// User-defined labels.
pub type Labels = BTreeMap<String, String>;

/// The name and the labels that a user gives an object.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Annotations {
    /// Unique among objects of its kind, ignoring case.
    pub name: String,
    /// User-defined labels. mesh interprets some: see docs/reference/labels.md.
    pub labels: Labels,
}

impl Annotations {
    /// A name without labels.
    #[must_use]
    pub fn named(name: impl Into<String>) -> Self {
        Self { name: name.into(), labels: Labels::new() }
    }
}
