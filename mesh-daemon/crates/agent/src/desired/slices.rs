//! Cuts the assignments into groups, and finds the groups that a change concerns.
//!
//! A group is a service with its tasks, or a task without one. Its desired state and its names follow from its slice alone.

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::assignment::{Assignments, changed_keys, only};
use mesh_model::https::PROXY_NETWORK_ID;
use mesh_model::id::{NetworkId, NodeId, ServiceId, TaskId};
use mesh_model::task::NetworkAttachment;

use super::gossip_state::GossipState;
use crate::network::task_network::TaskNetwork;

/// The id of a group's service, or else of its task.
pub(crate) type GroupId = u128;

/// The assignments with the service and the tasks of one group, and the links of those tasks.
#[derive(Default)]
pub(crate) struct Slice {
    pub(crate) assignments: Assignments,
    pub(crate) links: BTreeMap<TaskId, TaskNetwork>,
}

/// The state of the last pass.
#[derive(Default)]
pub(crate) struct Slicer {
    whole: Slice,
    gossip_state: GossipState,
    /// The tasks of each group: backends, local tasks, and those that only have links left.
    tasks: BTreeSet<(GroupId, TaskId)>,
}

impl Slice {
    fn group_of(&self, task: TaskId) -> Option<GroupId> {
        let service = (self.assignments.backends.get(&task).map(|backend| backend.service))
            .or_else(|| self.assignments.tasks.get(&task).map(|assigned| assigned.task.acts_as()))
            .or_else(|| self.links.contains_key(&task).then_some(None))?;
        Some(service.map_or(task.to_u128(), ServiceId::to_u128))
    }
}

impl Slicer {
    /// Takes the present state, and returns the groups that may differ from the last.
    pub(crate) fn follow(
        &mut self,
        assignments: &Assignments,
        gossip_state: &GossipState,
        links: &BTreeMap<TaskId, TaskNetwork>,
    ) -> BTreeSet<GroupId> {
        let old = std::mem::replace(&mut self.whole, Slice { assignments: assignments.clone(), links: links.clone() });
        let (mut nodes, mut tasks) = gossip_state.differences(&self.gossip_state);
        self.gossip_state.clone_from(gossip_state);
        nodes.extend(changed_keys(&old.assignments.members, &assignments.members));
        tasks.extend(changed_keys(&old.assignments.backends, &assignments.backends));
        tasks.extend(changed_keys(&old.assignments.tasks, &assignments.tasks));
        tasks.extend(links.keys().chain(old.links.keys()).filter(|task| links.get(task) != old.links.get(task)));
        let networks = BTreeSet::from_iter(changed_keys(&old.assignments.networks, &assignments.networks));

        let services = changed_keys(&old.assignments.services, &assignments.services);
        let mut groups = BTreeSet::from_iter(services.map(ServiceId::to_u128));
        for task in tasks {
            let [before, now] = [&old, &self.whole].map(|state| state.group_of(task));
            if let Some(group) = before {
                self.tasks.remove(&(group, task));
            }
            self.tasks.extend(now.map(|group| (group, task)));
            groups.extend(before.into_iter().chain(now));
        }
        if concerns_all([&old.assignments, assignments], &networks, &nodes) {
            groups.extend(self.all());
        } else if !networks.is_empty() || !nodes.is_empty() {
            groups.extend(self.present_in(&networks, &nodes));
        }
        groups
    }

    /// All groups.
    pub(crate) fn all(&self) -> impl Iterator<Item = GroupId> {
        let services = self.whole.assignments.services.keys().map(|service| service.to_u128());
        services.chain(self.tasks.iter().map(|(group, _)| *group))
    }

    /// The groups that are in one of these networks, or have a task on one of these nodes.
    fn present_in(&self, networks: &BTreeSet<NetworkId>, nodes: &BTreeSet<NodeId>) -> Vec<GroupId> {
        let Assignments { services, backends, tasks, .. } = &self.whole.assignments;
        let is_there = |node: Option<NodeId>, attachments: &[NetworkAttachment]| {
            node.is_some_and(|node| nodes.contains(&node))
                || attachments.iter().any(|attachment| networks.contains(&attachment.network_id))
        };
        let services =
            services.values().filter(|service| service.networks.iter().any(|it| networks.contains(&it.network_id)));
        let backends = backends.values().filter(|backend| is_there(Some(backend.node), &backend.networks));
        let local = tasks.values().map(|assigned| &assigned.task).filter(|task| is_there(task.node_id, &task.networks));
        let tasks = backends.map(|backend| backend.id).chain(local.map(|task| task.id));
        services.map(|service| service.id.to_u128()).chain(tasks.filter_map(|task| self.whole.group_of(task))).collect()
    }

    /// The slice of a group. That of one which is gone has neither service nor tasks.
    pub(crate) fn slice(&self, group: GroupId) -> Slice {
        let Slice { assignments, links } = &self.whole;
        let ids = (group, TaskId::from_u128(0))..=(group, TaskId::from_u128(u128::MAX));
        let tasks = self.tasks.range(ids).map(|(_, task)| *task);
        let assignments = Assignments {
            services: only(&assignments.services, [ServiceId::from_u128(group)].into_iter()),
            backends: only(&assignments.backends, tasks.clone()),
            tasks: only(&assignments.tasks, tasks.clone()),
            ..assignments.clone()
        };
        Slice { assignments, links: tasks.filter_map(|task| Some((task, links.get(&task)?.clone()))).collect() }
    }
}

/// Whether the settings, the ingress network, that of the proxies or the floating addresses have changed, which groups depend on without naming them.
fn concerns_all(states: [&Assignments; 2], networks: &BTreeSet<NetworkId>, nodes: &BTreeSet<NodeId>) -> bool {
    let is_ingress = |id| states.iter().any(|state| state.networks.get(id).is_some_and(|network| network.spec.ingress));
    let has_other_addresses = |id| {
        let [old, new] = states.map(|state| state.members.get(id).map_or(&[][..], |member| &member.floating));
        old != new
    };
    states[0].encryption != states[1].encryption
        || networks.iter().any(is_ingress)
        || networks.contains(&PROXY_NETWORK_ID)
        || nodes.iter().any(has_other_addresses)
}
