//! Whether a task is what its service asks for now: who updates a service asks that, and who waits for an update.

use super::Tables;
use crate::model::constraint::Constraint;
use crate::model::node::Node;
use crate::model::service::{Port, PublishMode, Service};
use crate::model::task::{Task, TaskSpec};

/// What the service's tasks are made from, with the networks where they are read.
#[must_use]
pub fn template(service: &Service) -> TaskSpec {
    let networks = service.spec.networks().to_vec();
    TaskSpec { networks, ..service.spec.task.clone() }
}

/// Whether a task is what the service wants now. Where it may run is no part of what it is, as long as
/// it runs where it may; nor are the ports of all nodes, which the packet path changes without it.
#[must_use]
pub fn is_current(view: &Tables, service: &Service, task: &Task) -> bool {
    if task.spec_version == service.spec_version {
        return true;
    }
    let wanted = template(service);
    let same = TaskSpec {
        placement: wanted.placement.clone(),
        registry_auth: wanted.registry_auth.clone(),
        docker: None,
        ..task.spec.clone()
    } == TaskSpec { docker: None, ..wanted.clone() };
    let placed = task.spec.placement == wanted.placement
        || task
            .node_id
            .and_then(|node| view.nodes().get(node))
            .is_some_and(|node| node_matches(node, &wanted.placement.constraints));
    let host_ports = |ports: &[Port]| -> Vec<_> {
        ports.iter().filter(|port| port.publish_mode == PublishMode::Host).cloned().collect()
    };
    let has = task.endpoint.as_ref().map(|endpoint| host_ports(&endpoint.spec.ports));
    // Ports lead to it by a network from which answers come back.
    let leads_out = |id| view.networks().get(id).is_none_or(|network| !network.spec.internal);
    let is_reached = !service.publishes() || task.networks.iter().any(|network| leads_out(network.network_id));
    same && placed && is_reached && has.is_none_or(|has| has == host_ports(&service.spec.endpoint.ports))
}

/// Whether a node meets the constraints of a service.
#[must_use]
pub fn node_matches(node: &Node, constraints: &[String]) -> bool {
    constraints.iter().all(|text| Constraint::parse(text).is_ok_and(|constraint| constraint.matches(node)))
}
