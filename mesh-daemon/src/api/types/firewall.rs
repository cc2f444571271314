//! Firewall rules for all published ports. A mesh extension.

use super::wire;

wire! {
    /// `Action` is `ban` or `admit`, `Scope` is `node` or `swarm`.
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
