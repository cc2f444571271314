//! What one node has of a slot's data, by the store and by its own report, and the order of descent between such nodes.

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::id::{NodeId, TaskId};
use mesh_model::node::Node;
use mesh_model::volume::{Claim, ClaimState, FoundCopy, Rank, Use, Volume};

use super::slot::Kind;
use super::{Registry, Slot, Survey};

/// A node with one of a slot's sources.
#[derive(Clone)]
pub(crate) struct Site<'a> {
    registry: &'a Registry,
    slot: &'a Slot,
    pub(crate) node: &'a Node,
    pub(crate) records: Vec<&'a Volume>,
    /// None if the node has not answered.
    pub(crate) copies: Option<Vec<&'a FoundCopy>>,
}

impl Registry {
    /// The nodes that have any of a slot's sources, even an empty one. What a move has left or has yet to take back is no copy.
    pub(crate) fn sites<'a>(&'a self, slot: &'a Slot, survey: &'a Survey) -> Vec<Site<'a>> {
        let own = |node: NodeId| {
            let copies = survey.copies.get(&node)?.iter();
            Some(Vec::from_iter(copies.filter(|copy| slot.volumes().any(|name| *name == copy.name))))
        };
        let reported = survey.copies.keys().filter(|node| own(**node).is_some_and(|it| !it.is_empty()));
        let mut records = BTreeMap::from_iter(reported.map(|node| (*node, Vec::new())));
        for source in slot.sources.iter().filter(|it| it.kind != Kind::Other) {
            self.named(&source.name).for_each(|volume| records.entry(volume.node).or_default().push(volume.as_ref()));
        }
        let barred = self.barred(slot);
        let site = |(node, records)| {
            Some(Site { registry: self, slot, node: self.nodes().get(node)?, records, copies: own(node) })
        };
        records.into_iter().filter(|(node, _)| !barred.contains(node)).filter_map(site).collect()
    }
}

impl<'a> Site<'a> {
    pub(crate) fn reported(&self) -> impl Iterator<Item = &'a FoundCopy> {
        self.copies.iter().flatten().copied()
    }

    /// The slot's sources that have files here, or may have.
    pub(crate) fn sources(&self) -> BTreeSet<&'a str> {
        let is_unseen = |it: &&&Volume| {
            self.copies.is_none() || self.slot.source(&it.source).is_some_and(|it| it.kind != Kind::Volume)
        };
        let unseen = self.records.iter().filter(is_unseen).map(|it| it.source.as_str());
        self.reported().filter(|it| it.has_files).map(|it| it.name.as_str()).chain(unseen).collect()
    }

    pub(crate) fn has_data(&self) -> bool {
        !self.sources().is_empty()
    }

    /// The source by which messages name it.
    pub(crate) fn volume(&self) -> &'a str {
        let (names, mut all) = (self.sources(), self.slot.sources.iter().map(|it| it.name.as_str()));
        all.clone().find(|it| names.contains(it)).or(all.next()).unwrap_or_default()
    }

    pub(crate) fn claims(&self) -> impl Iterator<Item = &'a Claim> {
        self.records.iter().flat_map(|it| &it.claims)
    }

    /// The claims of the other services that mount one of the sources now. A directory counts only if the slot has nothing else.
    pub(crate) fn sharers(&self) -> impl Iterator<Item = &'a Claim> {
        let (registry, slot) = (self.registry, self.slot);
        let leads = move |it: &&Volume| {
            slot.source(&it.source).is_some_and(|it| it.kind != Kind::Directory)
                || slot.sources[0].kind == Kind::Directory
        };
        let claims = self.records.iter().copied().filter(leads).flat_map(move |it| registry.current_claims(it));
        claims.filter(move |it| it.user.service != slot.user.service)
    }

    /// Whether all that it has is a directory of a service which has other data than the slot.
    pub(crate) fn is_foreign(&self) -> bool {
        let is_used = |it: &&Volume| self.registry.current_claims(it).next().is_some();
        self.reported().next().is_none() && self.sharers().next().is_none() && self.records.iter().all(is_used)
    }

    /// Whether it is another replica's.
    pub(crate) fn is_siblings(&self) -> bool {
        let is_claimed = self.claims().any(|it| it.state != ClaimState::Left && self.slot.is_sibling(&it.user));
        self.own_use().is_none() && (is_claimed || self.uses().any(|it| self.slot.is_sibling(it)))
    }

    /// The uses in its marks, the latest of each volume last.
    pub(crate) fn uses(&self) -> impl Iterator<Item = &'a Use> {
        self.reported().flat_map(|it| &it.uses)
    }

    pub(crate) fn own_use(&self) -> Option<&'a Use> {
        self.uses().find(|it| it.is_alike(&self.slot.user))
    }

    /// The highest rank of those who have used it.
    pub(crate) fn rank(&self) -> Rank {
        let ranks = self.uses().chain(self.claims().map(|it| &it.user)).map(|it| it.rank);
        ranks.max().unwrap_or_default()
    }

    /// The last use by the slot, or by a service that the swarm does not have, which may be this one under another name.
    pub(crate) fn last_use(&self) -> Option<&'a Use> {
        let is_unknown = |it: &Use| {
            !it.service.is_empty() && it.rank > Rank::Job && self.registry.services().named(&it.service).is_none()
        };
        let last = |copy: &'a FoundCopy| copy.uses.iter().rfind(|it| it.is_alike(&self.slot.user) || is_unknown(it));
        self.reported().find_map(last)
    }

    /// Whether it has files that no task of a service is known to have written.
    pub(crate) fn is_unmarked(&self) -> bool {
        self.reported().any(|it| it.has_files)
            && self.own_use().is_none()
            && self.uses().all(|it| it.service.is_empty() || it.rank == Rank::Job)
    }

    /// Whether a task has started on it that the store does not know of, as after a restore.
    pub(crate) fn has_news(&self) -> bool {
        let is_known =
            |last: &Use| self.claims().any(|it| it.user.is_alike(last) && it.user.stamp.includes(&last.stamp));
        self.reported().any(|it| it.has_files) && self.last_use().is_some_and(|last| !is_known(last))
    }

    /// Whether the store has seen its users go on elsewhere, and nobody has made it anew since.
    pub(crate) fn is_left(&self) -> bool {
        let is_same = |claim: &Claim| claim.user.stamp.is_empty() || !self.is_unmarked();
        let mut claims = self.claims().filter(|it| it.state != ClaimState::Assigned).peekable();
        claims.peek().is_some() && claims.all(|it| it.state == ClaimState::Left && is_same(it)) && !self.has_news()
    }

    /// Whether a task of the slot runs on it.
    pub(crate) fn is_in_use(&self) -> bool {
        let name = self.slot.to_string();
        self.reported()
            .flat_map(|it| &it.running)
            .any(|it| TaskId::split_name(it).is_some_and(|(slot, _)| slot == name))
    }

    /// Whether the last user of the other has gone on to this one. Between copies that only standalone containers have filled, the one
    /// that the managers have started later counts.
    pub(crate) fn follows(&self, other: &Self) -> bool {
        let of_containers = || other.uses().next().filter(|_| self.is_unmarked() && other.is_unmarked());
        let Some(last) = other.last_use().or_else(of_containers) else { return false };
        self.uses().any(|it| it.is_alike(last) && it.stamp.follows(&last.stamp))
    }
}

/// The sites that no other descends from. One that is still in use may have later writes than its successor.
pub(crate) fn latest<'a>(sites: &[Site<'a>]) -> Vec<Site<'a>> {
    let yields = |site: &Site<'_>, other: &Site<'_>| {
        let (own, its) = (site.sources(), other.sources());
        let is_unrelated =
            site.own_use().is_none() && site.last_use().is_none_or(|last| !other.uses().any(|it| it.is_alike(last)));
        let is_part = own.len() < its.len() && own.is_subset(&its) && is_unrelated;
        is_part || other.follows(site) && !site.is_in_use()
    };
    let latest = Vec::from_iter(sites.iter().filter(|site| !sites.iter().any(|other| yields(site, other))).cloned());
    // Two slots that have changed places each follow the other.
    if latest.is_empty() { sites.to_vec() } else { latest }
}
