//! Which slots have a standby copy, on which node, when it is late, and when a choice of the user promotes it.
//!
//! A standby copy is no copy for [`place`](super::place()): it has another name, so no task starts with it until the user has chosen it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use mesh_model::id::{NodeId, VolumeId};
use mesh_model::node::{Availability, Node, NodeState};
use mesh_model::standby::{self, Standby, StandbyCopy, StandbySet};
use mesh_model::volume::{Claim, ClaimState, Volume};

use super::moves::MAX_VOLUMES;
use super::slot::{Kind, is_live, slots};
use super::{Registry, Slot, Survey};

/// A copy is late this long after its interval, or a quarter of the interval if that is more.
const MIN_GRACE: Duration = Duration::from_mins(1);
/// A copy on a node that is away is replaced this long after its interval. A reboot takes less.
const REPLACEMENT_DELAY: Duration = Duration::from_mins(5);

/// The slots that are to have a standby copy and are linked by volumes to which they write. They get one copy of all their volumes, since
/// two copies with a volume in common could not both be promoted.
pub struct Wish {
    /// The slots, by name. Most often there is one.
    pub slots: Vec<Slot>,
    /// The shortest time between two instants that one of them asks for.
    pub interval: Duration,
    /// Their first volume by name, which has the record.
    pub volume: Arc<Volume>,
}

impl Wish {
    fn volumes(&self) -> BTreeSet<&String> {
        self.slots.iter().flat_map(written).collect()
    }
}

/// The way of a round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// The node with the volumes.
    pub from: NodeId,
    /// The node that keeps their copy.
    pub to: NodeId,
    /// The volumes.
    pub set: StandbySet,
}

/// What users are told of a standby.
#[derive(Clone)]
pub struct StandbyStatus {
    /// The volume that has the record.
    pub volume: Arc<Volume>,
    /// None if no slot asks for it any more, so that it is not renewed.
    pub slot: Option<Slot>,
    /// None if there is none on another node.
    pub copy: Option<StandbyCopy>,
    /// Whether it should have been renewed by now.
    pub is_late: bool,
    /// Why the last round has failed; empty if it has not.
    pub error: String,
}

/// What a node has to do before a slot can start from its standby copy.
pub struct Promotion {
    /// The volume that has the record.
    pub of: VolumeId,
    /// The volumes that get their names.
    pub set: StandbySet,
    /// The other slots whose volumes are among them.
    pub sharers: Vec<Slot>,
}

impl StandbyStatus {
    /// The command that promotes it.
    #[must_use]
    pub fn choice(&self) -> Option<String> {
        Some(format!("`meshctl volume choose {} --node {}`", self.slot.as_ref()?, self.copy.as_ref()?.hostname))
    }
}

impl Registry {
    /// The volumes whose standby the leader has to renew or to remove.
    #[must_use]
    pub fn kept_standbys(&self) -> Vec<VolumeId> {
        let labelled =
            self.services().iter().filter(|it| it.spec.annotations.labels.contains_key(standby::STANDBY_LABEL));
        let wished = labelled.flat_map(|service| slots(service)).filter_map(|slot| self.wish_of(slot));
        let recorded = self.volumes().iter().filter(|volume| volume.standby.is_some() && self.has_standby_work(volume));
        wished.map(|wish| wish.volume.id).chain(recorded.map(|volume| volume.id)).collect()
    }

    /// Whether it is one of those.
    #[must_use]
    pub fn has_standby_work(&self, volume: &Volume) -> bool {
        let has_spare = volume.standby.as_ref().is_some_and(|standby| !standby.spare.is_empty());
        has_spare || self.standby_wish(volume).is_some() || self.is_standby_obsolete(volume)
    }

    /// The wish whose record a volume has. That of a slot which is scaled away goes on, and costs nothing.
    #[must_use]
    pub fn standby_wish(&self, volume: &Volume) -> Option<Wish> {
        self.wish_of(self.wishers(volume).next()?).filter(|wish| wish.volume.id == volume.id)
    }

    fn interval_of(&self, slot: &Slot) -> Option<Duration> {
        standby::interval(&self.services().get(slot.service_id?)?.spec.annotations.labels).ok()?
    }

    /// The slots with the label that have their data in a volume, and write to it.
    fn wishers<'a>(&'a self, volume: &'a Volume) -> impl Iterator<Item = Slot> + 'a {
        let held = volume.claims.iter().filter(|claim| claim.state.is_held());
        let slots = held.filter_map(|claim| self.claimant(volume, claim));
        slots.filter(|slot| self.interval_of(slot).is_some() && written(slot).any(|name| *name == volume.source))
    }

    fn wish_of(&self, slot: Slot) -> Option<Wish> {
        self.interval_of(&slot)?;
        let (mut slots, mut volumes, mut unvisited) = (BTreeMap::new(), BTreeMap::new(), vec![slot]);
        while let Some(slot) = unvisited.pop() {
            for (volume, _) in written(&slot).filter_map(|name| self.held(&slot.user, name)) {
                if volumes.insert(&volume.source, volume).is_none() {
                    unvisited.extend(self.wishers(volume));
                }
            }
            slots.insert((slot.user.service.clone(), slot.user.slot), slot);
        }
        let interval = slots.values().filter_map(|slot| self.interval_of(slot)).min()?;
        Some(Wish { slots: slots.into_values().collect(), interval, volume: Arc::clone(volumes.pop_first()?.1) })
    }

    /// The volumes that may have the record of a slot's standby, each with whether it belongs to the slot's present data.
    fn records_of(&self, slot: &Slot) -> Vec<(Arc<Volume>, bool)> {
        let own = self.claims(&slot.user).map(|(volume, claim)| (Arc::clone(volume), claim.state.is_held()));
        self.wish_of(slot.clone()).map(|wish| (wish.volume, true)).into_iter().chain(own).collect()
    }

    /// Whether a standby may go: its volume is well, and in the use of a slot that has lost the label, or has its standby elsewhere.
    /// In each other case it may be all that is left of the data.
    #[must_use]
    pub fn is_standby_obsolete(&self, volume: &Volume) -> bool {
        let is_served = |claim: &Claim| {
            let slot = self.claimant(volume, claim).filter(|_| claim.state == ClaimState::Bound && !claim.is_missing);
            let has_copy = |wish: Wish| wish.volume.standby.as_ref().is_some_and(|standby| standby.copy.is_some());
            slot.is_some_and(|slot| !slot.is_job() && self.wish_of(slot).is_none_or(has_copy))
        };
        volume.standby.is_some()
            && self.is_ready(volume.node)
            && self.standby_wish(volume).is_none()
            && volume.claims.iter().any(is_served)
    }

    /// The way of the next round. A copy stays on its node while that is fit, and a first copy on `begun`.
    ///
    /// # Errors
    /// Why there can be no round now.
    pub fn standby_route(
        &self,
        wish: &Wish,
        begun: Option<NodeId>,
        avoided: &BTreeSet<NodeId>,
        now: Timestamp,
    ) -> Result<Route, String> {
        let set =
            StandbySet { name: wish.volume.standby_name(), volumes: wish.volumes().into_iter().cloned().collect() };
        if set.volumes.len() > MAX_VOLUMES {
            return Err(format!("it has more than {MAX_VOLUMES} volumes"));
        }
        wish.slots.iter().try_for_each(|slot| self.check_source(slot, &wish.volume))?;
        // A program may write a file as it stops, or begin afresh.
        let is_held = wish.volume.standby.as_ref().is_some_and(|standby| standby.is_held && standby.copy.is_some());
        if let Some(slot) = wish.slots.first().filter(|_| is_held) {
            return Err(format!(
                "its volumes were found empty, so the copy is held: scale the service to 0 and choose the copy's node, or go on \
                 from the volumes with `meshctl volume choose {slot} --node {}`",
                self.hostname(&wish.volume)
            ));
        }
        let is_eligible = |node: &&Arc<Node>| {
            let has_own =
                |name: &String| self.on(node.id, name).is_some_and(|own| self.current_claims(own).next().is_some());
            node.id != wish.volume.node
                && node.spec.availability != Availability::Drain
                && wish.slots.iter().all(|slot| slot.allows(node))
                && !avoided.contains(&node.id)
                && !set.volumes.iter().any(has_own)
        };
        let copy = wish.volume.standby.as_ref().and_then(|standby| standby.copy.as_ref());
        let to = match copy.and_then(|copy| Some((copy, self.nodes().get(copy.node).filter(is_eligible)?))) {
            Some((_, node)) if self.is_ready(node.id) => Some(node.id),
            Some((copy, node)) if !is_older(copy.taken_at, wish.interval + REPLACEMENT_DELAY, now) => {
                return Err(format!("node {} does not answer", node.name()));
            }
            Some(_) | None => {
                let fit = self.nodes().iter().filter(is_eligible).filter(|node| node.takes_tasks());
                let fit = Vec::from_iter(fit.map(|node| node.id));
                begun.filter(|begun| fit.contains(begun)).or_else(|| self.least_used(fit, wish.volume.id))
            }
        };
        let none = || "no other node is ready, active and within the service's constraints".to_owned();
        Ok(Route { from: wish.volume.node, to: to.ok_or_else(none)?, set })
    }

    /// Among equals each volume takes another, so that standbys which begin together spread.
    fn least_used(&self, nodes: Vec<NodeId>, volume: VolumeId) -> Option<NodeId> {
        let used =
            Vec::from_iter(self.volumes().iter().filter_map(|it| Some(it.standby.as_ref()?.copy.as_ref()?.node)));
        nodes
            .into_iter()
            .min_by_key(|node| (used.iter().filter(|it| *it == node).count(), node.to_u128() ^ volume.to_u128()))
    }

    /// A round must not replace the standby by files that are not the slot's data, nor pass a part of that for the whole.
    fn check_source(&self, slot: &Slot, volume: &Volume) -> Result<(), String> {
        if !self.is_ready(volume.node) {
            return Err(format!("node {} does not answer", self.hostname(volume)));
        }
        for source in slot.sources.iter().filter(|source| source.is_writable()) {
            let Some((own, claim)) = self.held(&slot.user, &source.name) else { continue };
            let name = &source.name;
            match source.kind {
                Kind::Volume if claim.state.is_in_doubt() || claim.is_missing || own.node != volume.node => {
                    return Err(format!("volume {name} may not have its latest data: see `meshctl volume ls`"));
                }
                Kind::Device | Kind::Directory if slot.has_data(source, claim) => {
                    return Err(format!("it has data in {name}, which is no plain named volume"));
                }
                Kind::Volume | Kind::Device | Kind::Directory | Kind::Other => {}
            }
        }
        let mut live = self.tasks_at(slot, volume.node).filter(|task| is_live(task));
        match live.find_map(|task| self.anonymous_data(task).first()) {
            Some(target) => Err(format!("it has data in an anonymous volume at {target}")),
            None => Ok(()),
        }
    }

    /// The service whose standby copy is the volume of this name on this node.
    pub(super) fn standby_user(&self, node: NodeId, name: &str) -> Option<String> {
        let (of, _) = name.rsplit_once(standby::INFIX)?;
        let is_there = |volume: &Volume| {
            volume.standby.as_ref().and_then(|it| it.copy.as_ref()).is_some_and(|copy| copy.node == node)
        };
        let volume = self.named(of).find(|volume| volume.standby_name() == name && is_there(volume))?;
        Some(self.standby_wish(volume)?.slots.first()?.user.service.clone())
    }

    /// All standbys, once for each of their slots.
    #[must_use]
    pub fn standbys(&self, now: Timestamp) -> Vec<StandbyStatus> {
        let of_each_slot = |volume: &Arc<Volume>| {
            let Some(status) = self.status_of(volume, now) else { return Vec::new() };
            match self.standby_wish(volume) {
                Some(wish) => {
                    wish.slots.into_iter().map(|slot| StandbyStatus { slot: Some(slot), ..status.clone() }).collect()
                }
                None => vec![status],
            }
        };
        self.volumes().iter().flat_map(of_each_slot).collect()
    }

    /// The standby of a slot's present data.
    #[must_use]
    pub fn standby_of(&self, slot: &Slot, now: Timestamp) -> Option<StandbyStatus> {
        let mut present = self.records_of(slot).into_iter().filter(|(_, is_present)| *is_present);
        let status = present.find_map(|(volume, _)| self.status_of(&volume, now).filter(|it| it.copy.is_some()))?;
        Some(StandbyStatus { slot: Some(slot.clone()), ..status })
    }

    fn status_of(&self, volume: &Arc<Volume>, now: Timestamp) -> Option<StandbyStatus> {
        let Standby { copy, since, error, .. } = volume.standby.clone()?;
        let wish = self.standby_wish(volume);
        // A move may have brought the volume to the node of its copy.
        let usable = copy.as_ref().filter(|copy| copy.node != volume.node).and_then(|copy| {
            Some(StandbyCopy { hostname: self.nodes().get(copy.node)?.name().to_owned(), ..copy.clone() })
        });
        let is_late = wish.is_some_and(|wish| match &copy {
            Some(copy) => is_older(copy.taken_at, wish.interval + MIN_GRACE.max(wish.interval / 4), now),
            None => is_older(since, MIN_GRACE, now),
        });
        Some(StandbyStatus { volume: Arc::clone(volume), slot: None, copy: usable, is_late, error })
    }

    /// The standby copy that is meant if the user chooses this node. That of the slot's present data is newer than any files of the
    /// node's own, which a promotion keeps. That of data which the slot has left is not.
    #[must_use]
    pub fn promotion(&self, slot: &Slot, node: NodeId, survey: &Survey) -> Option<Promotion> {
        let has_own = has_files(slot, node, survey);
        let records = self.records_of(slot);
        let copies =
            records.iter().filter(|(_, is_present)| *is_present || !has_own).filter_map(|(volume, is_present)| {
                let copy =
                    volume.standby.as_ref()?.copy.as_ref().filter(|copy| copy.node == node && volume.node != node)?;
                // A copy from before a change of the mounts may lack some volumes.
                let covered = written(slot).filter(|name| copy.volumes.contains(name)).count();
                Some(((*is_present, covered, copy.taken_at), volume, copy)).filter(|_| covered > 0)
            });
        let (_, volume, copy) = copies.max_by_key(|(rank, ..)| *rank)?;
        // Another slot that shares a volume has been promoted first, or has data of its own there.
        let is_taken = |name: &String| {
            self.on(node, name).is_some_and(|own| self.current_claims(own).any(|claim| claim.state.is_held()))
        };
        let volumes = Vec::from_iter(copy.volumes.iter().filter(|name| !is_taken(name)).cloned());
        let slots = self.standby_wish(volume).into_iter().flat_map(|wish| wish.slots);
        let sharers = slots.filter(|other| !other.user.is_alike(&slot.user)).collect();
        let set = StandbySet { name: volume.standby_name(), volumes };
        (!set.volumes.is_empty()).then_some(Promotion { of: volume.id, set, sharers })
    }

    /// Fails if a choice would pass the standby copy of a slot over, for an empty start or for files that are older than that copy.
    ///
    /// # Errors
    /// A sentence for the user.
    pub fn check_passing_over(&self, slot: &Slot, node: &Node, survey: &Survey) -> Result<(), String> {
        let standby = self.interval_of(slot).and_then(|_| self.standby_of(slot, Timestamp::MIN));
        let Some((choice, home)) = standby.and_then(|it| Some((it.choice()?, it.volume.node))) else { return Ok(()) };
        let (has, start) = match has_files(slot, node.id, survey) {
            true if node.id == home => return Ok(()),
            true => ("other files than the present ones", "with those"),
            false => ("no files", "empty"),
        };
        Err(format!(
            "node {} has {has} of {slot}: start from its standby copy with {choice}, or remove the label {} to start {start}",
            node.name(),
            standby::STANDBY_LABEL
        ))
    }

    /// The volume whose standby copy is held, if the user chooses the node with that volume.
    #[must_use]
    pub fn released_standby(&self, slot: &Slot, node: NodeId) -> Option<VolumeId> {
        let volume = self.wish_of(slot.clone())?.volume;
        (volume.node == node && volume.standby.as_ref()?.is_held).then_some(volume.id)
    }

    fn is_ready(&self, node: NodeId) -> bool {
        self.nodes().get(node).is_some_and(|node| node.status.state == NodeState::Ready)
    }
}

fn has_files(slot: &Slot, node: NodeId, survey: &Survey) -> bool {
    survey.copies.get(&node).into_iter().flatten().any(|it| it.has_files && slot.mounts(&it.name))
}

/// The named volumes to which a slot can write.
fn written(slot: &Slot) -> impl Iterator<Item = &String> {
    slot.sources.iter().filter(|source| source.kind == Kind::Volume && source.is_writable()).map(|source| &source.name)
}

fn is_older(time: Timestamp, age: Duration, now: Timestamp) -> bool {
    SignedDuration::try_from(age).is_ok_and(|age| now.duration_since(time) > age)
}
