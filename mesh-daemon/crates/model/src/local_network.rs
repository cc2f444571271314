//! The networking that exists on one node, as its agent reports it to the API. It is never stored.

use std::collections::BTreeMap;

use mesh_base::cidr::Cidr;

use super::endpoint::Port;
use super::id::{NetworkId, TaskId};
use super::network::Network;

/// A node's networks, and the links of its tasks.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LocalNetworks {
    /// The ingress network, and the overlay networks of the node's unfinished tasks.
    pub overlays: Vec<Network>,
    /// The gateways of the node's bridge network, with the prefix lengths of their subnets.
    pub bridge_gateways: Vec<Cidr>,
    /// The links, by task and network. None is the bridge network.
    pub links: BTreeMap<(TaskId, Option<NetworkId>), LocalLink>,
    /// The host-mode ports of each linked task.
    pub ports: BTreeMap<TaskId, Vec<Port>>,
}

/// The interface of a task in one network.
#[derive(Debug, Clone, PartialEq)]
pub struct LocalLink {
    /// The MAC address.
    pub mac: [u8; 6],
    /// The addresses, one per family.
    pub addresses: Vec<Cidr>,
}
