//! Firewall rules by subnet: for the clients of all published ports, and for the destinations of tasks.

use std::collections::BTreeMap;

use mesh_base::cidr::Cidr;
use serde::{Deserialize, Serialize};

/// Maximum number of rules of one node, in each direction.
pub const MAX_NODE_RULES: usize = 16_384;
/// Maximum number of swarm-wide rules. Each change sends all of them to every node.
pub const MAX_SWARM_RULES: usize = 4096;

/// Maximum number of rules of a service, which its labels have.
pub const MAX_SERVICE_RULES: usize = 256;
/// The service labels that list the destinations which its tasks are banned from, and the exceptions.
pub const EGRESS_LABELS: [&str; 2] = ["mesh.egress.ban", "mesh.egress.admit"];

/// Where clouds serve a machine's credentials and user data: the link-local range of most, and the other addresses of Azure, Alibaba, AWS,
/// Google and Oracle.
const METADATA: [&str; 6] =
    ["169.254.0.0/16", "168.63.129.16", "100.100.100.200", "fd00:ec2::254", "fd20:ce::254", "fd00:c1::a9fe:a9fe"];

/// The rules for egress with which a new swarm begins.
#[must_use]
pub fn metadata_bans() -> Rules {
    METADATA.into_iter().filter_map(Cidr::or_host).map(|subnet| (subnet, Action::Ban)).collect()
}

/// The addresses and subnets in the value of a label. The API has refused any other item.
pub fn subnets(list: &str) -> impl Iterator<Item = Cidr> {
    list.split(',').filter_map(|part| Cidr::or_host(part.trim()))
}

/// What rules are about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// The clients of published ports.
    Ingress,
    /// The destinations of tasks outside their networks.
    Egress,
}

/// The rules of both directions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RuleSets {
    /// Those for clients.
    pub ingress: Rules,
    /// Those for destinations.
    pub egress: Rules,
}

/// The action for a matching address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// Its packets are dropped.
    Ban,
    /// It is an exception from a wider ban.
    Admit,
}

/// Rules by subnet. The longest prefix wins; the default is to admit.
pub type Rules = BTreeMap<Cidr, Action>;

/// A change of the rules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuleChange {
    /// The rules that change.
    pub direction: Direction,
    /// The subnets, without host bits.
    pub subnets: Vec<Cidr>,
    /// None removes their rules.
    pub action: Option<Action>,
}

impl RuleChange {
    /// Returns the rules with this change applied.
    ///
    /// # Errors
    ///
    /// If there would be more than `max`.
    pub fn applied_to(&self, rules: &Rules, max: usize) -> Result<Rules, String> {
        let mut rules = rules.clone();
        for subnet in &self.subnets {
            match self.action {
                Some(action) => rules.insert(*subnet, action),
                None => rules.remove(subnet),
            };
        }
        if rules.len() > max {
            return Err(format!("the firewall would have {} rules; the limit is {max}: ban subnets", rules.len()));
        }
        Ok(rules)
    }
}

#[test]
fn a_full_firewall_takes_changes_and_removals_but_no_new_rule() {
    let change = |subnet: &str, action| RuleChange {
        direction: Direction::Ingress,
        subnets: vec![subnet.parse().unwrap()],
        action,
    };
    let full = change("192.0.2.0/24", Some(Action::Ban)).applied_to(&Rules::new(), 1).unwrap();
    assert!(change("192.0.2.0/25", Some(Action::Ban)).applied_to(&full, 1).unwrap_err().contains("the limit is 1"));
    assert!(change("192.0.2.0/24", Some(Action::Admit)).applied_to(&full, 1).unwrap().values().eq([&Action::Admit]));
    assert_eq!(change("192.0.2.0/24", None).applied_to(&full, 1), Ok(Rules::new()));
}
