//! Renders the interfaces on which a node's tunnel is accepted, besides the one by which the tunnel to it leaves.
//!
//! An interface leads to a node if it has a route for the longest prefix that the node's address matches. That covers each next hop of a
//! route and a standby with a higher metric, but not the default route of a public card.

use std::collections::BTreeSet;
use std::net::IpAddr;

use mesh_common::service::AclKey;

use crate::desired::Desired;
use crate::facts::Facts;
use crate::routes::Scope;
use crate::subnet::{Subnet, ToPrefix as _};
use crate::tables::Tables;

pub(super) fn render(desired: &Desired, facts: &Facts, tables: &mut Tables) {
    let lengths = BTreeSet::from_iter(facts.routes.keys().map(|to| to.prefix));
    // Neighbours may send to any card that answers ARP on their LAN, and nothing says which LAN one without an address is on.
    let spare = Vec::from_iter(
        facts.arp_responders.iter().copied().filter(|it| facts.is_spare_card(*it, &desired.node.uplinks)),
    );
    for member in desired.nodes.iter() {
        let outward = facts.paths.get(&member.vtep).map(|path| path.ifindex);
        let mut ways = leading_to(member.vtep, facts, &lengths);
        // A rule for the tunnel's source has chosen another table, so these routes are not the tunnel's.
        if outward.is_some_and(|ifindex| !ways.contains(&ifindex)) {
            ways.clear();
        }
        ways.retain(|ifindex| !facts.bypasses_vpn(member.vtep, *ifindex));
        let others = ways.into_iter().chain(spare.iter().copied()).filter(|ifindex| Some(*ifindex) != outward);
        let key = |ifindex| AclKey::new(AclKey::TUNNELS | ifindex, Subnet::host(member.vtep).to_prefix());
        tables.acl.extend(others.map(|ifindex| (key(ifindex), 1)));
    }
}

/// `lengths` has those of the prefixes of all routes.
fn leading_to(vtep: IpAddr, facts: &Facts, lengths: &BTreeSet<u8>) -> Vec<u32> {
    let mut prefixes = lengths.iter().rev().filter_map(|length| Some(Subnet::new(vtep, *length)?.network()));
    let Some(longest) = prefixes.find(|to| facts.routes.contains_key(to)) else { return Vec::new() };
    let leads = |ifindex: &u32| {
        facts.scoped_routes.get(&(Scope::Interface(*ifindex), longest)).is_some_and(|route| route.ifindex != 0)
    };
    facts.routed.iter().copied().filter(leads).collect()
}
