//! The cluster's format version, which covers the Raft log and the messages between nodes.
//!
//! | format | adds |
//! |---|---|
//! | 1 | version 0.1 |
//! | 2 | long port lists as [ranges](crate::ports); non-serving tasks in assignments ([`NON_SERVING_TASKS`]) |
//! | 3 | task state changes without the spec ([`PROGRESS`]) |
//! | 4 | standalone containers that restart, change networks or bind ports to an address ([`CONTAINER_CHANGES`]); IPsec keys for each pair of nodes ([`PAIR_KEYS`]) |
//! | 5 | floating addresses ([`FLOATING_ADDRESSES`]) |
//! | 6 | pushed images and revisions of stacks ([`PUSHED_IMAGES`], [`REVISIONS`]) |
//! | 7 | rules between services ([`ACCESS_RULES`]); autoscaling ([`AUTOSCALING`]); spared tasks ([`SPARED_TASKS`]); inventories ([`INVENTORIES`]) |
//! | 8 | managers compare their histories ([`LINEAGE`]); the [status of a container](super::task::ContainerStatus) has its mounts and listeners; typed reasons ([`REASONS`]); stored deployments ([`DEPLOYMENTS`]); volumes and their moves; devices and other [extensions](super::extension) ([`EXTENSIONS`]); scheduled jobs ([`SCHEDULES`]); imports ([`IMPORTS`]) |
//!
//! A cluster has the highest format that all its nodes read. The leader raises it and never lowers it, and no feature
//! is used before its format. New fields need no new format: older managers [preserve](super::unknown) them.

use super::cluster::{Cluster, PublishedAt};
pub use super::format_number::FORMAT;
use super::format_number::first;
use super::node::{Node, NodeState};

/// From this format on, tasks are stored with their [reason](super::reason). An older manager would change only the text.
pub const REASONS: u32 = 8;

/// From this format on, the store has [deployments](super::deployment), and the leader drives them.
pub const DEPLOYMENTS: u32 = 8;

/// Nodes that read this format apply [extensions](super::extension). An older one would drop a restriction.
pub const EXTENSIONS: u32 = 8;

/// From this format on, jobs may have a [schedule](super::schedule). An older leader would run them with each update.
pub const SCHEDULES: u32 = 8;

/// From this format on, the store may have an [import](super::import).
pub const IMPORTS: u32 = 8;

/// From this format on, the store chains a hash over its transactions. All managers thus begin with the same one.
pub const LINEAGE: u32 = 8;

/// Nodes that read this format enforce [rules between services](mesh_base::access_rule).
pub const ACCESS_RULES: u32 = 7;

/// Nodes that read this format [scale services](super::autoscale), and report their load.
pub const AUTOSCALING: u32 = 7;

/// From this format on, nodes keep a [spared](super::task::Task::is_spared) task running, and the store lets it be reinstated.
pub const SPARED_TASKS: u32 = 7;

/// Nodes that read this format answer a request for their [inventory](super::assignment::Inventory).
pub const INVENTORIES: u32 = 7;

/// From this format on, the store has [pushed images](super::pushed_image), and nodes fetch them.
pub const PUSHED_IMAGES: u32 = 6;

/// From this format on, the store has [revisions](super::revision).
pub const REVISIONS: u32 = 6;

/// From this format on, there may be [floating addresses](super::floating). An older leader would withdraw them from all nodes.
pub const FLOATING_ADDRESSES: u32 = 5;

/// Nodes that read this format tell each other by gossip which of their tasks have stopped.
pub const NODE_REPORTS: u32 = 5;

/// From this format on, standalone containers have [options](super::standalone::ContainerOptions) and accept
/// [changes](super::standalone::ContainerChange).
pub const CONTAINER_CHANGES: u32 = 4;

/// From this format on, IPsec keys belong to [pairs of nodes](super::cluster::SharedKey::ESP_PAIRS), and the
/// [settings of encryption](super::assignment::TunnelSettings) apply.
pub const PAIR_KEYS: u32 = 4;

/// From this format on, the log and sessions carry a task's [progress](super::task::Progress) instead of the whole
/// task. Unknown fields in it are not preserved, so a new field of the task status needs a new format.
pub const PROGRESS: u32 = 3;

/// From this format on, assignments include [non-serving](super::assignment::Backend::is_non_serving) tasks. Older nodes
/// would send them connections.
pub const NON_SERVING_TASKS: u32 = 2;

/// The highest format that all nodes read. Workers that are down do not count: an older one that returns decodes what it can.
#[must_use]
pub fn of_all<'a>(nodes: impl Iterator<Item = &'a Node>) -> u32 {
    let there = nodes.filter(|node| node.manager.is_some() || node.status.state != NodeState::Down);
    there.map(Node::format).min().unwrap_or_else(first).min(FORMAT)
}

impl Cluster {
    /// Raises the format; never lowers it.
    pub fn raise(&mut self, format: u32) {
        self.had_first_format |= self.format == first();
        self.format = self.format.max(format);
    }

    /// The default for new nodes. An upgrade must not expose ports on more addresses.
    #[must_use]
    pub fn first_published_at(&self) -> PublishedAt {
        if self.had_first_format || self.format == first() { PublishedAt::DataPath } else { PublishedAt::All }
    }

    /// Checks that a node with this format can read the cluster's state.
    ///
    /// # Errors
    ///
    /// Its version is too old.
    pub fn is_read_by(&self, format: u32) -> Result<(), String> {
        if format >= self.format {
            return Ok(());
        }
        Err(format!(
            "this swarm has format {}, and meshd of this node reads up to {format}: install a newer one",
            self.format
        ))
    }

    /// Checks that a feature of this format may be used.
    ///
    /// # Errors
    ///
    /// If some nodes are too old; the message names them.
    pub fn may_write<'a>(&self, format: u32, nodes: impl Iterator<Item = &'a Node>) -> Result<(), String> {
        if self.format >= format {
            return Ok(());
        }
        let old: Vec<_> = nodes.filter(|node| node.format() < format).map(Node::name).collect();
        let old = if old.is_empty() { "all nodes".to_owned() } else { old.join(", ") };
        Err(format!("it needs format {format} of the swarm, which has {}: install a newer meshd on {old}", self.format))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{ClusterId, NodeId};
    use crate::node::{NodeDescription, Role};

    #[test]
    fn a_cluster_has_the_highest_format_that_all_its_nodes_read() {
        let node = |id, format, state| {
            let mut node = Node::new(NodeId::from_u128(id), Role::Worker);
            node.description =
                Some(NodeDescription { format, hostname: format!("node{id}"), ..NodeDescription::default() });
            node.status.state = state;
            node
        };
        let mut nodes = vec![node(1, FORMAT, NodeState::Ready), node(2, FORMAT + 1, NodeState::Ready)];
        assert_eq!(of_all(nodes.iter()), FORMAT);
        nodes.push(node(3, 1, NodeState::Down));
        assert_eq!(of_all(nodes.iter()), FORMAT, "it is down");
        nodes[2].status.state = NodeState::Ready;
        assert_eq!(of_all(nodes.iter()), 1);
        let mut cluster = Cluster::new(ClusterId::from_u128(1));
        cluster.format = 1;
        let refused = cluster.may_write(2, nodes.iter()).unwrap_err();
        assert!(refused.ends_with("install a newer meshd on node3"), "{refused}");
        nodes.push(Node::new(NodeId::from_u128(4), Role::Worker));
        assert_eq!(of_all(nodes.iter()), 1, "who has not spoken yet may be anything");
        cluster.format = 2;
        assert_eq!((cluster.may_write(2, nodes.iter()), cluster.is_read_by(2)), (Ok(()), Ok(())));
        assert!(cluster.is_read_by(1).unwrap_err().contains("this swarm has format 2"));
    }

    #[test]
    fn what_says_nothing_of_formats_has_the_first() {
        let mut cluster = serde_json::to_value(Cluster::new(ClusterId::from_u128(1))).unwrap();
        cluster.as_object_mut().unwrap().remove("format");
        let mut cluster = serde_json::from_value::<Cluster>(cluster).unwrap();
        assert_eq!(cluster.format, 1);
        cluster.raise(FORMAT);
        assert_eq!(cluster.first_published_at(), PublishedAt::DataPath);
        assert_eq!(serde_json::from_str::<NodeDescription>("{}").unwrap().format, 1);
    }
}
