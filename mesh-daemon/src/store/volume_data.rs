//! Finds the data that other services, also removed ones, have written to a service's named volumes.
//!
//! A [home](crate::model::home) belongs to a slot. These queries follow a volume from one service to the next.

use std::collections::{BTreeMap, BTreeSet};

use super::{Tables, node_matches};
use crate::model::home::{FormerHomes, Home, MAX_HOMES, Policy};
use crate::model::node::Node;
use crate::model::service::{Service, ServiceMode, ServiceSpec};

const SLOT: &str = "{{.Task.Slot}}";

/// A service that has written to named volumes.
struct Writer<'a> {
    service: &'a str,
    /// The volumes, by their [`names`].
    volumes: Vec<String>,
    homes: &'a BTreeMap<u64, Home>,
    /// Its spec, while it goes on writing to them.
    active: Option<&'a ServiceSpec>,
}

/// Another service's data that a slot does not find on its node.
pub struct Elsewhere<'a> {
    /// The volume.
    pub volume: String,
    /// The service that has written it.
    pub service: &'a str,
    /// Where it has.
    pub home: &'a Home,
    is_in_use: bool,
}

/// The homes with which a new service begins: those of a removed service with its name and one of its volumes, or of one that
/// wrote to just its named volumes. Of existing services only those count that it cannot run beside, and only on nodes that it
/// may have: the members of a database cluster often use one name for their volumes.
#[must_use]
pub fn inherited_homes(view: &Tables, spec: &ServiceSpec) -> BTreeMap<u64, Home> {
    let name = &spec.annotations.name;
    let volumes = names(name, spec.data_sources());
    let mut slots: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for slot in (1..=MAX_HOMES).take_while(|_| !volumes.is_empty()) {
        slots.entry(of_slot(&volumes, slot)).or_default().push(slot);
    }
    let inherit = |writer: Writer<'_>| {
        let mut free = BTreeMap::new();
        let homes = writer.homes.iter().filter_map(|(slot, home)| {
            let (volumes, own) = slots.get_key_value(&of_slot(&writer.volumes, *slot))?;
            Some((*free.entry(volumes).or_insert_with(|| own.iter()).next()?, home.clone()))
        });
        Some(homes.collect::<BTreeMap<_, _>>()).filter(|homes| !homes.is_empty())
    };
    let is_same = |former: &FormerHomes| {
        former.service == *name && spec.data_sources().any(|source| former.volumes.iter().any(|had| had == source))
    };
    let waits = |spec: &ServiceSpec| spec.labelled_policy() == Some(Policy::Wait);
    let of_existing = || {
        let writers = existing(view).filter(|writer| writer.active.is_none_or(|its| waits(its) && waits(spec)));
        let allowed = |homes: &BTreeMap<_, _>| homes.values().all(|home| may_have(view, spec, home));
        let mut found: Vec<_> = writers.collect();
        // One that still writes has the latest data.
        found.sort_by_key(|writer| writer.active.is_none());
        found.into_iter().filter_map(inherit).find(allowed)
    };
    let of_removed =
        || former(view).find_map(|it| if is_same(it) { Some(it.homes.clone()) } else { removed(it).and_then(inherit) });
    let returns = former(view).any(is_same);
    (!returns).then(of_existing).flatten().or_else(of_removed).unwrap_or_default()
}

/// What users must know of a task of this slot on this node. None if it has the slot's data.
#[must_use]
pub fn data_notice(view: &Tables, service: &Service, slot: u64, node: &Node) -> Option<String> {
    service.spec.home_policy()?;
    if let Some(home) = service.homes.get(&slot) {
        return home.notice(node.id, node.name(), service.spec_version);
    }
    let is_meant = |data: &Elsewhere<'_>| data.is_in_use && !may_have(view, &service.spec, data.home);
    let Elsewhere { volume, service, home, .. } =
        data_elsewhere(view, &service.spec, slot, |home| home.node == node.id).find(|data| !is_meant(data))?;
    Some(format!(
        "data stayed on node {}: volume {volume} here started without what service {service} has written",
        home.hostname
    ))
}

/// The volumes of a slot to which other services have written, but on no node that `is_own`. The first slot stands for all
/// that have the same volume.
pub fn data_elsewhere<'a>(
    view: &'a Tables,
    spec: &'a ServiceSpec,
    slot: u64,
    is_own: impl Fn(&Home) -> bool,
) -> impl Iterator<Item = Elsewhere<'a>> {
    let name = &spec.annotations.name;
    let volumes = names(name, spec.data_sources()).into_iter().filter(move |volume| slot == 1 || volume.contains(SLOT));
    volumes.filter_map(move |volume| {
        let volume = for_slot(&volume, slot);
        let mut found = None;
        for writer in existing(view).chain(former(view).filter_map(removed)).filter(|writer| writer.service != name) {
            let may_be = |its: &&String| its.split(SLOT).all(|part| volume.contains(part));
            let alike = writer.volumes.iter().filter(may_be);
            let homes = alike.flat_map(|its| writer.homes.iter().filter(|(slot, _)| for_slot(its, **slot) == volume));
            for (_, home) in homes {
                if is_own(home) {
                    return None;
                }
                found.get_or_insert((writer.service, home, writer.active.is_some()));
            }
        }
        found.map(|(service, home, is_in_use)| Elsewhere { volume, service, home, is_in_use })
    })
}

/// Each existing service with its volumes, and again with those that its last update has dropped.
fn existing(view: &Tables) -> impl Iterator<Item = Writer<'_>> {
    view.services().iter().filter(|service| !service.homes.is_empty()).flat_map(|service| {
        let (spec, name, homes) = (&service.spec, service.spec.annotations.name.as_str(), &service.homes);
        let written = |spec: &ServiceSpec| names(name, spec.data_sources().filter(|_| spec.writes_to_volume()));
        let volumes = written(spec);
        let mut dropped = service.previous_spec.as_ref().map(|previous| written(previous)).unwrap_or_default();
        dropped.retain(|volume| !volumes.contains(volume));
        let active = Some(spec).filter(|spec| spec.mode != ServiceMode::Replicated { replicas: 0 });
        [(volumes, active), (dropped, None)].map(|(volumes, active)| Writer { service: name, volumes, homes, active })
    })
}

/// The removed services, the latest first.
fn former(view: &Tables) -> impl Iterator<Item = &FormerHomes> {
    view.cluster().into_iter().flat_map(|cluster| cluster.former_homes.iter().rev())
}

fn removed(former: &FormerHomes) -> Option<Writer<'_>> {
    let volumes = names(&former.service, former.volumes.iter().map(String::as_str));
    former.wrote.then_some(Writer { service: &former.service, volumes, homes: &former.homes, active: None })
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
