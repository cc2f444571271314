//! Finds the destinations that more than one interface leads to. Pure.
//!
//! A task's reply leaves by the interface of its request, and `bpf_redirect_neigh` asks the kernel for the next hop there. If that
//! interface has no route to the client, the packet is lost, so the programs then take the interface of the best route.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use mesh_common::route::{Prefix, route_flag};

use super::EgressRoute;
use super::rules::{self, RouteTables, Rule};
use crate::datapath::subnet::Subnet;

/// A next hop of any route that is alive.
#[derive(Clone, Copy, Debug)]
pub(super) struct NextHop {
    pub(super) table: u32,
    pub(super) to: Subnet,
    pub(super) metric: u32,
    pub(super) ifindex: u32,
}

/// Sets [`EgressRoute::alternatives`] in the flattened `routes`, and adds the prefixes that only an alternative has.
pub(super) fn mark(routes: &mut BTreeMap<Subnet, EgressRoute>, hops: &[NextHop], rules: &[Rule], tables: &RouteTables) {
    let mut by_prefix: BTreeMap<Prefix, Vec<&NextHop>> = BTreeMap::new();
    for hop in hops {
        by_prefix.entry(hop.to.prefix()).or_default().push(hop);
        let route = rules::egress(rules, tables, hop.to);
        if route.ifindex != hop.ifindex {
            routes.entry(hop.to).or_insert(route);
        }
    }
    let lengths: BTreeSet<u32> = by_prefix.keys().map(|prefix| prefix.bits).collect();
    for (subnet, route) in routes {
        let prefix = subnet.prefix();
        // IPv4 looks only at the routes of the given interface. IPv6 merely prefers them among equals, so that it takes another
        // table or a tie.
        let is_found = |hop: &NextHop| {
            subnet.address.is_ipv4()
                || matches!(hop.to.address, IpAddr::V6(v6) if v6.is_unicast_link_local())
                || rules.iter().all(|rule| rule.table != hop.table)
                || hop.to == *subnet && is_tied(hop, &by_prefix, route.ifindex)
        };
        let covering = lengths.range(..=prefix.bits).map(|bits| Prefix::of_bits(prefix.addr.addr(), *bits));
        let candidates = covering.filter_map(|wider| by_prefix.get(&wider)).flatten();
        let found = candidates.filter(|hop| hop.ifindex != route.ifindex && is_found(hop));
        route.alternatives = found.fold(0, |flags, hop| flags | route_flag::alternative(hop.ifindex));
    }
}

/// Whether the interface has a route with the table, destination and metric of `hop`.
fn is_tied(hop: &NextHop, by_prefix: &BTreeMap<Prefix, Vec<&NextHop>>, ifindex: u32) -> bool {
    let mut same = by_prefix.get(&hop.to.prefix()).into_iter().flatten();
    same.any(|it| (it.table, it.metric, it.ifindex) == (hop.table, hop.metric, ifindex))
}
