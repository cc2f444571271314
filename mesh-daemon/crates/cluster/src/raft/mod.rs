//! Raft consensus: all managers apply the same log of transactions in the same order.
//!
//! openraft does election and replication. This module supplies its [`Storage`] (encrypted by a
//! [`Cipher`](super::ca::Cipher)), [`Transport`] and state machine (the store's replica). No other module depends on
//! openraft.
//!
//! The lifecycle of a manager:
//!
//! - [`Storage::open`] reads and checks its file, with the key that `ca` keeps (with autolock: once it is
//!   unlocked). [`Raft::start`] begins from it.
//! - The first manager of a cluster calls [`Raft::bootstrap`]. Any other waits until the leader has called
//!   [`Raft::add`] for it, and later [`Raft::promote`]. To leave: [`Raft::demote`], [`Raft::remove`].
//!   Any manager accepts these calls and forwards them to the leader. A leader that is demoted transfers
//!   leadership first.
//! - [`Raft::handle`] serves requests from other managers; the RPC server calls it after authenticating the
//!   peer as a manager of this cluster.
//! - [`Raft::store`] is the store: written through any manager.
//! - [`Raft::watch`] reports leader changes: the controllers of a leader run from the moment its
//!   [`Status::leads`] says so, and write with [`mesh_store::Store::update_fenced`] in that term.
//! - [`Raft::stop`] shuts down.
//!
//! The default [`Timing`] suits a LAN: writes resume within 2 s of a leader's crash, later on busy machines. Without a
//! quorum they fail within 2 s, and the error names the unreachable managers. Reads never block and may be stale;
//! [`mesh_store::Store::fresh_view`] is linearizable.
//!
//! [`backup`] saves one manager's state. [`RecoveredState`] starts a new cluster from a backup, or from the log of a
//! surviving manager.
//!
//! Recovery starts from objects, so it needs neither a stopped daemon nor the same file layout. It replaces the log by a snapshot
//! with a single member and a new epoch, and managers of the old epoch are refused.
//!
//! # Pitfalls
//!
//! - `enable_leader_restore` must stay off. The commit index is not synced, so a restored leader could miss an acknowledged write
//!   in a linearizable read.
//! - `Status::leads` is not a lease. An isolated leader still reports it, while its writes and `fresh_view` fail.
//! - A lost response leaves a write's outcome unknown. The Raft layer reports `Interrupted` and does not retry.
//! - A follower may lag, so a closure that fails there is rerun on a fresh view.

mod divergence;
mod election;
mod encoding;
mod engine;
mod epoch;
mod instance;
mod log;
mod members;
mod messages;
mod older_managers;
mod propose;
mod purge;
mod recovery;
mod runtime;
mod server;
mod state_machine;
mod storage;
#[cfg(test)]
mod tests;
mod transport;
mod types;

pub use self::engine::Follower;
pub use self::instance::{Raft, StartError, Status, StatusWatch, Timing};
pub use members::MemberError;
pub use messages::MemberChangeError;
pub use recovery::{RecoveredState, RecoveryError, backup};
pub use runtime::seed_this_thread;
pub use storage::{Executor, Storage, StorageError, Threads, remove_log};
pub use transport::{Transport, TransportError};
pub use types::{RaftId, RaftMember};
