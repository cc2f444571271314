//! What only its node knows of a running task.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::endpoint::Protocol;
use super::id::TaskId;

/// Ports from here on belong to clients: the default start of Linux's `ip_local_port_range`.
pub const FIRST_EPHEMERAL_PORT: u16 = 32_768;

/// The running tasks of one or more nodes.
pub type Inspections = BTreeMap<TaskId, Inspection>;

/// One task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Inspection {
    /// The id of the image that its tag has stood for on that node.
    pub image_id: String,
    /// Its listening sockets; None if they cannot be read, or are too many to list. One that takes both families is listed for each.
    pub listeners: Option<BTreeSet<(Protocol, SocketAddr)>>,
    /// The TCP ports at which connections wait to be accepted, and their number.
    pub backlogs: BTreeMap<u16, u32>,
    /// The addresses from which it has accepted TCP connections that are still open.
    pub clients: BTreeSet<IpAddr>,
    /// Its processes that the OOM killer has ended.
    pub oom_kills: u64,
    /// How often it has tried to reach an IPv4 address without a route. No packet is sent then, so the data path counts none.
    pub no_routes: u64,
}
