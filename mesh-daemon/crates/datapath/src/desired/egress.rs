//! What tasks send out of their networks: rules for its destinations, and its source ports.

use serde::Deserialize;

use crate::subnet::Subnet;

/// Rules for some tasks, or for all. Of those that apply to a packet the longest prefix wins, and of equal ones that for its link.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EgressRules {
    /// The host sides of the tasks' links; all if omitted. A link has the last rules that name it.
    pub links: Option<Vec<String>>,
    /// Addresses and subnets that are rejected.
    #[serde(default, deserialize_with = "super::port::subnets")]
    pub ban: Vec<Subnet>,
    /// Exceptions to `ban`.
    #[serde(default, deserialize_with = "super::port::subnets")]
    pub admit: Vec<Subnet>,
}

impl EgressRules {
    pub(crate) fn is_empty(&self) -> bool {
        self.ban.is_empty() && self.admit.is_empty()
    }

    /// The number of entries in their ACL.
    pub(crate) fn acl_entries(&self) -> usize {
        self.ban.len() + self.admit.len() + 1
    }
}

/// The published UDP ports of one task. Its datagrams from a target leave from the published port.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SourcePorts {
    /// The host sides of its links.
    pub links: Vec<String>,
    /// Each target with its published port.
    pub ports: Vec<(u16, u16)>,
}
