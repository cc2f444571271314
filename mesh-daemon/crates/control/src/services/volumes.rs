//! The named volumes of a spec, and those that the nodes are asked for before it is admitted.

use mesh_model::home::Policy;
use mesh_model::id::ServiceId;
use mesh_store::Tables;
use mesh_volume::{Registry, unplaced_slots};

use crate::types;

/// The sources of a spec's named volumes.
pub(crate) fn named_volumes(spec: &types::ServiceSpec) -> impl Iterator<Item = &String> {
    let mounts = spec.task_template.container_spec.iter().flat_map(|container| &container.mounts);
    mounts.filter(|mount| mount.effective_kind() == "volume" && !mount.source.is_empty()).map(|mount| &mount.source)
}

/// The beginnings of the names that the nodes are asked for. A service that may start without its data cannot be refused, and one whose
/// slots all run has its volumes, unless it gets another.
pub fn sought_volumes(view: &Tables, id: ServiceId, spec: &types::ServiceSpec) -> Vec<String> {
    let stored = view.services().get(id).filter(|service| service.spec.keeps_data());
    let is_global = spec.mode.global.is_some() || spec.mode.global_job.is_some();
    let keeps_data = !is_global && (stored.is_some() || Policy::of(&spec.labels).is_some_and(Policy::keeps_data));
    let mut prefixes = Vec::from_iter(named_volumes(spec).filter(|_| keeps_data).cloned());
    let is_known =
        |name: &String| stored.is_some_and(|service| service.spec.data_sources().any(|source| source == name));
    let slots = spec.mode.replicated.as_ref().map_or(1, |mode| mode.replicas.unwrap_or(1));
    if prefixes.is_empty() || unplaced_slots(view, id, slots).is_empty() && prefixes.iter().all(is_known) {
        return Vec::new();
    }
    // Since a backup the service may have got other volumes.
    prefixes.extend(stored.filter(|service| Registry::new(view).is_held(service)).map(|_| String::new()));
    prefixes
}
