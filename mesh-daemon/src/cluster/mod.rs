//! How nodes find, trust and agree with each other.
//!
//! - [`raft`]: managers keep the same log, and so the same store.
//! - [`ca`]: whom a cluster trusts, and how its managers keep secrets. No sockets.
//! - [`rpc`]: the wire between nodes.
//! - [`trust`]: getting, giving and renewing certificates, over that wire.
//! - [`RpcTransport`]: the questions of `raft` over `rpc`.
//! - [`gossip`]: which nodes are alive.
//! - [`backup`]: all that a cluster agreed on, as a file.
//!
//! A node is put together so:
//!
//! 1. [`trust::KeyStore::open`] says who it is: nobody yet, a locked manager, or a node.
//! 2. Nobody yet: [`trust::bootstrap`] makes a cluster (its [`crate::model::cluster::RootCa`] goes into the store),
//!    [`trust::join`] joins one; [`trust::KeyStore::adopt`] keeps what came of it. A locked manager:
//!    [`trust::LockedNode::unlock`].
//! 3. All nodes: [`rpc::Peers`] over [`trust::KeyStore::credentials`]; a [`trust::Renewal`] that runs.
//!    [`rpc::ManagerMessage::Renew`] goes to [`trust::KeyStore::trust`] and, if it says so, [`trust::Renewal::renew_now`].
//! 4. Managers: [`raft::Storage`] with the cipher of [`trust::KeyStore::cipher`], [`raft::Raft`] over [`RpcTransport`]; a
//!    [`trust::Authority`] over the store; an [`rpc::Server`] with the authority as `trust` and as gate, the raft as
//!    `raft`, an [`rpc::Relays`] as `relay`, and what `api` and `manager` make for the rest. It stops when the node
//!    is demoted.
//! 5. The node's role changes: it renews, then does or undoes 4. `Peers` dial anew by themselves.
//! 6. The leader looks after a rotation of the root, which [`ca::apply`] begins: when [`ca::has_renewed`] holds of all
//!    nodes, [`ca::finish_rotation`]. When the unlock key changes, each manager calls [`trust::KeyStore::lock`].
//! 7. The node leaves: [`ca::NodeFiles::remove`].

pub mod backup;
pub mod ca;
pub mod gossip;
pub mod raft;
mod raft_over_rpc;
pub mod rpc;
pub mod trust;
pub mod unauthenticated;

pub use raft_over_rpc::RpcTransport;
