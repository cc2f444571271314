//! Turns homes into volumes. Up to format 7, a service recorded the node of each slot, and the cluster those of removed services.

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::cluster::Cluster;
use mesh_model::container::MountKind;
use mesh_model::home::{MAX_HOMES, Policy};
use mesh_model::id::{NodeId, VolumeId};
use mesh_model::meta::Meta;
use mesh_model::service::{Service, ServiceSpec};
use mesh_model::volume::{Claim, ClaimState, Rank, Stamp, Use, Volume};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use sha2::{Digest as _, Sha256};

use crate::{Error, Key, Object, Store, Tables, Tx};

/// The field of a service with the [`Home`] of each slot.
const HOMES: &str = "homes";
/// The field of a service that has marked a restore. Each home has that mark too.
const RESTORED: &str = "restored";
/// The field of the cluster with the [`FormerHomes`], the latest last.
const FORMER_HOMES: &str = "former_homes";

/// The node on which a slot last ran with a local volume.
#[derive(Clone, Deserialize)]
struct Home {
    node: NodeId,
    hostname: String,
    /// The earlier homes, which have older copies of the data.
    #[serde(default)]
    older: Vec<NodeId>,
    /// The service's count of forced updates when the slot began to run without some of its data, and the notice of that.
    moved: Option<(u64, String)>,
    /// Set while the home is known only from a backup.
    restored: Option<Restored>,
}

#[derive(Clone, Deserialize)]
struct Restored {
    /// The service's count of forced updates at the restore.
    force_update: u64,
}

/// The homes of a removed service.
#[derive(Deserialize)]
struct FormerHomes {
    service: String,
    volumes: Vec<String>,
    /// Whether the service could write to a named volume.
    #[serde(default)]
    wrote: bool,
    #[serde(default)]
    directories: Vec<String>,
    #[serde(default, rename = "claim")]
    rank: Rank,
    homes: BTreeMap<u64, Home>,
}

/// What a home says of one volume or directory.
struct HomeClaim {
    source: String,
    home: Home,
    claim: Claim,
}

pub(super) fn exist(view: &Tables) -> bool {
    view.services().iter().any(|service| has_homes(service))
        || view.cluster().is_some_and(|cluster| has_former_homes(cluster))
}

/// Stores all volumes, and only then removes the homes.
pub(super) async fn convert(store: &Store, term: Option<u64>) -> Result<(), Error> {
    let view = store.view();
    let mut claims = Vec::new();
    for service in view.services().iter() {
        claims.extend(claims_of_service(service)?);
    }
    if let Some(cluster) = view.cluster() {
        claims.extend(claims_of_removed_services(cluster)?);
    }
    store.batch(term, &claims, add).await.map_err(|(_, error)| error)?;

    let services =
        Vec::from_iter(view.services().iter().filter(|service| has_homes(service)).map(|service| service.id));
    let dropped = store.batch(term, &services, |tx, id| {
        if tx.services().get(*id).is_none() {
            return Ok(());
        }
        tx.modify::<Service>(*id, |service| service.meta.unknown.remove(&[HOMES, RESTORED]))
    });
    dropped.await.map_err(|(_, error)| error)?;

    let Some(cluster) = view.cluster().filter(|cluster| has_former_homes(cluster)) else { return Ok(()) };
    let drop_former = |cluster: &mut Cluster| cluster.meta.unknown.remove(&[FORMER_HOMES]);
    store.update_fenced(term, |tx| tx.modify(cluster.id, drop_former)).await
}

fn has_homes(service: &Service) -> bool {
    [HOMES, RESTORED].iter().any(|name| service.meta.unknown.field(name).is_some())
}

fn has_former_homes(cluster: &Cluster) -> bool {
    cluster.meta.unknown.field(FORMER_HOMES).is_some()
}

fn decode<O: Object, T: DeserializeOwned + Default>(object: &O, name: &str) -> Result<T, Error> {
    let Some(json) = object.meta().unknown.field(name) else { return Ok(T::default()) };
    T::deserialize(json).map_err(|source| Error::Convert { kind: O::KIND, id: object.id().to_string(), source })
}

fn claims_of_service(service: &Service) -> Result<Vec<HomeClaim>, Error> {
    let homes: BTreeMap<u64, Home> = decode(service, HOMES)?;
    let spec = &service.spec;
    let rank = Rank::of(spec.waits(), spec.mode.is_job());
    let mut claims = Vec::new();
    for (slot, home) in homes.range(1..=MAX_HOMES) {
        let user = Use { service: spec.annotations.name.clone(), slot: *slot, rank, stamp: Stamp::default() };
        let claim = Claim { service_id: Some(service.id), ..claim(user, home, spec.task.force_update) };
        for source in sources(spec, &claim.user) {
            claims.push(HomeClaim { source, home: home.clone(), claim: claim.clone() });
        }
    }
    Ok(claims)
}

/// The latest service comes first, because the first claim of a slot counts.
fn claims_of_removed_services(cluster: &Cluster) -> Result<Vec<HomeClaim>, Error> {
    let removed: Vec<FormerHomes> = decode(cluster, FORMER_HOMES)?;
    let mut claims = Vec::new();
    for former in removed.iter().rev() {
        let rank = if former.wrote || !former.directories.is_empty() { former.rank } else { Rank::Job };
        for (slot, home) in &former.homes {
            let user = Use { service: former.service.clone(), slot: *slot, rank, stamp: Stamp::default() };
            let claim = claim(user, home, 0);
            for source in former.volumes.iter().chain(&former.directories) {
                claims.push(HomeClaim { source: claim.user.spell(source), home: home.clone(), claim: claim.clone() });
            }
        }
    }
    Ok(claims)
}

/// A count of forced updates above the recorded one was the user's word that the home is right.
fn claim(user: Use, home: &Home, force_update: u64) -> Claim {
    let is_doubted = home.restored.as_ref().is_some_and(|restored| force_update <= restored.force_update);
    let state = if is_doubted { ClaimState::Unverified } else { ClaimState::Bound };
    let notice = home.moved.clone().filter(|(moved_at, _)| force_update <= *moved_at).map(|(_, notice)| notice);
    Claim { notice, ..Claim::new(user, None, state) }
}

/// The volumes and directories that a slot has at its home.
fn sources(spec: &ServiceSpec, user: &Use) -> BTreeSet<String> {
    let mut sources = BTreeSet::new();
    let Some(policy) = spec.home_policy() else { return sources };
    // Without `wait`, only volumes had homes.
    let policy = if policy == Policy::Wait { policy } else { Policy::Move };
    for mount in spec.task.container.mounts.iter().filter(|mount| mount.ties(policy, spec.mode.is_job())) {
        let name = user.spell(&mount.source);
        // Other services may reach the device of a volume under another name.
        if policy == Policy::Wait && mount.kind != MountKind::Bind && !name.contains(".Service.") {
            sources.extend(mount.data_directory().map(|device| user.spell(device)));
        }
        sources.insert(name);
    }
    sources
}

/// Gives a slot its claims on the copies of one source, unless it has some already.
fn add(tx: &mut Tx, HomeClaim { source, home, claim }: &HomeClaim) -> Result<(), Error> {
    let is_claimed = tx
        .volumes()
        .by_key(Key::claimant(&claim.user.service, claim.user.slot))
        .any(|volume| volume.source == *source && volume.claims.iter().any(|other| other.user.is_alike(&claim.user)));
    if is_claimed {
        return Ok(());
    }
    for node in home.older.iter().filter(|node| **node != home.node) {
        let left = Claim { state: ClaimState::Left, notice: None, ..claim.clone() };
        change_volume(tx, *node, source, |volume| volume.claims.push(left))?;
    }
    change_volume(tx, home.node, source, |volume| {
        volume.hostname.clone_from(&home.hostname);
        volume.claims.push(claim.clone());
    })
}

/// Changes the volume that a node has under this name, and creates it if there is none.
fn change_volume(tx: &mut Tx, node: NodeId, source: &str, change: impl FnOnce(&mut Volume)) -> Result<(), Error> {
    let known = tx.volumes().by_key(Key::Node(node)).find(|volume| volume.source == source).map(|volume| volume.id);
    if let Some(id) = known {
        return tx.modify(id, change);
    }
    let hostname = tx.nodes().get(node).map(|node| node.name().to_owned()).unwrap_or_default();
    let id = free_id(tx, node, source);
    let mut volume = Volume {
        id,
        meta: Meta::default(),
        source: source.to_owned(),
        node,
        hostname,
        claims: Vec::new(),
        standby: None,
    };
    change(&mut volume);
    tx.create(volume)
}

/// An id that follows from the volume's place, since a transaction has no source of randomness.
fn free_id(view: &Tables, node: NodeId, source: &str) -> VolumeId {
    let hash = Sha256::new().chain_update(node.to_u128().to_be_bytes()).chain_update(source).finalize();
    let mut bits = hash.iter().take(16).fold(0, |bits, byte| bits << 8 | u128::from(*byte));
    while view.volumes().get(VolumeId::from_u128(bits)).is_some() {
        bits = bits.wrapping_add(1);
    }
    VolumeId::from_u128(bits)
}
