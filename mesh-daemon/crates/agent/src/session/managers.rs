//! What the agent needs to reach the managers. The daemon provides it.

use mesh_cluster::rpc::{ManagerAddr, ManagerClient, RpcError};

/// Manager addresses and connections (SwarmKit's remotes).
pub trait Managers: Send + Sync {
    /// Manager addresses as host and port, the likeliest leader first.
    fn known(&self) -> Vec<String>;

    /// Replaces the list by the leader's.
    fn learn(&self, managers: Vec<ManagerAddr>);

    /// Adds addresses from a follower, whose list may be stale.
    fn add_candidates(&self, managers: Vec<ManagerAddr>);

    /// Whether the host still has the address that the node advertises.
    fn has_advertise_addr(&self) -> bool;

    /// The connection to the manager at an address.
    ///
    /// # Errors
    ///
    /// If it cannot be made.
    fn link(&self, address: &str) -> Result<ManagerClient, RpcError>;

    /// A connection to the manager at an address that no other caller shares, for bulk transfers.
    ///
    /// # Errors
    /// The address is invalid.
    fn dedicated_link(&self, address: &str) -> Result<ManagerClient, RpcError>;
}
