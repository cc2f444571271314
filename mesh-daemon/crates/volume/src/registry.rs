//! The working copy of the volumes, its lookups, and how its changes reach the store.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use mesh_model::cluster::Cluster;
use mesh_model::id::{NodeId, VolumeId};
use mesh_model::meta::Meta;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_model::volume::{Claim, ClaimState, Contents, Rank, Stamp, Use, Volume};
use mesh_store::{Error, Key, Tables, Tx};
use sha2::{Digest as _, Sha256};

use super::Slot;
use super::group::Links;
use super::slot::Kind;
use super::slot::is_live;

/// The swarm forgets the oldest volumes that no service has above this. Their nodes still know who has used them.
const MAX_RELEASED: usize = 1024;

/// The store as it would be after the decisions so far.
pub struct Registry {
    draft: Tx,
    stored: Arc<Tables>,
    touched: BTreeSet<VolumeId>,
    /// Computed on first use. No decision changes a service.
    pub(crate) links: OnceLock<Links>,
}

/// A write that a [`Registry`] needs: it replaces one volume.
#[derive(Debug, Clone, PartialEq)]
pub struct Change {
    /// None if the volume is new.
    before: Option<Arc<Volume>>,
    /// None if the volume is removed.
    after: Option<Arc<Volume>>,
}

impl Change {
    /// Makes all changes, or none if another writer has changed one of their volumes. Returns whether it has.
    ///
    /// # Errors
    /// The transaction is full.
    pub fn apply_all(changes: &[Self], tx: &mut Tx) -> Result<bool, Error> {
        let is_stale = |change: &Self| match &change.before {
            Some(before) => tx.volumes().get(before.id).map(|it| it.meta.version) != Some(before.meta.version),
            None => change.after.as_ref().is_some_and(|it| tx.volumes().get(it.id).is_some()),
        };
        if changes.iter().any(is_stale) {
            Ok(false)
        } else {
            changes.iter().try_for_each(|it| it.apply(tx)).map(|()| true)
        }
    }

    fn apply(&self, tx: &mut Tx) -> Result<(), Error> {
        match (&self.before, &self.after) {
            (None, Some(new)) => tx.create(Volume::clone(new)),
            (Some(old), Some(new)) => tx.update(Volume { meta: old.meta.clone(), ..Volume::clone(new) }),
            (old, None) => old.iter().try_for_each(|old| tx.remove::<Volume>(old.id)),
        }
    }
}

impl std::ops::Deref for Registry {
    type Target = Tables;

    fn deref(&self) -> &Tables {
        &self.draft
    }
}

impl Registry {
    /// A working copy of this view.
    #[must_use]
    pub fn new(view: &Tables) -> Self {
        let stored = Arc::new(view.clone());
        Self { draft: Tx::draft(Arc::clone(&stored)), stored, touched: BTreeSet::new(), links: OnceLock::new() }
    }

    /// The writes for what has been decided since the last call.
    pub fn take_changes(&mut self) -> Vec<Change> {
        let touched = std::mem::take(&mut self.touched);
        let change =
            |id| Change { before: self.stored.volumes().get(id).cloned(), after: self.volumes().get(id).cloned() };
        touched.into_iter().map(change).filter(|change| change.before != change.after).collect()
    }

    /// Forgets the oldest of the volumes that no service has.
    pub fn collect(&mut self) {
        let all = self.volumes().iter().filter(|_| self.volumes().len() > MAX_RELEASED);
        let released = all.filter(|volume| self.current_claims(volume).next().is_none());
        let mut released = Vec::from_iter(released.map(|it| (std::cmp::Reverse(it.meta.version), it.id)));
        released.sort();
        released.into_iter().skip(MAX_RELEASED).for_each(|(_, id)| self.remove(id));
    }

    /// The stamp for a task that is assigned now. It follows those of the slot's earlier tasks.
    #[must_use]
    pub fn stamp(&self, slot: Option<&Slot>) -> Stamp {
        // The time of the recovery is only its name here.
        let epoch = |it: &Arc<Cluster>| {
            it.id.to_u128() ^ it.recovery.as_ref().map_or(0, |recovery| recovery.at.as_nanosecond().unsigned_abs())
        };
        let epoch = u64::try_from(self.cluster().map_or(0, epoch) & u128::from(u64::MAX >> 11)).unwrap_or_default();
        let mut stamp = Stamp::new(epoch, self.version().0 + 1);
        slot.into_iter().flat_map(|slot| self.claims(&slot.user)).for_each(|(_, claim)| stamp.merge(&claim.user.stamp));
        stamp
    }

    /// Whether further changes might not fit into one transaction.
    pub(crate) fn is_full(&self) -> bool {
        self.touched.len() > mesh_store::MAX_CHANGES / 2
    }

    /// The claims of a slot, in any state and on any source.
    pub(crate) fn claims<'a>(&'a self, user: &Use) -> impl Iterator<Item = (&'a Arc<Volume>, &'a Claim)> + use<'a> {
        let (volumes, mut all) = (self.volumes().by_key(Key::claimant(&user.service, user.slot)), Vec::new());
        for volume in volumes {
            all.extend(volume.claims.iter().filter(|it| it.user.is_alike(user)).map(|claim| (volume, claim)));
        }
        all.into_iter()
    }

    /// The volume that is the slot's own under this name.
    pub(crate) fn held(&self, user: &Use, source: &str) -> Option<(&Arc<Volume>, &Claim)> {
        self.claims(user).find(|(volume, claim)| volume.source == source && claim.state.is_held())
    }

    /// The volume that decides on a slot's node: the one that it has used last, or else one to which a task is on its way.
    pub(crate) fn home(&self, slot: &Slot) -> Option<(&Arc<Volume>, &Claim)> {
        let order = |(volume, claim): &(&Arc<Volume>, &Claim)| {
            let source = slot.source(&volume.source).filter(|_| claim.state != ClaimState::Left)?;
            Some((claim.state.is_held(), source.kind != Kind::Other, slot.has_data(source, claim)))
        };
        let best = self.claims(&slot.user).filter_map(|own| order(&own)).max()?;
        let alike = self.claims(&slot.user).filter(|own| order(own) == Some(best));
        alike.reduce(|last, next| if next.1.user.stamp.follows(&last.1.user.stamp) { next } else { last })
    }

    /// The node on which a slot has run last.
    #[must_use]
    pub fn home_node(&self, slot: &Slot) -> Option<(NodeId, &str)> {
        let (volume, _) = self.home(slot).filter(|(_, claim)| claim.state.is_held())?;
        Some((volume.node, self.hostname(volume)))
    }

    /// Whether a slot has run on its home, and nothing has happened to that since.
    #[must_use]
    pub fn is_bound(&self, slot: &Slot) -> bool {
        self.home(slot).is_some_and(|(_, claim)| claim.state == ClaimState::Bound)
    }

    /// Whether a slot has data on some node.
    #[must_use]
    pub fn has_data(&self, slot: &Slot) -> bool {
        let held = |source| self.held(&slot.user, source).map(|(_, claim)| claim);
        slot.sources.iter().any(|source| held(&source.name).is_some_and(|claim| slot.has_data(source, claim)))
    }

    /// The tasks of a slot that were sent to this node.
    pub(crate) fn tasks_at<'a>(&'a self, slot: &'a Slot, node: NodeId) -> impl Iterator<Item = &'a Arc<Task>> {
        let is_own = |task: &&Arc<Task>| task.service_id == slot.service_id && task.slot == slot.user.slot;
        self.tasks().by_key(Key::Node(node)).filter(is_own).filter(|task| task.status.state >= TaskState::Assigned)
    }

    /// Whether another replica of the slot's service runs on a node that is in the swarm.
    pub(crate) fn has_serving_sibling(&self, slot: &Slot) -> bool {
        let mut tasks = slot.service_id.into_iter().flat_map(|id| self.tasks().by_key(Key::Service(id)));
        tasks.any(|task| {
            let runs = is_live(task) && task.status.state == TaskState::Running;
            runs && task.slot != slot.user.slot && task.node_id.is_some_and(|node| self.nodes().get(node).is_some())
        })
    }

    pub(crate) fn named<'a>(&'a self, source: &'a str) -> impl Iterator<Item = &'a Arc<Volume>> {
        self.volumes().by_name(source).filter(move |it| it.source == source)
    }

    /// The volume that a node has under this name.
    #[must_use]
    pub fn on(&self, node: NodeId, source: &str) -> Option<&Arc<Volume>> {
        self.volumes().by_key(Key::Node(node)).find(|it| it.source == source)
    }

    /// The slot of a claim, if its service exists and mounts the volume.
    pub(crate) fn claimant(&self, volume: &Volume, claim: &Claim) -> Option<Slot> {
        let service = self.services().named(&claim.user.service).filter(|_| claim.state != ClaimState::Left)?;
        Slot::of_service(service, claim.user.slot).filter(|slot| slot.source(&volume.source).is_some())
    }

    /// The claims that have a claimant. Without any, the volume is released.
    pub fn current_claims<'a>(&'a self, volume: &'a Volume) -> impl Iterator<Item = &'a Claim> {
        volume.claims.iter().filter(move |claim| self.claimant(volume, claim).is_some())
    }

    /// The present name of a volume's node. After a restore, another host may have taken its place.
    #[must_use]
    pub fn hostname<'a>(&'a self, volume: &'a Volume) -> &'a str {
        self.nodes().get(volume.node).map(|it| it.name()).filter(|it| !it.is_empty()).unwrap_or(&volume.hostname)
    }

    /// Changes the volume that a node has under this name, which it creates if need be. One without claims is removed.
    pub(crate) fn change(&mut self, node: NodeId, source: &str, change: impl FnOnce(&mut Volume)) {
        let before = self.on(node, source).cloned();
        let mut volume = before.as_deref().cloned().unwrap_or_else(|| self.new_volume(node, source));
        change(&mut volume);
        if volume.claims.is_empty() {
            return self.remove(volume.id);
        }
        if before.as_deref() != Some(&volume) {
            self.touched.insert(volume.id);
            // A draft refuses only a name that is taken, and those of volumes may repeat.
            let _never = if before.is_some() { self.draft.update(volume) } else { self.draft.create(volume) };
        }
    }

    /// Changes a slot's claims on all volumes.
    pub(crate) fn change_claims(&mut self, user: &Use, change: impl Fn(&Volume, &mut Claim)) {
        for before in Vec::from_iter(self.claims(user).map(|(volume, _)| Arc::clone(volume))) {
            self.change(before.node, &before.source, |volume| {
                volume.claims.iter_mut().filter(|it| it.user.is_alike(user)).for_each(|claim| change(&before, claim));
            });
        }
    }

    /// Makes a volume the slot's own in this state, which it may be already, and lets the slot leave the others of that name.
    pub(crate) fn hold(&mut self, slot: &Slot, source: &str, node: NodeId, state: ClaimState, stamp: &Stamp) {
        let is_known = |(volume, it): (&Arc<Volume>, &Claim)| {
            (volume.node, it.state, it.service_id, it.user.rank) == (node, state, slot.service_id, slot.user.rank)
                && it.user.stamp.includes(stamp)
        };
        if self
            .claims(&slot.user)
            .filter(|(it, claim)| it.source == source && claim.state.is_held())
            .map(is_known)
            .eq([true])
        {
            return;
        }
        let left = self.held(&slot.user, source).map(|(volume, _)| volume.node).filter(|former| *former != node);
        left.into_iter().for_each(|former| self.leave(slot, source, former, node));
        let gone = |claim: &&Claim| self.services().named(&claim.user.service).is_none();
        let removed = self.on(node, source).into_iter().flat_map(|it| &it.claims).filter(gone);
        // It takes the place of removed services, unless it may only have looked at their data.
        let is_succeeded = |it: &&Claim| it.user.service != slot.user.service && it.user.rank <= slot.user.rank;
        let succeeded = Vec::from_iter(removed.filter(is_succeeded).cloned());
        self.change(node, source, |volume| {
            volume.claims.retain(|it| !succeeded.contains(it) && (it.state.is_held() || !it.user.is_alike(&slot.user)));
            if !volume.claims.iter().any(|it| it.user.is_alike(&slot.user)) {
                let has_files = |claim: &Claim| claim.state.is_held() && claim.contents == Some(Contents::Files);
                let contents = succeeded.iter().any(has_files).then_some(Contents::Files);
                volume.claims.push(Claim { contents, ..Claim::new(slot.user.clone(), None, state) });
            }
            for claim in volume.claims.iter_mut().filter(|it| it.user.is_alike(&slot.user)) {
                (claim.state, claim.service_id, claim.user.rank) = (state, slot.service_id, slot.user.rank);
                claim.user.stamp.merge(stamp);
            }
        });
    }

    /// Ends a slot's claim on a copy. The jobs that have prepared it go with its last service, and keep their files if the `next` node is
    /// the same host, which has joined anew.
    fn leave(&mut self, slot: &Slot, source: &str, node: NodeId, next: NodeId) {
        let Some(before) = self.on(node, source).cloned() else { return };
        let is_of_job = |claim: &Claim| claim.state.is_held() && claim.user.rank == Rank::Job && !slot.is_job();
        let is_own = |claim: &Claim| claim.state.is_held() && claim.user.is_alike(&slot.user);
        let is_rejoined = self.nodes().get(node).is_none()
            && self.nodes().get(next).is_some_and(|next| next.name() == before.hostname);
        let is_last = before.claims.iter().all(|claim| !claim.state.is_held() || is_of_job(claim) || is_own(claim));
        self.change(node, source, |volume| {
            for claim in volume.claims.iter_mut().filter(|it| is_own(it) || is_of_job(it) && (is_last || is_rejoined)) {
                (claim.state, claim.notice, claim.is_chosen) = (ClaimState::Left, None, false);
            }
        });
        for job in before.claims.iter().filter(|claim| is_rejoined && is_of_job(claim)) {
            self.change(next, source, |volume| {
                volume.claims.retain(|claim| !claim.user.is_alike(&job.user));
                volume.claims.push(job.clone());
            });
        }
    }

    pub(crate) fn remove(&mut self, id: VolumeId) {
        if self.draft.remove::<Volume>(id).is_ok() {
            self.touched.insert(id);
        }
    }

    /// Its id follows from its first place, so that a decision needs no randomness.
    fn new_volume(&self, node: NodeId, source: &str) -> Volume {
        let hash = Sha256::new().chain_update(node.to_u128().to_be_bytes()).chain_update(source).finalize();
        let mut bits = hash.iter().take(16).fold(0, |bits, byte| bits << 8 | u128::from(*byte));
        while [self.volumes(), self.stored.volumes()].iter().any(|all| all.get(VolumeId::from_u128(bits)).is_some()) {
            bits = bits.wrapping_add(1);
        }
        let hostname = self.nodes().get(node).map(|it| it.name().to_owned()).unwrap_or_default();
        let (id, source) = (VolumeId::from_u128(bits), source.to_owned());
        Volume { id, meta: Meta::default(), source, node, hostname, claims: Vec::new(), standby: None }
    }

    /// Whether a service that is no job can write to this source. Jobs then have no claim on it, and follow that service.
    pub(crate) fn has_owner(&self, source: &str) -> bool {
        let is_owner = |slot: Slot| !slot.is_job() && slot.source(source).is_some_and(|own| own.is_writable());
        self.named(source)
            .any(|volume| volume.claims.iter().filter_map(|claim| self.claimant(volume, claim)).any(is_owner))
    }
}
