//! Clustering: discovery, authentication and consensus between nodes.
//!
//! - [`raft`]: replicates the store among managers.
//! - [`ca`]: the certificate authority and encryption at rest. No sockets.
//! - [`rpc`]: gRPC between nodes.
//! - [`trust`]: requests, issues and renews certificates over `rpc`.
//! - [`RpcTransport`]: carries `raft` messages over `rpc`.
//! - [`gossip`]: failure detection.
//! - [`backup`]: the cluster state as a file.
//!
//! The lifecycle of a node:
//!
//! 1. [`trust::KeyStore::open`] finds the node not joined, locked or ready.
//! 2. Not joined: [`trust::bootstrap`] creates a cluster (its [`mesh_model::cluster::RootCa`] goes into the store),
//!    [`trust::join`] joins one; [`trust::KeyStore::adopt`] saves the resulting keys. Locked:
//!    [`trust::LockedNode::unlock`].
//! 3. All nodes: [`rpc::Peers`] over [`trust::KeyStore::credentials`]; a [`trust::Renewal`] that runs.
//!    [`rpc::ManagerMessage::Renew`] goes to [`trust::KeyStore::trust`] and, if it says so, [`trust::Renewal::renew_now`].
//! 4. Managers: [`raft::Storage`] with the cipher of [`trust::KeyStore::cipher`], [`raft::Raft`] over [`RpcTransport`]; a
//!    [`trust::Authority`] over the store; an [`rpc::Server`] with the authority as `trust` and authorizer, the raft as
//!    `raft`, an [`rpc::Relays`] as `relay`, and the other services from `api` and `manager`. It stops when the node
//!    is demoted.
//! 5. On a role change the node renews its certificate, then does or undoes step 4. `Peers` reconnects automatically.
//! 6. The leader completes a root rotation, which [`ca::apply`] starts: when [`ca::has_renewed`] holds for all
//!    nodes, [`ca::finish_rotation`]. When the unlock key changes, each manager calls [`trust::KeyStore::lock`].

pub mod backup;
pub mod ca;
pub mod gossip;
pub mod move_messages;
pub mod raft;
mod raft_over_rpc;
pub mod rpc;
pub mod trust;
pub mod unauthenticated;

pub use raft_over_rpc::RpcTransport;
