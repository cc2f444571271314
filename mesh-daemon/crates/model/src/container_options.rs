//! The options that only standalone containers have.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::id::NetworkId;

/// Whether a task is in its node's bridge network.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Bridge {
    /// Only if it has no other network. Its networks have never changed.
    #[default]
    Fallback,
    /// By the link with this number.
    Link(usize),
    /// Not even without another network.
    Detached,
}

/// The part of a task that only standalone containers have.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerOptions {
    /// The restart policy, which the container's node applies.
    pub restart: Restart,
    /// Its attachment to the bridge network.
    pub bridge: Bridge,
    /// Why the allocator refused the latest [connection](crate::standalone::ContainerChange::Connect).
    pub allocation_error: String,
    /// The names of its networks, by which a stopped container finds one that was removed and created again.
    pub network_names: BTreeMap<NetworkId, String>,
}

/// Docker's restart policy of a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Restart {
    /// Never.
    #[default]
    No,
    /// After every exit. A container that a user stopped starts again with the daemon.
    Always,
    /// After every exit, until a user stops it.
    UnlessStopped,
    /// After a non-zero exit, at most this many times. 0: no limit.
    OnFailure(u32),
}
