//! Member identities in the protocol, and the member view that the rest of the daemon reads.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The 128 bits of a node's id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeKey(pub u128);

/// A member's identity in packets. Of two identities of one node, the higher generation wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Identity {
    pub(super) node: NodeKey,
    pub(super) address: SocketAddr,
    pub(super) generation: u64,
}

impl foca::Identity for Identity {
    type Addr = NodeKey;

    /// In SWIM a dead identity stays dead, so a node that was declared dead rejoins with the next generation.
    fn renew(&self) -> Option<Self> {
        Some(Self { generation: self.generation.checked_add(1)?, ..*self })
    }

    fn addr(&self) -> NodeKey {
        self.node
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        // The address breaks ties, so that all nodes decide alike.
        (self.generation, self.address) > (adversary.generation, adversary.address)
    }
}

/// The detector's verdict on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Liveness {
    /// The node answers probes.
    Alive,
    /// The node missed a probe and may still refute.
    Suspect,
    /// The daemon does not answer but its port is held: the tasks keep running while it restarts.
    Away,
    /// The node is dead or has left.
    Down,
}

/// A node of the cluster other than this one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The gossip address.
    pub address: SocketAddr,
    /// Increases with each restart, and each rejoin after being wrongly declared dead.
    pub generation: u64,
    /// The detector's verdict.
    pub liveness: Liveness,
    /// Whether the node answers this one's probes only through others.
    pub is_indirect: bool,
    /// Whether it is known to have no daemon: it has left, its host refuses the gossip port, or its restart grace is over.
    pub has_ended: bool,
    /// The metadata that the node broadcast; empty until then.
    pub metadata: Arc<[u8]>,
}

impl Member {
    /// False for a peer that has [only been probed](super::Detector::probe_unheard).
    #[must_use]
    pub const fn was_heard(&self) -> bool {
        self.generation != UNHEARD
    }
}

/// The generation of a peer that has sent nothing. It loses against any that the peer itself uses.
pub(super) const UNHEARD: u64 = 0;

/// All nodes known, by id, without this one.
pub type Members = BTreeMap<NodeKey, Member>;

/// A node as reported by a manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Peer {
    /// The node's id.
    pub node: NodeKey,
    /// The gossip address.
    pub address: SocketAddr,
    /// The generation, if the manager knows the node to be alive. Otherwise the node must answer an announcement first.
    pub generation: Option<u64>,
}
