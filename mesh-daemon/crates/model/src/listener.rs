//! Detects host processes shadowed by a published port: the data path sees a packet before any socket does.

use std::collections::BTreeMap;
use std::fmt;

use super::endpoint::PublishMode;
pub use super::node::Listener;
use super::node::{Node, NodeState};
use super::service::{Protocol, ServiceSpec, port_label};

/// Maximum number of warnings per response.
const MAX_WARNINGS: usize = 10;

/// The first program that listens on a port, and how many further nodes have one.
pub struct FirstListener<'a> {
    /// Its name.
    pub program: &'a str,
    node: &'a str,
    more: usize,
}

impl fmt::Display for FirstListener<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} on node {}", self.program, self.node)?;
        if self.more == 0 { Ok(()) } else { write!(f, " and on {} more", self.more) }
    }
}

/// The listeners of the nodes that are not down.
pub fn by_port<'a>(nodes: impl Iterator<Item = &'a Node>) -> BTreeMap<(Protocol, u16), FirstListener<'a>> {
    let mut taken = BTreeMap::<_, FirstListener<'_>>::new();
    for node in nodes.filter(|node| node.status.state != NodeState::Down) {
        for Listener { protocol, port, program } in node.description.iter().flat_map(|it| &it.listeners) {
            let first = FirstListener { program, node: node.name(), more: 0 };
            taken.entry((*protocol, *port)).and_modify(|first| first.more += 1).or_insert(first);
        }
    }
    taken
}

/// The ports that a service has on every node, unless a `bind` label says where.
pub fn on_all_addresses(service: &ServiceSpec) -> impl Iterator<Item = (Protocol, u16)> {
    let is_bound = |number| service.annotations.labels.contains_key(&port_label(number, "bind"));
    let ports = service.endpoint.ports.iter().filter(|port| port.publish_mode == PublishMode::Ingress);
    ports.map(|port| (port.protocol, port.published_port)).filter(move |(_, number)| !is_bound(*number))
}

/// One warning per published port that shadows a host process.
pub fn shadowed<'a>(
    services: impl Iterator<Item = &'a ServiceSpec>,
    nodes: impl Iterator<Item = &'a Node>,
) -> Vec<String> {
    let taken = by_port(nodes);
    let ports = services.flat_map(|service| on_all_addresses(service).map(|port| (&service.annotations.name, port)));
    let lines = ports.filter_map(|(name, port @ (protocol, number))| {
        Some(format!("port {number}/{} of service {name} shadows {}", protocol.as_str(), taken.get(&port)?))
    });
    lines.take(MAX_WARNINGS).collect()
}
