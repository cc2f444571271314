//! Standalone containers: those that a user of a node runs by hand, as `docker run` does. Each is a task without a
//! service, since its addresses and names are the cluster's; its node asks managers for it.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::container::ContainerSpec;
use super::id::TaskId;
use super::resources::ResourceRequirements;
use super::service::Port;
use super::state::TaskState;
use super::task::LogDriver;

/// What a node asks of managers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ContainerRequest {
    /// A container is to be made on the node that asks. It does not run yet.
    Make(Box<Standalone>),
    /// One that was made is to run.
    Start(TaskId),
    /// One is to go, whatever it does.
    Remove(TaskId),
    /// How one is, once it has come so far, or cannot.
    Watch(TaskId, TaskState),
}

/// A standalone container, as its user wants it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Standalone {
    /// Its task.
    pub id: TaskId,
    /// What people call it, and find it by in its networks.
    pub name: String,
    /// What runs.
    pub container: ContainerSpec,
    /// What it may use.
    pub resources: ResourceRequirements,
    /// Where its output goes. None: the runtime's default.
    pub log_driver: Option<LogDriver>,
    /// The cluster's networks that it is to be in.
    pub networks: Vec<Attachment>,
    /// Ports of its node that lead to it.
    pub ports: Vec<Port>,
    /// Whether nothing of it stays when it has ended.
    pub auto_remove: bool,
}

/// A network that a standalone container is to be in.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// Its name or id.
    pub network: String,
    /// Names that the container has in it beside its own.
    pub aliases: Vec<String>,
    /// Addresses asked for; empty: any.
    pub addresses: Vec<IpAddr>,
}
