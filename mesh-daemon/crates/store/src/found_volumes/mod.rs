//! Gives slots the homes that the volumes on the nodes show, where the managers know none or only that of a backup.

mod first_placement;

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use mesh_model::constraint::Constraint;
use mesh_model::container::Mount;
use mesh_model::home::{Home, MAX_HOMES};
use mesh_model::id::{NodeId, ServiceId, TaskId};
use mesh_model::node::Node;
use mesh_model::service::{Service, ServiceMode};
use mesh_model::state::TaskState;

use super::diverged::{Divergence, keeps_restored_constraints};
use super::volume_data::{homes_of_others, names, of_slot};
use super::{Key, Tables, UncertainData, absent_hosts, node_matches};

/// The volumes of a service on each node that has answered.
pub type FoundVolumes = BTreeMap<NodeId, Vec<FoundVolume>>;

/// A volume that a node has reported.
pub struct FoundVolume {
    /// Its name.
    pub name: String,
    /// Whether it may have data, and no container uses it that is to go on running.
    pub is_idle: bool,
    /// Whether it is known to have no bytes, as one that `docker run` has created to look at it.
    pub is_empty: bool,
    /// Whether its options mount something that is not on the node, such as a share.
    pub is_remote: bool,
    /// The name of the task or container that used it last; empty if unknown.
    pub user: String,
    /// That user and the last task of each slot. Without any, its creation.
    pub uses: Vec<FoundUse>,
}

/// A container that has run with a volume.
pub struct FoundUse {
    /// Its name.
    pub user: String,
    /// When it was created, if its node has recorded that.
    pub created: Option<Timestamp>,
    /// Its end; the greatest time while it runs.
    pub end: Timestamp,
}

impl FoundVolume {
    /// Whether it may have data that only this node has, and that nothing uses.
    fn is_spare_copy(&self) -> bool {
        self.is_idle && !self.is_empty && !self.is_remote
    }

    fn last_use(&self, counts: impl Fn(&str) -> bool) -> Option<Timestamp> {
        self.uses.iter().filter(|it| counts(&it.user)).map(|it| it.end).max()
    }
}

/// The slots among the first `replicas` for which a search is of any use: they have no live task on a node, or only by a backup.
#[must_use]
pub fn unplaced_slots(view: &Tables, service: ServiceId, replicas: u64) -> Vec<u64> {
    let live = view.tasks().by_key(Key::Service(service)).filter(|task| task.desired_state <= TaskState::Running);
    let is_restored = |slot| view.services().get(service).and_then(|it| it.homes.get(slot)?.restored).is_some();
    let live = live.filter(|task| !task.status.state.is_terminal());
    let placed = live.filter(|task| task.node_id.is_some() && !is_restored(&task.slot));
    let placed: BTreeSet<_> = placed.map(|task| task.slot).collect();
    (1..=replicas.min(MAX_HOMES)).filter(|slot| !placed.contains(slot)).collect()
}

/// Leads unplaced slots to the node where their volume was last used, if the managers know no copy that still exists, or know it only
/// from a backup. A container or the user has filled it, or a task that a restore has forgotten. Returns a warning if a node that
/// has not answered may have a slot's data.
///
/// # Errors
/// See [`UncertainData`].
pub fn add_found_homes(
    view: &Tables,
    service: &mut Service,
    found: &FoundVolumes,
    now: Timestamp,
) -> Result<Option<String>, UncertainData> {
    let ServiceMode::Replicated { replicas } = service.spec.mode else { return Ok(None) };
    if found.is_empty() {
        return Ok(None);
    }
    let name = &service.spec.annotations.name;
    let volumes = names(name, service.spec.data_sources(), std::iter::empty());
    let others = homes_of_others(view, name, &volumes);
    let homes = service.homes.iter().rev();
    let mut taken: BTreeMap<_, _> = homes.map(|(slot, home)| ((home.node, of_slot(&volumes, *slot)), *slot)).collect();
    let mut warning = None;
    for slot in unplaced_slots(view, service.id, replicas) {
        let own = of_slot(&volumes, slot);
        if let Some(home) = service.homes.get_mut(&slot)
            && let Some(node) = rejoined(view, found, home, &own)
            && !taken.contains_key(&(node, own.clone()))
        {
            home.node = node;
            taken.insert((node, own.clone()), slot);
        }
        let search = Search { view, service, found, others: &others, taken: &taken, replicas, slot, own: &own };
        let known = service.homes.get(&slot);
        search.check_answers(known)?;
        search.check_mounts(known)?;
        search.check_copies(known)?;
        search.check_recovery(known, now)?;
        warning = warning.or_else(|| search.warning(known));
        let outcome = search.chosen_outcome(known)?;
        if let Some(chosen) = outcome.as_ref().map(|(node, _)| node.id).or(known.map(|home| home.node)) {
            search.check_rivals(known, chosen)?;
            search.check_unused(chosen)?;
        }
        let Some((node, notice)) = outcome else { continue };
        let moved = notice.map(|notice| (service.spec.task.force_update, notice));
        let restored = known.map_or(service.restored, |home| home.restored);
        let home = Home { restored, ..Home::after(known, node, moved).idle(now) };
        if let Some(ceded) = taken.insert((node.id, own), slot).filter(|its| *its > replicas) {
            service.homes.remove(&ceded);
        }
        service.homes.insert(slot, home);
    }
    Ok(warning)
}

/// The node that a removed home has become by joining again, as the other managers do after a restore: the only one with its host name
/// and its data.
fn rejoined(view: &Tables, found: &FoundVolumes, home: &Home, own: &BTreeSet<String>) -> Option<NodeId> {
    let has_data =
        |node: &NodeId| found.get(node).into_iter().flatten().any(|it| it.is_spare_copy() && own.contains(&it.name));
    let named = view.nodes().iter().filter(|node| node.name() == home.hostname).map(|node| node.id);
    let mut heirs = named.filter(|node| has_data(node) && !home.older.contains(node));
    heirs.next().filter(|_| heirs.next().is_none() && view.nodes().get(home.node).is_none())
}

/// The copies of a service's volumes on nodes where no service is known to have had them, as on one that has joined after the service
/// began afresh elsewhere. Also those that a slot has moved to since a restored backup.
#[must_use]
pub fn stray_copies<'a>(view: &'a Tables, service: &Service, found: &'a FoundVolumes) -> Vec<(&'a Node, &'a str)> {
    let name = &service.spec.annotations.name;
    let volumes = names(name, service.spec.data_sources(), std::iter::empty());
    // A home that has not answered may have joined anew, and the copy be the only one.
    let answered = service.homes.iter().filter(|(_, home)| found.contains_key(&home.node));
    let own: BTreeSet<_> = answered.flat_map(|(slot, _)| of_slot(&volumes, *slot)).collect();
    let others = homes_of_others(view, name, &volumes);
    let copies = found.iter().flat_map(|(node, volumes)| volumes.iter().map(move |it| (*node, it)));
    let diverged = service.homes.iter().filter(|(_, home)| !home.older.is_empty()).filter_map(|(slot, home)| {
        Divergence::find(view, service, *slot, found).filter(|it| home.older.contains(&it.successor.id))
    });
    copies
        .filter(|(_, it)| it.is_spare_copy() && own.contains(&it.name))
        .filter(|(node, _)| !service.homes.values().chain(others.iter().copied()).any(|home| home.has_been_on(*node)))
        .filter_map(|(node, it)| Some((view.nodes().get(node)?.as_ref(), it.name.as_str())))
        .chain(diverged.map(|it| (it.successor, it.volume)))
        .collect()
}

/// What is known of the data of one slot.
struct Search<'a> {
    view: &'a Tables,
    service: &'a Service,
    found: &'a FoundVolumes,
    /// The homes of other services with its volumes.
    others: &'a [&'a Home],
    /// The first slot that has its home on each copy.
    taken: &'a BTreeMap<(NodeId, BTreeSet<String>), u64>,
    replicas: u64,
    slot: u64,
    /// Its volumes.
    own: &'a BTreeSet<String>,
}

/// A node for the slot, and a notice.
type Outcome<'a> = Option<(&'a Node, Option<String>)>;

impl<'a> Search<'a> {
    fn check_answers(&self, known: Option<&Home>) -> Result<(), UncertainData> {
        // The constraints are the backup's too, so any node counts.
        let restored = known.map_or(self.service.restored, |home| home.restored);
        if restored.is_some() && !self.is_held() {
            let silent = self.silent().next().map(|node| UncertainData::Restored(name_or_id(node)));
            // Absent hosts have no nodes that the user could remove, so a new constraint gives them up.
            let absent =
                || absent_hosts(self.view).filter(|_| keeps_restored_constraints(self.view, self.service, self.slot));
            return silent.or_else(|| absent().map(UncertainData::AbsentHosts)).map_or(Ok(()), Err);
        }
        let lost = known.filter(|home| self.is_gone(home) && self.idle_copy(known).is_none());
        let (Some(home), Some(node), Some(volume)) = (lost, self.awaited().next(), self.own.first()) else {
            return Ok(());
        };
        Err(UncertainData::Gone { volume: volume.clone(), home: self.name_of(home), silent: node.name().to_owned() })
    }

    /// A restore may have undone a change of the mounts, as for a database's next major version.
    fn check_mounts(&self, known: Option<&Home>) -> Result<(), UncertainData> {
        let is_restored = known.is_some_and(|home| home.restored.is_some());
        let is_released = is_restored && self.service.spec.waits() && !self.is_held();
        let Some((node, volume)) = is_released.then(|| self.later_volume()).flatten() else { return Ok(()) };
        Err(UncertainData::Superseded { volume: volume.to_owned(), node: node.name().to_owned() })
    }

    /// A slot that waits leaves its home only if the constraints say so.
    fn check_copies(&self, known: Option<&Home>) -> Result<(), UncertainData> {
        let may_stay = |home: &&Home| self.view.nodes().get(home.node).is_some_and(|node| self.is_eligible(node));
        let Some(home) = known.filter(|home| self.service.spec.waits() && may_stay(home) && self.is_gone(home)) else {
            return Ok(());
        };
        let (Some(other), Some(volume)) = (self.idle_copy(known), self.own.first()) else { return Ok(()) };
        Err(UncertainData::Copied { volume: volume.clone(), home: self.name_of(home), other: other.name().to_owned() })
    }

    /// A slot that waits does not start empty beside data that no other service has.
    fn check_excluded(&self, known: Option<&Home>) -> Result<(), UncertainData> {
        let is_stray = |(node, it): &(&Node, &FoundVolume)| {
            let is_of_other = self.others.iter().any(|other| other.has_been_on(node.id));
            let is_own = self.slot_of(&it.user).is_none_or(|its| its == self.slot);
            it.is_spare_copy() && is_own && !is_of_other && !self.is_eligible(node)
        };
        let has_volume = self.copies(None).any(|(node, it)| self.is_eligible(node) && !self.is_by_product(it));
        match self.copies(None).find(is_stray).filter(|_| known.is_none() && self.service.spec.waits() && !has_volume) {
            Some((node, it)) => Err(UncertainData::Excluded { volume: it.name.clone(), other: node.name().to_owned() }),
            None => Ok(()),
        }
    }

    /// Has the last word on a slot that waits: it starts on the copy that its own tasks used last, unless the user names another node.
    /// No other trace is proof, because a look at a missing volume with the database's image leaves a new database.
    fn keep_to_own_copy(&self, known: Option<&Home>, outcome: Outcome<'a>) -> Result<Outcome<'a>, UncertainData> {
        let has_waited = self.view.services().get(self.service.id).is_some_and(|it| it.spec.waits());
        let is_guarded = self.service.spec.waits() || (has_waited && known.is_some_and(|home| home.restored.is_some()));
        let Some((own, copy)) = self.own_copy(known).filter(|_| is_guarded && !self.is_held()) else {
            return Ok(outcome);
        };
        let other = match (&outcome, known) {
            (Some((node, _)), _) => Some(node.id),
            // It may have a later copy.
            (None, Some(home)) if !self.found.contains_key(&home.node) => return Ok(None),
            (None, Some(home)) => Some(home.node),
            (None, None) => self.idle_copy(None).map(|node| node.id).filter(|node| *node != own.id),
        };
        let there = || other.into_iter().flat_map(|node| self.on(node));
        let (latest, used) = (self.use_by_slot(copy), there().filter_map(|it| self.use_by_slot(it)).max());
        // A task on a node that was cut off ends after its successor.
        let begun = copy.uses.iter().filter(|it| Some(it.end) == latest).find_map(|it| it.created).or(latest);
        let is_import = used.is_none() && there().any(|it| !self.is_by_product(it) && it.last_use(|_| true) >= begun);
        if used >= latest || (is_import && self.is_ruled_out(own)) {
            return Ok(outcome);
        }
        // In a first placement of several slots, the other copy may be meant for the next.
        let rival =
            other.and_then(|node| self.view.nodes().get(node)).filter(|_| known.is_some() || self.replicas == 1);
        // Tasks are subject to the rule of one writer. Other containers are not.
        let is_free = copy.is_idle || is_task(&copy.user);
        if is_free && self.is_eligible(own) && rival.is_none_or(|node| used.is_some() || self.is_ruled_out(node)) {
            return Ok(Some((own, rival.map(|node| another_copy(node)))));
        }
        Err(UncertainData::Outdated { volume: copy.name.clone(), own: own.name().to_owned() })
    }

    /// The copy with data that the slot has used last, apart from its home. None if the managers have seen the slot leave that.
    fn own_copy(&self, known: Option<&Home>) -> Option<(&'a Node, &'a FoundVolume)> {
        let used =
            self.copies(known).filter(|(_, it)| !it.is_empty && !it.is_remote && self.last_slot(it) == Some(self.slot));
        used.max_by_key(|(_, it)| self.use_by_slot(it))
            .filter(|(node, _)| known.is_none_or(|home| !has_left(home, node)))
    }

    /// Whether the user has excluded a node by name or id. Labels and a backup's constraints may be older than a move.
    fn is_ruled_out(&self, node: &Node) -> bool {
        self.constraints().any(|it| it.is_about_identity() && !it.matches(node))
            && !keeps_restored_constraints(self.view, self.service, self.slot)
    }

    /// The update that ends the wait after a restore does not start a slot on a new volume.
    fn check_restored(&self, known: Option<&Home>) -> Result<(), UncertainData> {
        let is_released = self.service.spec.waits() && !self.is_held();
        let lost = known.filter(|home| {
            let is_missing = self.is_listed(home) && self.on(home.node).all(|it| self.is_by_product(it));
            is_released && home.restored.is_some() && is_missing
        });
        let (Some(node), Some(volume)) = (lost.and_then(|home| self.view.nodes().get(home.node)), self.own.first())
        else {
            return Ok(());
        };
        if let Some((other, it)) = self.copies(known).find(|(other, it)| it.is_spare_copy() && !self.is_eligible(other))
        {
            return Err(UncertainData::Excluded { volume: it.name.clone(), other: other.name().to_owned() });
        }
        Err(UncertainData::NotRestored { volume: volume.clone(), home: node.name().to_owned() })
    }

    /// A release does not start a second database beside one that the user has run to check the copy.
    fn check_unused(&self, node: NodeId) -> Result<(), UncertainData> {
        let stored = self.view.services().get(self.service.id);
        let was_held = stored.is_some_and(|it| it.spec.waits() && it.is_doubted(self.slot, &it.spec.task));
        let used = self.on(node).find(|it| !it.is_idle && !it.user.is_empty() && !is_task(&it.user));
        match (used, self.view.nodes().get(node)) {
            (Some(it), Some(node)) if was_held && !self.is_held() => Err(UncertainData::InUse {
                volume: it.name.clone(),
                node: node.name().to_owned(),
                container: it.user.clone(),
            }),
            _ => Ok(()),
        }
    }

    /// Whether the slot still waits after a restore. A forced update ends that, and so does one that takes the label away.
    fn is_held(&self) -> bool {
        self.service.spec.waits() && self.service.is_doubted(self.slot, &self.service.spec.task)
    }

    /// The eligible nodes that have not answered, if the slot waits for its data.
    fn awaited(&self) -> impl Iterator<Item = &'a Node> {
        self.silent().filter(|node| self.service.spec.waits() && self.is_eligible(node))
    }

    /// The nodes that have not answered.
    fn silent(&self) -> impl Iterator<Item = &'a Node> {
        let nodes = self.view.nodes().iter().map(AsRef::as_ref);
        nodes.filter(|node: &&Node| !self.found.contains_key(&node.id))
    }

    /// The present name of a home. After a restore, another host may have taken its place.
    fn name_of(&self, home: &Home) -> String {
        self.view.nodes().get(home.node).map_or(home.hostname.as_str(), |node| node.name()).to_owned()
    }

    fn constraints(&self) -> impl Iterator<Item = Constraint> {
        self.service.spec.task.placement.constraints.iter().filter_map(|text| Constraint::parse(text).ok())
    }

    fn is_eligible(&self, node: &Node) -> bool {
        node_matches(node, &self.service.spec.task.placement.constraints)
    }

    /// The [outcome](Self::outcome), unless copies have diverged and the managers do not know which one counts.
    fn chosen_outcome(&self, known: Option<&Home>) -> Result<Outcome<'a>, UncertainData> {
        let Self { view, service, slot, found, .. } = *self;
        let is_open = known.map_or(self.others.is_empty(), |home| home.restored.is_some());
        let find = || Divergence::find(view, service, slot, found).or_else(|| self.taken_over(known?));
        let Some(divergence) = is_open.then(find).flatten() else {
            let removed = known.filter(|home| is_open && view.nodes().get(home.node).is_none());
            let outcome = removed.map_or_else(|| Ok(self.outcome(known)), |home| self.without_home(home))?;
            self.check_excluded(known)?;
            if outcome.is_none() {
                self.check_restored(known)?;
            }
            return self.keep_to_own_copy(known, outcome);
        };
        if self.is_held() {
            return Ok(None);
        }
        let [chosen, other] = divergence.choice(view, service, slot)?;
        if self.holder(chosen.id).is_some_and(|its| its != slot) {
            return Ok(self.outcome(known));
        }
        Ok(Some((chosen, Some(another_copy(other)))))
    }

    /// The latest copy, once the user has given up a backup's home whose node is removed. The slot may have left that home long ago.
    fn without_home(&self, home: &Home) -> Result<Outcome<'a>, UncertainData> {
        if self.service.spec.waits() {
            return Ok(None);
        }
        let is_own = |it: &FoundVolume| it.is_spare_copy() && self.slot_of(&it.user) == Some(self.slot);
        match (self.idle_copy(None), self.copies(None).find(|(_, it)| is_own(it))) {
            (Some(node), _) => Ok(Some((
                node,
                Some(format!("a restored backup had its data on node {}: check the volume here", home.hostname)),
            ))),
            (None, Some((node, it))) => {
                Err(UncertainData::Excluded { volume: it.name.clone(), other: node.name().to_owned() })
            }
            (None, None) => Ok(None),
        }
    }

    /// A copy that a service which the backup lacks has used after the slot's last task. It may be this one under a new name.
    fn taken_over(&self, home: &Home) -> Option<Divergence<'a>> {
        let is_forgotten = |user: &str| {
            let name = TaskId::split_name(user).and_then(|(it, _)| it.strip_suffix(&format!(".{}", self.slot)));
            name.is_some_and(|name| self.slot_of(user).is_none() && self.view.services().named(name).is_none())
        };
        let last = |counts: &dyn Fn(&str) -> bool| {
            let at_home = self.on(home.node).filter_map(|it| Some((self.view.nodes().get(home.node)?.as_ref(), it)));
            let copies = at_home.chain(self.copies(Some(home))).filter(|(_, it)| !it.is_empty && !it.is_remote);
            copies.filter_map(|(node, it)| Some((it.last_use(counts)?, node, it))).max_by_key(|(end, ..)| *end)
        };
        let (left, former, _) = last(&|user| self.slot_of(user) == Some(self.slot))?;
        let (end, successor, copy) = last(&is_forgotten)?;
        (end > left && former.id != successor.id).then_some(Divergence { volume: &copy.name, former, successor })
    }

    /// None if the slot's home, or its lack of one, stands.
    fn outcome(&self, known: Option<&Home>) -> Outcome<'a> {
        // Nodes report no bind mounts, so a home without the volumes may still have data.
        let has_directories = self.service.spec.data_directories().next().is_some();
        match known {
            Some(home) if self.is_gone(home) => {
                let gone = |what: &str| Some(format!("its data was not on node {}: {what}", self.name_of(home)));
                let Some(node) = self.idle_copy(known).filter(|_| !has_directories) else {
                    // The node sees what an existing service has lost, and the data may be back by then.
                    let is_new = self.view.services().get(self.service.id).is_none();
                    return Some((
                        self.view.nodes().get(home.node).filter(|_| is_new)?,
                        gone("it started with an empty volume"),
                    ));
                };
                // Only the user knows whether a copy is the latest.
                Some((node, gone(self.other_copy(known, node).as_deref().unwrap_or("check the volume here"))))
            }
            Some(home) => home.restored.and_then(|_| self.since_backup(home)),
            None if self.others.iter().any(|other| has_directories || !self.is_gone(other)) => None,
            None => self.idle_copy(None).map(|node| (node, self.other_copy(None, node))),
        }
    }

    /// Names a copy beside the chosen one, whose last user may only have looked at it.
    fn other_copy(&self, known: Option<&Home>, chosen: &Node) -> Option<String> {
        let (other, _) = self.copies(known).find(|(node, it)| node.id != chosen.id && it.is_spare_copy())?;
        Some(another_copy(other))
    }

    /// Where the slot has run since it left the home of a backup. If only others have used a copy since, the home gets a notice.
    fn since_backup(&self, home: &Home) -> Outcome<'a> {
        let by_slot = |it: &FoundVolume| self.use_by_slot(it);
        let at_home = self.on(home.node).filter_map(|it| by_slot(it).or_else(|| it.last_use(|_| true))).max()?;
        let later = self.copies(Some(home)).filter(|(_, it)| by_slot(it) > Some(at_home));
        let latest = later.max_by_key(|(_, it)| by_slot(it));
        let notice = self.later_volume().map(|(node, volume)| {
            format!("mounts what a restored backup says: it has used volume {volume} on node {} later", node.name())
        });
        if latest.is_some() || notice.is_some() {
            return Some((
                latest.map_or_else(|| self.view.nodes().get(home.node).map(AsRef::as_ref), |(node, _)| Some(node))?,
                notice,
            ));
        }
        // A host that has got the home's identity may have a volume from a rehearsal, or from long ago.
        let node = self.view.nodes().get(home.node).filter(|node| node.name() != home.hostname);
        if let Some(node) = node.filter(|_| self.on(home.node).any(|it| by_slot(it).is_some())) {
            let notice = format!(
                "its data was on host {}: it uses a volume that {} had before the restore",
                home.hostname,
                node.name()
            );
            return Some((node, Some(notice)));
        }
        let by_others = |it: &FoundVolume| it.last_use(|user| self.slot_of(user).is_none());
        let (other, _) = self.copies(Some(home)).find(|(_, it)| !it.is_empty && by_others(it) > Some(at_home))?;
        let notice =
            format!("it last ran here, but another container has opened the copy on node {} since", other.name());
        Some((self.view.nodes().get(home.node)?, Some(notice)))
    }

    /// The last volume that the spec lacks, if a task of the slot has used it after the slot left one of the spec's.
    fn later_volume(&self) -> Option<(&'a Node, &'a str)> {
        let copies = self.found.iter().flat_map(|(node, volumes)| volumes.iter().map(move |it| (*node, it)));
        let uses = copies
            .flat_map(|(node, copy)| copy.uses.iter().map(move |it| (node, copy, it)))
            .filter(|(.., it)| self.slot_of(&it.user) == Some(self.slot));
        let others = uses.clone().filter(|(_, copy, _)| !self.own.contains(&copy.name) && !copy.is_empty);
        let (node, later, last) = others.max_by_key(|(.., it)| it.end)?;
        let was_left = |volume: &String| {
            let mut its = uses.clone().filter(|(_, copy, _)| copy.name == *volume).peekable();
            // After a power cut, each volume of a task has another end.
            its.peek().is_some() && its.all(|(.., it)| it.end < last.end && it.user != last.user)
        };
        self.own.iter().any(was_left).then_some((self.view.nodes().get(node)?, &later.name))
    }

    /// The eligible node with the latest copy that is neither in use nor another slot's. An empty one is the last choice. A slot with a
    /// home takes none that it has left behind itself, or that a removed slot has: the loss at its home may be a disk that is not mounted.
    fn idle_copy(&self, known: Option<&Home>) -> Option<&'a Node> {
        let fits = |(node, it): &(&Node, &FoundVolume)| {
            let is_own = |its: u64| match known {
                Some(home) => its == self.slot && !has_left(home, node),
                None => its == self.slot || its > self.replicas,
            };
            // The user may have brought a home's data to any copy.
            let slot = if known.is_some() { self.slot_of(&it.user) } else { self.last_slot(it) };
            it.is_idle && slot.is_none_or(is_own) && self.is_eligible(node)
        };
        // The service may have had another name, and a look at its older copy is no use of it.
        let used =
            |it: &FoundVolume| it.last_use(|user| known.is_none() && is_task(user)).or_else(|| it.last_use(|_| true));
        self.copies(known).filter(fits).max_by_key(|(_, it)| (!it.is_empty, used(it))).map(|(node, _)| node)
    }

    /// The slot that has used a copy last. A look with `docker run` does not change that.
    fn last_slot(&self, copy: &FoundVolume) -> Option<u64> {
        copy.uses.iter().filter_map(|it| Some((it.end, self.slot_of(&it.user)?))).max().map(|(_, slot)| slot)
    }

    fn use_by_slot(&self, copy: &FoundVolume) -> Option<Timestamp> {
        copy.last_use(|user| self.slot_of(user) == Some(self.slot))
    }

    /// Whether a look with `docker run` may have created it. Unlike `docker volume create`, that is no decision to start without data.
    fn is_by_product(&self, copy: &FoundVolume) -> bool {
        copy.is_empty && !copy.user.is_empty() && copy.last_use(|user| self.slot_of(user).is_some()).is_none()
    }

    /// The copies on nodes that are no slot's home. A slot that a scaling has removed cedes its home to one that has had another.
    fn copies(&self, known: Option<&Home>) -> impl Iterator<Item = (&'a Node, &'a FoundVolume)> {
        let is_free =
            move |node: &&NodeId| self.holder(**node).is_none_or(|its| its > self.replicas && known.is_some());
        let nodes = self.found.keys().filter(is_free).filter_map(|node| self.view.nodes().get(*node));
        nodes.flat_map(|node| self.on(node.id).map(move |it| (node.as_ref(), it)))
    }

    fn on(&self, node: NodeId) -> impl Iterator<Item = &'a FoundVolume> {
        self.found.get(&node).into_iter().flatten().filter(|it| self.own.contains(&it.name))
    }

    fn holder(&self, node: NodeId) -> Option<u64> {
        self.taken.get(&(node, self.own.clone())).copied()
    }

    /// Whether the node has none of the volumes, or empty ones beside a copy that is not.
    fn is_gone(&self, home: &Home) -> bool {
        let is_elsewhere = || self.copies(Some(home)).any(|(_, it)| it.is_spare_copy());
        self.is_listed(home) && self.on(home.node).all(|it| it.is_empty && it.is_idle && is_elsewhere())
    }

    /// Whether the node has answered, and its answer would show the data. Only a node can expand most templates.
    fn is_listed(&self, home: &Home) -> bool {
        let is_literal = !self.own.is_empty() && self.own.iter().all(|volume| !volume.contains("{{"));
        // The data of a volume with a device outlasts the volume.
        let has_no_device = |mount: &Mount| mount.is_passed_on() && mount.location()[1].is_empty();
        is_literal
            && self.service.spec.task.container.mounts.iter().any(has_no_device)
            && self.found.contains_key(&home.node)
    }

    fn slot_of(&self, user: &str) -> Option<u64> {
        slot_of(self.service, user)
    }
}

/// Whether a slot has left a node for its home. Since a backup it may have returned.
fn has_left(home: &Home, node: &Node) -> bool {
    home.restored.is_none() && home.older.contains(&node.id)
}

fn is_task(user: &str) -> bool {
    TaskId::split_name(user).is_some()
}

/// A node that had not registered by the time of a backup has no name.
fn name_or_id(node: &Node) -> String {
    if node.name().is_empty() { node.id.to_string() } else { node.name().to_owned() }
}

fn another_copy(node: &Node) -> String {
    format!("node {} has another copy; check the volume here", node.name())
}

/// The slot of a task of this service, by the name of its container.
pub(super) fn slot_of(service: &Service, user: &str) -> Option<u64> {
    TaskId::split_name(user)?.0.strip_prefix(&service.spec.annotations.name)?.strip_prefix('.')?.parse().ok()
}
