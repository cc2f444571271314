//! Gives local tasks that an update has not replaced yet the target ports that they listen on.

use mesh_datapath::Mac;
use mesh_datapath::desired::Port;
use mesh_model::assignment::{Assignments, ServiceEndpoint};

use super::ports::carried;

/// Adds the service's former targets to its ports.
pub(super) fn add(ports: &mut [Port], service: &ServiceEndpoint, assignments: &Assignments) {
    if service.endpoint.former_targets.is_empty() {
        return;
    }
    let tasks = assignments.tasks.values().map(|assigned| &assigned.task);
    let tasks: Vec<_> = tasks.filter(|task| task.service_id == Some(service.id)).collect();
    for former in service.endpoint.former_targets.iter().rev() {
        let is_it = |port: &&mut Port| {
            Some(port.protocol) == carried(former.protocol) && port.published == former.published_port
        };
        let Some(port) = ports.iter_mut().find(is_it) else { continue };
        // Ingress nodes have recorded connections under the latest one.
        if port.former_targets.is_empty() {
            port.former_targets.push((Mac::ZERO, former.target_port));
        }
        for task in tasks.iter().filter(|task| task.spec_version == former.spec_version) {
            let links = task.networks.iter().enumerate().map(|(index, attachment)| attachment.link.unwrap_or(index));
            port.former_targets.extend(links.map(|link| (Mac { bytes: task.id.mac(link) }, former.target_port)));
        }
    }
}
