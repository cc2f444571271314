//! What versions up to 0.3 store in place of [volumes](super::volume). A swarm has these records until its format rises.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::id::NodeId;
use super::volume::Rank;

/// The node on which a slot last ran with a local volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Home {
    /// The node.
    pub node: NodeId,
    /// Its host name, which outlives its removal.
    pub hostname: String,
    /// The earlier homes, which have older copies of the data; the latest last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub older: Vec<NodeId>,
    /// That the slot runs without some of its data, and its count of forced updates at that time. Only a further forced update
    /// acknowledges it: nobody may watch a deployment or a rollback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moved: Option<(u64, String)>,
    /// When the slot was last in use there; None while it is. Tells which of two services has the later data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_since: Option<Timestamp>,
    /// Set while it is known only from a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<Restored>,
}

/// The data may have moved since a backup. A slot with `wait` starts at such a home only after a forced update, unless the backup's task
/// proves to be running still.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restored {
    /// The time of the restore.
    pub at: Timestamp,
    /// The service's count of forced updates then.
    pub force_update: u64,
}

/// The homes of a removed service, for a new one with its volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerHomes {
    /// The service's name.
    pub service: String,
    /// Its [data sources](crate::service::ServiceSpec::data_sources).
    pub volumes: Vec<String>,
    /// Whether it [wrote](crate::service::ServiceSpec::writes_to_volume) to a named volume.
    #[serde(default)]
    pub wrote: bool,
    /// Its [directories](crate::service::ServiceSpec::data_directories).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub directories: Vec<String>,
    /// Its rank.
    #[serde(default)]
    pub claim: Rank,
    /// The home of each slot.
    pub homes: BTreeMap<u64, Home>,
}
