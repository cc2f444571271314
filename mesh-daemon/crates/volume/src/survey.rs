//! What the nodes are asked about their volumes, and what they have answered.

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::id::NodeId;
use mesh_model::meta::Version;
use mesh_model::node::{Node, NodeState};
use mesh_model::volume::FoundCopy;
use mesh_store::Tables;

/// A question to all ready nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Question {
    /// It is about the volumes whose names begin with one of these.
    pub prefixes: BTreeSet<String>,
    /// These nodes are asked first. If each has files in one of its volumes, the others are not asked.
    pub homes: Vec<(NodeId, Vec<String>)>,
}

/// The answers to a [`Question`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Survey {
    /// The store's version when it began.
    version: Version,
    /// The nodes that were ready.
    pub ready: BTreeSet<NodeId>,
    /// The volumes of each node that has answered.
    pub copies: BTreeMap<NodeId, Vec<FoundCopy>>,
}

impl Survey {
    /// One that no node has answered yet.
    #[must_use]
    pub fn begun(view: &Tables) -> Self {
        Self { version: view.version(), ready: ready(view).collect(), copies: BTreeMap::new() }
    }

    /// One in which all ready nodes have no volumes. It stands in where there is nothing that they could report.
    #[must_use]
    pub fn of_nothing(view: &Tables) -> Self {
        Self { copies: ready(view).map(|node| (node, Vec::new())).collect(), ..Self::begun(view) }
    }

    /// Whether a node has become ready since, or a move has changed what nodes have.
    #[must_use]
    pub fn is_outdated(&self, view: &Tables) -> bool {
        let mut ended = view.volume_moves().iter().filter(|it| !it.phase.is_undecided());
        ready(view).any(|node| !self.ready.contains(&node)) || ended.any(|it| it.meta.version > self.version)
    }

    /// Whether the homes of a question have their files, so that no other node need answer.
    #[must_use]
    pub fn settles(&self, question: &Question) -> bool {
        let has_files = |(node, names): &(NodeId, Vec<String>)| {
            self.copies.get(node).into_iter().flatten().any(|it| it.has_files && names.contains(&it.name))
        };
        !question.homes.is_empty() && question.homes.iter().all(has_files)
    }

    /// The nodes that have not answered.
    pub(crate) fn silent<'a>(&self, view: &'a Tables) -> impl Iterator<Item = &'a Node> {
        view.nodes().iter().map(AsRef::as_ref).filter(|node: &&Node| !self.copies.contains_key(&node.id))
    }
}

fn ready(view: &Tables) -> impl Iterator<Item = NodeId> {
    view.nodes().iter().filter(|node| node.status.state == NodeState::Ready).map(|node| node.id)
}
