//! The problems of this node that follow from the agent's status.

use std::collections::BTreeSet;

use mesh_datapath::desired::PairEncryption;
use mesh_model::assignment::Assignments;
use mesh_model::id::NodeId;
use mesh_model::state::TaskState;
use mesh_model::task::Task;

use super::AgentSnapshot;
use crate::peers::node_report::TunnelState;

/// The most services that a node reports as cut off. Every node gets the list.
const MAX_CUT_OFF: usize = 256;

impl AgentSnapshot {
    /// Why this node should get no clients.
    #[must_use]
    pub fn unfit_for_clients(&self, own: NodeId) -> Option<&'static str> {
        let is_lame = self.is_isolated() && (!self.cut_off_services().is_empty() || self.misses_published_service());
        let standing = self.standing();
        let is_datapath_starting = self.datapath.read().firewall.is_none();
        let is_drained = self.assignments.read().members.get(&own).is_some_and(|own| own.is_drained);
        let is_task_starting = self.floating.read().is_starting;
        let is_stranded = self.desired.read().is_stranded;
        let reasons = [
            (standing.is_duplicate, "another host has this node's identity"),
            (standing.removal.is_some(), "this node was removed from its swarm"),
            (self.datapath_failure().is_some(), "the data path is not working"),
            (is_datapath_starting, "the data path is starting"),
            (is_drained, "this node is drained"),
            (is_task_starting, "a task with a port in host mode is starting"),
            (is_stranded, "this node reaches no task behind a published port"),
            (is_lame, "this node has lost most of its tunnels, and a service with them"),
        ];
        reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
    }

    pub(crate) fn unreachable_services(&self) -> BTreeSet<String> {
        self.desired.read().unreachable.lasting(tokio::time::Instant::now())
    }

    fn misses_published_service(&self) -> bool {
        let unreachable = self.unreachable_services();
        let services = &self.assignments.read().services;
        services.values().any(|service| !service.endpoint.ports.is_empty() && unreachable.contains(&service.name))
    }

    /// The names of the services that have ever called an unreachable one from this node. They stay when their tasks have left, so
    /// that none returns.
    #[must_use]
    pub fn cut_off_services(&self) -> BTreeSet<String> {
        let unreachable = self.unreachable_services();
        if unreachable.is_empty() {
            return unreachable;
        }
        let services = BTreeSet::from_iter(self.service_names().into_values());
        let pairs = self.pairs.lock();
        let calls = pairs.rows(None).filter(|row| unreachable.contains(row.destination));
        let callers: BTreeSet<_> = calls.map(|row| row.source).filter(|name| services.contains(*name)).collect();
        callers.into_iter().take(MAX_CUT_OFF).map(str::to_owned).collect()
    }

    /// The names of the tasks that have ended while this node has no session, and that it has not restarted so far.
    #[must_use]
    pub fn ended_unmanaged(&self) -> Vec<String> {
        let ended = if self.standing().has_session { BTreeSet::new() } else { self.runners.read().ended.clone() };
        let assignments = self.assignments.read();
        let tasks = assignments.tasks.values().map(|assigned| &assigned.task);
        let running = tasks.filter(|task| task.status.state == TaskState::Running);
        let (ended, others): (Vec<&Task>, Vec<&Task>) = running.partition(|task| ended.contains(&task.id));
        let is_followed =
            |task: &Task| others.iter().any(|other| (other.service_id, other.slot) == (task.service_id, task.slot));
        ended.into_iter().filter(|task| !is_followed(task)).map(Task::name).collect()
    }

    /// One line per reason why entries are omitted from the data path.
    #[must_use]
    pub fn omitted(&self) -> Vec<String> {
        let line = |(why, count): (&String, &usize)| format!("{count} omitted from the data path: {why}");
        self.desired.read().omitted.iter().map(line).collect()
    }

    /// Whether the node has traffic that should be encrypted.
    #[must_use]
    pub fn needs_encryption(&self) -> bool {
        let has_network = self.assignments.read().networks.values().any(|network| network.spec.is_encrypted());
        has_network || !self.desired.read().stages.is_empty()
    }

    /// Names the nodes to which this one still sends clear text although it should not, if there are any.
    #[must_use]
    pub fn clear_text_problem(&self) -> Option<String> {
        let stages = self.desired.read().stages.clone();
        let clear = stages.iter().filter(|(_, stage)| **stage < PairEncryption::Sending);
        let names = names(&self.assignments.read(), clear.map(|(node, _)| node))?;
        Some(format!("its traffic with {names} is still in clear text, because no encrypted probe has come back"))
    }

    /// Whether most of this node's tunnels carry nothing. Of two hosts, neither can tell whose fault that is.
    #[must_use]
    pub fn is_isolated(&self) -> bool {
        let tunnels = self.tunnels.read();
        tunnels.own == TunnelState::Isolated && tunnels.broken.len() > 1
    }

    /// Names the nodes whose tunnels with this one carry nothing, if there are any.
    #[must_use]
    pub fn tunnel_problem(&self) -> Option<String> {
        let broken = self.tunnels.read().broken.clone();
        Some(format!("no VXLAN passes between it and {}", names(&self.assignments.read(), broken.iter())?))
    }
}

/// The names of these nodes for a message. None if there is none.
fn names<'a>(assignments: &Assignments, nodes: impl Iterator<Item = &'a NodeId>) -> Option<String> {
    const MAX_NAMED: usize = 5;
    let names = BTreeSet::from_iter(nodes.filter_map(|node| Some(&*assignments.members.get(node)?.hostname)));
    let named = Vec::from_iter(names.iter().copied().take(MAX_NAMED)).join(", ");
    let more = if names.len() > MAX_NAMED { " and others" } else { "" };
    (!names.is_empty()).then(|| format!("{named}{more}"))
}
