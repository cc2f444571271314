//! Gossip: failure detection and urgent broadcasts between nodes.
//!
//! SWIM (Das, Gupta, Motivala 2002) by the crate foca, tuned so that all nodes detect a dead node within a second on a
//! LAN of a few tens of nodes. It carries only node liveness and updates that cannot wait for a manager, as each
//! node's metadata. The desired state always comes from the managers.
//!
//! | part | holds |
//! |---|---|
//! | [`Detector`] | the state machine, without sockets, clock or randomness of its own |
//! | `timers`, `awareness`, `round_trips` | the timer queue; the local health score; the distance of each member |
//! | `tcp_probe` | checks whether the port of an unresponsive member is still held |
//! | [`KeyRing`], `encryption` | keys from managers; encryption, senders, replay |
//! | `broadcasts` | the latest metadata of each node |
//! | `state_sync` | push/pull anti-entropy over TCP |
//! | [`Endpoint`] | the sockets, and the one task that drives a detector |
//!
//! The node calls [`Endpoint::bind`], takes the [`Handle`], and runs [`Endpoint::run`] as a task. The handle accepts
//! updates from managers ([`Handle::add_peers`], [`Handle::rotate`], [`Handle::forget`]) and local broadcasts
//! ([`Handle::broadcast`]), and publishes [`Handle::members`].
//!
//! A simulation drives a [`Detector`] itself: [`Detector::receive`], [`Detector::tick`] at
//! [`Detector::deadline`], then [`Detector::transmits`].
//!
//! Each node also broadcasts a report of what cannot wait for a manager: whether it is draining, which of its tasks have stopped,
//! and its state of each floating address. A report replaces the previous one, and never expires. A node that was dead gets
//! connections again once it has sent a new report.
//!
//! A node saves its keys and its peers. If it restarts without a manager, it probes the silent peers before it changes its maps.

mod awareness;
mod broadcasts;
mod config;
mod detector;
mod encryption;
#[cfg(test)]
mod fuzz;
mod member;
mod message;
mod round_trips;
mod shared;
mod state_sync;
mod tcp_probe;
mod timers;
mod transport;

#[cfg(test)]
mod tests;

pub use broadcasts::{BroadcastError, MAX_METADATA};
pub use config::{Timing, TimingError};
pub use detector::{Counters, Detector, Exchange, MAX_RESTART_GRACE, PortState, Transmit};
pub use encryption::{KeyRing, KeyRingError, LocalIdentity, MAX_KEYS, Rejected, RingKey};
pub use member::{Liveness, Member, Members, NodeKey, Peer};
pub use tcp_probe::ProbeTiming;
pub use transport::{Endpoint, GossipError, Handle};

/// The gossip port, UDP and TCP, as in Swarm.
pub const PORT: u16 = mesh_model::cluster::MEMBERSHIP_PORT;

/// Maximum tracked nodes, including dead ones. Further nodes are refused and counted.
pub const MAX_MEMBERS: usize = 4096;

/// Up to this many members, urgent updates are sent to each directly instead of only by gossip.
pub const MAX_DIRECT_FANOUT: usize = 64;
