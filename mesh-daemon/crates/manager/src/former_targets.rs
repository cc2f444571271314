//! Keeps the target ports of outdated tasks. An update that moves a program to another port would otherwise send clients to a port on
//! which the old tasks do not listen. Tasks that the update does not replace get the new target at once.

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::meta::Version;
use mesh_model::service::{Endpoint, FormerTarget, Port, PublishMode, Service};
use mesh_store::{Key, Tables, is_current};

/// Former targets per service, so that its record still fits into a transaction. Further ports change at once.
const MAX_FORMER_TARGETS: usize = 256;

/// The service's next endpoint, or None if it stays as it is. `allocated` is the allocator's change.
pub(super) fn next_endpoint(view: &Tables, service: &Service, allocated: Option<Endpoint>) -> Option<Endpoint> {
    let Some(old) = &service.endpoint else { return allocated };
    if allocated.is_none() && old.former_targets.is_empty() {
        return None;
    }
    let next = allocated.unwrap_or_else(|| old.clone());
    let former_targets = former_targets(old, &next.ports, || outdated_versions(view, service));
    Some(Endpoint { former_targets, ..next }).filter(|next| next != old)
}

fn outdated_versions(view: &Tables, service: &Service) -> BTreeSet<Version> {
    let live = view.tasks().by_key(Key::Service(service.id)).filter(|task| !task.status.state.is_terminal());
    live.filter(|task| !is_current(view, service, task)).map(|task| task.spec_version).collect()
}

fn former_targets(old: &Endpoint, ports: &[Port], outdated: impl FnOnce() -> BTreeSet<Version>) -> Vec<FormerTarget> {
    let is_ingress = |port: &&Port| port.publish_mode == PublishMode::Ingress;
    let targets: BTreeMap<_, _> =
        ports.iter().filter(is_ingress).map(|port| ((port.protocol, port.published_port), port.target_port)).collect();
    let differs = |protocol, published, target| targets.get(&(protocol, published)).is_some_and(|now| *now != target);
    let moved = old.ports.iter().filter(|port| differs(port.protocol, port.published_port, port.target_port));
    let moved: Vec<_> = moved.filter(is_ingress).take(MAX_FORMER_TARGETS).collect();
    if moved.is_empty() && old.former_targets.is_empty() {
        return Vec::new();
    }
    let outdated = outdated();
    let added = outdated.iter().flat_map(|version| {
        moved.iter().map(|port| FormerTarget {
            spec_version: *version,
            protocol: port.protocol,
            published_port: port.published_port,
            target_port: port.target_port,
        })
    });
    // Tasks that were outdated before this change keep their older target.
    let mut seen = BTreeSet::new();
    let all = old.former_targets.iter().filter(|it| outdated.contains(&it.spec_version)).copied().chain(added);
    all.filter(|it| seen.insert((it.spec_version, it.protocol, it.published_port)))
        .filter(|it| differs(it.protocol, it.published_port, it.target_port))
        .take(MAX_FORMER_TARGETS)
        .collect()
}
