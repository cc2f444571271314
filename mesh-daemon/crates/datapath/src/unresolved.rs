//! What a pass could not put into effect.

use std::net::IpAddr;

use mesh_common::limits;

/// A part of the desired state that cannot be applied yet. It is retried when the facts change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unresolved {
    /// The interface of a task does not exist.
    #[error("interface {link} of a task in network {network} does not exist")]
    Link {
        /// Its name.
        link: String,
        /// The network.
        network: String,
    },
    /// No slot range is free for a service.
    #[error("the {} slots of all services do not suffice for service {service}", limits::SLOTS)]
    Slots {
        /// Its name.
        service: String,
    },
    /// The host has more routes or gateways than the maps hold.
    #[error("{left_out} routes of this node are beyond the {}, by {} gateways, that tasks can use", limits::ROUTES, limits::GATEWAYS - 1)]
    Routes {
        /// The number of omitted routes.
        left_out: usize,
    },
    /// The rules allow more pairs than `RULES` holds.
    #[error("the labels mesh.allow-from allow more than the {} pairs that a node can hold", limits::RULES)]
    Rules,
    /// The next hop to a node is not resolved.
    #[error("node {node} at {vtep} has no resolved next hop")]
    Path {
        /// Its name.
        node: String,
        /// Its address.
        vtep: IpAddr,
    },
    /// The kernel rejected an SA for a node.
    #[error("no keys for encrypted networks with the node at {vtep}: {problem}")]
    Keys {
        /// Its address.
        vtep: IpAddr,
        /// The cause.
        problem: String,
    },
}
