//! The network of the tasks on this node: their links, addresses, ports and names. What the data path does with them is in `desired`.

pub(crate) mod bridge_network;
pub(crate) mod dns;
pub(crate) mod host;
pub(crate) mod ipv6;
pub(crate) mod linger;
pub(crate) mod loopback_proxy;
pub(crate) mod mtu;
pub(crate) mod ports;
pub(crate) mod records;
pub(crate) mod task_network;
pub(crate) mod veth;
