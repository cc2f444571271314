//! The scheduler's view of a node: free resources and task counts (SwarmKit's `NodeInfo`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mesh_model::id::{NetworkId, ServiceId};
use mesh_model::network::Network;
use mesh_model::node::Node;
use mesh_model::problem::NO_ENCRYPTION;
use mesh_model::service::Protocol;
use mesh_model::state::TaskState;
use mesh_model::task::Task;

use super::resources::Available;

/// A node with its tasks counted.
#[derive(Debug, Clone)]
pub struct Candidate {
    /// The node.
    pub node: Arc<Node>,
    pub(crate) available: Available,
    pub(crate) tasks: u64,
    pub(crate) by_service: BTreeMap<ServiceId, u64>,
    pub(crate) host_ports: BTreeSet<(Protocol, u16)>,
    /// The encrypted networks, if the node cannot encrypt.
    pub(crate) unusable_networks: BTreeSet<NetworkId>,
}

impl Candidate {
    /// A node without tasks.
    #[must_use]
    pub fn new(node: Arc<Node>) -> Self {
        let available =
            node.description.as_ref().map(|description| Available::new(&description.resources)).unwrap_or_default();
        Self {
            node,
            available,
            tasks: 0,
            by_service: BTreeMap::new(),
            host_ports: BTreeSet::new(),
            unusable_networks: BTreeSet::new(),
        }
    }

    /// Keeps tasks of encrypted networks off the node if it reports that it cannot encrypt.
    pub fn avoid_encrypted<'a>(&mut self, networks: impl Iterator<Item = &'a Arc<Network>>) {
        if self.node.reported_problems().any(|problem| problem.kind == NO_ENCRYPTION) {
            self.unusable_networks = networks.filter(|it| it.spec.is_encrypted()).map(|it| it.id).collect();
        }
    }

    /// One candidate per node, in order, with the assigned ones among `tasks` counted.
    #[must_use]
    pub fn all<'a>(
        nodes: impl Iterator<Item = &'a Arc<Node>>,
        tasks: impl Iterator<Item = &'a Arc<Task>>,
    ) -> Vec<Self> {
        let mut candidates: Vec<_> = nodes.cloned().map(Self::new).collect();
        let mut by_id: BTreeMap<_, _> = candidates.iter_mut().map(|it| (it.node.id, it)).collect();
        for task in tasks.filter(|task| task.status.state >= TaskState::Assigned) {
            if let Some(candidate) = task.node_id.and_then(|node| by_id.get_mut(&node)) {
                candidate.count(task);
            }
        }
        candidates
    }

    /// Accounts for an assigned task. Terminal tasks are ignored.
    pub fn count(&mut self, task: &Task) {
        if task.status.state.is_terminal() {
            return;
        }
        self.available.occupy(&task.spec.resources.reservations, &task.generic_resources);
        self.settle(task);
    }

    /// Accounts for a newly placed task and returns the generic resources that it claims.
    pub fn place(&mut self, task: &Task) -> Vec<mesh_model::resources::GenericResource> {
        let got = self.available.claim(&task.spec.resources.reservations);
        self.settle(task);
        got
    }

    fn settle(&mut self, task: &Task) {
        self.host_ports.extend(host_ports(task));
        // A stopping task does not count against its replacement.
        if task.desired_state <= TaskState::Complete {
            self.recount(task, 1);
        }
    }

    /// Changes what a task adds to the counts of tasks. It keeps its resources and ports.
    pub fn recount(&mut self, task: &Task, change: i64) {
        self.tasks = self.tasks.saturating_add_signed(change);
        if let Some(service) = task.service_id {
            let count = self.by_service.entry(service).or_default();
            *count = count.saturating_add_signed(change);
        }
    }

    /// Whether any service is cut off on the node, or would be. Two services that call each other would otherwise keep changing places.
    #[must_use]
    pub fn is_cut_off(&self) -> bool {
        let is_isolated = self.node.reported_problems().any(|problem| problem.kind == mesh_model::problem::ISOLATED);
        is_isolated || self.node.cut_off_services().next().is_some()
    }

    /// The ID of the node.
    #[must_use]
    pub fn id(&self) -> mesh_model::id::NodeId {
        self.node.id
    }

    /// The number of its tasks that are not stopping.
    #[must_use]
    pub fn task_count(&self) -> u64 {
        self.tasks
    }

    /// The number of those that belong to a service.
    #[must_use]
    pub fn tasks_of(&self, service: Option<ServiceId>) -> u64 {
        service.and_then(|service| self.by_service.get(&service).copied()).unwrap_or(0)
    }
}

/// The fixed host-mode ports of a task. Dynamic ports never conflict.
pub(crate) fn host_ports(task: &Task) -> impl Iterator<Item = (Protocol, u16)> + '_ {
    task.host_ports().filter(|port| port.published_port != 0).map(|port| (port.protocol, port.published_port))
}
