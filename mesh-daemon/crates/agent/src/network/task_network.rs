//! What a task's runner tells the rest of the agent about its links.

use std::collections::BTreeMap;
use std::path::PathBuf;

use mesh_base::cidr::Cidr;
use mesh_model::id::TaskId;
use mesh_model::service::Port;
use tokio::sync::watch;

/// The attached tasks.
pub(crate) type TaskLinks = watch::Receiver<BTreeMap<TaskId, TaskNetwork>>;

/// The network state of an attached task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TaskNetwork {
    /// Host-side veth names, in the order of their numbers.
    pub(crate) names: Vec<String>,
    /// The task's network namespace.
    pub(crate) netns: PathBuf,
    /// The task's addresses in the bridge network, if any.
    pub(crate) own: Vec<Cidr>,
    /// The task's host-mode ports.
    pub(crate) ports: Vec<Port>,
    /// The link to which the task's ports are pinned, if any.
    pub(crate) pinned_link: Option<String>,
    /// Whether the task's egress links have the addresses of [`super::ipv6`].
    pub(crate) has_derived_ipv6: bool,
    /// Whether this node has restarted the task, or created it again. The assignments then list it as a backend before it is ready.
    pub(crate) is_restarted: bool,
    pub(crate) readiness: Readiness,
}

/// Who may send connections to a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Readiness {
    /// Nobody any more. The managers count the task as running until it has stopped.
    Unhealthy,
    /// Nobody yet.
    Starting,
    /// The task's own node: the task accepts connections.
    Listening,
    /// All nodes: the local data path has the task as a backend.
    Linked,
}
