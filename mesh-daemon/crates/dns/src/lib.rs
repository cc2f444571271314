//! The embedded DNS server for service discovery.
//!
//! The node serves 127.0.0.11 in each task's network namespace. A task sees only the names of its own networks:
//!
//! | name | answer |
//! |---|---|
//! | service, and its aliases | its VIPs; without a VIP (`dnsrr`) the addresses of its healthy tasks |
//! | `tasks.SERVICE` | the addresses of its healthy tasks |
//! | container, host name, and aliases of a task | the addresses of the task |
//! | any of these, and `.NETWORK` | the same, in that network alone |
//! | an address, in reverse | `NAME.NETWORK` |
//!
//! A service's name hides a container's. Unknown names are forwarded unmodified.
//!
//! - [`Zone`] holds the records of all networks, once per node. The agent updates it incrementally.
//! - [`Resolver`] answers one message. Its only I/O goes through [`Forwarder`].
//! - [`serve`] drives the sockets of one task, which the caller binds in the task's namespace.
//! - [`SocketStore`] keeps the sockets open across daemon restarts.

mod exchange;
mod forwarder;
mod laggards;
mod resolv_conf;
mod resolver;
mod server;
mod socket_store;
mod zone;

#[cfg(test)]
mod tests;

pub use exchange::Namespace;
pub use forwarder::{Forwarder, TaskServers};
pub use resolv_conf::{RESOLV_CONF, ResolvConf};
pub use resolver::{Counters, Resolver, View};
pub use server::{DnsError, Sockets, serve};
pub use socket_store::{SocketStore, TaskSockets, follow, inherit, send_all};
pub use zone::{Host, NetworkKey, Owner, Service, Zone, ZoneError};

/// The resolver's address in each task's namespace, as in Docker.
pub const ADDRESS: std::net::SocketAddr =
    std::net::SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::new(127, 0, 0, 11)), 53);
