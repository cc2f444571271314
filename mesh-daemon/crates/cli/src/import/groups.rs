//! Decides which services move together, and what each takes along. Pure.

use std::collections::{BTreeMap, BTreeSet};

use mesh_deployment::spec::is_job;

use super::docker::{Host, Swarm};
use super::specs::{is_named_volume, is_per_slot, is_running, mounts, names_one_node, options};
use crate::types::{ImportGroup, ImportService, Imported, Mount, PortConfig, Service, Task};

pub(super) const STACK_LABEL: &str = "com.docker.stack.namespace";
/// The name of the last group if it is empty. It only drains them.
pub(super) const NO_SERVICES: &str = "Docker's nodes";
/// The stacks and services that the name of a group lists.
const MAX_NAMED: usize = 3;

impl Swarm {
    /// The names that a mount has in the service's tasks. A template that depends on an id stays as it is.
    pub(super) fn sources(&self, service: &Service, mount: &Mount) -> BTreeSet<String> {
        if !mount.source.contains("{{") {
            return [mount.source.clone()].into();
        }
        let source = mount.source.replace(' ', "").replace("{{.Service.Name}}", &service.spec.name);
        let replicas = service.spec.mode.replicated.as_ref().and_then(|it| it.replicas).unwrap_or_default();
        let mut slots = BTreeSet::from_iter(self.tasks_of(service).map(|it| it.slot).chain(1..=replicas.max(1)));
        // Those of slots that were scaled away have data too.
        let (before, after) = source.split_once("{{.Task.Slot}}").unwrap_or_default();
        let known = self.hosts.values().flat_map(|it| &it.volumes);
        slots.extend(known.filter_map(|it| it.name.strip_prefix(before)?.strip_suffix(after)?.parse::<u64>().ok()));
        let of_slots = slots.into_iter().map(|slot| source.replace("{{.Task.Slot}}", &slot.to_string()));
        let on_nodes = |name: String| {
            self.nodes.iter().map(move |it| name.replace("{{.Node.Hostname}}", &it.description.hostname))
        };
        of_slots.flat_map(on_nodes).collect()
    }

    /// The volumes that are passed on. One whose options are in the spec needs nothing.
    pub(super) fn volumes_of(&self, service: &Service) -> BTreeSet<String> {
        let named = mounts(service).filter(|it| is_named_volume(it) && options(it).is_none());
        named.flat_map(|it| self.sources(service, it)).filter(|it| !it.contains("{{")).collect()
    }

    /// Whether it can write to files that no marker protects: a directory of the host, a disk or a share.
    fn is_unprotected(&self, service: &Service) -> bool {
        mounts(service).filter(|it| !it.read_only).any(|mount| match mount.effective_kind() {
            "bind" => !mount.source.ends_with(".sock"),
            "volume" => {
                let (names, mut known) = (self.sources(service, mount), self.hosts.values().flat_map(|it| &it.volumes));
                options(mount).is_some() || known.any(|it| names.contains(&it.name) && !it.options.is_empty())
            }
            _ => false,
        })
    }

    /// The latest task of each slot that counts, in the order of the slots.
    pub(super) fn slots<'a>(&'a self, service: &'a Service) -> Vec<&'a Task> {
        let mut latest = BTreeMap::<_, &Task>::new();
        for task in self.tasks_of(service).filter(|it| !it.node_id.is_empty() && it.desired_state != "remove") {
            let slot = (task.slot, if task.slot == 0 { task.node_id.as_str() } else { "" });
            // The successor of a periodic task waits on any node.
            let has_run =
                task.status.container_status.is_some() && !["ready", "rejected"].contains(&&*task.status.state);
            if is_running(task) || has_run && latest.get(&slot).is_none_or(|it| !is_running(it)) {
                latest.insert(slot, task);
            }
        }
        let mut all = Vec::from_iter(latest.into_values());
        if let Some(replicas) = service.spec.mode.replicated.as_ref().and_then(|it| it.replicas) {
            all.sort_by_key(|it| !is_running(it));
            all.truncate(replicas.try_into().unwrap_or(usize::MAX));
            all.sort_by_key(|it| it.slot);
        }
        all
    }

    /// The nodes that may have the data of a service without tasks: those on which another service uses its volumes, or else all with files
    /// in them. Empty if its tasks or its constraints tell.
    pub(super) fn resting_places(&self, service: &Service) -> Vec<&String> {
        if service.spec.mode.replicated.is_none() || names_one_node(&service.spec) || !self.slots(service).is_empty() {
            return Vec::new();
        }
        let names = self.volumes_of(service);
        let is_used = |host: &Host| host.containers.iter().flat_map(|it| &it.mounts).any(|it| names.contains(&it.name));
        let is_filled = |host: &Host| {
            host.volumes.iter().any(|it| names.contains(&it.name) && host.answer.filled.contains(&it.mountpoint))
        };
        let is_shared = self.hosts.values().any(is_used);
        let places = self.hosts.iter().filter(|(_, it)| if is_shared { is_used(it) } else { is_filled(it) });
        places.map(|(id, _)| id).collect()
    }

    /// Whether it is a job, or a one-shot service that has done its work.
    pub(super) fn has_completed(&self, service: &Service) -> bool {
        let has_ended = |it: &Task| it.desired_state == "shutdown" || it.desired_state == "remove";
        let slots = self.slots(service);
        is_job(&service.spec)
            || mesh_deployment::condition::is_one_shot(service)
                && !slots.is_empty()
                && slots.iter().all(|it| it.status.state == "complete")
                && self.tasks_of(service).all(has_ended)
    }

    fn service(&self, service: &Service) -> ImportService {
        let (has_completed, mut spec) = (self.has_completed(service), service.spec.clone());
        let has_data = mounts(service).any(is_named_volume) || self.is_unprotected(service);
        let slots = self.slots(service).into_iter().filter(|_| has_data && spec.mode.replicated.is_some());
        let resting = Some(self.resting_places(service)).filter(|it| it.len() == 1);
        let nodes = slots.map(|it| &it.node_id).chain(resting.into_iter().flatten());
        let homes = (1..).zip(nodes).filter_map(|(slot, id)| Some((slot, self.hosts.get(id)?.node?))).collect();
        // Clients know the port that Docker has chosen.
        for port in spec.endpoint_spec.iter_mut().flat_map(|it| &mut it.ports).filter(|it| it.published_port == 0) {
            let is_it = |it: &&PortConfig| (it.target_port, &it.protocol) == (port.target_port, &port.protocol);
            port.published_port = service.endpoint.ports.iter().find(is_it).map_or(0, |it| it.published_port);
        }
        ImportService {
            id: service.id.clone(),
            version: service.version.index,
            original: service.spec.clone(),
            running: if spec.is_periodic() { 0 } else { self.tasks_of(service).filter(|it| is_running(it)).count() },
            spec,
            imported: Imported { homes, has_completed },
            ..ImportService::default()
        }
    }

    /// What ties a service to others. The two overlays cannot reach each other, and a volume has one owner.
    fn ties(&self, service: &Service) -> BTreeSet<String> {
        let attached = service.spec.task_template.networks.iter().chain(&service.spec.networks);
        let networks = attached.filter(|it| self.networks.iter().any(|known| known.id == it.target));
        let volumes = format!("{}/volumes/", self.info.docker_root_dir);
        let bound =
            mounts(service).filter_map(|it| Some(it.source.strip_prefix(&volumes)?.split('/').next()?.to_owned()));
        let ties = self.volumes_of(service).into_iter().chain(bound).map(|it| format!("volume {it}"));
        ties.chain(networks.map(|it| format!("network {}", it.target)))
            .chain(service.spec.labels.get(STACK_LABEL).map(|it| format!("stack {it}")))
            .chain(self.is_unprotected(service).then(String::new))
            .collect()
    }

    /// The last group has all services with unprotected files, and may be empty.
    pub(super) fn groups(&self) -> Vec<ImportGroup> {
        let mut sets = vec![(BTreeSet::from([String::new()]), Vec::new())];
        for service in &self.services {
            let (mut ties, mut members) = (self.ties(service), vec![service]);
            for (its_ties, its_members) in Vec::from_iter(sets.extract_if(.., |(its, _)| !its.is_disjoint(&ties))) {
                ties.extend(its_ties);
                members.extend(its_members);
            }
            sets.push((ties, members));
        }
        let mut groups = Vec::from_iter(sets.into_iter().map(|(ties, mut members)| {
            members.sort_by_key(|it| &it.spec.name);
            let is_astray = |it: &&&Service| {
                let is_spread = BTreeSet::from_iter(self.slots(it).iter().map(|it| &it.node_id)).len() > 1;
                is_spread && is_per_slot(it) || self.resting_places(it).len() > 1
            };
            ImportGroup {
                name: name(&members),
                is_last: ties.contains(""),
                services: members.iter().map(|it| self.service(it)).collect(),
                volumes: members.iter().flat_map(|it| self.volumes_of(it)).collect(),
                guarded: members.iter().filter(is_astray).flat_map(|it| self.volumes_of(it)).collect(),
                ..ImportGroup::default()
            }
        }));
        groups.sort_by(|a, b| (a.is_last, &a.name).cmp(&(b.is_last, &b.name)));
        groups
    }
}

fn name(members: &[&Service]) -> String {
    let name = |it: &&Service| match it.spec.labels.get(STACK_LABEL) {
        Some(stack) => format!("stack {stack}"),
        None => format!("service {}", it.spec.name),
    };
    let all = Vec::from_iter(BTreeSet::from_iter(members.iter().map(name)));
    match all.split_at_checked(MAX_NAMED) {
        _ if all.is_empty() => NO_SERVICES.to_owned(),
        Some((first, others @ [_, ..])) => format!("{} and {} more", first.join(", "), others.len()),
        Some(_) | None => all.join(", "),
    }
}
