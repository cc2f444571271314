//! What the driver of the data path tells the rest of the node.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::desired::FirewallSubnets;
use crate::snapshot::part::Part;

/// Usage of a BPF map: name, entries, capacity.
pub type MapUsage = (&'static str, usize, u32);

/// What the data path has applied.
#[derive(Clone, Default)]
pub(crate) struct DatapathStatus {
    /// The links of tasks, and whether the task of each was known to accept connections. None until the first reconcile.
    pub(crate) linked: Option<BTreeMap<String, bool>>,
    /// The banned and admitted subnets. None until this agent's first reconcile.
    pub(crate) firewall: Option<FirewallSubnets>,
    /// The floating addresses that have frontends.
    pub(crate) served: Vec<IpAddr>,
    pub(crate) map_usage: Vec<MapUsage>,
    pub(crate) path_mtu: Option<u32>,
    /// The error, if reconciling keeps failing.
    pub(crate) failure: Option<String>,
}

impl DatapathStatus {
    /// Whether this daemon's programs are attached, and follow the desired state.
    pub(crate) const fn is_working(&self) -> bool {
        self.firewall.is_some() && self.failure.is_none()
    }
}

impl Part<DatapathStatus> {
    /// Waits until the data path has all these links; with `serve`, until it also leads the clients of their services there.
    pub(crate) async fn until_linked(&self, links: &[String], serve: bool) {
        let is_found = |status: &DatapathStatus, link| {
            status.linked.as_ref().and_then(|now| now.get(link)).is_some_and(|serves| *serves || !serve)
        };
        self.until(|status| links.iter().all(|link| is_found(status, link))).await;
    }

    /// Waits until the data path has none of these links.
    pub(crate) async fn until_unlinked(&self, links: &[String]) {
        self.until(|status| status.linked.iter().all(|now| !links.iter().any(|link| now.contains_key(link)))).await;
    }
}
