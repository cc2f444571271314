//! Removes the services that a stack has lost. A renamed one goes on serving while its successor waits, as for a migration.

use std::collections::BTreeMap;

use anyhow::Result;

use super::super::client::Client;
use super::super::columns::line;
use super::port_conflicts::published;
use super::readiness::is_job;
use crate::types::{Mount, Service, ServiceSpec};

type Specs = BTreeMap<String, ServiceSpec>;

pub(super) struct Pruning<'a> {
    pub(super) live: &'a [Service],
    /// Those of them that are yet to be removed.
    pub(super) remaining: Vec<Service>,
}

impl Pruning<'_> {
    fn is_successor(&self, spec: &ServiceSpec) -> bool {
        !is_job(spec) && self.live.iter().all(|it| it.spec.name != spec.name)
    }

    /// The names of those that may stay while one of `specs` waits.
    pub(super) fn lingering(&self, specs: &Specs) -> Vec<String> {
        let has_successor = specs.values().any(|spec| self.is_successor(spec));
        let staying = self.remaining.iter().filter(|it| has_successor && may_linger(&it.spec));
        staying.map(|it| it.spec.name.clone()).collect()
    }

    /// Makes way for the `next` services. The `later` ones wait for a dependency.
    pub(super) fn make_way(&mut self, client: &Client, next: &Specs, later: &Specs) -> Result<()> {
        let new = [next, later].map(|specs| Vec::from_iter(specs.values().filter(|spec| self.is_successor(spec))));
        let is_due = |it: &mut Service| {
            let [of_next, of_later] = new.each_ref().map(|specs| specs.iter().map(|new| likeness(&it.spec, new)).max());
            of_later.is_none()
                || of_next > of_later
                || !may_linger(&it.spec)
                || next.values().any(|spec| may_obstruct(&it.spec, spec))
        };
        self.remaining.extract_if(.., is_due).try_for_each(|service| {
            line(format!("Removing service {}", service.spec.name))?;
            client.delete(&format!("/services/{}", service.id))
        })
    }
}

/// Ranks the new services as successors of an old one, because no file says which it is.
pub(super) fn likeness(old: &ServiceSpec, new: &ServiceSpec) -> (bool, bool) {
    (shares_port(old, new), repository(old) == repository(new))
}

pub(super) fn may_linger(spec: &ServiceSpec) -> bool {
    !is_job(spec) && !keeps_data(spec)
}

/// A port has one service, and a job may convert the files of the old one.
fn may_obstruct(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    shares_port(old, new) || writable(old).any(|own| mounts(new).any(|it| it.source == own.source))
}

fn shares_port(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    published(old).any(|port| published(new).any(|it| it.published_port == port.published_port))
}

/// The last part of the image's name, without tag or digest.
fn repository(spec: &ServiceSpec) -> Option<&str> {
    spec.task_template.container_spec.as_ref()?.image.rsplit('/').next()?.split([':', '@']).next()
}

fn mounts(spec: &ServiceSpec) -> impl Iterator<Item = &Mount> {
    spec.task_template.container_spec.iter().flat_map(|it| &it.mounts).filter(|it| !it.source.is_empty())
}

/// The named volumes and the directories that a service can write to.
pub(super) fn writable(spec: &ServiceSpec) -> impl Iterator<Item = &Mount> {
    mounts(spec).filter(|it| !it.read_only)
}

/// Whether the service has asked to stay with its data.
pub(super) fn keeps_data(spec: &ServiceSpec) -> bool {
    spec.labels.get("mesh.volumes").is_some_and(|policy| policy == "wait")
}

/// The named volumes that a service can write to.
pub(super) fn volumes(spec: &ServiceSpec) -> impl Iterator<Item = &String> {
    writable(spec).filter(|it| it.effective_kind() == "volume").map(|it| &it.source)
}
