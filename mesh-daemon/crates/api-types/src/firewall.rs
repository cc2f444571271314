//! Firewall rules. A mesh extension.

use super::wire;
pub use mesh_model::firewall::EGRESS_LABELS;

wire! {
    /// `Action` is `ban` or `admit`, `Scope` is `node`, `swarm` or `service`.
    FirewallRule {
        subnet "Subnet": String,
        action "Action": String,
        scope "Scope": String,
    }
    /// `Action` is `ban`, `admit` or `remove`.
    FirewallChange {
        subnets "Subnets": Vec<String>,
        action "Action": String,
        all_nodes "AllNodes": bool,
    }
}
