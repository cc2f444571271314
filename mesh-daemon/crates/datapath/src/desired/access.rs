//! The names that flows are counted by, the rules between them, and which of them sleep. Only the agent has any.

use mesh_base::access_rule::AccessRule;
use mesh_common::access::{AUDIT, OUTSIDE};
use mesh_common::addr::Mac;
use sha2::{Digest as _, Sha256};

use super::port::Protocol;

/// Who is who, and who may reach whom.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Access {
    /// Endpoints that are in none of these have no identity and no rule.
    pub workloads: Vec<Workload>,
    /// The services and containers that tasks reach at the addresses of nodes.
    pub publishers: Vec<Publisher>,
    /// The services that may sleep.
    pub sleepers: Vec<Sleeper>,
}

impl Access {
    /// The name of each workload and publisher, with its rule.
    pub(crate) fn owners(&self) -> impl Iterator<Item = (&str, Option<&AccessRule>)> {
        let workloads = self.workloads.iter().map(|workload| (workload.name.as_str(), workload.rule.as_ref()));
        workloads.chain(self.publishers.iter().map(|publisher| (publisher.name.as_str(), publisher.rule.as_ref())))
    }
}

/// A service or a standalone container, in one network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Workload {
    /// The name that rules know it by.
    pub name: String,
    /// Name of the network.
    pub network: String,
    /// Name of its [`super::Service`], if it has one.
    pub service: Option<String>,
    /// Its endpoints.
    pub tasks: Vec<Mac>,
    /// Whether it reaches other tasks at the [stale](super::Service::stale) addresses of a service.
    pub is_proxy: bool,
    /// Who may reach it; all if there is none.
    pub rule: Option<AccessRule>,
}

/// The published ports of a service or standalone container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Publisher {
    /// As [`Workload::name`].
    pub name: String,
    /// The only node that has them, by name; None for all.
    pub node: Option<String>,
    /// The ports.
    pub ports: Vec<(Protocol, u16)>,
    /// Which tasks may reach them; all if there is none.
    pub rule: Option<AccessRule>,
}

/// A service whose clients wait while it has no task, as when it has stopped them because it was idle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sleeper {
    /// As [`Workload::name`].
    pub name: String,
    /// Whether no task takes new flows. Their first packets then wait for one.
    pub holds: bool,
    /// The only network in which they wait. None: all.
    pub network: Option<String>,
}

/// The identity of a name.
pub fn identity(name: &str) -> u64 {
    hash(&name.to_ascii_lowercase()).max(OUTSIDE + 1)
}

/// The number of a rule.
pub fn rule_number(rule: &AccessRule) -> u64 {
    hash(&rule.to_string()).max(AUDIT + 1) & !AUDIT | if rule.is_audit { AUDIT } else { 0 }
}

fn hash(text: &str) -> u64 {
    Sha256::digest(text).iter().take(8).fold(0, |hash, byte| hash << 8 | u64::from(*byte))
}
