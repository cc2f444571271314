//! The cluster's format version, which covers the Raft log and the messages between nodes.
//!
//! | format | adds |
//! |---|---|
//! | 1 to 7 | versions 0.1 to 0.3; `mesh_store::conversion` converts their objects |
//! | 8 | version 0.4 |
//! | 9 | replicas without a label wait for their files; a job keeps its run through a change of labels; pairs of nodes encrypt; sites and their certificates; one-off containers; notifications; standby copies |
//!
//! A cluster has the highest format that all its nodes read. The leader raises it and never lowers it, and no feature
//! is used before its format. New fields need no new format: older managers [preserve](super::unknown) them. They do not in a task's
//! [progress](super::task::Progress), so a node reports a new field of the task status again until it is stored.

use super::cluster::{Cluster, PublishedAt};
pub use super::format_number::FORMAT;
use super::format_number::first;
use super::node::{Node, NodeState};

/// The format of the previous release. This version runs beside no node that reads less.
pub const OLDEST_PEER: u32 = 8;

/// What the user does about a peer below [`OLDEST_PEER`].
pub const UPGRADE_STEP: &str = "install mesh 0.4 on all nodes of the swarm before a newer version on any";

/// Checks that this version runs beside a node with this format.
///
/// # Errors
///
/// The node's version is too old.
pub fn check_peer(format: u32) -> Result<(), String> {
    if format >= OLDEST_PEER {
        return Ok(());
    }
    Err("this node runs a meshd older than 0.4, and the managers a later one: install mesh 0.4 on it first".to_owned())
}

/// The highest format that all nodes read. Workers that are down do not count: an older one that returns decodes what it can.
#[must_use]
pub fn of_all<'a>(nodes: impl Iterator<Item = &'a Node>) -> u32 {
    let there = nodes.filter(|node| node.manager.is_some() || node.status.state != NodeState::Down);
    there.map(Node::format).min().unwrap_or_else(first).min(FORMAT)
}

impl Cluster {
    /// Raises the format; never lowers it.
    pub fn raise(&mut self, format: u32) {
        self.format = self.format.max(format);
    }

    /// The default for new nodes. An upgrade must not expose ports on more addresses.
    #[must_use]
    pub fn first_published_at(&self) -> PublishedAt {
        if self.had_first_format { PublishedAt::DataPath } else { PublishedAt::All }
    }

    /// Checks that a node with this format can read the cluster's state.
    ///
    /// # Errors
    ///
    /// Its version is too old.
    pub fn is_read_by(&self, format: u32) -> Result<(), String> {
        check_peer(format)?;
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
        let refused = cluster.may_write(FORMAT + 1, nodes.iter()).unwrap_err();
        assert!(refused.ends_with("install a newer meshd on node1, node3"), "{refused}");
        nodes.push(Node::new(NodeId::from_u128(4), Role::Worker));
        assert_eq!(of_all(nodes.iter()), 1, "who has not spoken yet may be anything");
        assert_eq!((cluster.may_write(FORMAT, nodes.iter()), cluster.is_read_by(FORMAT)), (Ok(()), Ok(())));
        assert!(cluster.is_read_by(OLDEST_PEER - 1).unwrap_err().ends_with("install mesh 0.4 on it first"));
        cluster.raise(FORMAT + 1);
        assert!(cluster.is_read_by(FORMAT).unwrap_err().contains(&format!("this swarm has format {}", FORMAT + 1)));
    }

    #[test]
    fn what_says_nothing_of_formats_has_the_first() {
        let mut cluster = serde_json::to_value(Cluster::new(ClusterId::from_u128(1))).unwrap();
        cluster.as_object_mut().unwrap().remove("format");
        assert_eq!(serde_json::from_value::<Cluster>(cluster).unwrap().format, 1);
        assert_eq!(serde_json::from_str::<NodeDescription>("{}").unwrap().format, 1);
    }
}
