//! Refuses the changes of a service by which a restriction would be lost, or would never apply.

use std::collections::BTreeSet;

use mesh_base::access_rule::{self, ALLOW_LABEL};
use mesh_model::firewall::EGRESS_LABELS;
use mesh_model::home::VOLUMES_LABEL;
use mesh_model::https::{SECRET_LABELS, SITES_LABEL, SNIPPET_LABEL};
use mesh_model::meta::Labels;
use mesh_model::service::{
    AFFINITY_LABEL, BALANCING_LABEL, DISCOVERY_LABEL, KEPT_LABEL, KEYS_LABEL, NEW_FLOWS_LABEL, OWN_LABELS, PORT_LABEL,
    REBALANCE_LABEL, RETURN_LABEL, STACK_LABEL, Service, ServiceSpec, lost_entries,
};
use mesh_model::standby::STANDBY_LABEL;
use mesh_model::{autoscale, extension, schedule};

use crate::Error;

/// The labels of a service that have no further part in their names.
const PLAIN: [&str; 14] = [
    VOLUMES_LABEL,
    STANDBY_LABEL,
    REBALANCE_LABEL,
    BALANCING_LABEL,
    AFFINITY_LABEL,
    NEW_FLOWS_LABEL,
    RETURN_LABEL,
    DISCOVERY_LABEL,
    KEYS_LABEL,
    KEPT_LABEL,
    SITES_LABEL,
    SNIPPET_LABEL,
    SECRET_LABELS[0],
    SECRET_LABELS[1],
];
/// The beginnings of the others, whose owners check the rest.
const FAMILIES: [&str; 3] = [PORT_LABEL, autoscale::PREFIX, schedule::SCHEDULE_LABEL];
/// The characters of a label that an error quotes.
const MAX_QUOTED_LEN: usize = 100;

/// Whether a label is meant for mesh, in whatever case.
pub fn is_own(label: &str) -> bool {
    label.trim_start().get(..OWN_LABELS.len()).is_some_and(|start| start.eq_ignore_ascii_case(OWN_LABELS))
}

/// Whether a label is meant for mesh, and is none of a service.
pub(crate) fn is_unknown(label: &str) -> bool {
    let mistyped = ["mesh-", "mesh_"].into_iter().find_map(|start| label.strip_prefix(start));
    is_own(label) && !is_known(label) || mistyped.is_some_and(|rest| is_known(&format!("{OWN_LABELS}{rest}")))
}

fn is_known(label: &str) -> bool {
    PLAIN.contains(&label)
        || EGRESS_LABELS.contains(&label)
        || access_rule::is_label(label)
        || FAMILIES.iter().any(|start| label.starts_with(start))
}

/// The labels for ports that the spec does not publish. Port 0 is allocated later, and may then match any.
pub(super) fn of_no_port(spec: &ServiceSpec) -> impl Iterator<Item = &String> {
    let is_idle = |number| spec.endpoint.ports.iter().all(|port| ![0, number].contains(&port.published_port));
    spec.annotations.labels.keys().filter(move |label| port_of(label).is_some_and(is_idle))
}

fn port_of(label: &str) -> Option<u16> {
    label.strip_prefix(PORT_LABEL)?.split('.').next()?.parse().ok()
}

/// Checks the spec that replaces `current`. A label that the service has or has just had is no obstacle, so it can be scaled and rolled back.
pub(super) fn check(spec: &ServiceSpec, current: Option<&Service>) -> Result<(), Error> {
    let earlier =
        || current.into_iter().flat_map(|service| service.previous_spec.as_deref().into_iter().chain([&service.spec]));
    let is_new = |label: &str, of: fn(&ServiceSpec) -> &Labels| earlier().all(|former| !of(former).contains_key(label));
    let refuse = |label: &str, why: &str| {
        Err(Error::invalid(format!("label {:?} {why}", String::from_iter(label.chars().take(MAX_QUOTED_LEN)))))
    };
    let mut labels = spec.annotations.labels.keys();
    match labels.find(|label| is_unknown(label) && is_new(label, |spec| &spec.annotations.labels)) {
        Some(label) if label.starts_with(extension::PREFIX) => {
            return refuse(label, "belongs to the container: use --container-label, or labels in Compose");
        }
        Some(label) => {
            return refuse(label, "is unknown: correct it, or remove it; docs/reference/labels.md lists those of mesh");
        }
        None => {}
    }
    // Compose files often repeat a service's labels for its containers.
    let is_misplaced = |label: &&String| {
        is_own(label) && !label.starts_with(extension::PREFIX) && !spec.annotations.labels.contains_key(*label)
    };
    let mut misplaced = spec.task.container.labels.keys().filter(is_misplaced);
    if let Some(label) = misplaced.find(|label| is_new(label, |spec| &spec.task.container.labels)) {
        return refuse(label, "has no effect on a container: use --label, or deploy.labels in Compose");
    }
    let is_as_before = |label: &str| {
        earlier()
            .any(|former| former.annotations.labels.contains_key(label) && numbers(spec).is_subset(&numbers(former)))
    };
    match of_no_port(spec).find(|label| !is_as_before(label)) {
        Some(label) => refuse(label, "names no published port of the service: correct its number, or remove it"),
        None => Ok(()),
    }
}

fn numbers(spec: &ServiceSpec) -> BTreeSet<u16> {
    spec.endpoint.ports.iter().map(|port| port.published_port).collect()
}

/// The restrictions of `before` that `after` lacks, each as a label with its value.
fn lost_restrictions(before: &ServiceSpec, after: &ServiceSpec) -> Vec<String> {
    // Without its port, a label restricts nothing.
    let has_ports = !after.endpoint.ports.is_empty();
    let restricts = |label: &str| {
        [ALLOW_LABEL, EGRESS_LABELS[0]].contains(&label)
            || has_ports && port_of(label).is_some()
            // A snippet may ask for a password.
            || label == SNIPPET_LABEL && after.has_sites()
    };
    let is_lost = |label: &str, old: &str| {
        after.annotations.labels.get(label).is_none_or(|new| lost_entries(label, old, new).next().is_some())
    };
    let lost = before.annotations.labels.iter().filter(|(label, old)| restricts(label) && is_lost(label, old));
    lost.map(|(label, value)| format!("{label}={value}")).collect()
}

/// Tells of the restrictions that somebody has removed on purpose.
pub(super) fn loss_warning(before: &ServiceSpec, after: &ServiceSpec) -> Option<String> {
    let name = &before.annotations.name;
    let lost = lost_restrictions(before, after);
    (!lost.is_empty()).then(|| format!("WARNING: service {name} loses its label {}", lost.join(" and ")))
}

/// Refuses a spec that the docker CLI has made of a stack's file, if it drops a restriction. Nothing says whether the file ever had it.
pub(super) fn check_redeployed(service: &Service, after: &ServiceSpec) -> Result<(), Error> {
    let before = &service.spec;
    let name = &service.spec.annotations.name;
    if !before.annotations.labels.contains_key(STACK_LABEL) {
        return Ok(());
    }
    let opened = &numbers(after) - &numbers(before);
    if let Some(port) =
        before.task.container.extensions.loopback_ports.iter().find(|port| opened.contains(&port.published_port))
    {
        return Err(Error::invalid(format!(
            "service {name} has port {} on loopback, and would open it to everybody, because the docker CLI drops that address: use `meshctl stack deploy`",
            port.published_port
        )));
    }
    let Some(lost) = lost_restrictions(before, after).into_iter().next().or_else(|| widened(service, after)) else {
        return Ok(());
    };
    Err(Error::invalid(format!(
        "service {name} would lose its label {lost}: add that to deploy.labels in its file, or change it first with `docker service update`"
    )))
}

/// A list of allowed clients that would admit everybody, or again those that the last update has taken out.
fn widened(service: &Service, after: &ServiceSpec) -> Option<String> {
    const EVERYBODY: [&str; 3] = ["0.0.0.0/0", "::/0", "*"];
    let has = |list: &str, entry: &str| list.split(',').any(|item| item.trim() == entry);
    let mut lists = service
        .spec
        .annotations
        .labels
        .iter()
        .filter(|(label, _)| *label == ALLOW_LABEL || port_of(label).is_some() && label.ends_with(".allow"));
    let (label, list) = lists.find(|(label, list)| {
        let earlier = service.previous_spec.as_ref().and_then(|previous| previous.annotations.labels.get(*label));
        let entries = after.annotations.labels.get(*label).into_iter().flat_map(|new| new.split(',')).map(str::trim);
        let mut added = entries.filter(|entry| !entry.is_empty() && !has(list, entry));
        added.any(|entry| EVERYBODY.contains(&entry) || earlier.is_some_and(|earlier| has(earlier, entry)))
    })?;
    Some(format!("{label}={list}"))
}

#[cfg(test)]
mod tests {
    use mesh_model::id::ServiceId;
    use mesh_model::service::Port;

    use super::*;

    /// A spec from `words`, which are published ports, labels, and container labels after a slash.
    fn spec(words: &str) -> ServiceSpec {
        let mut spec = ServiceSpec::default();
        spec.annotations.labels.insert(STACK_LABEL.to_owned(), "s".to_owned());
        for word in words.split_whitespace() {
            let (label, value) = word.split_once('=').unwrap_or((word, "a"));
            match (word.parse(), label.strip_prefix('/')) {
                (Ok(published_port), _) => spec.endpoint.ports.push(Port { published_port, ..Port::default() }),
                (_, Some(label)) => drop(spec.task.container.labels.insert(label.to_owned(), value.to_owned())),
                (_, None) => drop(spec.annotations.labels.insert(label.to_owned(), value.to_owned())),
            }
        }
        spec
    }

    #[track_caller]
    fn assert_refusal(result: Result<(), Error>, expected: &str, case: &str) {
        let said = result.err().map(|error| error.to_string()).unwrap_or_default();
        assert!(said.contains(expected) && said.is_empty() == expected.is_empty(), "{case}: {said}");
    }

    #[test]
    fn a_new_label_that_would_have_no_effect_is_refused() {
        for (before, after, expected) in [
            ("", "80 mesh.port.80.allow mesh.volumes /mesh.container.pid meshy.a", ""),
            ("", "mesh.alow-from", "is unknown"),
            ("", "Mesh.volumes", "is unknown"),
            ("", "mesh-allow-from", "is unknown"),
            ("", "80 mesh_port.80.allow", "is unknown"),
            ("", "mesh-role", ""),
            ("", "mesh.container.pid", "belongs to the container"),
            ("", "80 /mesh.port.80.allow", "has no effect on a container"),
            ("", "mesh.allow-from /mesh.allow-from", ""),
            ("", "80 mesh.port.8080.allow", "names no published port"),
            ("", "0 mesh.port.30000.allow", ""),
            ("80 mesh.port.80.allow", "81 mesh.port.80.allow", "names no published port"),
            ("80 81 mesh.port.80.allow", "81 mesh.port.80.allow", ""),
            ("mesh.old /mesh.allow-from mesh.port.1.deny", "mesh.old /mesh.allow-from mesh.port.1.deny other", ""),
        ] {
            let current = Service::new(ServiceId::from_u128(1), spec(before));
            assert_refusal(check(&spec(after), Some(&current)), expected, after);
        }
    }

    #[test]
    fn the_docker_cli_drops_no_restriction_of_a_stack() {
        for (before, after, expected) in [
            ("80 mesh.port.80.allow", "80", "mesh.port.80.allow=a"),
            ("80 mesh.port.80.bind", "81", "mesh.port.80.bind"),
            ("80 mesh.port.80.allow", "", ""),
            ("80 mesh.port.80.allow=a,b", "80 mesh.port.80.allow=a", ""),
            ("mesh.allow-from", "", "mesh.allow-from"),
            ("mesh.allow-from=a", "mesh.allow-from=a,new", ""),
            ("mesh.allow-from=a", "mesh.allow-from=a,earlier", "mesh.allow-from=a"),
            ("80 mesh.port.80.allow", "80 mesh.port.80.allow=0.0.0.0/0", "mesh.port.80.allow=a"),
            ("mesh.egress.ban=a,b", "mesh.egress.ban=b", "mesh.egress.ban=a,b"),
            ("mesh.egress.ban=a mesh.egress.admit mesh.balancing", "mesh.egress.ban=b,a", ""),
        ] {
            let mut service = Service::new(ServiceId::from_u128(1), spec(before));
            service.previous_spec = Some(Box::new(spec("mesh.allow-from=a,earlier")));
            assert_refusal(check_redeployed(&service, &spec(after)), expected, before);
        }
        let mut service = Service::new(ServiceId::from_u128(1), spec(""));
        service.spec.task.container.extensions.loopback_ports = spec("80").endpoint.ports;
        assert_refusal(check_redeployed(&service, &spec("80")), "port 80 on loopback", "loopback");
    }
}
