//! What a task gets with its node, and when that node turns out to be the wrong one.

use mesh_model::home::Policy;
use mesh_model::id::NodeId;
use mesh_model::node::NodeState;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_model::volume::{Claim, ClaimState, Clearance, Contents, Stamp, Volume};

use super::doubt::Notice;
use super::slot::Kind;
use super::{Place, Registry, Slot};

/// The fields of a task that its assignment sets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Grant {
    /// See [`Task::stamp`].
    pub stamp: Stamp,
    /// See [`Task::clearance`].
    pub clearance: Clearance,
    /// See [`Task::notice`].
    pub notice: Option<String>,
}

impl Registry {
    /// The grant of a task that has no home, such as a global one.
    #[must_use]
    pub fn plain_grant(&self, task: &Task, node: NodeId) -> Grant {
        let has_volume = task.spec.container.mounts.iter().any(|mount| mount.is_passed_on());
        let service = task.service_id.and_then(|id| self.services().get(id));
        let clearance = Clearance { confirmed: service.and_then(|service| service.confirmed), ..Clearance::default() };
        let notice = self.left_anonymous(task, node).map(|notice| notice.to_string());
        Grant { stamp: if has_volume { self.stamp(None) } else { Stamp::default() }, clearance, notice }
    }

    /// The grant of a slot's task that goes to this node.
    #[must_use]
    pub fn grant(&self, slot: &Slot, place: &Place, node: NodeId) -> Grant {
        let held = || slot.sources.iter().filter_map(|source| Some((source, self.held(&slot.user, &source.name)?)));
        let is_chosen = held()
            .any(|(_, (volume, claim))| volume.node == node && claim.is_chosen && claim.state == ClaimState::Chosen);
        let mut there = slot.sources.iter().filter_map(|source| self.on(node, &source.name));
        let is_unclaimed = !there.any(|volume| volume.claims.iter().any(|claim| claim.state.is_held()));
        let is_default = slot.policy == Policy::Keep;
        let shared = held().filter(|(_, (_, claim))| is_default && claim.contents == Some(Contents::Shared));
        let service = slot.service_id.and_then(|id| self.services().get(id));
        let clearance = Clearance {
            confirmed: service.and_then(|service| service.confirmed),
            may_start_empty: is_chosen || is_default && is_unclaimed,
            shares: shared.filter(|_| !is_chosen).flat_map(|(source, _)| source.targets.clone()).collect(),
        };
        Grant { stamp: self.stamp(Some(slot)), clearance, notice: self.notice(slot, place, node) }
    }

    fn notice(&self, slot: &Slot, place: &Place, node: NodeId) -> Option<String> {
        let leaves_files = place.has_files && place.homes.iter().all(|(home, _)| *home != node);
        let Some((_, home)) = place.homes.first().filter(|_| leaves_files).cloned() else {
            let passed = self
                .files_elsewhere(slot, node)
                .map(|volume| Notice::NotAtHome { home: self.hostname(volume).to_owned() });
            let own = passed.or_else(|| self.unseen(slot, node));
            return place.notice.clone().or(own.map(|notice| notice.to_string()));
        };
        let has_left =
            self.claims(&slot.user).any(|(volume, claim)| volume.node == node && claim.state == ClaimState::Left);
        let notice = match self.nodes().get(node) {
            _ if has_left => Notice::Returned { home },
            Some(node) if node.name() == home => Notice::Rejoined { home },
            Some(_) | None => Notice::Left { home },
        };
        Some(notice.to_string())
    }

    /// The node of an earlier task may have been lost before it could say that the task serves.
    fn unseen(&self, slot: &Slot, node: NodeId) -> Option<Notice> {
        let is_ready = |id| self.nodes().get(id).is_some_and(|node| node.status.state == NodeState::Ready);
        let can_write =
            |name| slot.source(name).is_some_and(|source| source.is_writable() && source.kind < Kind::Directory);
        let mut sent = self.claims(&slot.user).filter(|(_, claim)| claim.state == ClaimState::Assigned);
        let (volume, _) =
            sent.find(|(volume, _)| volume.node != node && !is_ready(volume.node) && can_write(&volume.source))?;
        Some(Notice::Unseen { node: self.hostname(volume).to_owned() })
    }

    /// For a slot that leaves its home: the nodes to which the services that share its volumes have gone, and those with an older copy,
    /// which would pass for the data.
    #[must_use]
    pub fn refuges(&self, slot: &Slot, home: NodeId) -> (Vec<NodeId>, Vec<NodeId>) {
        let shared = slot.volumes().filter_map(|name| self.on(home, name));
        let sharers = shared.flat_map(|volume| volume.claims.iter().map(move |claim| (&volume.source, &claim.user)));
        let gone = sharers.filter(|(_, user)| user.service != slot.user.service).flat_map(|(source, user)| {
            let claims = self.claims(user).filter(move |(volume, _)| volume.source == *source && volume.node != home);
            claims.filter(|(_, claim)| claim.state != ClaimState::Left).map(|(volume, _)| volume.node)
        });
        let is_older = |claim: &Claim| claim.state == ClaimState::Left && claim.contents != Some(Contents::Empty);
        let older = self.claims(&slot.user).filter(|(_, claim)| is_older(claim));
        let mut preferred = Vec::from_iter(gone);
        if preferred.is_empty() {
            preferred = self.nodes_of_group(slot);
        }
        (preferred, older.map(|(volume, _)| volume.node).collect())
    }

    /// Whether a prepared task was sent away from a home without files, to which its predecessor has written since, as Redis does when it
    /// stops. The task must not start.
    #[must_use]
    pub fn is_misplaced(&self, task: &Task) -> bool {
        let is_prepared = task.desired_state == TaskState::Ready && task.status.state.is_on_node();
        let slot = (is_prepared && task.notice.is_none()).then(|| Slot::of_task(self, task)).flatten();
        let slot = slot.filter(|slot| slot.policy == Policy::Keep);
        slot.zip(task.node_id).is_some_and(|(slot, node)| self.files_elsewhere(&slot, node).is_some())
    }

    /// A copy on another node of the swarm to which a replica has written, and that it has not left.
    fn files_elsewhere(&self, slot: &Slot, node: NodeId) -> Option<&Volume> {
        let is_elsewhere = |volume: &Volume| volume.node != node && self.nodes().get(volume.node).is_some();
        let mut held = slot.sources.iter().filter_map(|source| self.held(&slot.user, &source.name));
        let written = held.find(|(volume, claim)| is_elsewhere(volume) && claim.contents == Some(Contents::Files));
        written.filter(|_| slot.pin.is_none() && !slot.is_job()).map(|(volume, _)| volume.as_ref())
    }
}
