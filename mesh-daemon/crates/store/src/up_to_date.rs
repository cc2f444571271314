//! Whether a task matches its service's current spec. Used by the updater and by callers that wait for an update.

use mesh_model::constraint::Constraint;
use mesh_model::node::Node;
use mesh_model::service::{Port, PublishMode, Service};
use mesh_model::state::TaskState;
use mesh_model::task::{Task, TaskSpec};

use super::Tables;

/// The spec for the service's tasks, with the service's effective networks.
#[must_use]
pub fn template(service: &Service) -> TaskSpec {
    let networks = service.spec.networks().to_vec();
    TaskSpec { networks, ..service.spec.task.clone() }
}

/// Whether a task is up to date. A placement change is ignored while the task's node still meets the constraints.
/// Ingress ports count only if they change whether the task needs egress: the data path changes them without a restart.
#[must_use]
pub fn is_current(view: &Tables, service: &Service, task: &Task) -> bool {
    if task.spec_version == service.spec_version {
        return true;
    }
    // Without copies: after a change of scale this runs for every task in every pass.
    let TaskSpec {
        container,
        resources,
        restart,
        log_driver,
        networks,
        force_update,
        runtime,
        placement: _,
        registry_auth: _,
        has_pushed_image: _,
        docker: _,
    } = &task.spec;
    let (wanted, wanted_networks) = (&service.spec.task, service.spec.networks());
    let same = (container, resources, restart, log_driver)
        == (&wanted.container, &wanted.resources, &wanted.restart, &wanted.log_driver)
        && (&networks[..], force_update, runtime) == (wanted_networks, &wanted.force_update, &wanted.runtime);
    // An import records a run under Docker as a task without a node or addresses, to which the rest cannot apply.
    if task.node_id.is_none() && task.status.state == TaskState::Complete {
        return same;
    }
    let placed = task.spec.placement == wanted.placement
        || task
            .node_id
            .and_then(|node| view.nodes().get(node))
            .is_some_and(|node| node_matches(node, &wanted.placement.constraints));
    let host_ports = |ports: &[Port]| -> Vec<_> {
        ports.iter().filter(|port| port.publish_mode == PublishMode::Host).cloned().collect()
    };
    let has = task.endpoint.as_ref().map(|endpoint| host_ports(&endpoint.spec.ports));
    // Published ports need a non-internal network, or replies cannot return.
    let leads_out = |id| view.networks().get(id).is_none_or(|network| !network.spec.internal);
    let has_egress = task.networks.iter().any(|network| leads_out(network.network_id));
    // Without ports, a service of internal networks loses the way out that the ingress network gave its tasks.
    let is_internal =
        !wanted_networks.is_empty() && !wanted_networks.iter().any(|network| leads_out(network.network_id));
    let is_reached = if service.publishes() { has_egress } else { !(is_internal && has_egress) };
    let is_proxied = task.networks.is_empty() && task.status.state == TaskState::New
        || task.own_networks().len() < task.networks.len()
        || !service.needs_proxy_network();
    same && placed && is_reached && is_proxied && has.is_none_or(|has| has == host_ports(&service.spec.endpoint.ports))
}

/// Whether a node meets the constraints of a service.
#[must_use]
pub fn node_matches(node: &Node, constraints: &[String]) -> bool {
    constraints.iter().all(|text| Constraint::parse(text).is_ok_and(|constraint| constraint.matches(node)))
}
