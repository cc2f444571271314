//! Changes and proposals: the form of a transaction in the Raft log.

use jiff::Timestamp;
use mesh_model::meta::Version;
use mesh_model::task::Progress;
use serde::{Deserialize, Serialize};

use super::object::{AnyObject, Kind};

/// One change.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Change {
    /// Creates or replaces an object.
    Put {
        /// The object.
        object: AnyObject,
        /// The expected version; None for a new object.
        seen: Option<Version>,
    },
    /// Updates only a task's progress.
    Progress {
        /// The task's id.
        id: RawId,
        /// The expected version.
        seen: Version,
        /// The new progress.
        progress: Box<Progress>,
    },
    /// Removes an object.
    Remove {
        /// The object's kind.
        kind: Kind,
        /// The object's id.
        id: RawId,
        /// The expected version.
        seen: Version,
    },
    /// A precondition: an object that was only read must be unchanged.
    Require {
        /// The object's kind.
        kind: Kind,
        /// The object's id.
        id: RawId,
        /// The expected version.
        seen: Version,
    },
}

/// The 128 bits of any id. A hexadecimal string in JSON, whose numbers are limited to 64 bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RawId(pub u128);

impl Serialize for RawId {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{:x}", self.0))
    }
}

impl<'de> Deserialize<'de> for RawId {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = std::borrow::Cow::<'de, str>::deserialize(deserializer)?;
        u128::from_str_radix(&text, 16).map(Self).map_err(serde::de::Error::custom)
    }
}

impl Change {
    /// Kind and id of the affected object.
    pub(super) fn target(&self) -> (Kind, u128) {
        match self {
            Self::Put { object, .. } => (object.kind(), object.id_bits()),
            Self::Progress { id, .. } => (Kind::Task, id.0),
            Self::Remove { kind, id, .. } | Self::Require { kind, id, .. } => (*kind, id.0),
        }
    }

    /// The version that its writer saw.
    pub(super) fn expected_version(&self) -> Option<Version> {
        match self {
            Self::Put { seen, .. } => *seen,
            Self::Progress { seen, .. } | Self::Remove { seen, .. } | Self::Require { seen, .. } => Some(*seen),
        }
    }
}

/// A transaction proposed for consensus.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Proposal {
    /// Applied atomically.
    pub changes: Vec<Change>,
    /// The proposer's time, used for the objects' timestamps.
    pub at: Timestamp,
    /// If set, the proposal applies only when it is appended in this term.
    pub fence: Option<u64>,
}
