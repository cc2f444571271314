//! Resources, limits and placement.

use serde::{Deserialize, Serialize};

/// An amount of node resources.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Resources {
    /// Billionths of a processor.
    pub nano_cpus: i64,
    /// Bytes of memory.
    pub memory_bytes: i64,
    /// Generic resources.
    pub generic: Vec<GenericResource>,
}

/// A user-defined resource that nodes offer and tasks reserve.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum GenericResource {
    /// A number of interchangeable units.
    Discrete {
        /// The kind of resource.
        kind: String,
        /// The count.
        value: i64,
    },
    /// A single named unit.
    Named {
        /// The kind of resource.
        kind: String,
        /// The name.
        value: String,
    },
}

/// A string that is not a generic resource.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("\"{0}\" is not a generic resource: expected KIND=NUMBER or KIND=NAME")]
pub struct NotAResource(String);

impl std::str::FromStr for GenericResource {
    type Err = NotAResource;

    /// Parses `gpu=2` as discrete and `gpu=uuid1` as named.
    fn from_str(text: &str) -> Result<Self, NotAResource> {
        let wrong = || NotAResource(text.to_owned());
        let (kind, value) = text.split_once('=').ok_or_else(wrong)?;
        let is_kind =
            !kind.is_empty() && kind.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if !is_kind || value.is_empty() {
            return Err(wrong());
        }
        let kind = kind.to_owned();
        match value.parse::<i64>() {
            Ok(value) if value > 0 => Ok(Self::Discrete { kind, value }),
            Ok(_) => Err(wrong()),
            Err(_) => Ok(Self::Named { kind, value: value.to_owned() }),
        }
    }
}

/// Resource limits of a task. 0 is unlimited.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Limits {
    /// Billionths of a processor.
    pub nano_cpus: i64,
    /// Bytes of memory.
    pub memory_bytes: i64,
    /// Processes and threads.
    pub pids: i64,
}

/// What a task reserves, and its limits.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResourceRequirements {
    /// The limits.
    pub limits: Limits,
    /// The resources that the scheduler reserves.
    pub reservations: Resources,
    /// Bytes of swap beside the memory. None: the runtime's default; -1: no limit.
    pub swap_bytes: Option<i64>,
    /// How eagerly the kernel swaps, 0 to 100. None: the node's.
    pub swappiness: Option<i64>,
}

/// Placement constraints and preferences.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Placement {
    /// Each as `node.labels.zone==a`; all must hold.
    pub constraints: Vec<String>,
    /// In order: tasks are spread over the values of the first, within each over those of the next.
    pub preferences: Vec<Preference>,
    /// Maximum number of the service's tasks per node. 0: no limit.
    pub max_replicas: u64,
    /// The supported platforms. Empty: all.
    pub platforms: Vec<Platform>,
}

/// A placement preference.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Preference {
    /// Evenly over the values of this label, as `node.labels.zone`.
    Spread(String),
}

/// An architecture and operating system. An empty field matches any.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Platform {
    /// As `uname -m` or Go says it: `x86_64`, `amd64`, ...
    pub architecture: String,
    /// `linux`.
    pub os: String,
}
