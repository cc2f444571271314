//! Finds the latest copy of one source of a slot. It says how strongly that ties the slot, and leaves the verdict to [`place`](super::place()).

use jiff::Timestamp;
use mesh_model::home::Policy;
use mesh_model::id::NodeId;
use mesh_model::volume::{Claim, ClaimState, Contents, Rank};

use super::copy::{Report, Sharer, VolumeCopy, heads};
use super::doubt::{Cause, Notice};
use super::slot::{Kind, Source};
use super::{Registry, Slot, Survey};

/// How strongly a source ties a slot to its nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tie {
    /// They are only the first choice.
    #[default]
    Preference,
    /// The slot stays there while they can take it.
    Home,
    /// They have its data, or that of a service whose volume it shares.
    Data,
    /// The slot waits for them whatever its label says.
    Binding,
}

/// Where one source has its latest copy.
#[derive(Debug, Clone, Default)]
pub(crate) struct Latest {
    /// The nodes and their names, the best first. Empty if any node will do.
    pub(crate) nodes: Vec<(NodeId, String)>,
    pub(crate) tie: Tie,
    /// Whether a task elsewhere would lack files.
    pub(crate) has_files: bool,
    /// Why these nodes may be the wrong ones.
    pub(crate) doubt: Option<Cause>,
    /// The doubt that holds unless the slot's other sources leave only one of the nodes.
    pub(crate) rivalry: Option<Cause>,
    /// The nodes of several copies of which the slot gets one. Its user is told of another.
    pub(crate) alternatives: Vec<(NodeId, String)>,
    pub(crate) notice: Option<String>,
}

impl Latest {
    fn at<'a>(copies: impl IntoIterator<Item = &'a VolumeCopy<'a>>, tie: Tie) -> Self {
        let copies = Vec::from_iter(copies);
        let nodes = copies.iter().map(|copy| (copy.node, copy.hostname())).collect();
        Self { nodes, tie, has_files: copies.iter().any(|copy| copy.has_files()), ..Self::default() }
    }
}

/// The search for the latest copy of one source.
pub(crate) struct Search<'a> {
    registry: &'a Registry,
    slot: &'a Slot,
    source: &'a Source,
    survey: &'a Survey,
    copies: Vec<VolumeCopy<'a>>,
}

impl<'a> Search<'a> {
    pub(crate) fn new(registry: &'a Registry, slot: &'a Slot, source: &'a Source, survey: &'a Survey) -> Self {
        Self { registry, slot, source, survey, copies: registry.copies(slot, source, survey) }
    }

    /// A slot stays with its own data. Without any, it goes to that of others.
    pub(crate) fn latest(&self, now: Timestamp) -> Latest {
        let own = self.own().filter(|(_, claim)| claim.is_chosen || !self.follows_service());
        match own {
            Some((copy, claim)) if self.has_data(copy, claim) && claim.state.is_in_doubt() => self.restored(copy),
            Some((copy, claim)) if self.has_data(copy, claim) => self.with_data(copy, claim),
            Some((copy, claim)) if claim.is_chosen => self.without_data(copy, claim),
            Some(_) | None => self.of_others(now),
        }
    }

    /// Whether the slot is a job, and a service has the source on a node that the job may use. One that only reads does not take a job
    /// from its files.
    pub(crate) fn follows_service(&self) -> bool {
        let has_data = self.own().is_some_and(|(_, claim)| self.slot.has_data(self.source, claim));
        let leads =
            |sharer: &Sharer<'_>| sharer.claim.user.rank > Rank::Job && (sharer.writes || sharer.has_data || !has_data);
        let is_of_service = |copy: &VolumeCopy<'_>| copy.leaders().any(leads);
        self.slot.is_job()
            && self.copies.iter().any(|copy| self.is_led(copy) && is_of_service(copy) && copy.is_allowed())
    }

    /// The copy that the slot holds. With `wait`, one to which a task was sent counts too, unless its node says that nothing came of it.
    pub(crate) fn own(&self) -> Option<(&VolumeCopy<'a>, &'a Claim)> {
        let claims = || self.copies.iter().flat_map(|copy| copy.own_claims().map(move |claim| (copy, claim)));
        let is_open = |(copy, claim): &(&VolumeCopy<'_>, &Claim)| {
            let is_empty = copy.report != Report::Unknown && !copy.has_files();
            let is_void = is_empty && !self.registry.may_stay(self.slot, copy.node);
            claim.state == ClaimState::Assigned && self.slot.waits() && !is_void
        };
        claims().find(|(_, claim)| claim.state.is_held()).or_else(|| claims().find(is_open))
    }

    /// A node may have seen files of which its last report did not tell.
    pub(crate) fn has_data(&self, copy: &VolumeCopy<'_>, claim: &Claim) -> bool {
        self.slot.has_data(self.source, claim)
            || matches!(claim.state, ClaimState::Chosen | ClaimState::Moved)
            || self.source.is_writable() && copy.found().is_some_and(|found| found.has_files)
    }

    /// Only a backup says where the data is. A slot that may start without it takes the latest copy that the nodes know.
    fn restored(&self, home: &VolumeCopy<'a>) -> Latest {
        let mut known = heads(&self.registry.candidates(self.slot, self.source, self.survey, home.node));
        known.retain(VolumeCopy::is_allowed);
        known.sort_by_key(|copy| (copy.own_use().is_none(), copy.node != home.node));
        let (copy, notice) = match known.first().filter(|copy| copy.node != home.node) {
            Some(later) => (later, Notice::RestoredElsewhere { home: home.hostname() }),
            None => (home, Notice::Restored),
        };
        Latest { has_files: true, notice: Some(notice.to_string()), ..Latest::at([copy], Tie::Data) }
    }

    fn with_data(&self, home: &VolumeCopy<'a>, claim: &Claim) -> Latest {
        let tie = match claim.state {
            _ if self.source.kind == Kind::Other => Tie::Home,
            ClaimState::Moved => Tie::Binding,
            _ => Tie::Data,
        };
        let stay = Latest { has_files: true, notice: claim.notice.clone(), ..Latest::at([home], tie) };
        if home.host().is_none() {
            return match self.registry.rejoined(self.slot, self.survey, home.node) {
                Some(node) => Latest { nodes: vec![(node.id, node.name().to_owned())], ..stay },
                // The other replicas have the data of a replicated database, and this copy will not return.
                None if self.slot.policy == Policy::Keep && self.registry.has_serving_sibling(self.slot) => {
                    Latest { tie: Tie::Home, ..stay }
                }
                None => stay,
            };
        }
        let is_lost = home.report != Report::Unknown && !home.has_files();
        if is_lost && claim.state != ClaimState::Chosen { self.after_loss(home, claim, stay) } else { stay }
    }

    /// The home has no files. Unless another node has, the slot stays, and the home's ledger decides whether it waits.
    fn after_loss(&self, home: &VolumeCopy<'a>, claim: &Claim, stay: Latest) -> Latest {
        let is_heir = |copy: &&VolumeCopy<'_>| {
            let is_free = !copy.is_left() && !copy.is_siblings() && copy.sharers.is_empty();
            is_free && copy.is_allowed() && copy.found().is_some_and(|found| found.has_files)
        };
        let heirs = heads(&Vec::from_iter(self.copies.iter().filter(is_heir).cloned()));
        let (volume, node, is_gone) = (self.source.name.clone(), home.hostname(), home.report == Report::Absent);
        let silent = self.survey.silent(self.registry).find(|node| self.slot.allows(node));
        match (&heirs[..], silent) {
            _ if is_gone && claim.state == ClaimState::Moved => {
                Latest { doubt: Some(Cause::GoneAfterMove { volume, node }), ..stay }
            }
            ([], Some(silent)) if is_gone && self.slot.waits() => {
                Latest { doubt: Some(Cause::Gone { volume, node, silent: silent.name().to_owned() }), ..stay }
            }
            // Removing a service and its volume is the way to start afresh.
            ([], _) if is_gone && claim.state.is_held() && claim.service_id != self.slot.service_id => {
                Latest { notice: Some(Notice::Afresh { home: node }.to_string()), ..Latest::at([home], Tie::Home) }
            }
            ([], _) => stay,
            ([heir, ..], _) if home.is_allowed() => {
                let rivalry = Some(Cause::Replaced { volume, home: node, other: heir.hostname() });
                Latest { rivalry, ..Latest::at(heirs.iter().chain([home]), Tie::Data) }
            }
            ([_, ..], _) => {
                let notice = Some(Notice::NotAtHome { home: node }.to_string());
                Latest { rivalry: Some(Cause::rivals(self.source, &heirs)), notice, ..Latest::at(&heirs, Tie::Data) }
            }
        }
    }

    /// The slot has written nothing to its copy. A reader may still miss the files there.
    fn without_data(&self, home: &VolumeCopy<'a>, claim: &Claim) -> Latest {
        let is_volume = self.source.kind != Kind::Directory;
        if !is_volume && !claim.is_chosen {
            return Latest::default();
        }
        let only_readers = home.claims().all(|claim| claim.contents == Some(Contents::Untouched));
        let has_files = is_volume && (home.has_files() || home.report == Report::Unknown && only_readers);
        let tie = if claim.state.is_held() { Tie::Home } else { Tie::Preference };
        Latest { has_files, notice: claim.notice.clone(), ..Latest::at([home], tie) }
    }

    /// The slot has no data of its own. It goes to the copy that another service uses, or else to the latest.
    fn of_others(&self, now: Timestamp) -> Latest {
        let held = self.own().filter(|_| !self.follows_service());
        let home = held.map(|(home, _)| home).filter(|home| home.host().is_some());
        let mut counted = Vec::from_iter(self.copies.iter().filter(|copy| self.counts(copy, home.is_some())));
        if counted.is_empty() && home.is_none_or(|home| !home.has_files()) {
            counted.extend(self.copies.iter().filter(|copy| self.is_filled_for_readers(copy)));
        }
        let (allowed, excluded): (Vec<_>, Vec<_>) = counted.into_iter().cloned().partition(VolumeCopy::is_allowed);
        let best = self.best(&allowed);
        let assigned = || self.copies.iter().find_map(|copy| Some((copy, copy.own_claims().find(is_assigned)?)));
        let mut latest = match (&best[..], held.or_else(assigned)) {
            ([first, ..], _) if self.is_led(first) => self.beside_sharers(&best),
            ([_, ..], _) => self.unshared(&best, &allowed, &excluded),
            ([], Some((copy, claim))) => self.without_data(copy, claim),
            ([], None) => {
                let is_empty = |copy: &&VolumeCopy<'_>| copy.found().is_some() && !copy.has_files();
                let empty = self.copies.iter().filter(is_empty);
                Latest::at(empty.filter(|copy| copy.is_allowed() && copy.record.is_none()), Tie::Preference)
            }
        };
        if let Some(missed) = excluded.iter().find(|copy| self.misses(copy, &best, held.is_some())) {
            let (volume, node) = (self.source.name.clone(), missed.hostname());
            if !self.is_overruled(missed, &best) {
                latest.doubt = Some(Cause::Excluded { volume, node });
            } else if best.is_empty() {
                latest.notice = Some(Notice::Stayed { volume, node }.to_string());
            }
        }
        let is_verified = |claim: &Claim| !claim.state.is_in_doubt() && claim.state != ClaimState::Left;
        let is_known = held.is_some() || best.first().is_some_and(|copy| copy.claims().any(is_verified));
        if !is_known && latest.tie != Tie::Binding && self.source.kind == Kind::Volume {
            let unheard = self.registry.unheard(self.slot, self.source, self.survey, now);
            latest.doubt = latest.doubt.or(unheard);
        }
        latest
    }

    /// Whether a copy could be the one that the slot needs.
    fn counts(&self, copy: &VolumeCopy<'_>, has_home: bool) -> bool {
        if self.source.kind == Kind::Other || self.source.is_private() {
            return false;
        }
        if self.is_input_of_job() {
            return self.is_led(copy);
        }
        if copy.is_siblings() {
            return self.joins_siblings(copy);
        }
        if self.is_led(copy) {
            // Those that only read, and jobs that have left nothing, are no reason to leave a home.
            let draws = |sharer: &Sharer<'_>| sharer.has_data || sharer.writes && sharer.claim.user.rank > Rank::Job;
            return !has_home || copy.leaders().any(draws);
        }
        let is_foreign = self.source.kind == Kind::Directory && !copy.sharers.is_empty();
        let is_written = |claim: &Claim| claim.state.is_held() && claim.contents != Some(Contents::Untouched);
        let draws = !has_home || !copy.is_left() && (self.source.is_writable() || copy.claims().any(is_written));
        copy.host().is_some() && copy.has_files() && draws && !is_foreign
    }

    /// Whether another service leads the slot to a copy. Many services have the same directory for backups or logs, so one leads only a
    /// job that reads it, and a slot with `wait` that has nothing else.
    fn is_led(&self, copy: &VolumeCopy<'_>) -> bool {
        if self.is_input_of_job() {
            return copy.leaders().any(|sharer| sharer.has_data);
        }
        let can_lead = self.source.kind != Kind::Directory || self.slot.waits() && self.slot.has_only_directories();
        can_lead && !self.source.is_private() && copy.leaders().next().is_some()
    }

    fn is_input_of_job(&self) -> bool {
        self.source.kind == Kind::Directory && self.slot.is_job() && self.slot.policy == Policy::Keep
    }

    /// Whether the slot is a job that a user runs, and that can bring lost files back.
    fn may_restore(&self) -> bool {
        let service = self.slot.service_id.and_then(|id| self.registry.services().get(id));
        self.slot.is_job() && self.source.is_writable() && service.is_some_and(|it| it.schedule_status.is_none())
    }

    /// Replicas spread, each to a copy of its own. They stay together if they read what another service writes, or use what a job has
    /// prepared.
    fn joins_siblings(&self, copy: &VolumeCopy<'_>) -> bool {
        if self.slot.policy != Policy::Keep || self.source.kind == Kind::Directory {
            return false;
        }
        if self.source.is_writable() {
            return copy.leaders().any(|sharer| sharer.has_data && sharer.claim.user.rank == Rank::Job);
        }
        let is_sent = |claim: &Claim| claim.state == ClaimState::Assigned && self.slot.is_sibling(&claim.user);
        copy.leaders().any(|sharer| sharer.has_data || sharer.writes)
            || copy.claims().any(is_sent) && self.registry.has_writer(&self.source.name)
    }

    /// Whether the slot only reads the source, and a sibling's copy has files that did not come from the image.
    fn is_filled_for_readers(&self, copy: &VolumeCopy<'_>) -> bool {
        let is_reader = self.slot.policy == Policy::Keep && !self.source.is_writable();
        let has_other_user = copy.uses().any(|user| user.service != self.slot.user.service);
        is_reader && copy.is_siblings() && copy.has_files() && has_other_user
    }

    /// The latest copies of the users with the highest precedence, the best first. One that its users have left is the last resort.
    fn best(&self, copies: &[VolumeCopy<'a>]) -> Vec<VolumeCopy<'a>> {
        let mut current = Vec::from_iter(copies.iter().filter(|copy| !copy.is_left() || self.is_led(copy)).cloned());
        let top = current.iter().map(VolumeCopy::precedence).max();
        current.retain(|copy| Some(copy.precedence()) == top);
        let mut best = heads(if current.is_empty() { copies } else { &current });
        best.sort_by_key(|copy| copy.own_use().is_none());
        best
    }

    fn beside_sharers(&self, best: &[VolumeCopy<'a>]) -> Latest {
        let leaders = || best.iter().flat_map(VolumeCopy::leaders);
        let tie = if self.follows_service() {
            Tie::Binding
        } else if self.source.is_writable() || leaders().any(|sharer| sharer.has_data || sharer.writes) {
            Tie::Data
        } else {
            Tie::Home
        };
        let doubt_of = |copy: &VolumeCopy<'_>, sharer: &Sharer<'_>| {
            let service = sharer.claim.user.service.clone();
            if sharer.claim.state.is_in_doubt() && sharer.has_data && sharer.policy.keeps_data() {
                return Some(Cause::SharerHeld { service });
            }
            let is_missing = copy.record.is_some_and(|volume| self.registry.misses_files(volume, sharer.claim));
            (is_missing && !self.may_restore())
                .then(|| Cause::SharerMissing { service, volume: self.source.name.clone() })
        };
        let doubt = |copy: &VolumeCopy<'_>| copy.leaders().find_map(|sharer| doubt_of(copy, sharer));
        let sound = Vec::from_iter(best.iter().filter(|copy| doubt(copy).is_none()));
        if sound.is_empty() {
            return Latest { doubt: best.iter().find_map(doubt), ..Latest::at(best, tie) };
        }
        Latest::at(sound, tie)
    }

    /// No other service uses these copies. Files that no service has written may be on several nodes on purpose, so they tie no reader.
    fn unshared(&self, best: &[VolumeCopy<'a>], allowed: &[VolumeCopy<'a>], excluded: &[VolumeCopy<'a>]) -> Latest {
        let is_of_service = |copy: &VolumeCopy<'_>| {
            copy.precedence().known_writer.is_some() || copy.is_siblings() || copy.uses().any(|user| user.slot > 0)
        };
        let tie = match self.source.kind {
            Kind::Directory if !self.slot.has_only_directories() => Tie::Preference,
            _ if self.source.is_writable() || self.slot.waits() || best.iter().any(is_of_service) => Tie::Data,
            _ => Tie::Home,
        };
        let is_one = self.slot.replicas == 1 || best.iter().any(|copy| copy.own_use().is_some());
        let needs_one = tie == Tie::Data && is_one && !best.iter().all(VolumeCopy::is_shared);
        let is_alternative = |copy: &&VolumeCopy<'_>| needs_one && !copy.is_left() && !copy.is_shared();
        let alternatives = allowed.iter().chain(excluded).filter(is_alternative);
        let mut inherited = best.iter().flat_map(VolumeCopy::claims).filter(|claim| claim.state.is_held());
        let outdated = best.first().filter(|first| first.is_left()).map(|_| Notice::Outdated.to_string());
        Latest {
            rivalry: needs_one.then(|| Cause::rivals(self.source, best)),
            alternatives: alternatives.map(|copy| (copy.node, copy.hostname())).collect(),
            notice: outdated.or_else(|| inherited.find_map(|claim| claim.notice.clone())),
            ..Latest::at(best, tie)
        }
    }

    /// Whether the slot would lack the files of a copy that its constraints exclude. A writer that they keep from another service's copy
    /// gets its own, as the members of a database cluster do.
    fn misses(&self, copy: &VolumeCopy<'a>, best: &[VolumeCopy<'a>], has_home: bool) -> bool {
        if copy.is_shared() {
            let only_uses = self.slot.is_job() || !self.source.is_writable() && !has_home;
            let has_other = best.iter().any(|other| other.has_files() && !other.is_left());
            return only_uses && !has_other && copy.leaders().any(|sharer| sharer.has_data);
        }
        copy.has_files() && !copy.is_left() && !best.iter().any(|other| other.follows(copy))
    }

    /// Whether the user has chosen against a copy: by `docker volume create` on an allowed node, or by constraints that pick one of
    /// several unrelated copies. Labels may be older than a move, so only a node's name or id excludes the slot's own.
    fn is_overruled(&self, missed: &VolumeCopy<'a>, best: &[VolumeCopy<'a>]) -> bool {
        let is_created =
            |copy: &VolumeCopy<'_>| copy.is_allowed() && copy.found().is_some_and(|found| found.is_created);
        let has_other = best.iter().any(|other| !other.is_left()) || self.copies.iter().any(is_created);
        let is_own = missed.own_use().is_some() || missed.claims().any(|claim| claim.state.is_in_doubt());
        let is_named = missed.host().is_some_and(|node| self.slot.rules_out(node));
        // No node reports a directory, so the user may have copied it.
        let may_be_copied = self.source.kind != Kind::Volume && !is_own;
        !best.iter().any(|other| missed.follows(other)) && (may_be_copied || has_other && (!is_own || is_named))
    }
}

fn is_assigned(claim: &&Claim) -> bool {
    claim.state == ClaimState::Assigned
}
