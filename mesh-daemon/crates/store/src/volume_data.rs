//! Finds the data that other services, also removed ones, have written to a service's named volumes. With
//! `mesh.volumes=wait`, the directory of a writable bind mount counts as a volume too.
//!
//! A [home](mesh_model::home) belongs to a slot. These queries follow a volume from one service to the next.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use mesh_model::container::Mount;
use mesh_model::home::{Claim, FormerHomes, Home, MAX_HOMES, Restored, is_disk};
use mesh_model::id::NodeId;
use mesh_model::node::Node;
use mesh_model::service::{Service, ServiceMode, ServiceSpec};
use mesh_model::task::{Task, TaskSpec};

use super::{Key, Tables, node_matches};

const SLOT: &str = "{{.Task.Slot}}";
/// The time of the last use of a home that is in use.
const IN_USE: Timestamp = Timestamp::MAX;

/// A service that has or had named volumes.
struct Writer<'a> {
    service: &'a str,
    /// The volumes that it could write to, by their [`names`].
    volumes: Vec<String>,
    homes: &'a BTreeMap<u64, Home>,
    tenure: Tenure<'a>,
    claim: Claim,
}

#[derive(Clone, Copy)]
enum Tenure<'a> {
    /// The service has the volumes.
    Current(&'a ServiceSpec),
    /// Its last update has dropped them, no later than this.
    Dropped(Timestamp),
    Removed(&'a FormerHomes),
}

/// Another service's data that a slot does not find on its node.
pub struct Elsewhere<'a> {
    /// The volume.
    pub volume: String,
    /// The service that has written it.
    pub service: &'a str,
    /// Where it has.
    pub home: &'a Home,
    last_use: Timestamp,
}

impl Writer<'_> {
    fn last_use(&self, home: &Home) -> Timestamp {
        home.idle_since.unwrap_or(match self.tenure {
            Tenure::Current(_) => IN_USE,
            Tenure::Dropped(at) => at,
            Tenure::Removed(_) => Timestamp::UNIX_EPOCH,
        })
    }

    /// Whether this is not the existing service of that name.
    fn is_other_than(&self, service: &str) -> bool {
        self.service != service || matches!(self.tenure, Tenure::Removed(_))
    }

    /// Whether it no longer writes to its volumes.
    fn has_left(&self) -> bool {
        !matches!(self.tenure, Tenure::Current(its) if its.mode != ServiceMode::Replicated { replicas: 0 })
    }

    /// Whether this is a removed service with the same name and one of the same mounts.
    fn returns_as(&self, spec: &ServiceSpec) -> bool {
        let has = |former: &FormerHomes| spec.data_sources().any(|own| former.volumes.iter().any(|had| had == own));
        self.service == spec.annotations.name && matches!(self.tenure, Tenure::Removed(former) if has(former))
    }

    /// Whether a new service may go to this home. It must not come to write beside the other, and the members of a database
    /// cluster often have one name for their volumes, each on its own node.
    fn cedes(&self, view: &Tables, spec: &ServiceSpec, home: &Home) -> bool {
        match self.tenure {
            Tenure::Current(its) => (self.has_left() || (its.waits() && spec.waits())) && may_have(view, spec, home),
            Tenure::Dropped(_) => may_have(view, spec, home),
            // A path says less than a name: the members of a cluster come and go with the same one.
            Tenure::Removed(former) => former.wrote || may_have(view, spec, home),
        }
    }
}

/// The homes of the other services, and of the removed ones, that have any of these volumes.
pub(super) fn homes_of_others<'a>(view: &'a Tables, service: &str, volumes: &[String]) -> Vec<&'a Home> {
    let others = writers(view).filter(|it| it.is_other_than(service));
    others
        .filter(|it| it.volumes.iter().any(|volume| volumes.contains(volume)))
        .flat_map(|it| it.homes.values())
        .collect()
}

/// Whether the managers have seen a service with `mesh.volumes=wait` use one of these volumes on a node. A backup is no proof.
pub(super) fn is_proven_home(view: &Tables, volumes: &BTreeSet<String>, node: NodeId) -> bool {
    writers(view).filter(|it| it.claim == Claim::Labelled).any(|writer| {
        let mut homes = writer.homes.iter().filter(|(_, home)| home.node == node && home.restored.is_none());
        homes.any(|(slot, _)| !of_slot(&writer.volumes, *slot).is_disjoint(volumes))
    })
}

/// Of two homes, a new service takes the greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    claim: Claim,
    /// The number of volumes that both services have.
    shared: usize,
    last_use: Timestamp,
}

/// The homes with which a new service begins: those of a service with just its volumes. If both have `mesh.volumes=wait` and the
/// other has left, one volume in common is enough. A service that returns under its name gets its own homes, unless another has
/// moved on from there since.
#[must_use]
pub fn inherited_homes(view: &Tables, spec: &ServiceSpec, now: Timestamp) -> BTreeMap<u64, Home> {
    let volumes = names(&spec.annotations.name, spec.data_sources(), spec.data_directories());
    let mut slots: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for slot in (1..=MAX_HOMES).take_while(|_| !volumes.is_empty()) {
        identities(&volumes, slot).for_each(|identity| slots.entry(identity).or_default().push(slot));
    }
    let (mut latest, mut own) = (BTreeMap::<u64, (Rank, Home)>::new(), None);
    for writer in writers(view) {
        if writer.returns_as(spec) {
            own = Some(writer);
            continue;
        }
        let mut free = BTreeMap::new();
        let is_succeeded = spec.waits() && writer.claim == Claim::Labelled && writer.has_left();
        for (its_slot, home) in writer.homes.iter().filter(|_| !writer.volumes.is_empty()) {
            let slot = match identities(&writer.volumes, *its_slot).find_map(|it| slots.get_key_value(&it)) {
                Some((volumes, alike)) => free
                    .entry(volumes)
                    .or_insert_with(|| alike.iter())
                    .next()
                    .filter(|_| writer.cedes(view, spec, home)),
                None => Some(its_slot).filter(|_| is_succeeded && may_have(view, spec, home)),
            };
            let Some(slot) = slot else { continue };
            let shared = of_slot(&volumes, *slot).intersection(&of_slot(&writer.volumes, *its_slot)).count();
            let rank = Rank { claim: writer.claim, shared, last_use: writer.last_use(home) };
            if shared > 0 && latest.get(slot).is_none_or(|(other, _)| *other <= rank) {
                latest.insert(*slot, (rank, home.clone()));
            }
        }
    }
    for (own, (slot, home)) in own.iter().flat_map(|own| own.homes.iter().map(move |home| (own, home))) {
        let rank = Rank { claim: own.claim, shared: volumes.len(), last_use: own.last_use(home) };
        match latest.get_mut(slot) {
            Some((its, other))
                if its.claim >= rank.claim && its.last_use >= rank.last_use && other.older.contains(&home.node) =>
            {
                let notice =
                    format!("data stayed on node {}: another service has used the volume here since", home.hostname);
                other.moved = Some((0, notice));
            }
            // The user has released this copy under another name.
            Some((its, other))
                if its.claim == Claim::Labelled
                    && other.node == home.node
                    && home.restored.is_some()
                    && other.restored.is_none() => {}
            Some(_) | None => drop(latest.insert(*slot, (rank, home.clone()))),
        }
    }
    let inherit = |(rank, home): (Rank, Home)| Home {
        // Each service counts its own forced updates.
        restored: home.restored.map(|it| Restored { force_update: spec.task.force_update, ..it }),
        moved: home.moved.clone().map(|(_, notice)| (spec.task.force_update, notice)),
        ..home.idle(rank.last_use.min(now))
    };
    latest.into_iter().map(|(slot, latest)| (slot, inherit(latest))).collect()
}

/// The volume or directory that a rollback would give a service with `mesh.volumes=wait` in place of one on which a task has run since.
/// Only the user knows which has the later data.
#[must_use]
pub fn former_volume<'a>(view: &Tables, service: &'a Service) -> Option<&'a str> {
    fn locations(spec: &TaskSpec) -> BTreeSet<[&str; 3]> {
        spec.container.shared_writable_mounts().map(Mount::location).collect()
    }
    let previous = service.previous_spec.as_deref().filter(|it| it.waits() || service.spec.waits())?;
    let (had, has) = (locations(&previous.task), locations(&service.spec.task));
    let is_new = |task: &Task| has.difference(&had).any(|it| locations(&task.spec).contains(it));
    let is_used = view.tasks().by_key(Key::Service(service.id)).any(|task| task.has_written() && is_new(task));
    had.difference(&has).next().filter(|_| is_used).map(|[source, ..]| *source)
}

/// What users must know of a task on this node. None if it has its slot's data.
#[must_use]
pub fn data_notice(view: &Tables, service: &Service, task: &Task, node: &Node) -> Option<String> {
    service.spec.home_policy()?;
    let (slot, force_update) = (task.slot, task.spec.force_update);
    let own = service.homes.get(&slot);
    if service.is_doubted(slot, &service.spec.task) && own.is_some_and(|own| own.node == node.id) {
        return Some("placed as a restored backup says: another node may have later data".to_owned());
    }
    if let Some(own) = own.filter(|own| own.node != node.id || own.idle_since.is_none()) {
        return own.notice(node.id, node.name(), force_update);
    }
    // Constraints keep the members of a database cluster apart.
    let is_meant = |data: &Elsewhere<'_>| {
        let is_peer = (data.last_use == IN_USE || own.is_some()) && !data.home.older.contains(&node.id);
        is_peer && !may_have(view, &service.spec, data.home)
    };
    let mut missing = data_elsewhere(view, &service.spec, slot, own, |home| home.node == node.id);
    let Some(Elsewhere { volume, service, home, .. }) = missing.find(|data| !is_meant(data)) else {
        return own?.notice(node.id, node.name(), force_update);
    };
    Some(format!(
        "data stayed on node {}: volume {volume} here started without what service {service} has written",
        home.hostname
    ))
}

/// The volumes of a slot that another service has used elsewhere, later than any on a node that `is_here`. `own` is the slot's
/// home. The first slot stands for all that have the same volume.
pub fn data_elsewhere<'a>(
    view: &'a Tables,
    spec: &'a ServiceSpec,
    slot: u64,
    own: Option<&'a Home>,
    is_here: impl Fn(&Home) -> bool,
) -> impl Iterator<Item = Elsewhere<'a>> {
    let name = &spec.annotations.name;
    let volumes = names(name, spec.data_sources(), spec.data_directories())
        .into_iter()
        .filter(move |volume| slot == 1 || volume.contains(SLOT));
    volumes.filter_map(move |volume| {
        let volume = for_slot(&volume, slot);
        let (mut here, mut elsewhere) = (own.map(|own| own.idle_since.unwrap_or(IN_USE)), None::<(_, _, _)>);
        for writer in writers(view).filter(|it| it.is_other_than(name)) {
            let alike = writer.volumes.iter().filter(|its| its.split(SLOT).all(|part| volume.contains(part)));
            let homes = alike.flat_map(|its| writer.homes.iter().filter(|(slot, _)| for_slot(its, **slot) == volume));
            for (last_use, home) in homes.map(|(_, home)| (writer.last_use(home), home)) {
                if is_here(home) {
                    here = here.max(Some(last_use));
                } else if elsewhere.is_none_or(|(at, ..)| at <= last_use) {
                    elsewhere = Some((last_use, writer.service, home));
                }
            }
        }
        let (last_use, service, home) = elsewhere.filter(|(at, ..)| Some(*at) > here)?;
        Some(Elsewhere { volume, service, home, last_use })
    })
}

/// The removed services in the order of their removal, and then each existing one with its volumes and with those that its last
/// update has dropped.
fn writers(view: &Tables) -> impl Iterator<Item = Writer<'_>> {
    let removed = view.cluster().into_iter().flat_map(|cluster| &cluster.former_homes).map(|former| {
        let sources = former.volumes.iter().map(String::as_str).filter(|_| former.wrote);
        let volumes = names(&former.service, sources, former.directories.iter().map(String::as_str));
        Writer {
            service: &former.service,
            volumes,
            homes: &former.homes,
            tenure: Tenure::Removed(former),
            claim: former.claim,
        }
    });
    let existing = view.services().iter().filter(|service| !service.homes.is_empty()).flat_map(|service| {
        let (spec, name, homes) = (&service.spec, service.spec.annotations.name.as_str(), &service.homes);
        let written = |spec: &ServiceSpec| {
            names(name, spec.data_sources().filter(|_| spec.writes_to_volume()), spec.data_directories())
        };
        let volumes = written(spec);
        let mut dropped = service.previous_spec.as_ref().map(|previous| written(previous)).unwrap_or_default();
        dropped.retain(|volume| !volumes.contains(volume));
        let both = [(volumes, Tenure::Current(spec)), (dropped, Tenure::Dropped(service.meta.updated_at))];
        both.map(|(volumes, tenure)| Writer { service: name, volumes, homes, tenure, claim: spec.claim() })
    });
    removed.chain(existing)
}

/// Whether the constraints allow the node of a home.
fn may_have(view: &Tables, spec: &ServiceSpec, home: &Home) -> bool {
    view.nodes().get(home.node).is_some_and(|node| node_matches(node, &spec.task.placement.constraints))
}

/// The named volumes among a service's sources, and its directories, as other services would spell them. The slot stays a template. This is
/// a replacement of text, because the scheduler asks for each new slot.
pub(super) fn names<'a>(
    service: &str,
    sources: impl Iterator<Item = &'a str>,
    directories: impl Iterator<Item = &'a str>,
) -> Vec<String> {
    let volumes =
        sources.filter(|source| !source.starts_with('/')).chain(directories.map(|it| it.trim_end_matches('/')));
    let named = volumes.map(|source| source.replace(' ', "").replace("{{.Service.Name}}", service));
    named.filter(|name| !name.contains(".Service.")).collect()
}

fn for_slot(volume: &str, slot: u64) -> String {
    volume.replace(SLOT, &slot.to_string())
}

pub(super) fn of_slot(volumes: &[String], slot: u64) -> BTreeSet<String> {
    volumes.iter().map(|volume| for_slot(volume, slot)).collect()
}

/// What makes two slots have the same data: their named volumes, or without any their directories; and their disks.
fn identities(volumes: &[String], slot: u64) -> impl Iterator<Item = BTreeSet<String>> + use<> {
    let (paths, named): (BTreeSet<_>, BTreeSet<_>) =
        of_slot(volumes, slot).into_iter().partition(|it| it.starts_with('/'));
    let (disks, directories) = paths.into_iter().partition(|it| is_disk(it));
    [if named.is_empty() { directories } else { named }, disks].into_iter().filter(|it| !it.is_empty())
}
