//! Detects host processes shadowed by a published port: the data path sees a packet before any socket does.

use std::collections::BTreeMap;

use super::endpoint::PublishMode;
pub use super::node::Listener;
use super::node::{Node, NodeState};
use super::service::{ServiceSpec, port_label};

/// Maximum number of warnings per response.
const MAX_WARNINGS: usize = 10;

/// One warning per published port that shadows a host process. Ports with a `bind` label are exempt.
pub fn shadowed<'a>(
    services: impl Iterator<Item = &'a ServiceSpec>,
    nodes: impl Iterator<Item = &'a Node>,
) -> Vec<String> {
    let mut taken = BTreeMap::new();
    for node in nodes.filter(|node| node.status.state != NodeState::Down) {
        for Listener { protocol, port, program } in node.description.iter().flat_map(|it| &it.listeners) {
            taken.entry((*protocol, *port)).and_modify(|(_, _, more)| *more += 1).or_insert((program, node.name(), 0));
        }
    }
    let ports =
        services.flat_map(|service| service.endpoint.ports.iter().map(move |port| (&service.annotations, port)));
    let lines = ports.filter(|(_, port)| port.publish_mode == PublishMode::Ingress).filter_map(|(service, port)| {
        let (name, number, protocol) = (&service.name, port.published_port, port.protocol.as_str());
        let (program, node, more) = taken.get(&(port.protocol, number))?;
        let more = if *more == 0 { String::new() } else { format!(" and on {more} more") };
        let line = format!("port {number}/{protocol} of service {name} shadows {program} on node {node}{more}");
        (!service.labels.contains_key(&port_label(number, "bind"))).then_some(line)
    });
    lines.take(MAX_WARNINGS).collect()
}
