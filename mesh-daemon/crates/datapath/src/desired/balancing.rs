//! Load balancing options of a desired state, and their validation.

use mesh_common::service::service_flag;
use serde::Deserialize;

use super::{Endpoint, Service};
use crate::maglev;

/// The algorithm that selects the backend of a new flow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Balancing {
    /// As `Maglev`, but a TCP connection avoids a task that is behind with its answers.
    #[default]
    Adaptive,
    /// Consistent hashing: every node selects the same task without keeping state.
    Maglev,
    /// One task after the other, in the order of a node's new flows.
    RoundRobin,
    /// Power of two choices: of two hashed backends, the one with fewer connections from this node.
    LeastConnections,
    /// Client IP affinity: a client keeps its backend until it is idle for `affinity_seconds`. The hash of its address
    /// selects the first one.
    #[serde(alias = "client-ip")]
    Client,
    /// Tasks on the ingress node, if it has any; else as Maglev.
    PreferLocal,
}

/// The default affinity timeout, as in Swarm's balancer and others: three hours.
const AFFINITY_SECONDS: u32 = 10_800;
/// A week.
const MAX_AFFINITY_SECONDS: u32 = 604_800;
/// The maximum weight, which keeps a share above the rounding error of the largest table.
const MAX_WEIGHT: u32 = 256;

/// The default weight of a task.
pub(crate) fn default_weight() -> u32 {
    1
}

impl Balancing {
    /// Whether each task keeps its clients, however it serves them.
    #[must_use]
    pub fn is_rigid(self) -> bool {
        matches!(self, Self::Maglev | Self::RoundRobin)
    }

    /// The algorithm as bits of [`service_flag`].
    pub(crate) fn flags(self) -> u16 {
        match self {
            Self::Adaptive => service_flag::ADAPTIVE,
            Self::Maglev | Self::PreferLocal => 0,
            Self::RoundRobin => service_flag::ROUND_ROBIN,
            Self::LeastConnections => service_flag::LEAST_CONNECTIONS,
            Self::Client => service_flag::CLIENT_AFFINITY,
        }
    }
}

impl Service {
    /// The affinity timeout as the programs read it.
    pub(crate) fn affinity(&self) -> u32 {
        self.affinity_seconds.unwrap_or(AFFINITY_SECONDS)
    }

    /// The table size for this many tasks. It is the same on every node, whatever the node's history.
    pub fn table_size(&self, tasks: usize) -> u32 {
        self.slots.unwrap_or_else(|| maglev::size(tasks, 0))
    }
}

/// The field that is wrong, and what is wrong with it.
type Problem = (&'static str, String);

/// Validates the balancing fields of a service.
pub(crate) fn check_service(service: &Service) -> Result<(), Problem> {
    if let Some(slots) = service.slots
        && !(slots.is_power_of_two() && (maglev::MIN_TABLE_SIZE..=maglev::MAX_TABLE_SIZE).contains(&slots))
    {
        let problem =
            format!("{slots} is not a power of two in {}..{}", maglev::MIN_TABLE_SIZE, maglev::MAX_TABLE_SIZE);
        return Err(("slots", problem));
    }
    match (service.affinity_seconds, service.balancing) {
        (None, _) => {}
        (Some(seconds), Balancing::Client) if (1..=MAX_AFFINITY_SECONDS).contains(&seconds) => {}
        (Some(seconds), Balancing::Client) => {
            return Err(("affinity_seconds", format!("{seconds} is not in 1..{MAX_AFFINITY_SECONDS}")));
        }
        (Some(_), _) => return Err(("affinity_seconds", "needs balancing = \"client\"".to_owned())),
    }
    if service.new_flows_per_second == Some(0) {
        return Err(("new_flows_per_second", "0 would block all new flows; omit it for no limit".to_owned()));
    }
    Ok(())
}

/// Validates the balancing fields of a task.
pub(crate) fn check_endpoint(endpoint: &Endpoint) -> Result<(), Problem> {
    if !(1..=MAX_WEIGHT).contains(&endpoint.weight) {
        return Err((
            "weight",
            format!("{} is not in 1..{MAX_WEIGHT}; to send nothing new, drain it", endpoint.weight),
        ));
    }
    if endpoint.drain_until.is_some() && !endpoint.draining {
        return Err(("drain_until", "needs draining = true".to_owned()));
    }
    Ok(())
}
