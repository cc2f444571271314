//! Reads the host's routes (rtnetlink(7)), which the egress of tasks follows.

mod alternatives;
mod rules;

use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use futures_util::TryStreamExt as _;
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteMessage, RouteNextHop, RouteNextHopFlags, RouteType,
};
use rtnetlink::{Handle, IpVersion, RouteMessageBuilder};

use self::alternatives::NextHop;
use self::rules::{Route, RouteTables, Rule};
use super::desired::addr;
use super::netlink::{NetlinkError, request};
use super::subnet::Subnet;

/// The tables that all packets are looked up in, by rules that every host has (rtnetlink(7)): default, main and local.
const STANDARD_TABLES: std::ops::RangeInclusive<u32> = 253..=255;

/// Where a route leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EgressRoute {
    /// The interface; 0 if the route says that nothing does.
    pub ifindex: u32,
    /// The node's own address there, if it has one of the family.
    pub source: Option<IpAddr>,
    /// The other interfaces by which the kernel finds a route if it is given one, as [`mesh_common::route::route_flag::alternative`].
    pub alternatives: u32,
}

impl EgressRoute {
    const NONE: Self = Self { ifindex: 0, source: None, alternatives: 0 };
}

/// An address of an interface, with its subnet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct InterfaceAddr {
    pub(super) ifindex: u32,
    pub(super) subnet: Subnet,
    /// Whether it can be advertised and used as a source: of global scope, neither tentative nor deprecated.
    pub(super) is_usable: bool,
}

/// The host's routing; `Facts` describes the fields.
#[derive(Default)]
pub(super) struct HostRoutes {
    pub(super) routes: BTreeMap<Subnet, EgressRoute>,
    pub(super) gateways: BTreeSet<u32>,
    pub(super) routed: BTreeSet<u32>,
}

/// Reads the routes and policy rules of both families.
pub(super) async fn read_all(handle: &Handle, own: &[InterfaceAddr]) -> Result<HostRoutes, NetlinkError> {
    let mut host = HostRoutes::default();
    let v4 = (IpVersion::V4, RouteMessageBuilder::<Ipv4Addr>::new().build());
    for (version, all) in [v4, (IpVersion::V6, RouteMessageBuilder::<Ipv6Addr>::new().build())] {
        let (family, mut tables) = (all.header.address_family, RouteTables::new());
        let (mut objects, mut hops) = (BTreeMap::new(), Vec::new());
        // A kernel may have no rules.
        let mut rules: Vec<_> = handle.rule().get(version).execute().try_collect().await.unwrap_or_default();
        rules.retain(|rule| rule.header.family == family);
        let mut messages = std::pin::pin!(handle.route().get(all).execute());
        while let Some(message) = messages.try_next().await.map_err(request("list routes"))? {
            let message = with_next_hop(handle, message, &mut objects).await;
            // A kernel without IPv6 answers with the other families.
            let read = read(&message, own).filter(|_| message.header.address_family == family);
            let Some((table, route @ (to, metric, way))) = read else { continue };
            insert_cheapest(&mut tables, table, route);
            let Some(way) = way.filter(|way| way.ifindex != 0) else { continue };
            let interfaces = || next_hops(&message).map(|hop| hop.interface_index).chain([way.ifindex]);
            if STANDARD_TABLES.contains(&table) || rules.iter().any(|rule| rules::may_lead_to(rule, table)) {
                // Source-based rules lead to such a table, as is usual when each NIC has a gateway.
                host.gateways.extend((to.bits == 0 && !STANDARD_TABLES.contains(&table)).then_some(way.ifindex));
                hops.extend(interfaces().map(|ifindex| NextHop { table, to, metric, ifindex }));
            }
            if to.address.is_unspecified() || addr(to.address).is_of_one_host() {
                host.routed.extend(interfaces());
            }
        }
        let rules: Vec<_> = rules.iter().filter_map(Rule::read).collect();
        let rules = if rules.is_empty() { &[Rule::MAIN] } else { &rules[..] };
        let mut routes = rules::flatten(rules, &tables);
        alternatives::mark(&mut routes, &hops, rules, &tables);
        host.routes.extend(routes);
    }
    Ok(host)
}

/// With `nexthop_compat_mode` 0 a route has only the number of its next hop. The kernel is asked where one address of it goes,
/// once for each number.
async fn with_next_hop(
    handle: &Handle,
    mut route: RouteMessage,
    known: &mut BTreeMap<u32, Vec<RouteAttribute>>,
) -> RouteMessage {
    let is_hop = |it: &RouteAttribute| {
        matches!(it, RouteAttribute::Oif(_) | RouteAttribute::Gateway(_) | RouteAttribute::MultiPath(_))
    };
    let number =
        route.attributes.iter().find_map(|it| if let RouteAttribute::NhId(id) = it { Some(*id) } else { None });
    let Some(number) = number.filter(|_| !route.attributes.iter().any(is_hop)) else { return route };
    if let (Entry::Vacant(place), Some((_, (to, ..)))) = (known.entry(number), read(&route, &[])) {
        // Addresses of documentation stand for a default route.
        let query = match to.address {
            IpAddr::V4(v4) => {
                let v4 = if v4.is_unspecified() { Ipv4Addr::new(203, 0, 113, 254) } else { v4 };
                RouteMessageBuilder::<Ipv4Addr>::new().destination_prefix(v4, 32).build()
            }
            IpAddr::V6(v6) => {
                let v6 = if v6.is_unspecified() { Ipv6Addr::new(0x3fff, 0, 0, 0, 0, 0, 0, 1) } else { v6 };
                RouteMessageBuilder::<Ipv6Addr>::new().destination_prefix(v6, 128).build()
            }
        };
        let answers: Vec<RouteMessage> = handle.route().get(query).execute().try_collect().await.unwrap_or_default();
        place.insert(answers.into_iter().flat_map(|answer| answer.attributes).filter(is_hop).collect());
    }
    route.attributes.extend(known.get(&number).into_iter().flatten().cloned());
    route
}

fn next_hops(message: &RouteMessage) -> impl Iterator<Item = &RouteNextHop> {
    let attributes = message.attributes.iter();
    attributes.filter_map(|it| if let RouteAttribute::MultiPath(hops) = it { Some(hops) } else { None }).flatten()
}

/// Of several routes to one subnet, keeps the one with the lowest metric.
fn insert_cheapest(tables: &mut RouteTables, table: u32, route: Route) {
    let best = tables.entry(table).or_default().entry(route.0.prefix()).or_insert(route);
    if route.1 < best.1 {
        *best = route;
    }
}

/// A route, and its table.
fn read(message: &RouteMessage, own: &[InterfaceAddr]) -> Option<(u32, Route)> {
    let is_v4 = message.header.address_family == netlink_packet_route::AddressFamily::Inet;
    let unspecified: IpAddr = if is_v4 { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let mut subnet = Subnet { address: unspecified, bits: message.header.destination_prefix_length };
    let (mut table, mut metric) = (u32::from(message.header.table), 0);
    let (mut ifindex, mut gateway, mut source) = (0, None, None);
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(address) => subnet.address = ip(address)?,
            RouteAttribute::Table(number) => table = *number,
            RouteAttribute::Priority(number) => metric = *number,
            RouteAttribute::Oif(number) => ifindex = *number,
            RouteAttribute::Gateway(address) => gateway = ip(address),
            RouteAttribute::PrefSource(address) => source = ip(address),
            // One of them is as good as another, if its link is up.
            RouteAttribute::MultiPath(hops) => {
                let lost = RouteNextHopFlags::Dead | RouteNextHopFlags::Linkdown;
                (ifindex, gateway) = hops.iter().find(|hop| !hop.flags.intersects(lost)).map(hop)?;
            }
            _ => {}
        }
    }
    let is_alive = !message.header.flags.intersects(RouteFlags::Dead | RouteFlags::Linkdown);
    let way = match message.header.kind {
        RouteType::Unicast if is_alive => {
            let source = source.or_else(|| own_address(own, ifindex, gateway.unwrap_or(subnet.address)));
            Some(EgressRoute { ifindex, source, alternatives: 0 })
        }
        RouteType::BlackHole | RouteType::Unreachable | RouteType::Prohibit => Some(EgressRoute::NONE),
        RouteType::Throw => None,
        _ => return None,
    };
    Some((table, (subnet, metric, way)))
}

fn hop(hop: &RouteNextHop) -> (u32, Option<IpAddr>) {
    let gateway = hop.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Gateway(address) => ip(address),
        _ => None,
    });
    (hop.interface_index, gateway)
}

fn ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(v4) => Some(IpAddr::V4(*v4)),
        RouteAddress::Inet6(v6) => Some(IpAddr::V6(*v6)),
        _ => None,
    }
}

/// The interface's address that `towards` knows: one of its subnet, else the first. An unnumbered one borrows the host's first.
fn own_address(own: &[InterfaceAddr], ifindex: u32, towards: IpAddr) -> Option<IpAddr> {
    let usable = own.iter().filter(|own| own.is_usable && own.subnet.address.is_ipv4() == towards.is_ipv4());
    usable.min_by_key(|own| (own.ifindex != ifindex, !own.subnet.contains(towards))).map(|own| own.subnet.address)
}

#[cfg(test)]
mod tests;
