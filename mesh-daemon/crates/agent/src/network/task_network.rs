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
    /// Its network namespace.
    pub(crate) netns: PathBuf,
    /// Its addresses in the bridge network, if any.
    pub(crate) own: Vec<Cidr>,
    /// Its host-mode ports.
    pub(crate) ports: Vec<Port>,
    /// The link to which its ports are pinned, if any.
    pub(crate) pinned_link: Option<String>,
    /// Whether its egress links have the addresses of [`super::ipv6`].
    pub(crate) has_derived_ipv6: bool,
    /// Whether its node has restarted it, or created it again. The assignments then list it as a backend before it is ready.
    pub(crate) is_restarted: bool,
    pub(crate) readiness: Readiness,
}

/// Who may send connections to a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Readiness {
    /// Nobody any more. The managers count it as running until it has stopped.
    Unhealthy,
    /// Nobody yet.
    Starting,
    /// Its own node: the task accepts them.
    Listening,
    /// All nodes: the local data path has it as a backend.
    Linked,
}
