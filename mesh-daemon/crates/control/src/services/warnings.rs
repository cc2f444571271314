//! What a client should know about a service that it has just stored.

use std::sync::Arc;

use mesh_model::listener;
use mesh_model::service::{PORT_LABEL, PublishMode, Service};
use mesh_store::Tables;

use super::{autoscale, data, labels, rejection, schedule};
use crate::{access_rules, convert, ignored};

/// The warnings about a service. `coming` has the names of services that a deployment creates later.
pub fn warnings(view: &Tables, service: &Arc<Service>, coming: &[String]) -> Vec<String> {
    let ports = &service.spec.endpoint.ports;
    let idle = labels::of_no_port(&service.spec);
    let idle = idle.map(|label| format!("WARNING: label {label} has no effect: it must name a published port"));
    let misplaced = service.spec.task.container.labels.keys().filter(|label| label.starts_with(PORT_LABEL));
    let misplaced = misplaced.map(|label| {
        format!(
            "WARNING: container label {label} has no effect: use a service label (--label, or deploy.labels in Compose)"
        )
    });
    let networks = service.spec.networks();
    let is_internal = |id| view.networks().get(id).is_some_and(|network| network.spec.internal);
    let is_closed = !networks.is_empty()
        && networks.iter().all(|network| is_internal(network.network_id))
        && !ports.is_empty()
        && ports.iter().all(|port| port.publish_mode == PublishMode::Host);
    let closed = "WARNING: ports in host mode will not answer: all networks of the service are internal";
    // The docker CLI does not print the warning of `network create`.
    let attached = networks.iter().filter_map(|network| view.networks().get(network.network_id));
    idle.chain(misplaced)
        .chain(attached.flat_map(|network| ignored::of_network(&network.spec)))
        .chain(is_closed.then(|| closed.to_owned()))
        .chain(shadowed([service].into_iter(), view))
        .chain(rejection::warning(service, view))
        .chain(access_rules::doubts(view, service, coming).into_iter().map(|doubt| format!("WARNING: {doubt}")))
        .chain(data::warnings(view, service))
        .chain(autoscale::warning(&service.spec))
        .chain(schedule::warning(&service.spec))
        .chain(ignored::warnings(&convert::service(service).spec, rejection::has_embedded_runtime(view)))
        .collect()
}

/// Warns of published ports that shadow a listener on a host.
pub fn shadowed<'a>(services: impl Iterator<Item = &'a Arc<Service>>, view: &'a Tables) -> Vec<String> {
    let lines = listener::shadowed(services.map(|service| &service.spec), view.nodes().iter().map(AsRef::as_ref));
    lines.into_iter().map(|line| format!("WARNING: {line}")).collect()
}
