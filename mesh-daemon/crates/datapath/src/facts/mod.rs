//! Reads the host's interfaces, routes and neighbours by rtnetlink(7).
//!
//! Read-only but for one thing: it asks the kernel to resolve the next hop to a node, since an XDP program cannot.

pub(crate) mod addresses;
pub mod carrier;
mod changes;
pub(super) mod esp_device;
mod neighbours;
mod vxlan;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use mesh_common::addr::Mac;
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::link::{InfoKind, LinkAttribute, LinkFlags, LinkInfo, LinkLayerType, LinkMessage, LinkXdp};
use netlink_packet_route::route::{RouteFlags, RouteMessage};
use rtnetlink::Handle;
use tokio::time::Instant;

use self::addresses::HostAddresses;
use self::esp_device::Device;
use self::neighbours::Neighbours;
use super::desired::{Desired, Member, PortRange};
use super::netlink::{Netlink, NetlinkError, request};
use super::routes::{self, EgressRoute, Scope};
use super::subnet::Subnet;
use super::{ethtool, reserved};

pub use self::changes::Changes;

/// Name of the idle VXLAN device that enables GRO for tunnels.
pub(super) const GRO_DEVICE: &str = "mesh-gro";

/// Time between full dumps: some changes, such as those in other namespaces, send no notification.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// How long connections of tasks outlast their source address. A VPN's device is made anew within this time.
const LOST_ADDRESS_GRACE: Duration = Duration::from_secs(60);

/// An interface.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Interface {
    /// The interface index.
    pub ifindex: u32,
    /// Its link-layer address.
    pub mac: Mac,
    /// Largest IP packet it sends, bytes.
    pub mtu: u32,
    /// The XDP program it runs, if any.
    pub xdp_program: Option<u32>,
    /// Does it carry packets without link-layer headers, as WireGuard and tun do?
    pub is_l3: bool,
}

impl Interface {
    /// Whether the programs can read and write what it carries: InfiniBand has other headers.
    pub fn carries_frames(&self) -> bool {
        self.mac != Mac::ZERO || self.is_l3
    }
}

/// One interface, if the kernel has it.
pub async fn interface_named(name: &str) -> Option<Interface> {
    Some(interface(&link_named(name).await?)?.1)
}

/// The largest MTU that an interface's driver takes, if it says.
pub(super) async fn max_mtu(name: &str) -> Option<u32> {
    let attributes = link_named(name).await?.attributes;
    attributes.into_iter().find_map(|it| if let LinkAttribute::MaxMtu(mtu) = it { Some(mtu) } else { None })
}

async fn link_named(name: &str) -> Option<LinkMessage> {
    let observer = Observer::open().ok()?;
    observer.handle().link().get().match_name(name.to_owned()).execute().try_next().await.ok()?
}

/// The path to a node's VTEP address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Path {
    /// Interface it leaves by.
    pub ifindex: u32,
    /// Link-layer address of that interface.
    pub source_mac: Mac,
    /// Largest IP packet that gets there, bytes.
    pub mtu: u32,
    /// Link-layer address of the next hop.
    pub next_hop: Mac,
}

/// A snapshot of the host's network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Facts {
    /// Interfaces by name.
    pub interfaces: BTreeMap<String, Interface>,
    /// Paths to other nodes, by VTEP address. Those without a resolved next hop are absent.
    pub paths: BTreeMap<IpAddr, Path>,
    /// The interfaces by which routes to other nodes lead, whether their next hops answer or not.
    pub tunnel_links: BTreeSet<u32>,
    /// The ports that the kernel chooses from, for sockets and for its own tunnels.
    pub ephemeral_ports: Option<PortRange>,
    /// Whether the kernel forwards packets, as beside a Docker Engine or on a gateway.
    pub forwards: bool,
    /// Whether the first uplink segments TCP only outside a tunnel. It is asked only with [`super::desired::LocalNode::tunnel_tso`].
    pub lacks_tunnel_tso: bool,
    /// Whether the data path address is on a layer-3 device, such as a VPN's, or was when the node last had it.
    pub is_on_vpn: bool,
    /// Addresses that the node had a moment ago.
    pub lost_addresses: BTreeSet<IpAddr>,
    /// UDP ports that VXLAN devices of others listen on.
    pub vxlan_ports: BTreeSet<u16>,
    /// The node's addresses and their interfaces, without loopback addresses. A host route of the table `local` makes one too.
    pub addresses: BTreeMap<IpAddr, u32>,
    /// Every pair of address and interface: an unnumbered link repeats a NIC's address.
    pub holders: BTreeSet<(IpAddr, u32)>,
    /// The same with their subnets, to find the link of a floating address.
    pub host_addresses: HostAddresses,
    /// The routing table, with policy rules applied.
    pub routes: BTreeMap<Subnet, EgressRoute>,
    /// The same for packets that are to leave by an interface, and from addresses that policy rules name.
    pub scoped_routes: BTreeMap<(Scope, Subnet), EgressRoute>,
    /// Interfaces with a default route in a table of its own: packets from their addresses prefer them.
    pub gateways: BTreeSet<u32>,
    /// Interfaces by which a route leads.
    pub routed: BTreeSet<u32>,
    /// Interfaces that have VLANs.
    pub trunks: BTreeSet<u32>,
    /// The members of bonds, bridges and their like, by the index of the master.
    pub members: BTreeMap<u32, Vec<String>>,
    /// Veths whose peer is in another namespace, with the id of that.
    pub outward_veths: BTreeMap<u32, i32>,
    /// Cards, bonds, bridges and their like that are up and have no master. Each answers ARP for all addresses of the host.
    pub arp_responders: BTreeSet<u32>,
    /// Interfaces that are bridges.
    pub bridges: BTreeSet<u32>,
    /// The interfaces whose root qdisc limits or ranks traffic, with its kind.
    pub shapers: BTreeMap<u32, String>,
    /// Interfaces that only hold addresses: nothing comes in by them.
    pub dummies: BTreeSet<u32>,
    /// The XFRM interface.
    pub esp: Option<Device>,
}

impl Facts {
    /// The interfaces that have an address.
    pub(super) fn interfaces_with(&self, ip: IpAddr) -> impl Iterator<Item = u32> {
        self.holders
            .range((ip, 0)..=(ip, u32::MAX))
            .map(|(_, ifindex)| *ifindex)
            .chain(self.addresses.get(&ip).copied())
    }

    /// Whether a tunnel to `vtep` by this interface would bypass the node's VPN. When the VPN's route is gone, the default route would
    /// carry the tunnel in clear text.
    pub(super) fn bypasses_vpn(&self, vtep: IpAddr, ifindex: u32) -> bool {
        self.is_on_vpn && !self.is_l3(ifindex) && !self.routes.keys().any(|to| to.prefix > 0 && to.contains(vtep))
    }

    fn is_l3(&self, ifindex: u32) -> bool {
        self.interfaces.values().any(|interface| interface.ifindex == ifindex && interface.is_l3)
    }

    /// Adds the entries that only the previous dump has: an interrupted dump may lack any entry (`NLM_F_DUMP_INTR`).
    fn merge_previous(mut self, before: Self) -> Self {
        self.interfaces = before.interfaces.into_iter().chain(self.interfaces).collect();
        self.addresses = before.addresses.into_iter().chain(self.addresses).collect();
        self.routes = before.routes.into_iter().chain(self.routes).collect();
        self.scoped_routes = before.scoped_routes.into_iter().chain(self.scoped_routes).collect();
        self.routed.extend(before.routed);
        self.outward_veths.extend(before.outward_veths);
        self.arp_responders.extend(before.arp_responders);
        self.holders.extend(before.holders);
        self.gateways.extend(before.gateways);
        self.vxlan_ports.extend(before.vxlan_ports);
        self
    }

    /// The interfaces beside the uplinks that have an address at which published ports answer, or a route, and the
    /// [spare cards](Self::is_spare_card). A task's link is none, even if a DHCP client has given it an address.
    pub(super) fn devices<'a>(&'a self, desired: &'a Desired) -> impl Iterator<Item = (&'a str, &'a Interface)> {
        let node = &desired.node;
        let numbers = node.published_on().iter().filter_map(|ip| self.addresses.get(ip));
        let numbers: BTreeSet<_> = numbers.chain(&self.routed).collect();
        let interfaces = self.interfaces.iter().map(|(name, interface)| (name.as_str(), interface));
        interfaces.filter(move |(name, interface)| {
            let is_of_task = || desired.links().any(|link| link == name);
            let is_uplink = node.uplinks.iter().any(|uplink| uplink == name);
            let is_reached =
                numbers.contains(&interface.ifindex) || self.is_spare_card(interface.ifindex, &node.uplinks);
            is_reached && interface.carries_frames() && !is_uplink && !is_of_task()
        })
    }

    /// Whether a card would segment a frame if it were plain TCP. A bridge claims all offloads, and a layer-3 device has no card.
    pub(super) fn segments_only_plain(&self, name: &str) -> bool {
        let Some(interface) = self.interfaces.get(name).filter(|it| !it.is_l3) else { return false };
        let members = self.members.get(&interface.ifindex).filter(|_| self.bridges.contains(&interface.ifindex));
        let is_on = |card, feature| ethtool::is_on(card, feature).ok();
        let mut cards = members.into_iter().flatten().map(String::as_str).chain([name]);
        cards.any(|card| is_on(card, ethtool::TSO) == Some(true) && is_on(card, ethtool::TUNNEL_TSO) == Some(false))
    }

    /// Whether an interface has neither address nor route.
    pub(super) fn is_unnumbered(&self, ifindex: u32) -> bool {
        !self.routed.contains(&ifindex) && self.addresses.iter().all(|(ip, at)| *at != ifindex || is_link_local(*ip))
    }

    /// Whether neighbours may send to an unnumbered interface, because it shares their LAN with another (ARP flux). A veth is a
    /// card only if it leads where an uplink does; others lead to containers.
    pub(super) fn is_spare_card(&self, ifindex: u32, uplinks: &[String]) -> bool {
        let peers = uplinks.iter().filter_map(|name| self.outward_veths.get(&self.interfaces.get(name)?.ifindex));
        self.arp_responders.contains(&ifindex)
            && self.outward_veths.get(&ifindex).is_none_or(|peer| peers.clone().any(|its| its == peer))
            && self.is_unnumbered(ifindex)
    }
}

/// Reads and caches [`Facts`].
pub struct Observer {
    netlink: Netlink,
    changes: Changes,
    route_changes: Changes,
    neighbours: Neighbours,
    /// The kernel's answers about a large routing table.
    answers: Option<routes::Answers>,
    /// The last dump, without paths, and its expiry if no notification arrives.
    listed: (Facts, Instant),
    /// Route lookups since that dump, by source and destination.
    hops: BTreeMap<(Option<IpAddr>, IpAddr), Option<Hop>>,
    /// When each address was last seen.
    seen: BTreeMap<IpAddr, Instant>,
    /// [`Facts::is_on_vpn`], which outlasts the VPN's device.
    is_on_vpn: bool,
}

/// The next hop of a route.
#[derive(Clone, Copy)]
struct Hop {
    ifindex: u32,
    address: IpAddr,
    mtu: Option<u32>,
}

impl Observer {
    /// Opens a netlink socket in the current network namespace; its driver runs as a task of the
    /// current runtime and ends with the observer.
    ///
    /// # Errors
    /// No netlink.
    pub fn open() -> Result<Self, NetlinkError> {
        let netlink = Netlink::open()?;
        let changes = Changes::of_host().map_err(NetlinkError::Socket)?;
        Ok(Self {
            netlink,
            changes,
            route_changes: Changes::of_routes().map_err(NetlinkError::Socket)?,
            neighbours: Neighbours::open().map_err(NetlinkError::Socket)?,
            answers: None,
            listed: (Facts::default(), Instant::now()),
            hops: BTreeMap::new(),
            seen: BTreeMap::new(),
            is_on_vpn: false,
        })
    }

    /// Reads everything that `desired` depends on.
    ///
    /// # Errors
    /// A request failed.
    pub async fn read(&mut self, desired: &Desired) -> Result<Facts, NetlinkError> {
        let (mut facts, now) = (self.listed.0.clone(), Instant::now());
        if self.changes.take() || self.listed.1 <= now {
            self.hops.clear();
            self.listed.1 = now;
            let tasks = desired.links().map(String::as_str).collect();
            self.listed.0 = self.list(&tasks).await?;
            if self.changes.take() {
                facts = self.listed.0.clone().merge_previous(facts);
            } else {
                (facts, self.listed.1) = (self.listed.0.clone(), now + REFRESH_INTERVAL);
            }
        }
        // Whether it is the holder or not, a node serves a floating address as one of that link.
        let link_of = |ip: &IpAddr| Some((*ip, facts.host_addresses.subnet_of(*ip)?.1));
        facts.holders.extend(desired.node.floating.iter().filter_map(link_of));
        if let Some(vtep) = source(desired, &facts) {
            self.is_on_vpn = facts.interfaces_with(vtep).all(|ifindex| facts.is_l3(ifindex));
        }
        facts.is_on_vpn = self.is_on_vpn;
        facts.paths = self.paths(desired, &facts).await?;
        let hop = |member: &Member| self.hops.get(&(source(desired, &facts), member.vtep)).copied().flatten();
        facts.tunnel_links = desired.nodes.iter().filter_map(hop).map(|hop| hop.ifindex).collect();
        (facts.ephemeral_ports, facts.forwards) = (reserved::ephemeral(), reserved::forwards());
        facts.lacks_tunnel_tso =
            desired.node.tunnel_tso && desired.node.uplinks.first().is_some_and(|name| facts.segments_only_plain(name));
        self.seen.retain(|_, at| now.duration_since(*at) < LOST_ADDRESS_GRACE);
        self.seen.extend(facts.addresses.keys().map(|ip| (*ip, now)));
        facts.lost_addresses = self.seen.keys().copied().filter(|ip| !facts.addresses.contains_key(ip)).collect();
        Ok(facts)
    }

    /// Whether the kernel has told of a change since the last [`Self::read`].
    pub fn has_news(&mut self) -> bool {
        let now = Instant::now();
        if self.changes.take() {
            self.listed.1 = now;
        }
        self.listed.1 <= now
    }

    /// Waits until the kernel has resolved a next hop that the last [`Self::read`] lacked.
    pub async fn until_resolved(&self) {
        self.neighbours.until_resolved().await;
    }

    /// Reads everything but the paths to nodes. `tasks` holds the names of the tasks' links.
    ///
    /// # Errors
    /// A request failed.
    pub async fn list(&mut self, tasks: &BTreeSet<&str>) -> Result<Facts, NetlinkError> {
        let (links, own) = (self.links().await?, self.addresses().await?);
        let addresses = own.iter().filter_map(interface_addr);
        let of_kind = |kind: LinkInfo| links.iter().filter(move |link| infos(link).any(|info| *info == kind));
        let vlans = of_kind(LinkInfo::Kind(InfoKind::Vlan)).flat_map(|link| &link.attributes);
        let mut facts = Facts {
            interfaces: links.iter().filter_map(interface).collect(),
            vxlan_ports: vxlan::ports(self.handle(), &links, tasks).await,
            holders: addresses.clone().collect(),
            host_addresses: HostAddresses::of(own.iter()),
            addresses: addresses.filter(|(ip, _)| !ip.is_loopback()).collect(),
            trunks: vlans
                .filter_map(|it| if let LinkAttribute::Link(lower) = it { Some(*lower) } else { None })
                .collect(),
            members: members(&links),
            outward_veths: of_kind(LinkInfo::Kind(InfoKind::Veth))
                .filter_map(|link| Some((link.header.index, peer_namespace(link)?)))
                .collect(),
            arp_responders: links.iter().filter(|link| answers_arp(link)).map(|link| link.header.index).collect(),
            dummies: of_kind(LinkInfo::Kind(InfoKind::Dummy)).map(|link| link.header.index).collect(),
            bridges: of_kind(LinkInfo::Kind(InfoKind::Bridge)).map(|link| link.header.index).collect(),
            shapers: links.iter().filter_map(shaper).collect(),
            esp: links.iter().find_map(esp_device::device),
            ..Facts::default()
        };
        if self.route_changes.take() {
            self.answers = None;
        }
        let host = routes::read_all(&self.netlink.handle, facts.addresses.keys().copied(), &mut self.answers).await?;
        (facts.routes, facts.scoped_routes) = (host.routes, host.scoped_routes);
        (facts.gateways, facts.routed) = (host.gateways, host.routed);
        for (ip, ifindex) in host.local {
            facts.addresses.entry(ip).or_insert(ifindex);
        }
        Ok(facts)
    }

    async fn paths(&mut self, desired: &Desired, facts: &Facts) -> Result<BTreeMap<IpAddr, Path>, NetlinkError> {
        let neighbours = self.neighbours.dump(&self.netlink.handle).await?;
        let (mut paths, mut stale) = (BTreeMap::new(), BTreeSet::new());
        let from = source(desired, facts);
        let interfaces: BTreeMap<_, _> = facts.interfaces.values().map(|it| (it.ifindex, it)).collect();
        for member in desired.nodes.iter() {
            let Some(Hop { ifindex, address, mtu }) = self.hop(from, member.vtep).await? else { continue };
            let Some(source) = interfaces.get(&ifindex) else { continue };
            let mtu = mtu.map_or(source.mtu, |mtu| mtu.min(source.mtu));
            let path = |next_hop| (member.vtep, Path { ifindex, source_mac: source.mac, mtu, next_hop });
            if source.is_l3 {
                // An L3 device needs no neighbour entry.
                paths.extend([path(Mac::ZERO)]);
                continue;
            }
            if facts.bypasses_vpn(member.vtep, ifindex) {
                continue;
            }
            let neighbour = neighbours.get(&(ifindex, address));
            paths.extend(neighbour.map(|neighbour| path(neighbour.mac)));
            self.neighbours.awaited.extend(neighbour.is_none().then_some((ifindex, address)));
            stale.extend(neighbour.is_none_or(|neighbour| !neighbour.fresh).then_some((ifindex, address)));
        }
        for (ifindex, address) in stale {
            // Its interface may be gone, or the table full: that node waits, and no other.
            let _next_pass = neighbours::resolve(self.handle(), ifindex, address).await;
        }
        Ok(paths)
    }

    /// Reads interfaces only.
    ///
    /// # Errors
    /// The request failed.
    pub async fn read_interfaces(&self) -> Result<Facts, NetlinkError> {
        let links = self.links().await?;
        let interfaces = links.iter().filter_map(interface).collect();
        Ok(Facts { interfaces, esp: links.iter().find_map(esp_device::device), ..Facts::default() })
    }

    /// A netlink handle to the links of this namespace.
    pub fn handle(&self) -> &Handle {
        &self.netlink.handle
    }

    async fn links(&self) -> Result<Vec<LinkMessage>, NetlinkError> {
        self.handle().link().get().execute().try_collect().await.map_err(request("list interfaces"))
    }

    async fn addresses(&self) -> Result<Vec<AddressMessage>, NetlinkError> {
        self.handle().address().get().execute().try_collect().await.map_err(request("list addresses"))
    }

    /// The first hop of the route to an address; `None` if there is no route.
    async fn hop(&mut self, from: Option<IpAddr>, to: IpAddr) -> Result<Option<Hop>, NetlinkError> {
        if let Some(known) = self.hops.get(&(from, to)) {
            return Ok(*known);
        }
        let mut query = routes::query(from, to);
        let mut hop = routes::look_up(self.handle(), query.clone()).await?.and_then(|route| hop(&route, to));
        if let Some(hop) = hop.as_mut().filter(|hop| hop.mtu.is_some()) {
            // Only the configured MTU counts. A learnt one may stem from a connection to a published port there, and
            // already exclude the tunnel overhead.
            query.header.flags = RouteFlags::FibMatch;
            hop.mtu = routes::look_up(self.handle(), query).await?.and_then(|entry| routes::read(&entry).mtu);
        }
        self.hops.insert((from, to), hop);
        Ok(hop)
    }
}

/// The source address of tunnels, while the node has it.
fn source(desired: &Desired, facts: &Facts) -> Option<IpAddr> {
    Some(desired.node.vtep).filter(|vtep| facts.addresses.contains_key(vtep))
}

fn name(link: &LinkMessage) -> Option<&str> {
    link.attributes.iter().find_map(|it| if let LinkAttribute::IfName(name) = it { Some(name.as_str()) } else { None })
}

fn members(links: &[LinkMessage]) -> BTreeMap<u32, Vec<String>> {
    let mut members: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for link in links {
        for attribute in &link.attributes {
            if let LinkAttribute::Controller(master) = attribute {
                members.entry(*master).or_default().extend(name(link).map(str::to_owned));
            }
        }
    }
    members
}

fn shaper(link: &LinkMessage) -> Option<(u32, String)> {
    const KINDS: [&str; 11] = ["cake", "cbq", "drr", "ets", "hfsc", "htb", "netem", "prio", "qfq", "taprio", "tbf"];
    let kind =
        link.attributes.iter().find_map(|it| if let LinkAttribute::Qdisc(kind) = it { Some(kind) } else { None })?;
    KINDS.contains(&kind.as_str()).then(|| (link.header.index, kind.clone()))
}

fn infos(link: &LinkMessage) -> impl Iterator<Item = &LinkInfo> {
    link.attributes
        .iter()
        .filter_map(|it| if let LinkAttribute::LinkInfo(all) = it { Some(all) } else { None })
        .flatten()
}

fn peer_namespace(link: &LinkMessage) -> Option<i32> {
    link.attributes.iter().find_map(|it| if let LinkAttribute::LinkNetNsId(id) = it { Some(*id) } else { None })
}

/// A card has no kind. Tunnels and taps lead to no LAN of the host.
fn answers_arp(link: &LinkMessage) -> bool {
    let is_on_lan = infos(link).all(|info| match info {
        LinkInfo::Kind(InfoKind::Veth) => peer_namespace(link).is_some(),
        LinkInfo::Kind(kind) => matches!(kind, InfoKind::Bond | InfoKind::Bridge | InfoKind::Vlan | InfoKind::MacVlan),
        _ => true,
    });
    let has_master = link.attributes.iter().any(|it| matches!(it, LinkAttribute::Controller(_)));
    let flags = link.header.flags;
    is_on_lan
        && !has_master
        && flags.contains(LinkFlags::Up | LinkFlags::Broadcast)
        && !flags.contains(LinkFlags::Noarp)
}

fn is_link_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

pub(super) fn interface(link: &LinkMessage) -> Option<(String, Interface)> {
    let is_l3 = has_no_header(link.header.link_layer_type);
    let mut interface = Interface { ifindex: link.header.index, mac: Mac::ZERO, mtu: 0, xdp_program: None, is_l3 };
    for attribute in &link.attributes {
        match attribute {
            LinkAttribute::Address(bytes) => interface.mac = mac_of(bytes).unwrap_or(Mac::ZERO),
            LinkAttribute::Mtu(mtu) => interface.mtu = *mtu,
            LinkAttribute::Xdp(xdp) => {
                interface.xdp_program = xdp.iter().find_map(|part| match part {
                    LinkXdp::ProgId(id) => Some(*id),
                    _ => None,
                });
            }
            _ => {}
        }
    }
    Some((name(link)?.to_owned(), interface))
}

/// The kinds of devices to which the kernel gives a packet without its link-layer header (`dev_is_mac_header_xmit`).
fn has_no_header(kind: LinkLayerType) -> bool {
    use LinkLayerType as Kind;
    let tunnels = [Kind::Tunnel, Kind::Tunnel6, Kind::Sit, Kind::Ipgre, Kind::Ip6gre];
    matches!(kind, Kind::None | Kind::Ppp | Kind::Rawip) || tunnels.contains(&kind)
}

/// An address of this node, and its interface.
pub(super) fn interface_addr(message: &AddressMessage) -> Option<(IpAddr, u32)> {
    let (mut address, mut local) = (None, None);
    for attribute in &message.attributes {
        match attribute {
            AddressAttribute::Address(ip) => address = Some(*ip),
            // Ours where `Address` is the other end of a point-to-point link.
            AddressAttribute::Local(ip) => local = Some(*ip),
            _ => {}
        }
    }
    Some((local.or(address)?, message.header.index))
}

fn hop(route: &RouteMessage, to: IpAddr) -> Option<Hop> {
    let EgressRoute { ifindex, gateway, mtu, .. } = routes::read(route);
    (ifindex != 0).then(|| Hop { ifindex, address: gateway.unwrap_or(to), mtu })
}

fn mac_of(bytes: &[u8]) -> Option<Mac> {
    Some(Mac { bytes: bytes.try_into().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_default_route_of_a_card_bypasses_a_vpn() {
        const CARD: u32 = 2;
        const VPN: u32 = 3;
        let interface =
            |ifindex| Interface { ifindex, mac: Mac::ZERO, mtu: 1500, xdp_program: None, is_l3: ifindex == VPN };
        let route = |to: &str| (to.parse().unwrap(), EgressRoute::default());
        let mut facts = Facts {
            interfaces: [("eth0".to_owned(), interface(CARD)), ("wg0".to_owned(), interface(VPN))].into(),
            routes: [route("0.0.0.0/0"), route("192.168.1.0/24")].into(),
            is_on_vpn: true,
            ..Facts::default()
        };
        let (remote, on_lan) = ([10, 62, 0, 2].into(), [192, 168, 1, 5].into());
        assert!(facts.bypasses_vpn(remote, CARD));
        assert!(!facts.bypasses_vpn(remote, VPN) && !facts.bypasses_vpn(on_lan, CARD));
        facts.is_on_vpn = false;
        assert!(!facts.bypasses_vpn(remote, CARD));
    }

    #[test]
    fn a_listing_that_a_change_has_cut_short_loses_nothing_and_brings_what_is_new() {
        let listing = |of: &[(u8, u32)]| Facts {
            addresses: of.iter().map(|(last, ifindex)| ([192, 0, 2, *last].into(), *ifindex)).collect(),
            ..Facts::default()
        };
        assert_eq!(
            listing(&[(2, 9), (3, 9)]).merge_previous(listing(&[(1, 7), (2, 7)])),
            listing(&[(1, 7), (2, 9), (3, 9)])
        );
    }
}
