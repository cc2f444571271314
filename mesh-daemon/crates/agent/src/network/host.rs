//! What the agent knows of its machine: addresses, uplinks and MTUs.

use std::net::IpAddr;

/// A snapshot of the host's network configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Host {
    /// The interface with the tunnel endpoint (VTEP).
    pub uplink: String,
    /// MTU of the uplink.
    pub mtu: u32,
    /// The largest MTU of any interface.
    pub largest_mtu: u32,
    /// MTU of the default route.
    pub outside_mtu: u32,
    /// Addresses at which published ports may answer.
    pub addresses: Vec<IpAddr>,
    /// Which of these addresses are used.
    pub publishing: Publishing,
}

/// The addresses on which ports are published.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Publishing {
    /// All addresses, unless a label binds the port.
    Everywhere,
    /// The uplink's addresses, unless a label binds the port.
    AtUplink,
    /// Only the uplink's addresses, regardless of labels.
    OnlyAtUplink,
    /// As `OnlyAtUplink`, and over IPv6 only if the port's network has IPv6: a NIC with a private IPv4 address may have
    /// a public IPv6 one.
    AsBeforeUpgrade,
}
