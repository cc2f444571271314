//! The containers of `meshctl run`. Each is a [standalone](super::standalone) container with the spec and the identity of a service.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::id::ServiceId;

/// The first cluster format with such containers.
pub const FORMAT: u32 = 9;
/// A client renews the lease of its container this often.
pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);
/// The leader removes a container whose lease has not been renewed for so long.
pub const LEASE_TIMEOUT: Duration = Duration::from_secs(30);

/// What ties a container to its service and to its client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OneOff {
    /// The service whose rules apply to it.
    pub service: ServiceId,
    /// Whether no task may start on its writable volumes while it runs.
    pub is_sole_writer: bool,
    /// How often its client has renewed the lease. A count needs no clock that managers agree on.
    pub renewals: u64,
}
