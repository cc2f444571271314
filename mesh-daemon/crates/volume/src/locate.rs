//! The decision: where the next task of a slot has its data.

use std::sync::Arc;

use jiff::Timestamp;
use mesh_model::id::NodeId;
use mesh_model::node::NodeState;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_model::volume::{Claim, ClaimState, Rank, Volume};
use mesh_store::{Key, node_matches};

use super::site::{Site, latest};
use super::slot::Kind;
use super::{Doubt, Registry, Slot, Survey};

/// Which nodes have to answer before a slot can be located.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// None: the store knows enough. The node's own ledger notices a loss.
    Nothing,
    /// This one, and all others if it has no files.
    Home(NodeId),
    /// All.
    All,
}

/// Where a slot has its data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Place {
    /// The nodes with the data, the best first, each with its name. If there are none, the slot may run anywhere.
    pub homes: Vec<(NodeId, String)>,
    /// Whether it waits for them whatever its label says.
    pub is_binding: bool,
    /// The nodes that are best for a slot without data.
    pub preferred: Vec<NodeId>,
    /// What users must know of a task that starts there.
    pub notice: Option<String>,
}

impl Place {
    pub(crate) fn at(sites: &[Site<'_>]) -> Self {
        Self { homes: sites.iter().map(|it| (it.node.id, it.node.name().to_owned())).collect(), ..Self::default() }
    }

    pub(crate) fn with(self, notice: Option<String>) -> Self {
        Self { notice: notice.or(self.notice), ..self }
    }
}

impl Registry {
    /// The volume that decides on a slot's node: the one that it has used last, or else one to which a task is on its way.
    pub(crate) fn home(&self, slot: &Slot) -> Option<(&Arc<Volume>, &Claim)> {
        let order = |(volume, claim): &(&Arc<Volume>, &Claim)| {
            let at = slot.sources.iter().position(|it| it.name == volume.source)?;
            (claim.state != ClaimState::Left).then_some((
                !claim.state.is_held(),
                slot.sources[at].kind == Kind::Other,
                at,
            ))
        };
        let mut own = Vec::from_iter(self.claims(&slot.user).filter_map(|it| Some((order(&it)?, it))));
        own.sort_by_key(|(order, _)| *order);
        let later = |best: ((bool, bool, usize), (_, &Claim)), next: ((bool, bool, usize), (_, &Claim))| {
            let is_alike = (best.0.0, best.0.1) == (next.0.0, next.0.1);
            is_alike && next.1.1.user.stamp.follows(&best.1.1.user.stamp)
        };
        own.into_iter().reduce(|best, next| if later(best, next) { next } else { best }).map(|(_, home)| home)
    }

    /// The node on which a slot has run last.
    #[must_use]
    pub fn home_node(&self, slot: &Slot) -> Option<(NodeId, &str)> {
        self.home(slot)
            .filter(|(_, claim)| claim.state.is_held())
            .map(|(volume, _)| (volume.node, self.hostname(volume)))
    }

    /// Whether a slot has run on its home, and nothing has happened to that since.
    #[must_use]
    pub fn is_bound(&self, slot: &Slot) -> bool {
        self.home(slot).is_some_and(|(_, claim)| claim.state == ClaimState::Bound)
    }

    /// Which survey [`Self::locate`] needs.
    #[must_use]
    pub fn need(&self, slot: &Slot) -> Need {
        if slot.volumes().next().is_none()
            || self.pinned(slot).is_some()
            || self.followed(slot).is_some()
            || slot.waits() && self.doubted(slot).is_some()
        {
            return Need::Nothing;
        }
        let Some((volume, claim)) = self.home(slot) else { return Need::All };
        let Some(node) = self.nodes().get(volume.node).filter(|_| !claim.state.is_in_doubt()) else { return Need::All };
        let is_restart =
            claim.state == ClaimState::Bound && slot.allows(node) && self.tasks_at(slot, node.id).next().is_some();
        if is_restart || claim.state == ClaimState::Chosen || node.status.state != NodeState::Ready {
            Need::Nothing
        } else {
            Need::Home(node.id)
        }
    }

    /// Where a slot has its data. Only a slot with `mesh.volumes=wait` is ever in doubt, apart from the time of a move, and a job
    /// that follows such a slot.
    ///
    /// # Errors
    /// The slot has to wait.
    pub fn locate(&self, slot: &Slot, survey: &Survey, now: Timestamp) -> Result<Place, Doubt> {
        if let Some(place) = self.pinned(slot) {
            return Ok(place);
        }
        let nothing = slot.volumes().next().is_none().then(|| Survey::of_nothing(self));
        let survey = nothing.as_ref().unwrap_or(survey);
        let place = match (self.followed(slot), self.doubted(slot), self.home(slot)) {
            (Some(place), ..) => place?,
            (_, Some(volume), _) if slot.waits() => return Err(Doubt::held(slot, &volume.hostname)),
            (.., Some((volume, claim))) if claim.state.is_in_doubt() => self.after_recovery(slot, survey, volume),
            (.., Some((volume, claim))) if !self.is_void(slot, survey, volume, claim) => {
                self.with_home(slot, survey, volume, claim)?
            }
            _ => self.without_home(slot, survey, now)?,
        };
        let mut lacking = place.homes.iter().map(|(node, _)| self.lacking(slot, *node));
        if let Some(volume) =
            lacking.next().flatten().filter(|_| slot.waits() && !slot.is_job() && lacking.all(|it| it.is_some()))
        {
            return Err(self.apart(slot, volume));
        }
        self.during_moves(slot, place)
    }

    /// An imported slot waits for the node on which it ran under Docker, whatever other copies there are.
    fn pinned(&self, slot: &Slot) -> Option<Place> {
        let node = slot.pin.filter(|_| self.doubted(slot).is_none())?;
        let name = self.nodes().get(node).map_or_else(|| node.to_string(), |it| it.name().to_owned());
        Some(Place { homes: vec![(node, name)], is_binding: true, ..Place::default() })
    }

    /// A volume of another service that the slot mounts too, and would not find on this node.
    fn lacking<'a>(&'a self, slot: &'a Slot, node: NodeId) -> Option<&'a Volume> {
        let is_shared = |volume: &Volume| {
            let mut others = self.current_claims(volume).filter(|it| it.user.service != slot.user.service);
            others.any(|it| it.state.is_held() && it.user.rank != Rank::Job)
        };
        let is_allowed = |volume: &Volume| self.nodes().get(volume.node).is_some_and(|it| slot.allows(it));
        let is_here = |name: &str| {
            self.on(node, name).is_some_and(|it| is_shared(it))
                || self.held(&slot.user, name).is_some_and(|(it, _)| it.node == node)
        };
        let absent = slot.volumes().filter(|name| !is_here(name));
        absent.flat_map(|name| self.named(name)).map(AsRef::as_ref).find(|it| is_shared(it) && is_allowed(it))
    }

    fn apart(&self, slot: &Slot, volume: &Volume) -> Doubt {
        let (source, node) = (&volume.source, self.hostname(volume));
        let found = format!("volume {source} is on node {node}, apart from its other data");
        Doubt::new(slot, found, &format!("run `meshctl volume move {source} --to NODE`"))
    }

    fn without(&self, volume: &Volume) -> String {
        format!("data stayed on node {}: volume {} here started without it", self.hostname(volume), volume.source)
    }

    /// A job runs beside the service whose volume it mounts, unless its constraints exclude that.
    fn followed(&self, slot: &Slot) -> Option<Result<Place, Doubt>> {
        let nobody = Survey::default();
        let mut sites = slot.is_job().then(|| self.sites(slot, &nobody))?;
        let owner = |site: &Site<'_>| {
            let owners = site.sharers().filter(|it| it.user.rank != Rank::Job);
            owners
                .max_by_key(|it| (it.state.is_held(), it.user.rank))
                .map(|it| (it.state.is_held(), it.user.rank, it.clone()))
        };
        let rank = |site: &Site<'_>| owner(site).map(|(is_held, rank, _)| (is_held, rank));
        sites.retain(|site| slot.allows(site.node) && owner(site).is_some());
        let best = sites.iter().map(rank).max()?;
        sites.retain(|site| rank(site) == best);
        let is_doubted = |(.., it): &(bool, Rank, Claim)| it.state.is_in_doubt() && it.user.rank == Rank::Labelled;
        Some(match sites.iter().filter_map(owner).find(is_doubted) {
            Some((.., Claim { user, .. })) => Err(Doubt::of_others(
                format!("service {} has yet to be released after a restore", user.service),
                format!("run `docker service update --force {}`", user.service),
            )),
            None => Ok(Place { is_binding: true, ..Place::at(&sites) }),
        })
    }

    /// Whether a task was sent to a node that has no files, and that the slot can no longer use.
    fn is_void(&self, slot: &Slot, survey: &Survey, volume: &Volume, claim: &Claim) -> bool {
        let is_open = self.tasks_at(slot, volume.node).any(|task| task.status.state.is_on_node());
        let is_empty = survey
            .copies
            .get(&volume.node)
            .is_some_and(|all| !all.iter().any(|it| it.has_files && slot.source(&it.name).is_some()));
        let is_unfit = self.nodes().get(volume.node).is_some_and(|node| !slot.allows(node) || !node.takes_tasks());
        claim.state == ClaimState::Assigned && !is_open && is_empty && is_unfit
    }

    /// A slot stays with its volume, unless that has lost its files and another node has them.
    fn with_home(&self, slot: &Slot, survey: &Survey, volume: &Volume, claim: &Claim) -> Result<Place, Doubt> {
        let home = self.hostname(volume);
        let homes = vec![(volume.node, home.to_owned())];
        let (is_binding, notice) = (claim.state == ClaimState::Moved, claim.notice.clone());
        let stay = Place { homes, is_binding, notice, ..Place::default() };
        let (own, mut others): (Vec<_>, Vec<_>) =
            self.sites(slot, survey).into_iter().partition(|it| it.node.id == volume.node);
        others.retain(|it| it.copies.is_some() && it.has_data() && !it.is_left() && !it.is_siblings());
        let Some(node) = self.nodes().get(volume.node) else {
            // The host has joined again. Its mark says whether the copy is the one that the slot has left off with.
            let is_same = |it: &Site<'_>| match it.own_use() {
                Some(own) => !claim.user.stamp.is_empty() && own.stamp.includes(&claim.user.stamp),
                None => claim.user.stamp.is_empty() && it.node.name() == volume.hostname,
            };
            others.retain(is_same);
            return Ok(if others.len() == 1 { Place::at(&others).with(stay.notice) } else { stay });
        };
        let is_lost = own.first().is_some_and(|it| it.copies.is_some() && !it.has_data());
        if claim.state == ClaimState::Chosen || !is_lost {
            return self.check_parts(slot, node.id, stay);
        }
        others.retain(|it| slot.allows(it.node) && it.sharers().next().is_none());
        let (others, is_gone) = (latest(&others), own.iter().all(|it| it.reported().next().is_none()));
        let gone = format!("volume {} is no longer on node {home}", volume.source);
        let silent = survey.silent(self).find(|it| slot.allows(it)).filter(|_| is_gone && slot.waits());
        match (&others[..], silent) {
            _ if is_gone && is_binding => Err(Doubt::new(slot, gone, "copy its files there")),
            ([], Some(silent)) => {
                let found = format!("{gone}, and node {}, which may have it, has not answered", silent.name());
                Err(Doubt::new(slot, found, "try again when that is ready"))
            }
            // The node notices what a service has lost while it existed.
            ([], None) if is_gone && claim.state.is_held() && claim.service_id != slot.service_id => {
                Ok(stay.with(Some(format!("its data was not on node {home}: it started with an empty volume"))))
            }
            ([], None) => Ok(stay),
            ([other, ..], _) if slot.waits() && slot.allows(node) => Err(Doubt::copied(slot, home, other)),
            ([_, _, ..], _) if slot.waits() => Err(Doubt::rivals(slot, &others)),
            _ => Ok(Place::at(&others).with(Some(format!("its data was not on node {home}: check the volume here")))),
        }
    }

    /// A slot whose volumes are on several nodes cannot have all of them.
    fn check_parts(&self, slot: &Slot, node: NodeId, place: Place) -> Result<Place, Doubt> {
        let sources = slot.sources.iter().filter(|it| it.kind != Kind::Other);
        let apart = sources.filter_map(|it| self.held(&slot.user, &it.name)).find(|(volume, _)| volume.node != node);
        let Some((volume, _)) = apart else { return Ok(place) };
        if slot.waits() { Err(self.apart(slot, volume)) } else { Ok(place.with(Some(self.without(volume)))) }
    }

    /// A slot without a volume goes to one that a service has, or else to the latest copy.
    fn without_home(&self, slot: &Slot, survey: &Survey, now: Timestamp) -> Result<Place, Doubt> {
        let mut sites = self.sites(slot, survey);
        sites.retain(|it| !it.is_siblings() && !it.is_foreign());
        let (data, mut created): (Vec<_>, Vec<_>) =
            sites.into_iter().partition(|it| it.has_data() || it.sharers().next().is_some());
        created.retain(|it| slot.allows(it.node));
        let (allowed, excluded): (Vec<_>, Vec<_>) = data.iter().cloned().partition(|it| slot.allows(it.node));
        let best = best(slot, &allowed);
        let is_proven =
            best.first().is_some_and(|it| known_rank(it) == Some(Rank::Labelled) || it.sharers().any(is_verified));
        let unheard = if is_proven { None } else { self.unheard(slot, survey, &data, now) };
        let missed = excluded
            .iter()
            .find(|it| !self.is_shared(it) && !it.is_left() && !best.iter().any(|best| best.follows(it)));
        if slot.waits() {
            if let Some(doubt) = unheard {
                return Err(doubt);
            }
            if let Some(site) = missed.filter(|it| !is_given_up(slot, it, &best, &created)) {
                return Err(Doubt::excluded(slot, site));
            }
            let is_one = slot.replicas == 1 || best.iter().any(|it| it.own_use().is_some());
            if best.len() > 1 && is_one && !best.iter().all(|it| self.is_shared(it)) {
                return Err(Doubt::rivals(slot, &best));
            }
        }
        let notice = match (best.first(), missed) {
            (Some(site), _) if self.is_shared(site) => None,
            (None, missed) => missed.map(stayed),
            (Some(site), _) => {
                let is_rival = |it: &&Site<'_>| it.node.id != site.node.id && !it.is_left() && !self.is_shared(it);
                let is_alone = slot.replicas == 1 || known_rank(site).is_none() && best.len() == 1;
                let other = data.iter().find(is_rival).filter(|_| is_alone);
                other.map(|it| another_copy(it.node.name())).or_else(|| site.claims().find_map(|it| it.notice.clone()))
            }
        };
        let notice = notice
            .or_else(|| unheard.map(|_| "hosts that do not answer may have data from before the recovery".to_owned()));
        Ok(self.first_place(slot, &best, &created).with(notice))
    }

    fn first_place(&self, slot: &Slot, best: &[Site<'_>], created: &[Site<'_>]) -> Place {
        // An update that gives a slot another volume leaves it on its node, where the user may be about to copy the data.
        let is_updated = self.services().named(&slot.user.service).is_some_and(|it| it.previous_spec.is_some());
        let is_fit = |node: NodeId| is_updated && self.nodes().get(node).is_some_and(|node| slot.allows(node));
        let former = self.claims(&slot.user).find(|(volume, claim)| claim.state.is_held() && is_fit(volume.node));
        match former {
            _ if !best.is_empty() => Place::at(best),
            Some((volume, _)) => {
                Place { homes: vec![(volume.node, self.hostname(volume).to_owned())], ..Place::default() }
            }
            None if created.is_empty() => Place { preferred: self.common_nodes(slot), ..Place::default() },
            None => Place { preferred: created.iter().map(|it| it.node.id).collect(), ..Place::default() },
        }
    }

    /// The nodes on which the other services that mount one of the slot's volumes could run too. Empty if there are no such services.
    fn common_nodes(&self, slot: &Slot) -> Vec<NodeId> {
        let others = self.services().iter().filter(|it| it.spec.annotations.name != slot.user.service);
        let sharers = others.filter(|it| slot.volumes().any(|name| mounts(it, name)));
        let constraints = Vec::from_iter(sharers.flat_map(|it| it.spec.task.placement.constraints.iter().cloned()));
        let nodes = self.nodes().iter().filter(|node| !constraints.is_empty() && node_matches(node, &constraints));
        nodes.map(|node| node.id).collect()
    }

    /// Whether another service has the copy. The store has no claim of a global one.
    fn is_shared(&self, site: &Site<'_>) -> bool {
        let tasks = site.reported().flat_map(|it| it.tasks());
        site.sharers().next().is_some() || tasks.filter_map(|id| self.tasks().get(id)).any(|task| task.slot == 0)
    }

    /// The tasks of a slot that were sent to this node.
    pub(crate) fn tasks_at<'a>(&'a self, slot: &'a Slot, node: NodeId) -> impl Iterator<Item = &'a Arc<Task>> {
        let is_own = |task: &&Arc<Task>| task.service_id == slot.service_id && task.slot == slot.user.slot;
        self.tasks().by_key(Key::Node(node)).filter(is_own).filter(|task| task.status.state >= TaskState::Assigned)
    }

    /// For a slot that leaves its home: the nodes to which the services that share its volumes have gone, and those with an older copy,
    /// which would pass for the data.
    #[must_use]
    pub fn refuges(&self, slot: &Slot, home: NodeId) -> (Vec<NodeId>, Vec<NodeId>) {
        let shared = slot.sources.iter().filter_map(|it| self.on(home, &it.name));
        let sharers = shared.flat_map(|it| it.claims.iter().map(move |claim| (&it.source, &claim.user)));
        let gone = sharers.filter(|(_, user)| user.service != slot.user.service).flat_map(|(source, user)| {
            let claims =
                self.claims(user).filter(move |(it, claim)| it.source == *source && claim.state != ClaimState::Left);
            claims.map(|(volume, _)| volume.node).filter(|node| *node != home)
        });
        let older = self.claims(&slot.user).filter(|(_, claim)| claim.state == ClaimState::Left);
        (gone.collect(), older.map(|(volume, _)| volume.node).collect())
    }

    /// What users must know of a task that goes to this node.
    #[must_use]
    pub fn notice(&self, slot: &Slot, place: &Place, node: NodeId) -> Option<String> {
        let Some((_, home)) = place.homes.first().filter(|_| place.homes.iter().all(|(it, _)| *it != node)) else {
            // That task's node may have been lost before it could say that it serves.
            let is_unseen = |(volume, claim): &(&Arc<Volume>, &Claim)| {
                let is_ready = self.nodes().get(volume.node).is_some_and(|it| it.status.state == NodeState::Ready);
                claim.state == ClaimState::Assigned && volume.node != node && !is_ready
            };
            let unseen = self.claims(&slot.user).find(is_unseen).map(|(volume, _)| self.hostname(volume));
            let lacking = self.lacking(slot, node).filter(|_| !place.homes.is_empty()).map(|it| self.without(it));
            return lacking
                .or_else(|| place.notice.clone())
                .or(unseen.map(|it| format!("an earlier task may have written on node {it}")));
        };
        let has_left = self.claims(&slot.user).any(|(it, claim)| it.node == node && claim.state == ClaimState::Left);
        Some(match self.nodes().get(node) {
            _ if has_left => format!("back on its earlier volume: what it wrote in between stayed on node {home}"),
            Some(node) if node.name() == home => {
                format!("node {home} has joined anew: check that the volume there has the data")
            }
            Some(_) | None => format!("data stayed on node {home}: the volume here started without it"),
        })
    }
}

/// The latest copies of the users with the highest rank, the best first. One that its users have left is the last resort.
fn best<'a>(slot: &Slot, sites: &[Site<'a>]) -> Vec<Site<'a>> {
    let mut best = Vec::from_iter(sites.iter().filter(|it| !it.is_left()).cloned());
    let order = |it: &Site<'_>| (it.rank() > Rank::Job, known_rank(it));
    let top = best.iter().map(order).max();
    best.retain(|it| Some(order(it)) == top);
    let mut best = latest(if best.is_empty() { sites } else { &best });
    let replicas = |site: &Site<'_>| site.claims().filter(|it| it.user.service == slot.user.service).count();
    best.sort_by_key(|it| (it.own_use().is_none(), std::cmp::Reverse(it.sources().len()), replicas(it)));
    best
}

/// Whether constraints that exclude a copy are the user's word against it. They choose between unrelated copies, and `docker volume
/// create` says that the slot is to start empty. They do not lead a slot back to a copy that it has left.
fn is_given_up(slot: &Slot, site: &Site<'_>, best: &[Site<'_>], created: &[Site<'_>]) -> bool {
    let is_meant = !best.is_empty() || created.iter().any(|it| it.uses().next().is_none());
    let is_own = site.own_use().is_some() || site.claims().any(|it| it.state.is_in_doubt());
    // No node reports a directory, so the user may have copied it.
    let is_directory = !is_own && !slot.volumes().any(|it| site.sources().contains(it.as_str()));
    !best.iter().any(|it| site.follows(it)) && (is_directory || is_meant && (!is_own || slot.rules_out(site.node)))
}

/// The highest rank among those whose data the store knows to be on this node.
fn known_rank(site: &Site<'_>) -> Option<Rank> {
    site.claims().filter(|it| is_verified(it)).map(|it| it.user.rank).max()
}

fn is_verified(claim: &Claim) -> bool {
    claim.state != ClaimState::Left && !claim.state.is_in_doubt()
}

/// Whether a service that has not said `ignore` mounts this volume in its first slot.
pub(crate) fn mounts(service: &mesh_model::service::Service, volume: &str) -> bool {
    let spec = &service.spec;
    let first_slot =
        || mesh_model::volume::Use { service: spec.annotations.name.clone(), slot: 1, ..Default::default() };
    let is_it = |source: &str| source == volume || source.contains("{{") && first_slot().spell(source) == volume;
    spec.data_sources().any(is_it) && mesh_model::home::Policy::of(&spec.annotations.labels).is_some()
}

fn stayed(site: &Site<'_>) -> String {
    format!("data stayed on node {}: volume {} here started without it", site.node.name(), site.volume())
}

pub(crate) fn another_copy(node: &str) -> String {
    format!("node {node} has another copy; check the volume here")
}
