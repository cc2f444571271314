//! Who talks to whom: identities, the rules between them, and the counts for each pair.
//!
//! An identity is a hash of the name of a service or standalone container, and a rule's number a hash of its text. So both mean the same on
//! every node, and are never reassigned.

use crate::addr::{Addr, Mac};

shared! {
    /// Key of `RULES`, whose elements are the sources that a rule allows.
    pub struct RuleKey {
        /// The rule.
        pub rule: u64,
        /// The identity of the source.
        pub source: u64,
    }

    /// Key of `PORT_OWNERS`: a port that is published on some node.
    pub struct PortKey {
        /// The port, in packet order.
        pub port: [u8; 2],
        /// The protocol.
        pub proto: u16,
        /// The number of the node that has it in host mode, [`PortKey::ALL_NODES`] or [`PortKey::SOME_NODE`].
        pub node: u32,
    }

    /// Value of `PORT_OWNERS`: the service that a task reaches by that port.
    pub struct PortOwner {
        /// Its identity.
        pub identity: u64,
        /// Its rule; 0 for none.
        pub rule: u64,
    }

    /// Key of `PAIRS`, whose value is a count for each CPU. All zero is the element for what has no room.
    pub struct PairKey {
        /// The identity of the client.
        pub source: u64,
        /// That of the server.
        pub destination: u64,
        /// What is counted: see [`outcome`].
        pub outcome: u8,
        /// The protocol.
        pub proto: u8,
        /// The server's port, in packet order; zero if the protocol has none.
        pub port: [u8; 2],
        /// Zero.
        pub pad: [u8; 4],
    }

    /// Key of `CALLS`: an address to which a task has opened a flow since the daemon last emptied that map.
    pub struct CallKey {
        /// The flow, without an outcome.
        pub pair: PairKey,
        /// Its destination, before any translation.
        pub address: Addr,
    }

    /// Key of `DATAGRAMS`: a UDP or ICMP flow between tasks, by which its replies are known.
    pub struct DatagramKey {
        /// The identity of the server, which is the same for its VIP and for each of its tasks.
        pub server: u64,
        /// The task that has opened it.
        pub client: Mac,
        /// The protocol.
        pub proto: u16,
        /// The client's port, in packet order.
        pub client_port: [u8; 2],
        /// The server's.
        pub server_port: [u8; 2],
        /// Zero.
        pub pad: [u8; 4],
    }
}

/// The identity of an endpoint that has none, or that a node does not know.
pub const UNKNOWN: u64 = 0;
/// The identity of all that is no task.
pub const OUTSIDE: u64 = 1;

/// Bit of a rule's number: what it would deny is only counted.
pub const AUDIT: u64 = 1;

/// Seconds without a packet after which a flow in `DATAGRAMS` has no more replies, as in Linux's conntrack.
pub const DATAGRAM_TIMEOUT: u32 = 120;

/// Values of [`PairKey::outcome`].
pub mod outcome {
    /// A SYN, or the first packet of another flow, was sent on.
    pub const CONNECTED: u8 = 1;
    /// The same, although a rule in audit mode does not allow it.
    pub const AUDITED: u8 = 2;
    /// The task has answered that nothing listens on the port.
    pub const REFUSED: u8 = 3;
    /// Added to the number of a [`crate::drop::DropReason`].
    pub const DROPPED: u8 = 64;
}

impl PortKey {
    /// Each port has this entry, which applies at the nodes that have no other.
    pub const ALL_NODES: u32 = u32::MAX;
    /// The entry for addresses that several nodes have.
    pub const SOME_NODE: u32 = u32::MAX - 1;

    /// The key of a port.
    #[inline(always)]
    pub const fn new(proto: u8, port: [u8; 2], node: u32) -> Self {
        Self { port, proto: proto as u16, node }
    }
}
