//! Translates between volumes and the [homes](mesh_model::home_record) of versions up to 0.3. A swarm keeps homes for as long as such a
//! manager may lead again, and a backup has them.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use mesh_model::cluster::Cluster;
use mesh_model::home::MAX_HOMES;
use mesh_model::home_record::{FormerHomes, Home, Restored};
use mesh_model::id::VolumeId;
use mesh_model::service::Service;
use mesh_model::volume::{Claim, ClaimState, Rank, Stamp, Use};
use mesh_store::{Error, Store, Tables, Tx};

use super::slot::spelled;
use super::{Change, Registry, Slot};

/// Adds a claim for each home that has none yet.
pub(crate) fn read(registry: &mut Registry, view: &Tables) {
    for service in view.services().iter() {
        for (slot, home) in service.homes.iter().filter_map(|(it, home)| Some((Slot::of_service(service, *it)?, home)))
        {
            let claim = claim(slot.user.clone(), home, service.spec.task.force_update);
            let claim = Claim { service_id: Some(service.id), ..claim };
            slot.sources.iter().for_each(|source| add(registry, &source.name, home, &claim));
        }
    }
    for former in view.cluster().into_iter().flat_map(|it| it.former_homes.iter().rev()) {
        let rank = if former.wrote || !former.directories.is_empty() { former.claim } else { Rank::Job };
        for (slot, home) in &former.homes {
            let claim =
                claim(Use { service: former.service.clone(), slot: *slot, rank, stamp: Stamp::default() }, home, 0);
            for source in former.volumes.iter().chain(&former.directories) {
                add(registry, &spelled(source, &claim.user), home, &claim);
            }
        }
    }
}

/// Those versions took a count of forced updates above the recorded one for the user's word.
fn claim(user: Use, home: &Home, force_update: u64) -> Claim {
    let is_doubted = home.restored.is_some_and(|it| force_update <= it.force_update);
    let notice = home.moved.clone().filter(|(at, _)| force_update <= *at).map(|(_, text)| text);
    Claim { user, service_id: None, state: if is_doubted { ClaimState::Unverified } else { ClaimState::Bound }, notice }
}

fn add(registry: &mut Registry, source: &str, home: &Home, claim: &Claim) {
    if registry.claims(&claim.user).any(|(volume, _)| volume.source == source) {
        return;
    }
    for node in home.older.iter().filter(|node| **node != home.node) {
        let left = Claim { state: ClaimState::Left, notice: None, ..claim.clone() };
        registry.change(*node, source, |volume| volume.claims.push(left));
    }
    registry.change(home.node, source, |volume| {
        volume.hostname.clone_from(&home.hostname);
        volume.claims.push(claim.clone());
    });
}

/// The homes that differ from these volumes.
pub(crate) fn write(registry: &Registry, volumes: &BTreeSet<VolumeId>) -> Vec<Change> {
    let claims = volumes.iter().filter_map(|id| registry.volumes().get(*id)).flat_map(|it| &it.claims);
    let slots = BTreeSet::from_iter(claims.map(|it| (&it.user.service, it.user.slot)));
    let change = |(name, number): (&String, u64)| {
        let service = registry.services().named(name)?;
        let (slot, before) = (Slot::of_service(service, number)?, service.homes.get(&number));
        let (volume, claim) = registry.home(&slot).filter(|(_, claim)| claim.state.is_held())?;
        let (same, force_update) = (before.filter(|it| it.node == volume.node), service.spec.task.force_update);
        let older = before.into_iter().flat_map(|it| it.older.iter().copied().chain([it.node]));
        let home = Home {
            node: volume.node,
            hostname: volume.hostname.clone(),
            older: older.filter(|node| *node != volume.node).collect(),
            moved: claim.notice.clone().map(|notice| (force_update, notice)),
            idle_since: same.and_then(|it| it.idle_since),
            restored: claim.state.is_in_doubt().then(|| Restored { at: service.meta.updated_at, force_update }),
        };
        let known = |it: &Home| (it.node, it.hostname.clone(), self::claim(slot.user.clone(), it, force_update));
        (before.map(known) != Some(known(&home))).then_some(Change::Home(service.id, number, home))
    };
    slots.into_iter().filter_map(change).collect()
}

/// Keeps the homes of a service that is being removed. Above [`MAX_HOMES`] the oldest services are forgotten.
///
/// # Errors
/// A write fails.
pub fn keep(tx: &mut Tx, removed: &Service, now: Timestamp) -> Result<(), Error> {
    let Some(cluster) = tx.cluster().map(|it| it.id).filter(|_| !removed.homes.is_empty()) else { return Ok(()) };
    let spec = &removed.spec;
    let idle = |home: &Home| Home { idle_since: home.idle_since.or(Some(now)), ..home.clone() };
    let former = FormerHomes {
        service: spec.annotations.name.clone(),
        volumes: spec.data_sources().map(str::to_owned).collect(),
        wrote: spec.writes_to_volume(),
        directories: spec.data_directories().map(str::to_owned).collect(),
        claim: Rank::of(spec.waits(), spec.mode.is_job()),
        homes: removed.homes.iter().map(|(slot, home)| (*slot, idle(home))).collect(),
    };
    tx.modify::<Cluster>(cluster, |cluster| {
        cluster.former_homes.retain(|it| it.service != former.service);
        cluster.former_homes.push(former);
        while cluster.former_homes.iter().map(|it| it.homes.len() as u64).sum::<u64>() > MAX_HOMES {
            cluster.former_homes.remove(0);
        }
    })
}

/// Marks all homes as known only from a backup.
pub(crate) async fn doubt(store: &Store, now: Timestamp) -> Result<(), Error> {
    let view = store.view();
    let mark = |homes: &mut BTreeMap<u64, Home>, force_update| {
        homes.values_mut().for_each(|home| home.restored = Some(Restored { at: now, force_update }));
    };
    if let Some(cluster) = view.cluster().filter(|it| !it.former_homes.is_empty()) {
        let of_removed = |it: &mut Cluster| it.former_homes.iter_mut().for_each(|former| mark(&mut former.homes, 0));
        store.update(|tx| tx.modify::<Cluster>(cluster.id, of_removed)).await?;
    }
    let housed = Vec::from_iter(view.services().iter().filter(|it| !it.homes.is_empty()).map(|it| it.id));
    let of_service = |it: &mut Service| mark(&mut it.homes, it.spec.task.force_update);
    store.batch(None, &housed, |tx, id| tx.modify::<Service>(*id, of_service)).await.map_err(|(_, error)| error)
}
