//! The format of what the nodes of a cluster keep together and say to each other.
//!
//! | format | what came with it |
//! |---|---|
//! | 1 | f8e7b47 |
//! | 2 | a long list of ports is written as [ranges](super::ports); nodes are told of tasks that only speak ([`NON_SERVING_TASKS`]) |
//! | 3 | a task that only moves on is written and told without its spec ([`PROGRESS`]) |
//!
//! A cluster has the highest format that all its nodes read. The leader raises it, never lowers it, and nothing of a format is
//! written before. Members that are new in an object need no format: older managers [keep](super::unknown) them.

use super::cluster::{Cluster, PublishedAt};
use super::node::{Node, NodeState};

/// The newest format that this version reads.
pub const FORMAT: u32 = 3;

/// From this one on the [progress](super::task::Progress) of a task stands for the task, in the log and in sessions. Older managers
/// do not keep what they do not know of it: a new member of a task's status needs a format.
pub const PROGRESS: u32 = 3;

/// From this one on nodes are told of tasks that serve nobody ([`Backend::only_speaks`](super::assignment::Backend::only_speaks)): older ones
/// would send them connections.
pub const NON_SERVING_TASKS: u32 = 2;

/// What clusters and nodes have that say nothing of formats.
pub(super) const fn first() -> u32 {
    1
}

/// The format that a cluster could have, going by what its nodes say of themselves. One that is down has no say: who comes
/// back with an older version reads what it can.
#[must_use]
pub fn of_all<'a>(nodes: impl Iterator<Item = &'a Node>) -> u32 {
    let there = nodes.filter(|node| node.manager.is_some() || node.status.state != NodeState::Down);
    there.map(Node::format).min().unwrap_or_else(first).min(FORMAT)
}

impl Cluster {
    /// Has this format from now on, unless it has a later one.
    pub fn raise(&mut self, format: u32) {
        self.had_first_format |= self.format == first();
        self.format = self.format.max(format);
    }

    /// Where ports answer on a new node while nobody has said it: an upgrade opens none.
    #[must_use]
    pub fn first_published_at(&self) -> PublishedAt {
        if self.had_first_format || self.format == first() { PublishedAt::DataPath } else { PublishedAt::All }
    }

    /// Looks whether a node can read what the cluster keeps.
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

    /// Looks whether something of a later format may be written already.
    ///
    /// # Errors
    ///
    /// Some nodes could not read it. They are named.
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
    use crate::model::id::{ClusterId, NodeId};
    use crate::model::node::{NodeDescription, Role};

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
