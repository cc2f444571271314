//! Finds the data that other services, also removed ones, have written to a service's named volumes.
//!
//! A [home](crate::model::home) belongs to a slot. These queries follow a volume from one service to the next.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;

use super::{Tables, node_matches};
use crate::model::home::{Claim, FormerHomes, Home, MAX_HOMES};
use crate::model::meta::Version;
use crate::model::node::Node;
use crate::model::service::{Service, ServiceMode, ServiceSpec};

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

    /// Of two homes, a new service takes that of the greater rank.
    fn rank(&self, home: &Home) -> (Claim, Timestamp) {
        (self.claim, self.last_use(home))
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
            Tenure::Current(its) => {
                let is_stopped = its.mode == ServiceMode::Replicated { replicas: 0 };
                (is_stopped || (its.waits() && spec.waits())) && may_have(view, spec, home)
            }
            Tenure::Dropped(_) => may_have(view, spec, home),
            Tenure::Removed(_) => true,
        }
    }
}

/// The homes with which a new service begins: where just its named volumes were last in use, by a service with the greatest
/// [`Claim`]. One that returns under its name gets its own, unless another has moved on from there since.
#[must_use]
pub fn inherited_homes(view: &Tables, spec: &ServiceSpec, now: Timestamp) -> BTreeMap<u64, Home> {
    let volumes = names(&spec.annotations.name, spec.data_sources());
    let mut slots: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for slot in (1..=MAX_HOMES).take_while(|_| !volumes.is_empty()) {
        slots.entry(of_slot(&volumes, slot)).or_default().push(slot);
    }
    let (mut latest, mut own) = (BTreeMap::<u64, ((Claim, Timestamp), Home)>::new(), None);
    for writer in writers(view) {
        if writer.returns_as(spec) {
            own = Some(writer);
            continue;
        }
        let mut free = BTreeMap::new();
        for (its_slot, home) in writer.homes.iter().filter(|_| !writer.volumes.is_empty()) {
            if let Some((volumes, alike)) = slots.get_key_value(&of_slot(&writer.volumes, *its_slot))
                && let Some(slot) = free.entry(volumes).or_insert_with(|| alike.iter()).next()
                && writer.cedes(view, spec, home)
                && latest.get(slot).is_none_or(|(rank, _)| *rank <= writer.rank(home))
            {
                latest.insert(*slot, (writer.rank(home), home.clone()));
            }
        }
    }
    for (own, (slot, home)) in own.iter().flat_map(|own| own.homes.iter().map(move |home| (own, home))) {
        match latest.get_mut(slot) {
            Some(((claim, at), other))
                if *claim >= own.claim && *at >= own.last_use(home) && other.older.contains(&home.node) =>
            {
                let notice =
                    format!("data stayed on node {}: another service has used the volume here since", home.hostname);
                other.moved = Some((Version::default(), notice));
            }
            Some(_) | None => drop(latest.insert(*slot, (own.rank(home), home.clone()))),
        }
    }
    latest.into_iter().map(|(slot, ((_, at), home))| (slot, home.idle(at.min(now)))).collect()
}

/// What users must know of a task of this slot on this node. None if it has the slot's data.
#[must_use]
pub fn data_notice(view: &Tables, service: &Service, slot: u64, node: &Node) -> Option<String> {
    service.spec.home_policy()?;
    let own = service.homes.get(&slot);
    if let Some(own) = own.filter(|own| own.node != node.id || own.idle_since.is_none()) {
        return own.notice(node.id, node.name(), service.spec_version);
    }
    // Constraints keep the members of a database cluster apart.
    let is_meant = |data: &Elsewhere<'_>| {
        let is_peer = (data.last_use == IN_USE || own.is_some()) && !data.home.older.contains(&node.id);
        is_peer && !may_have(view, &service.spec, data.home)
    };
    let mut missing = data_elsewhere(view, &service.spec, slot, own, |home| home.node == node.id);
    let Some(Elsewhere { volume, service, home, .. }) = missing.find(|data| !is_meant(data)) else {
        return own?.notice(node.id, node.name(), service.spec_version);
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
    let volumes = names(name, spec.data_sources()).into_iter().filter(move |volume| slot == 1 || volume.contains(SLOT));
    volumes.filter_map(move |volume| {
        let volume = for_slot(&volume, slot);
        let (mut here, mut elsewhere) = (own.map(|own| own.idle_since.unwrap_or(IN_USE)), None::<(_, _, _)>);
        for writer in writers(view).filter(|it| it.service != name || matches!(it.tenure, Tenure::Removed(_))) {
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
        let volumes = names(&former.service, former.volumes.iter().map(String::as_str).filter(|_| former.wrote));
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
        let written = |spec: &ServiceSpec| names(name, spec.data_sources().filter(|_| spec.writes_to_volume()));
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

/// The named volumes among a service's sources, as other services would spell them. The slot stays a template. This is
/// a replacement of text, because the scheduler asks for each new slot.
fn names<'a>(service: &str, sources: impl Iterator<Item = &'a str>) -> Vec<String> {
    let volumes = sources.filter(|source| !source.starts_with('/'));
    let named = volumes.map(|source| source.replace(' ', "").replace("{{.Service.Name}}", service));
    named.filter(|name| !name.contains(".Service.")).collect()
}

fn for_slot(volume: &str, slot: u64) -> String {
    volume.replace(SLOT, &slot.to_string())
}

fn of_slot(volumes: &[String], slot: u64) -> BTreeSet<String> {
    volumes.iter().map(|volume| for_slot(volume, slot)).collect()
}
