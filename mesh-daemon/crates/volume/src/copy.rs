//! The copies of one source: what the store and a survey say that each node has under its name, and which descends from which.

use std::collections::BTreeMap;

use mesh_model::home::Policy;
use mesh_model::id::{NodeId, TaskId};
use mesh_model::node::{Availability, Node, NodeState};
use mesh_model::volume::{Claim, ClaimState, Contents, FoundCopy, Rank, Use, Volume};

use super::slot::is_live;
use super::slot::{Kind, Source};
use super::{Registry, Slot, Survey};

/// What one node has under the name of a slot's source.
#[derive(Clone)]
pub(crate) struct VolumeCopy<'a> {
    registry: &'a Registry,
    slot: &'a Slot,
    pub(crate) node: NodeId,
    pub(crate) record: Option<&'a Volume>,
    pub(crate) report: Report<'a>,
    /// The claims of the other services that mount it now.
    pub(crate) sharers: Vec<Sharer<'a>>,
}

/// What a survey says of a copy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Report<'a> {
    /// Its node has not answered, or it is no plain volume.
    Unknown,
    Absent,
    Found(&'a FoundCopy),
}

/// A slot of another service with a claim on a copy.
#[derive(Clone, Copy)]
pub(crate) struct Sharer<'a> {
    pub(crate) claim: &'a Claim,
    pub(crate) policy: Policy,
    pub(crate) has_data: bool,
    pub(crate) writes: bool,
    /// Whether its tasks will use this copy: it has data there, or nothing drives it from the node.
    pub(crate) stays: bool,
}

/// Orders the copies of unrelated users, by these fields in turn.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Precedence {
    /// A backup that ran on the wrong node must not lead a database there.
    is_of_service: bool,
    /// Data that the store knows comes before files that only a node has reported.
    pub(crate) known_writer: Option<Rank>,
    has_writer: bool,
    has_files: bool,
    has_sharer: bool,
}

impl Registry {
    /// The copies of a source, even empty ones and those of removed nodes. What a move has left or has yet to take back is no copy.
    pub(crate) fn copies<'a>(&'a self, slot: &'a Slot, source: &'a Source, survey: &'a Survey) -> Vec<VolumeCopy<'a>> {
        let report = |node: NodeId| match survey.copies.get(&node).filter(|_| source.kind == Kind::Volume) {
            Some(found) => found.iter().find(|copy| copy.name == source.name).map_or(Report::Absent, Report::Found),
            None => Report::Unknown,
        };
        let reported = survey.copies.keys().filter(|node| matches!(report(**node), Report::Found(_)));
        let mut records = BTreeMap::from_iter(reported.map(|node| (*node, None)));
        records.extend(self.named(&source.name).map(|volume| (volume.node, Some(volume.as_ref()))));
        for barred in self.barred(slot) {
            records.remove(&barred);
        }
        let copy = |(node, record): (NodeId, Option<&'a Volume>)| {
            let sharers = record.map(|volume| self.sharers(slot, volume)).unwrap_or_default();
            VolumeCopy { registry: self, slot, node, record, report: report(node), sharers }
        };
        records.into_iter().map(copy).collect()
    }

    fn sharers<'a>(&'a self, slot: &Slot, volume: &'a Volume) -> Vec<Sharer<'a>> {
        let sharer = |claim: &'a Claim| {
            let other = self.claimant(volume, claim)?;
            let source = other.source(&volume.source).filter(|source| source.kind != Kind::Other)?;
            let has_data = claim.state.is_held() && other.has_data(source, claim);
            let is_leaving = self.claims(&other.user).any(|(next, assigned)| {
                let is_elsewhere = next.source == volume.source && next.node != volume.node;
                is_elsewhere && assigned.state == ClaimState::Assigned && self.may_stay(&other, next.node)
            });
            let stays = !(is_leaving && claim.state.is_held()) && (has_data || self.may_stay(&other, volume.node));
            Some(Sharer { claim, policy: other.policy, has_data, writes: source.is_writable(), stays })
        };
        volume.claims.iter().filter(|claim| claim.user.service != slot.user.service).filter_map(sharer).collect()
    }

    /// Whether a slot has a task on this node that nothing will move, or could get one there.
    pub(crate) fn may_stay(&self, slot: &Slot, node: NodeId) -> bool {
        self.nodes().get(node).is_some_and(|node| {
            let keeps_tasks = node.status.state != NodeState::Down && node.availability() != Availability::Drain;
            let has_task = || self.tasks_at(slot, node.id).any(|task| is_live(task) && task.status.state.is_on_node());
            node.takes_tasks() && slot.allows(node) || keeps_tasks && has_task()
        })
    }
}

impl<'a> VolumeCopy<'a> {
    /// None if the node was removed.
    pub(crate) fn host(&self) -> Option<&'a Node> {
        self.registry.nodes().get(self.node).map(AsRef::as_ref)
    }

    pub(crate) fn hostname(&self) -> String {
        let recorded = self.record.map(|volume| self.registry.hostname(volume));
        recorded.or(self.host().map(Node::name)).unwrap_or_default().to_owned()
    }

    /// Whether the slot's constraints allow its node. Those of a removed node are unknown.
    pub(crate) fn is_allowed(&self) -> bool {
        self.host().is_none_or(|node| self.slot.allows(node))
    }

    pub(crate) const fn found(&self) -> Option<&'a FoundCopy> {
        match self.report {
            Report::Found(found) => Some(found),
            Report::Unknown | Report::Absent => None,
        }
    }

    pub(crate) fn claims(&self) -> impl Iterator<Item = &'a Claim> + use<'a> {
        self.record.into_iter().flat_map(|volume| &volume.claims)
    }

    /// The slot's own claims on it.
    pub(crate) fn own_claims(&self) -> impl Iterator<Item = &'a Claim> {
        self.claims().filter(|claim| claim.user.is_alike(&self.slot.user))
    }

    /// Whether it has files. Where its node has not said, the claims decide.
    pub(crate) fn has_files(&self) -> bool {
        match self.report {
            Report::Found(found) => found.has_files,
            Report::Absent => false,
            Report::Unknown => self.claims().any(|claim| claim.state.is_held() && has_written(claim)),
        }
    }

    /// The other services that will go on using it. Nobody waits for the copy of a job on a removed node.
    pub(crate) fn leaders(&self) -> impl Iterator<Item = &Sharer<'a>> {
        let is_reachable = |sharer: &Sharer<'_>| self.host().is_some() || sharer.claim.user.rank > Rank::Job;
        self.sharers.iter().filter(move |sharer| sharer.stays && is_reachable(sharer))
    }

    /// Whether another service uses it. The store has no claim of a global one.
    pub(crate) fn is_shared(&self) -> bool {
        let tasks = self.found().into_iter().flat_map(FoundCopy::tasks);
        self.leaders().next().is_some()
            || tasks.filter_map(|id| self.registry.tasks().get(id)).any(|task| task.slot == 0)
    }

    /// Whether it is another replica's, and not the slot's too.
    pub(crate) fn is_siblings(&self) -> bool {
        let is_claimed =
            self.claims().any(|claim| claim.state != ClaimState::Left && self.slot.is_sibling(&claim.user));
        let is_own = self.own_use().is_some() || self.own_claims().any(|claim| claim.state.is_held());
        !is_own && (is_claimed || self.uses().any(|user| self.slot.is_sibling(user)))
    }

    /// The uses in its mark, the latest last.
    pub(crate) fn uses(&self) -> impl DoubleEndedIterator<Item = &'a Use> + use<'a> {
        self.found().into_iter().flat_map(|found| &found.uses)
    }

    pub(crate) fn own_use(&self) -> Option<&'a Use> {
        self.uses().find(|user| user.is_alike(&self.slot.user))
    }

    pub(crate) fn precedence(&self) -> Precedence {
        let claims = || self.claims().filter(|claim| claim.state != ClaimState::Left);
        let writers = claims().filter(|claim| claim.contents != Some(Contents::Untouched) || has_written(claim));
        let rank = self.uses().chain(writers.map(|claim| &claim.user)).map(|user| user.rank).max();
        let is_of_service = rank.map_or(self.has_files(), |rank| rank > Rank::Job);
        let known = claims().filter(|claim| claim.state.is_held() && !claim.state.is_in_doubt() && has_written(claim));
        Precedence {
            is_of_service,
            known_writer: known.map(|claim| claim.user.rank).max(),
            has_writer: self.leaders().any(|sharer| sharer.has_data || sharer.writes),
            has_files: self.has_files(),
            has_sharer: self.leaders().next().is_some(),
        }
    }

    /// The last use by the slot, or by a service that the swarm does not have, which may be this one under another name.
    fn last_use(&self) -> Option<&'a Use> {
        let is_unknown = |user: &Use| {
            !user.service.is_empty() && user.rank > Rank::Job && self.registry.services().named(&user.service).is_none()
        };
        self.uses().rfind(|user| user.is_alike(&self.slot.user) || is_unknown(user))
    }

    /// Whether it has files that no task of a service is known to have written.
    pub(crate) fn is_unmarked(&self) -> bool {
        self.found().is_some_and(|found| found.has_files)
            && self.own_use().is_none()
            && self.uses().all(|user| user.service.is_empty() || user.rank == Rank::Job)
    }

    /// Whether a task has started on it that the store does not know of, as after a restore.
    pub(crate) fn has_news(&self) -> bool {
        let is_known =
            |last: &Use| self.claims().any(|claim| claim.user.is_alike(last) && claim.user.stamp.includes(&last.stamp));
        self.found().is_some_and(|found| found.has_files) && self.last_use().is_some_and(|last| !is_known(last))
    }

    /// Whether the store has seen its users go on elsewhere, and nobody has made it anew since.
    pub(crate) fn is_left(&self) -> bool {
        let is_same = |claim: &Claim| claim.user.stamp.is_empty() || !self.is_unmarked();
        let mut claims = self.claims().filter(|claim| claim.state != ClaimState::Assigned).peekable();
        claims.peek().is_some()
            && claims.all(|claim| claim.state == ClaimState::Left && is_same(claim))
            && !self.has_news()
    }

    /// Whether a task of the slot runs on it.
    fn is_in_use(&self) -> bool {
        let name = self.slot.to_string();
        let mut running = self.found().into_iter().flat_map(|found| &found.running);
        running.any(|container| TaskId::split_name(container).is_some_and(|(slot, _)| slot == name))
    }

    /// Whether the last user of the other has gone on to this one. Between copies that only standalone containers have filled, the one
    /// that the managers have started later counts.
    pub(crate) fn follows(&self, other: &Self) -> bool {
        let of_containers = || other.uses().next().filter(|_| self.is_unmarked() && other.is_unmarked());
        let Some(last) = other.last_use().or_else(of_containers) else { return false };
        self.uses().any(|user| user.is_alike(last) && user.stamp.follows(&last.stamp))
    }
}

/// Whether a claim, whose slot may be gone, says that its copy has files.
fn has_written(claim: &Claim) -> bool {
    claim.user.rank == Rank::Labelled || matches!(claim.contents, None | Some(Contents::Files))
}

/// The copies that no other descends from. One that is still in use may have later writes than its successor.
pub(crate) fn heads<'a>(copies: &[VolumeCopy<'a>]) -> Vec<VolumeCopy<'a>> {
    let is_head = |copy: &&VolumeCopy<'_>| copy.is_in_use() || !copies.iter().any(|other| other.follows(copy));
    let heads = Vec::from_iter(copies.iter().filter(is_head).cloned());
    // Two slots that have changed places each follow the other.
    if heads.is_empty() { copies.to_vec() } else { heads }
}
