//! Which backends get new connections, by what gossip knows ahead of the managers.

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::assignment::{Assignments, Backend};
use mesh_model::id::{NodeId, ServiceId, TaskId};

use crate::{floating, outliers};

/// Failures that gossip reports ahead of the managers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct GossipState {
    /// Nodes that are dead.
    pub(crate) dead: BTreeSet<NodeId>,
    /// Those of them whose hosts do not answer either, while there is no manager.
    pub(crate) silent: BTreeSet<NodeId>,
    /// Tasks that are [gone](crate::peers::lost_tasks::gone) with such a host, whether there is a manager or not.
    pub(crate) gone: BTreeSet<TaskId>,
    /// Nodes that were dead and have not reported since.
    pub(crate) unconfirmed: BTreeSet<NodeId>,
    /// Nodes that are about to shut down.
    pub(crate) draining: BTreeSet<NodeId>,
    /// Nodes that others reach and this one does not, by gossip or by its tunnel. Only the probes may be lost, so their tasks remain the last resort.
    pub(crate) indirect: BTreeSet<NodeId>,
    /// Tasks that have ended, or are being stopped or restarted.
    pub(crate) stopped: BTreeSet<TaskId>,
    /// Those of them that are unhealthy and have yet to exit. They drain, so that they can finish their requests.
    pub(crate) unhealthy: BTreeSet<TaskId>,
    /// Tasks that their nodes have found sick.
    pub(crate) sick: BTreeSet<TaskId>,
    /// Tasks that their nodes are examining.
    pub(crate) suspects: BTreeSet<TaskId>,
    /// Whether a node runs version 0.4, which answers for no stale address.
    pub(crate) lacks_substitution: bool,
}

impl GossipState {
    /// The nodes and the tasks of which the other state says something else.
    pub(super) fn differences(&self, other: &Self) -> (BTreeSet<NodeId>, BTreeSet<TaskId>) {
        fn differing<T: Ord + Copy>(ours: [&BTreeSet<T>; 5], theirs: [&BTreeSet<T>; 5]) -> BTreeSet<T> {
            ours.into_iter().zip(theirs).flat_map(|(ours, theirs)| ours.symmetric_difference(theirs)).copied().collect()
        }
        let [(our_nodes, our_tasks), (their_nodes, their_tasks)] = [self, other].map(|state| {
            let Self {
                dead,
                silent,
                gone,
                unconfirmed,
                draining,
                indirect,
                stopped,
                unhealthy,
                sick,
                suspects,
                lacks_substitution: _,
            } = state;
            ([dead, silent, unconfirmed, draining, indirect], [gone, stopped, unhealthy, sick, suspects])
        });
        (differing(our_nodes, their_nodes), differing(our_tasks, their_tasks))
    }

    /// Returns whether a backend should get no new connections.
    pub(crate) fn drains(&self, assignments: &Assignments) -> impl Fn(&Backend) -> bool {
        let (is_unfit, ejected) = (self.unfit(assignments), self.ejected(assignments));
        move |backend| is_unfit(backend) || ejected.contains(&backend.id)
    }

    /// The sick tasks that their services can do without.
    pub(crate) fn ejected(&self, assignments: &Assignments) -> BTreeSet<TaskId> {
        if self.sick.is_empty() {
            return BTreeSet::new();
        }
        let (is_unfit, mut services) = (self.unfit(assignments), BTreeMap::<_, (BTreeSet<_>, usize, usize)>::new());
        for task in
            assignments.backends.values().filter(|it| it.serves() && !self.stopped.contains(&it.id) && !is_unfit(it))
        {
            let (sick, suspects, serve) = services.entry(task.service).or_default();
            sick.extend(self.sick.get(&task.id));
            (*suspects, *serve) = (*suspects + usize::from(self.suspects.contains(&task.id)), *serve + 1);
        }
        services.into_values().flat_map(|(sick, suspects, serve)| outliers::ejected(sick, suspects, serve)).collect()
    }

    /// Returns whether a backend is stopping, or its node should get no clients. Each service uses the best of its nodes: healthy ones, else
    /// draining ones, else those on which it is cut off, else those that are reached only indirectly.
    fn unfit(&self, assignments: &Assignments) -> impl Fn(&Backend) -> bool {
        let is_lost = |backend: &Backend| self.dead.contains(&backend.node) || self.unconfirmed.contains(&backend.node);
        let cut_off = self.cut_off(assignments);
        let has_ranks = !self.draining.is_empty() || !self.indirect.is_empty() || !cut_off.is_empty();
        let rank = move |Backend { node, service, .. }: &Backend| {
            let is_cut_off = service.is_some_and(|service| cut_off.contains(&(service, *node)));
            (self.indirect.contains(node), is_cut_off, self.draining.contains(node))
        };
        let serves = |backend: &&Backend| {
            !backend.draining && !backend.is_non_serving && !self.stopped.contains(&backend.id) && !is_lost(backend)
        };
        let mut best = BTreeMap::<ServiceId, _>::new();
        for backend in assignments.backends.values().take_while(|_| has_ranks).filter(serves) {
            let Some(service) = backend.service else { continue };
            best.entry(service).and_modify(|best| *best = rank(backend).min(*best)).or_insert(rank(backend));
        }
        move |backend| {
            let is_spare =
                backend.service.and_then(|service| best.get(&service)).is_some_and(|best| *best < rank(backend));
            // Drained, not removed: a short link failure must not cut connections before the managers mark the node down.
            backend.draining || is_lost(backend) || is_spare || self.unhealthy.contains(&backend.id)
        }
    }

    /// Whether a task has lost its connections.
    pub(super) fn has_exited(&self, task: TaskId) -> bool {
        self.stopped.contains(&task) && !self.unhealthy.contains(&task)
    }

    /// The nodes on which each service is cut off. None counts if most of its nodes are, or the others would get all its load.
    fn cut_off(&self, assignments: &Assignments) -> BTreeSet<(ServiceId, NodeId)> {
        let mut all = BTreeSet::new();
        if assignments.members.values().all(|member| member.cut_off.is_empty()) {
            return all;
        }
        for (id, nodes) in self.serving_nodes(assignments) {
            let Some(service) = assignments.services.get(&id) else { continue };
            let reports =
                |node: &&NodeId| assignments.members.get(*node).is_some_and(|it| it.cut_off.contains(&service.name));
            if 2 * nodes.iter().filter(reports).count() <= nodes.len() {
                all.extend(nodes.iter().filter(reports).map(|node| (id, *node)));
            }
        }
        all
    }

    /// The names of the services that work only on nodes that this one reaches indirectly.
    pub(crate) fn unreachable(&self, assignments: &Assignments) -> BTreeSet<String> {
        if self.indirect.is_empty() {
            return BTreeSet::new();
        }
        let cut_off = self.cut_off(assignments);
        let is_unreachable = |(id, nodes): &(ServiceId, BTreeSet<NodeId>)| {
            let works = |node: &&NodeId| !self.dead.contains(node) && !cut_off.contains(&(*id, **node));
            let mut working = nodes.iter().filter(works).peekable();
            working.peek().is_some() && working.all(|node| self.indirect.contains(node))
        };
        let unreachable = self.serving_nodes(assignments).into_iter().filter(is_unreachable);
        unreachable.filter_map(|(id, _)| Some(assignments.services.get(&id)?.name.clone())).collect()
    }

    /// For each service with tasks, the nodes on which one serves.
    pub(crate) fn serving_nodes(&self, assignments: &Assignments) -> BTreeMap<ServiceId, BTreeSet<NodeId>> {
        let mut nodes = BTreeMap::<_, BTreeSet<_>>::new();
        for backend in assignments.backends.values().filter(|backend| !backend.draining) {
            let Some(service) = backend.service else { continue };
            let serves = !backend.is_non_serving && !self.stopped.contains(&backend.id);
            nodes.entry(service).or_default().extend(serves.then_some(backend.node));
        }
        // A task that has ports in host mode and no network is no backend.
        for task in floating::tasks_with_ports(assignments).filter(|task| floating::serves(task, &self.stopped)) {
            if let Some((service, node)) = task.service_id.zip(task.node_id) {
                nodes.entry(service).or_default().insert(node);
            }
        }
        nodes
    }

    /// Whether all tasks behind published ports are on nodes that this one takes for dead.
    pub(crate) fn is_stranded(&self, assignments: &Assignments) -> bool {
        !self.dead.is_empty() && floating::Services::of(assignments, self).is_stranded(|node| self.dead.contains(&node))
    }
}

#[test]
fn a_draining_node_keeps_its_clients_unless_a_living_one_can_have_them() {
    let node = NodeId::from_u128;
    let backend = |number| Backend::new(TaskId::from_u128(number), Some(ServiceId::from_u128(9)), node(number));
    let assignments = Assignments {
        backends: [1, 2].map(|it| (backend(it).id, backend(it))).to_vec().into(),
        ..Assignments::default()
    };
    let draining = GossipState { draining: [node(1)].into(), ..GossipState::default() };
    let second = || BTreeSet::from([backend(2).id]);
    for (state, expected) in [
        (draining.clone(), [true, false]),
        (GossipState { indirect: [node(2)].into(), ..GossipState::default() }, [false, true]),
        (GossipState { indirect: [node(2)].into(), ..draining.clone() }, [false, true]),
        (GossipState { indirect: [node(1), node(2)].into(), ..GossipState::default() }, [false, false]),
        (GossipState { dead: [node(2)].into(), ..draining.clone() }, [false, true]),
        (GossipState { unconfirmed: [node(2)].into(), ..draining.clone() }, [false, true]),
        (GossipState { stopped: second(), ..draining }, [false, false]),
        (GossipState { sick: second(), ..GossipState::default() }, [false, true]),
        (GossipState { sick: second(), suspects: [backend(1).id].into(), ..GossipState::default() }, [false, false]),
        (GossipState { sick: second(), dead: [node(1)].into(), ..GossipState::default() }, [true, false]),
        (GossipState { stopped: second(), unhealthy: second(), ..GossipState::default() }, [false, true]),
    ] {
        assert_eq!([1, 2].map(|number| state.drains(&assignments)(&backend(number))), expected, "{state:?}");
    }
}
