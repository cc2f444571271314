//! Finds the published UDP ports of each local task. It has them from its start, because a server may announce itself before it is healthy.

use std::collections::BTreeMap;

use mesh_datapath::desired::SourcePorts;
use mesh_model::assignment::Assignments;
use mesh_model::id::TaskId;
use mesh_model::service::{Protocol, PublishMode};

use crate::network::task_network::TaskNetwork;

pub(super) fn of_tasks(assignments: &Assignments, links: &BTreeMap<TaskId, TaskNetwork>) -> Vec<SourcePorts> {
    let of_task = |(id, linked): (&TaskId, &TaskNetwork)| {
        let service =
            assignments.tasks.get(id).and_then(|assigned| assignments.services.get(&assigned.task.service_id?));
        let of_service = service.into_iter().flat_map(|service| &service.endpoint.ports);
        let all = linked.ports.iter().chain(of_service.filter(|port| port.publish_mode == PublishMode::Ingress));
        let udp =
            all.filter(|port| port.protocol == Protocol::Udp && port.published_port != 0 && !port.is_on_loopback());
        let ports = Vec::from_iter(udp.map(|port| (port.target_port, port.published_port)));
        (!ports.is_empty()).then(|| SourcePorts { links: linked.names.clone(), ports })
    };
    links.iter().filter_map(of_task).collect()
}
