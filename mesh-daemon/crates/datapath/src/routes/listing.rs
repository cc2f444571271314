//! Lists the prefixes that the host's routes and rules name. It does not say which of them wins.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use futures_util::TryStreamExt as _;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::route::{RouteAttribute, RouteFlags, RouteMessage, RouteProtocol, RouteType};
use netlink_packet_route::rule::{RuleAttribute, RuleFlags, RuleMessage};
use rtnetlink::{Handle, IpVersion, RouteMessageBuilder};

use super::ip;
use crate::netlink::{Netlink, NetlinkError, request};
use crate::subnet::{Subnet, addr};

/// The table of the host's own and broadcast addresses.
const LOCAL_TABLE: u8 = 255;
/// The first of the tables that every host has: default, main and local.
const FIRST_STANDARD_TABLE: u32 = 253;
/// The part of a default route for which the kernel prefers another source address (RFC 6724 section 2.1).
const UNIQUE_LOCAL: Subnet = Subnet { address: IpAddr::V6(Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0)), prefix: 7 };

/// What the routes and rules of both families name.
#[derive(Default, PartialEq, Eq)]
pub(super) struct Listing {
    /// Destinations by interface. Those of rules, of routes that lead nowhere and of next-hop objects may have 0.
    by_interface: BTreeMap<u32, BTreeSet<Subnet>>,
    /// The sources that rules and routes are for.
    sources: BTreeSet<Subnet>,
    /// The prefixes of the table `local`, whose addresses say nothing about a route around them.
    pub(super) holes: BTreeSet<Subnet>,
    pub(super) gateways: BTreeSet<u32>,
    pub(super) routed: BTreeSet<u32>,
    pub(super) local: BTreeSet<(IpAddr, u32)>,
}

impl Listing {
    pub(super) async fn read(handle: &Handle) -> Result<Self, NetlinkError> {
        let mut listing = Self::default();
        for (version, all) in [IpVersion::V4, IpVersion::V6].into_iter().zip(dumps()) {
            let family = all.header.address_family;
            // A kernel may have no rules. One without IPv6 answers with the other families.
            let rules: Vec<_> = handle.rule().get(version).execute().try_collect().await.unwrap_or_default();
            rules.iter().filter(|rule| rule.header.family == family).for_each(|rule| listing.add_rule(rule));
            let mut routes = std::pin::pin!(handle.route().get(all).execute());
            while let Some(route) = routes.try_next().await.map_err(request("list routes"))? {
                if route.header.address_family == family {
                    listing.add_route(&route);
                }
            }
        }
        Ok(listing)
    }

    /// The prefixes at which the route by an interface may change, or that by any.
    pub(super) fn prefixes(&self, by: Option<u32>) -> impl Iterator<Item = Subnet> {
        let counts = move |ifindex: u32| by.is_none_or(|by| ifindex == by || ifindex == 0);
        self.by_interface.iter().filter(move |(ifindex, _)| counts(**ifindex)).flat_map(|(_, all)| all).copied()
    }

    pub(super) fn has_no_interface(&self, to: &Subnet) -> bool {
        self.by_interface.get(&0).is_some_and(|all| all.contains(to))
    }

    pub(super) fn has_sources(&self) -> bool {
        !self.sources.is_empty()
    }

    /// Whether packets from this address may be routed unlike others.
    pub(super) fn has_rule_for(&self, from: IpAddr) -> bool {
        addr(from).is_of_one_host() && self.sources.iter().any(|source| source.contains(from))
    }

    fn add_rule(&mut self, rule: &RuleMessage) {
        let is_inverted = rule.header.flags.contains(RuleFlags::Invert);
        for attribute in &rule.attributes {
            match *attribute {
                RuleAttribute::Destination(address) => {
                    self.by_interface.entry(0).or_default().insert(Subnet { address, prefix: rule.header.dst_len });
                }
                RuleAttribute::Source(address) => {
                    self.sources.insert(Subnet { address, prefix: if is_inverted { 0 } else { rule.header.src_len } });
                }
                _ => {}
            }
        }
    }

    fn add_route(&mut self, route: &RouteMessage) {
        let header = &route.header;
        let is_v4 = header.address_family == AddressFamily::Inet;
        let address = if is_v4 { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let mut to = Subnet { address, prefix: header.destination_prefix_length };
        let (mut table, mut interfaces) = (u32::from(header.table), Vec::new());
        for attribute in &route.attributes {
            match attribute {
                RouteAttribute::Destination(address) => to.address = ip(address).unwrap_or(to.address),
                RouteAttribute::Source(address) => {
                    self.sources
                        .extend(ip(address).map(|address| Subnet { address, prefix: header.source_prefix_length }));
                }
                RouteAttribute::Table(number) => table = *number,
                RouteAttribute::Oif(ifindex) => interfaces.push(*ifindex),
                RouteAttribute::MultiPath(hops) => interfaces.extend(hops.iter().map(|hop| hop.interface_index)),
                _ => {}
            }
        }
        // A whole range of own addresses counts as a route that leads nowhere, so that nothing for it leaves the host.
        let is_own_range = header.kind == RouteType::Local && to != Subnet::host(to.address);
        if table == u32::from(LOCAL_TABLE) && !is_own_range {
            let is_own = header.kind == RouteType::Local && addr(to.address).is_of_one_host();
            self.local.extend(interfaces.first().filter(|_| is_own).map(|ifindex| (to.address, *ifindex)));
            self.holes.insert(to);
            return;
        }
        if header.kind != RouteType::Unicast || interfaces.is_empty() {
            self.by_interface.entry(0).or_default().insert(to);
            return;
        }
        let is_alive = !header.flags.intersects(RouteFlags::Dead | RouteFlags::Linkdown);
        let leads_out = is_alive && (to.address.is_unspecified() || addr(to.address).is_of_one_host());
        let is_own_gateway = to.prefix == 0 && !(FIRST_STANDARD_TABLE..=LOCAL_TABLE.into()).contains(&table);
        for ifindex in interfaces {
            let unique_local = (!is_v4 && to.prefix == 0).then_some(UNIQUE_LOCAL);
            self.by_interface.entry(ifindex).or_default().extend([to].into_iter().chain(unique_local));
            self.routed.extend(leads_out.then_some(ifindex));
            self.gateways.extend((leads_out && is_own_gateway).then_some(ifindex));
        }
    }
}

/// The requests for all routes of each family.
fn dumps() -> [RouteMessage; 2] {
    [RouteMessageBuilder::<Ipv4Addr>::new().build(), RouteMessageBuilder::<Ipv6Addr>::new().build()]
}

/// The addresses that the table `local` has a host route for, with its interface. Google Cloud's agent gives a machine the addresses of
/// load balancers so.
///
/// # Errors
/// A request failed.
pub async fn local_addresses() -> Result<BTreeSet<(IpAddr, u32)>, NetlinkError> {
    let (netlink, mut listing) = (Netlink::open_strict()?, Listing::default());
    for mut all in dumps() {
        (all.header.table, all.header.kind, all.header.protocol) =
            (LOCAL_TABLE, RouteType::Local, RouteProtocol::Unspec);
        // A family without addresses has no such table.
        let routes: Vec<_> = netlink.handle.route().get(all).execute().try_collect().await.unwrap_or_default();
        routes.iter().for_each(|route| listing.add_route(route));
    }
    Ok(listing.local)
}
