//! Standalone containers, as from `docker run`. Their addresses and names are cluster-wide, so each is a task without a
//! service that its node requests from the managers.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::assignment::AssignedTask;
use super::container::ContainerSpec;
pub use super::container_options::Restart;
pub use super::container_options::{Bridge, ContainerOptions};
use super::endpoint::Port;
use super::id::TaskId;
use super::resources::ResourceRequirements;
use super::state::TaskState;
use super::task::LogDriver;

/// Maximum number of networks of a container. The MAC address has six bits for the link number.
pub const MAX_LINKS: usize = 64;
/// Minimum length of an abbreviated network id, so that a short name is not mistaken for one.
pub const MIN_ID_PREFIX: usize = 4;
/// The name of the node-local network.
pub const BRIDGE: &str = "bridge";
/// The network mode of a container without a network.
pub const NO_NETWORK: &str = "none";

/// A node's request to the managers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ContainerRequest {
    /// `MakeWith` the default options, as a node of version 0.4 sends it.
    Make(Box<Standalone>),
    /// Creates a container on the requesting node, without starting it.
    MakeWith(Box<Standalone>, ContainerOptions),
    /// Changes a container.
    Change(TaskId, ContainerChange),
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

/// A change of an existing container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ContainerChange {
    /// The [run](super::task::TaskStatus::run) with this number is over: the task begins the next one as a new task does.
    Renew(u32),
    /// Attaches it to a network.
    Connect(Attachment),
    /// Detaches it from the network with this name or id.
    Disconnect(String),
    /// Sets its name.
    Rename(String),
    /// Sets its restart policy.
    Restart(Restart),
}

/// A command from the API to the agent of the same node. It needs no manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunCommand {
    /// Changes nothing. The reply comes once the agent has acted on an earlier exit.
    Query,
    /// A user stops the container: the restart policy does not apply to the rest of this run.
    CancelRestarts,
    /// Stops an active container, optionally with another grace period, and starts it within the same run.
    Restart(Option<Duration>),
    /// A user removes the container. Without this, it outlives its task as an orphan.
    Release,
}

/// The agent's reply to a [`RunCommand`].
#[derive(Debug, Clone)]
pub struct RunReply {
    /// The phase of the current run.
    pub phase: RunPhase,
    /// The assignment that the agent has applied.
    pub assigned: Arc<AssignedTask>,
}

/// The phase of a container's run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunPhase {
    /// It waits for its start.
    Waiting,
    /// It runs, or its policy is about to restart it.
    Active,
    /// It has ended, and has released its links and ports.
    Ended,
}

/// What the restart policy has done since a user started the container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Restarts {
    /// The number of restarts.
    pub count: u32,
    /// Whether the container has exited and waits for the next one.
    pub is_pending: bool,
    /// Whether the swarm has lost its task, so that it cannot start again.
    pub is_orphaned: bool,
}
