//! Converts tasks to their API type.

use mesh_model::resources::GenericResource;
use mesh_model::task::{Task, TaskStatus};

use super::service::{ports, task_spec};
use super::{time, version};
use crate::types;

/// Converts a task. `network` looks up one of its networks, which may have been removed.
pub fn task(task: &Task, network: impl Fn(mesh_model::id::NetworkId) -> Option<types::Network>) -> types::Task {
    let attachment = |attachment: &mesh_model::task::NetworkAttachment| {
        Some(types::NetworkAttachment {
            network: types::AttachedNetwork::from(&network(attachment.network_id)?),
            addresses: attachment.addresses.iter().map(ToString::to_string).collect(),
            ..types::NetworkAttachment::default()
        })
    };
    types::Task {
        id: task.id.to_string(),
        version: version(task.meta.version),
        created_at: time(task.meta.created_at),
        updated_at: time(task.meta.updated_at),
        name: task.annotations.name.clone(),
        labels: task.annotations.labels.clone(),
        spec: task_spec(&task.spec),
        service_id: task.service_id.map(|id| id.to_string()).unwrap_or_default(),
        slot: task.public_slot(),
        node_id: task.node_id.map(|id| id.to_string()).unwrap_or_default(),
        status: status(&task.status, task.notice.as_deref()),
        desired_state: task.desired_state.to_string(),
        networks_attachments: task.networks.iter().filter_map(attachment).collect(),
        generic_resources: task.generic_resources.iter().map(generic).collect(),
        job_iteration: task
            .job_iteration
            .map(|version| types::JobIteration { index: version.0, ..types::JobIteration::default() }),
        ..types::Task::default()
    }
}

/// The notice joins the error, which is the only text that `service ps` shows.
fn status(status: &TaskStatus, notice: Option<&str>) -> types::TaskStatus {
    let texts = Some(status.err.as_str()).filter(|err| !err.is_empty()).into_iter().chain(notice);
    // Clients would show a port without its address as open to all.
    let open = Vec::from_iter(status.ports.iter().filter(|port| !port.is_on_loopback()).cloned());
    types::TaskStatus {
        timestamp: time(status.timestamp),
        state: status.state.to_string(),
        message: status.message.clone(),
        err: texts.collect::<Vec<_>>().join("; "),
        container_status: status.container.as_ref().map(|container| types::ContainerStatus {
            container_id: container.container_id.clone(),
            pid: container.pid.into(),
            exit_code: container.exit_code.into(),
            ..types::ContainerStatus::default()
        }),
        port_status: types::PortStatus { ports: ports(&open), ..types::PortStatus::default() },
        ..types::TaskStatus::default()
    }
}

pub(super) fn generic(resource: &GenericResource) -> types::GenericResource {
    match resource {
        GenericResource::Discrete { kind, value } => types::GenericResource {
            discrete: Some(types::DiscreteResource {
                kind: kind.clone(),
                value: *value,
                ..types::DiscreteResource::default()
            }),
            ..types::GenericResource::default()
        },
        GenericResource::Named { kind, value } => types::GenericResource {
            named: Some(types::NamedResource {
                kind: kind.clone(),
                value: value.clone(),
                ..types::NamedResource::default()
            }),
            ..types::GenericResource::default()
        },
    }
}
