//! Which backends get new connections, by what gossip knows ahead of the managers.

use std::collections::BTreeSet;

use mesh_model::assignment::{Assignments, Backend};
use mesh_model::id::{NodeId, ServiceId, TaskId};

/// Failures that gossip reports ahead of the managers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct GossipState {
    /// Nodes that are dead.
    pub(crate) dead: BTreeSet<NodeId>,
    /// Nodes that were dead and have not reported since.
    pub(crate) unconfirmed: BTreeSet<NodeId>,
    /// Nodes that are about to shut down.
    pub(crate) draining: BTreeSet<NodeId>,
    /// Tasks that have ended, or are being restarted.
    pub(crate) stopped: BTreeSet<TaskId>,
}

impl GossipState {
    /// Returns whether a backend should get no new connections. That on a draining node is preferred to one on a dead node.
    pub(super) fn drains(&self, assignments: &Assignments) -> impl Fn(&Backend) -> bool {
        let is_lost = |backend: &Backend| self.dead.contains(&backend.node) || self.unconfirmed.contains(&backend.node);
        let is_fit = |backend: &&Backend| {
            let serves = !backend.draining && !backend.is_non_serving && !self.stopped.contains(&backend.id);
            serves && !is_lost(backend) && !self.draining.contains(&backend.node)
        };
        let backends = assignments.backends.values().take_while(|_| !self.draining.is_empty());
        let served_elsewhere: BTreeSet<ServiceId> =
            backends.filter(is_fit).filter_map(|backend| backend.service).collect();
        move |backend| {
            let is_spare = backend.service.is_some_and(|service| served_elsewhere.contains(&service));
            // Drained, not removed: a short link failure must not cut connections before the managers mark the node down.
            backend.draining || is_lost(backend) || (is_spare && self.draining.contains(&backend.node))
        }
    }
}

#[test]
fn a_draining_node_keeps_its_clients_unless_a_living_one_can_have_them() {
    let node = NodeId::from_u128;
    let backend = |number| Backend {
        id: TaskId::from_u128(number),
        name: String::new(),
        service: Some(ServiceId::from_u128(9)),
        node: node(number),
        networks: Vec::new(),
        draining: false,
        is_non_serving: false,
        host_names: Vec::new(),
    };
    let assignments =
        Assignments { backends: [1, 2].map(|it| (backend(it).id, backend(it))).into(), ..Assignments::default() };
    let draining = GossipState { draining: [node(1)].into(), ..GossipState::default() };
    for (state, expected) in [
        (draining.clone(), [true, false]),
        (GossipState { dead: [node(2)].into(), ..draining.clone() }, [false, true]),
        (GossipState { unconfirmed: [node(2)].into(), ..draining.clone() }, [false, true]),
        (GossipState { stopped: [backend(2).id].into(), ..draining }, [false, false]),
    ] {
        assert_eq!([1, 2].map(|number| state.drains(&assignments)(&backend(number))), expected, "{state:?}");
    }
}
