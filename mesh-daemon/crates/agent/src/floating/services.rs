//! Judges whether this node's side of a partition can serve the clients.
//!
//! They need the published services, and all that those call. The flows of the local tasks show which these are, so a database
//! counts and its backup job does not.

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::assignment::Assignments;
use mesh_model::id::NodeId;

use crate::desired::GossipState;

/// The services with tasks that this node knows, by name.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Services(BTreeMap<String, Placement>);

#[derive(Debug, PartialEq, Eq)]
struct Placement {
    is_published: bool,
    /// The nodes on which a task serves.
    serving: BTreeSet<NodeId>,
}

/// For each service, those that its local tasks have ever called.
pub(super) type Calls = BTreeMap<String, BTreeSet<String>>;

impl Services {
    pub(crate) fn of(assignments: &Assignments, gossip_state: &GossipState) -> Self {
        let placement = |(id, serving)| {
            let service = assignments.services.get(&id)?;
            Some((service.name.clone(), Placement { is_published: !service.endpoint.ports.is_empty(), serving }))
        };
        Self(gossip_state.serving_nodes(assignments).into_iter().filter_map(placement).collect())
    }

    /// Whether all tasks behind published ports are on nodes that are down.
    pub(crate) fn is_stranded(&self, is_down: impl Fn(NodeId) -> bool) -> bool {
        let mut nodes = self.published().flat_map(|(_, it)| &it.serving).peekable();
        nodes.peek().is_some() && nodes.all(|node| is_down(*node))
    }

    /// Whether a service that clients need has no task on this side. A published one is excused if a service that runs on both sides
    /// works only on this one: monitoring on the other host must not keep the clients from the database.
    pub(super) fn lacks_one(&self, is_down: impl Fn(NodeId) -> bool, calls: impl FnOnce() -> Calls) -> bool {
        let is_here = |it: &Placement| it.serving.iter().any(|node| !is_down(*node));
        let is_there = |it: &Placement| it.serving.iter().any(|node| is_down(*node));
        if self.0.values().all(is_here) {
            return false;
        }
        let calls = calls();
        let shared = self.published().filter(|(_, it)| is_here(it) && is_there(it));
        let is_needed = self.called_by(shared, &calls).any(|it| !is_there(it));
        let lacks_published = !self.published().all(|(_, it)| is_here(it));
        let own = self.published().filter(|(_, it)| is_here(it));
        lacks_published && !is_needed || !self.called_by(own, &calls).all(is_here)
    }

    pub(super) fn publishes_one_of(&self, names: &BTreeSet<String>) -> bool {
        names.iter().any(|name| self.0.get(name).is_some_and(|it| it.is_published))
    }

    fn published(&self) -> impl Iterator<Item = (&String, &Placement)> {
        self.0.iter().filter(|(_, it)| it.is_published)
    }

    /// All services that these call, directly or through others.
    fn called_by<'a>(
        &'a self,
        callers: impl Iterator<Item = (&'a String, &'a Placement)>,
        calls: &'a Calls,
    ) -> impl Iterator<Item = &'a Placement> {
        let (mut pending, mut called) = (Vec::from_iter(callers.map(|(name, _)| name)), BTreeSet::new());
        while let Some(caller) = pending.pop() {
            pending.extend(calls.get(caller).into_iter().flatten().filter(|name| called.insert(*name)));
        }
        called.into_iter().filter_map(|name| self.0.get(name))
    }
}

#[test]
fn a_side_lacks_only_what_its_clients_need() {
    // A name in capitals is published. Its digits are the nodes on which it serves, and node 2 is down.
    for (placed, expected) in [
        ("PROXY:12 app:12 db:1", false),
        ("PROXY:12 app:12 db:2", true),
        ("PROXY:12 app:12 db:", true),
        ("PROXY:12 app:2 db:1", true),
        ("PROXY:12 app:12 db:1 backup:2", false),
        ("PROXY:12 app:12 db:2 backup:1", true),
        ("PROXY:12 app:12 backup:1 archive:2", false),
        ("PROXY:12 app:12 db:1 MONITOR:2", false),
        ("PROXY:12 app:12 db:12 MONITOR:2", true),
        ("PROXY:1 app:1 db:1 MONITOR:2", true),
    ] {
        let placement = |text: &str| {
            let (name, nodes) = text.split_once(':').unwrap();
            let serving = nodes.chars().map(|digit| NodeId::from_u128(digit.to_digit(10).unwrap().into())).collect();
            (name.to_lowercase(), Placement { is_published: name != name.to_lowercase(), serving })
        };
        let services = Services(placed.split(' ').map(placement).collect());
        let calls = [("proxy", "app"), ("app", "db"), ("db", "app"), ("backup", "archive")];
        let calls = || calls.map(|(caller, called)| (caller.to_owned(), [called.to_owned()].into())).into();
        assert_eq!(services.lacks_one(|node| node == NodeId::from_u128(2), calls), expected, "{placed}");
    }
}
