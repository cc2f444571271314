//! Who is kept from all published ports: mesh's own, not Docker's.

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
