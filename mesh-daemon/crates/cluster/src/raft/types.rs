//! The type configuration for openraft.

use std::fmt;
use std::net::{Ipv6Addr, SocketAddr};

use mesh_model::id::NodeId;
use mesh_model::meta::Version;
use mesh_store::{Proposal, Rejection};
use openraft::impls::leader_id_std;
use serde::{Deserialize, Serialize};

/// A manager's Raft id. Never reused within a cluster: a manager that returns without its storage gets a new one.
pub type RaftId = u64;

/// A Raft member's node and address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftMember {
    /// The node's id.
    pub node_id: NodeId,
    /// The address at which other managers reach it.
    pub addr: SocketAddr,
}

impl Default for RaftMember {
    fn default() -> Self {
        Self { node_id: NodeId::from_u128(0), addr: (Ipv6Addr::UNSPECIFIED, 0).into() }
    }
}

/// The result of applying a log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Outcome {
    /// The transaction was applied.
    Applied(Version),
    /// The transaction conflicts with the current state.
    Rejected(Rejection),
    /// The entry holds no transaction.
    Nothing,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Applied(version) => write!(f, "version {}", version.0),
            Self::Rejected(rejection) => rejection.fmt(f),
            Self::Nothing => f.write_str("nothing"),
        }
    }
}

/// An entry's payload, so that openraft can print it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Command(pub(super) Proposal);

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} changes", self.0.changes.len())
    }
}

openraft::declare_raft_types!(
    /// openraft's type configuration. One leader per term, as in the Raft paper.
    pub(super) Types:
        D = Command,
        R = Outcome,
        NodeId = RaftId,
        Node = RaftMember,
        LeaderId = leader_id_std::LeaderId<u64, RaftId>,
        AsyncRuntime = super::runtime::Runtime,
);

pub(super) type Entry = openraft::alias::EntryOf<Types>;
pub(super) type LogId = openraft::alias::LogIdOf<Types>;
pub(super) type Vote = openraft::alias::VoteOf<Types>;
pub(super) type StoredMembership = openraft::alias::StoredMembershipOf<Types>;
pub(super) type SnapshotMeta = openraft::alias::SnapshotMetaOf<Types>;
pub(super) type Snapshot = openraft::alias::SnapshotOf<Types, bytes::Bytes>;
