//! The host's routes (rtnetlink(7)), which the packets of tasks follow.
//!
//! The kernel is asked, so that policy rules, metrics and next-hop objects mean what they mean for the host. Its answer can only change
//! at the border of a prefix that a route or rule names, so one address stands for each. See docs/decisions/0035-routes-from-the-kernel.md.

mod listing;
mod samples;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::time::Duration;

use futures_util::TryStreamExt as _;
use mesh_common::header::proto;
use mesh_common::limits;
use netlink_packet_core::DefaultNla;
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteMessage, RouteMetric, RouteType, RouteVia,
};
use rtnetlink::{Handle, RouteMessageBuilder};
use tokio::time::Instant;

use self::listing::Listing;
pub use self::listing::local_addresses;
use super::netlink::{NetlinkError, request};
use super::subnet::Subnet;
use super::subnet::addr;

/// A user that no rule is meant for.
const NO_USER: u32 = u32::MAX - 2;
/// `RTA_IP_PROTO`.
const PROTOCOL: u16 = 27;
/// The answers about a table of this many prefixes are kept. Those about a smaller one cost too little.
const LARGE_TABLE: usize = 1000;
/// For how long, per prefix: an IPv6 router fails without a notification, and asking again should take a bounded share of a CPU.
const LIFETIME_PER_PREFIX: Duration = Duration::from_millis(10);

/// Where a route leads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EgressRoute {
    /// The interface; 0 if the route says that nothing does.
    pub ifindex: u32,
    /// The node's own address there, if it has one of the family.
    pub source: Option<IpAddr>,
    /// The next hop, unless the destination is on the link.
    pub gateway: Option<IpAddr>,
    /// Its own MTU, if it has one.
    pub mtu: Option<u32>,
}

/// What a lookup is given besides its destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// The interface by which a packet is to leave.
    Interface(u32),
    /// Its source address.
    Source(IpAddr),
}

/// The host's routing; `Facts` describes the fields.
#[derive(Clone, Default)]
pub(super) struct HostRoutes {
    pub(super) routes: BTreeMap<Subnet, EgressRoute>,
    pub(super) scoped_routes: BTreeMap<(Scope, Subnet), EgressRoute>,
    pub(super) gateways: BTreeSet<u32>,
    pub(super) routed: BTreeSet<u32>,
    /// The addresses that the table `local` has a host route for, with its interface.
    pub(super) local: BTreeSet<(IpAddr, u32)>,
}

/// What the kernel has said about a listing.
pub(super) struct Answers {
    listing: Listing,
    host: HostRoutes,
    expires: Instant,
}

/// Reads the routes of both families for a host with these addresses. The caller empties `kept` at a notification; the listing shows
/// the routes that go with a link, for which there is none.
pub(super) async fn read_all(
    handle: &Handle,
    own: impl Iterator<Item = IpAddr>,
    kept: &mut Option<Answers>,
) -> Result<HostRoutes, NetlinkError> {
    let listing = Listing::read(handle).await?;
    if let Some(kept) = kept.as_ref().filter(|kept| kept.listing == listing && Instant::now() < kept.expires) {
        return Ok(kept.host.clone());
    }
    let host = ask_all(handle, &listing, own).await?;
    let expires = Instant::now() + LIFETIME_PER_PREFIX.saturating_mul(host.routes.len().try_into().unwrap_or(u32::MAX));
    *kept = (host.routes.len() >= LARGE_TABLE).then(|| Answers { listing, host: host.clone(), expires });
    Ok(host)
}

async fn ask_all(
    handle: &Handle,
    listing: &Listing,
    own: impl Iterator<Item = IpAddr>,
) -> Result<HostRoutes, NetlinkError> {
    let (gateways, routed) = (listing.gateways.clone(), listing.routed.clone());
    let mut host = HostRoutes { gateways, routed, local: listing.local.clone(), ..HostRoutes::default() };
    let everywhere = samples::of(listing.prefixes(None), &listing.holes);
    for (to, sample) in &everywhere {
        let mut route = ask(handle, *sample, None).await?;
        if let Some(from) =
            (route.ifindex == 0 && sample.is_ipv6() && listing.has_sources()).then(|| source_for(*sample)).flatten()
        {
            route = ask(handle, *sample, Some(Scope::Source(from))).await?;
        }
        host.routed.extend(Some(route.ifindex).filter(|ifindex| *ifindex != 0 && listing.has_no_interface(to)));
        host.routes.insert(*to, route);
    }
    let sources: BTreeSet<_> =
        own.chain(host.local.iter().map(|(ip, _)| *ip)).filter(|ip| listing.has_rule_for(*ip)).collect();
    let interfaces = host.routed.iter().map(|ifindex| Scope::Interface(*ifindex));
    for scope in interfaces.chain(sources.into_iter().map(Scope::Source)) {
        if host.scoped_routes.len() > limits::SCOPED_ROUTES as usize {
            break;
        }
        let samples = match scope {
            Scope::Interface(ifindex) => samples::of(listing.prefixes(Some(ifindex)), &listing.holes),
            Scope::Source(from) => {
                everywhere.iter().copied().filter(|(_, to)| to.is_ipv4() == from.is_ipv4()).collect()
            }
        };
        for (to, sample) in samples {
            host.scoped_routes.insert((scope, to), ask(handle, sample, Some(scope)).await?);
        }
    }
    Ok(host)
}

/// The source of a socket of the host. Without a route, IPv6 chooses one and looks again, which finds the routes for one source. Connecting
/// sends nothing.
fn source_for(to: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect((to, 9)).and_then(|()| socket.local_addr()).ok().map(|own| own.ip())
}

/// The kernel's route for a packet of a task, which has no mark, no user, and no protocol that a rule is likely to name.
async fn ask(handle: &Handle, to: IpAddr, scope: Option<Scope>) -> Result<EgressRoute, NetlinkError> {
    let (from, by) = match scope {
        Some(Scope::Source(from)) => (Some(from), None),
        Some(Scope::Interface(ifindex)) => (None, Some(ifindex)),
        None => (None, None),
    };
    let mut query = query(from, to);
    let icmp = if to.is_ipv4() { proto::ICMP } else { proto::ICMPV6 };
    query
        .attributes
        .extend([RouteAttribute::Uid(NO_USER), RouteAttribute::Other(DefaultNla::new(PROTOCOL, vec![icmp]))]);
    query.attributes.extend(by.map(RouteAttribute::Oif));
    let answer = look_up(handle, query.clone()).await?.filter(|answer| answer.header.kind == RouteType::Unicast);
    let mut route = answer.as_ref().map(read).unwrap_or_default();
    route.source = route.source.or(from).filter(|ip| addr(*ip).is_of_one_host());
    // Given an interface, IPv4 takes a destination without a route for a neighbour. No entry matches then.
    let may_guess = by.is_some() && route.gateway.is_none();
    query.header.flags = RouteFlags::FibMatch;
    let entry = if may_guess || route.mtu.is_some() { look_up(handle, query).await? } else { None };
    let is_guess = may_guess && entry.is_none();
    // The answer may have a path MTU that holds for the sample alone.
    route.mtu = entry.and_then(|entry| read(&entry).mtu);
    Ok(if is_guess || by.is_some_and(|by| by != route.ifindex) { EgressRoute::default() } else { route })
}

/// The request for the route to one address.
pub(super) fn query(from: Option<IpAddr>, to: IpAddr) -> RouteMessage {
    let mut message = match to {
        IpAddr::V4(v4) => RouteMessageBuilder::<Ipv4Addr>::new().destination_prefix(v4, 32).build(),
        IpAddr::V6(v6) => RouteMessageBuilder::<Ipv6Addr>::new().destination_prefix(v6, 128).build(),
    };
    if let Some(from) = from {
        message.header.source_prefix_length = message.header.destination_prefix_length;
        message.attributes.push(RouteAttribute::Source(from.into()));
    }
    message
}

/// The kernel's answer to a [`query`]; `None` if there is no route.
pub(super) async fn look_up(handle: &Handle, query: RouteMessage) -> Result<Option<RouteMessage>, NetlinkError> {
    let answer: Result<Vec<RouteMessage>, _> = handle.route().get(query).execute().try_collect().await;
    match answer {
        Ok(routes) => Ok(routes.into_iter().next()),
        // ENETUNREACH and its like: an answer, not a failure.
        Err(rtnetlink::Error::NetlinkError(_)) => Ok(None),
        Err(error) => Err(request("look up a route")(error)),
    }
}

/// Where such an answer leads.
pub(super) fn read(answer: &RouteMessage) -> EgressRoute {
    let mut route = EgressRoute::default();
    for attribute in &answer.attributes {
        match attribute {
            RouteAttribute::Oif(ifindex) => route.ifindex = *ifindex,
            RouteAttribute::PrefSource(address) => route.source = ip(address),
            RouteAttribute::Gateway(address) => route.gateway = ip(address),
            // Of an IPv4 route (RFC 8950).
            RouteAttribute::Via(RouteVia::Inet6(v6)) => route.gateway = Some(IpAddr::V6(*v6)),
            RouteAttribute::Metrics(all) => {
                route.mtu = all.iter().find_map(|it| if let RouteMetric::Mtu(mtu) = it { Some(*mtu) } else { None });
            }
            _ => {}
        }
    }
    route
}

fn ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(v4) => Some(IpAddr::V4(*v4)),
        RouteAddress::Inet6(v6) => Some(IpAddr::V6(*v6)),
        _ => None,
    }
}
