//! Standalone containers, as from `docker run`. Their addresses and names are cluster-wide, so each is a task without a
//! service that its node requests from the managers.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::container::ContainerSpec;
use super::id::TaskId;
use super::resources::ResourceRequirements;
use super::service::Port;
use super::state::TaskState;
use super::task::LogDriver;

/// A node's request to the managers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ContainerRequest {
    /// Creates a container on the requesting node, without starting it.
    Make(Box<Standalone>),
    /// Starts a created container.
    Start(TaskId),
    /// Removes a container in any state.
    Remove(TaskId),
    /// Waits until a container reaches this state or has an error.
    Watch(TaskId, TaskState),
}

/// The spec of a standalone container.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Standalone {
    /// Its task.
    pub id: TaskId,
    /// Its name, which is also its DNS name.
    pub name: String,
    /// The container spec.
    pub container: ContainerSpec,
    /// Its resource limits.
    pub resources: ResourceRequirements,
    /// The log driver. None: the runtime's default.
    pub log_driver: Option<LogDriver>,
    /// The cluster networks to attach to.
    pub networks: Vec<Attachment>,
    /// Its host-mode ports.
    pub ports: Vec<Port>,
    /// Whether it is removed on exit (`--rm`).
    pub auto_remove: bool,
}

/// A network attachment of a standalone container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// Its name or id.
    pub network: String,
    /// Additional DNS names in this network.
    pub aliases: Vec<String>,
    /// Addresses asked for; empty: any.
    pub addresses: Vec<IpAddr>,
}
