//! Creates a task's veth pairs, addresses and routes.
//!
//! The host side has no address and no bridge: the data path's programs handle its packets. GRO is enabled on the task
//! side once both ends are up; without it the kernel drops redirected packets and does not count them.

use std::net::IpAddr;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use mesh_base::cidr::Cidr;
use mesh_base::report::chain;
use mesh_datapath::{Mac, ethtool, netlink};
use mesh_model::id::TaskId;
use mesh_model::standalone::MAX_LINKS;
use mesh_runtime::{RuntimeError, netns};
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::{AddressAttribute, AddressFlags};
use rtnetlink::packet_route::link::{LinkAttribute, LinkMessage};
use rtnetlink::packet_route::route::{
    RouteAttribute, RouteFlags, RouteMessage, RouteMetric, RouteProtocol, RouteScope,
};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute};
use rtnetlink::{Handle, IpVersion, LinkUnspec, LinkVeth, RouteMessageBuilder};
use tokio::task::JoinSet;

/// A veth pair to create.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VethSpec {
    /// The link number, which is part of both interface names.
    pub(crate) number: usize,
    /// MAC address of the task side.
    pub(crate) mac: [u8; 6],
    pub(crate) addresses: Vec<Cidr>,
    /// Default gateways, one per family: see [`egress_link`].
    pub(crate) gateways: Vec<IpAddr>,
    /// The address at which tasks reach their node.
    pub(crate) host: Option<IpAddr>,
    /// Route MTU within the network, which leaves room for encapsulation.
    pub(crate) mtu: u32,
    /// MTU of the default route, also limited by the host's default route.
    pub(crate) outside_mtu: u32,
    /// Interface MTU. It can be larger, because packets of clients at this node are not tunnelled.
    pub(crate) link_mtu: u32,
    /// Interface alias of the host side.
    pub(crate) alias: Option<String>,
    /// Whether the link keeps the default routes, whatever other links there are.
    pub(crate) is_pinned: bool,
}

impl VethSpec {
    pub(crate) fn has_ipv6(&self) -> bool {
        self.addresses.iter().any(|cidr| cidr.address.is_ipv6())
    }
}

/// Why a veth operation failed.
#[derive(Debug, thiserror::Error)]
pub enum VethError {
    /// The netlink socket could not be opened.
    #[error("open a netlink socket")]
    Socket(#[source] std::io::Error),
    /// A netlink request failed.
    #[error("{what}")]
    Netlink {
        /// The operation.
        what: String,
        /// The cause.
        #[source]
        source: rtnetlink::Error,
    },
    /// The task's namespace could not be entered.
    #[error(transparent)]
    Namespace(#[from] RuntimeError),
    /// The task's namespace cannot be opened.
    #[error("open {}", path.display())]
    Open {
        /// Where it is pinned.
        path: PathBuf,
        /// The cause.
        #[source]
        source: std::io::Error,
    },
    /// GRO could not be enabled, so the link would drop redirected packets.
    #[error("enable GRO on {link}")]
    Gro {
        /// The interface.
        link: String,
        /// The cause.
        #[source]
        source: std::io::Error,
    },
}

/// First routing table for source-based reply routes; each link of a task has its own.
const FIRST_REPLY_TABLE: u32 = 1000;

/// Disabled, so that a task's own tunnel traffic is segmented before encapsulation: GSO handles only one tunnel level.
const TUNNEL_OFFLOADS: [&str; 6] = [
    "tx-udp_tnl-segmentation",
    "tx-udp_tnl-csum-segmentation",
    "tx-gre-segmentation",
    "tx-gre-csum-segmentation",
    "tx-ipxip4-segmentation",
    "tx-ipxip6-segmentation",
];

/// Creates and removes veth pairs.
pub(crate) struct VethManager {
    handle: Handle,
    _driver: JoinSet<()>,
}

/// Name of the host side: a prefix of the task id, and the link's index.
pub(crate) fn host_name(task: TaskId, number: usize) -> String {
    let (id, number) = (task.to_string(), number.to_string());
    // IFNAMSIZ leaves 15 characters. 11 digits of base 36 are 56 of the id's 128 random bits.
    let digits = 13_usize.saturating_sub(number.len()).min(11);
    format!("m{}-{number}", id.get(..digits).unwrap_or(&id))
}

/// Temporary name of the task side until it moves into the namespace.
fn peer_name(host: &str) -> String {
    host.replacen('m', "p", 1)
}

impl VethManager {
    pub(crate) fn open() -> Result<Self, VethError> {
        let (handle, driver) = connect()?;
        Ok(Self { handle, _driver: driver })
    }

    /// Name and alias of every host interface that has an alias.
    pub(crate) async fn aliases(&self) -> Result<Vec<(String, String)>, VethError> {
        use futures_util::TryStreamExt as _;
        let links: Result<Vec<_>, _> = self.handle.link().get().execute().try_collect().await;
        let links = links.map_err(|source| VethError::Netlink { what: "list the links".to_owned(), source })?;
        let aliases = links.iter().filter_map(|link| {
            let (mut name, mut alias) = (None, None);
            for attribute in &link.attributes {
                match attribute {
                    LinkAttribute::IfName(text) => name = Some(text.clone()),
                    LinkAttribute::IfAlias(text) => alias = Some(text.clone()),
                    _ => {}
                }
            }
            Some((name?, alias?))
        });
        Ok(aliases.collect())
    }

    /// Creates the missing links of a task. Returns the names of the host sides.
    pub(crate) async fn connect(
        &self,
        task: TaskId,
        netns: &Path,
        veth_specs: &[VethSpec],
    ) -> Result<Vec<String>, VethError> {
        let (inside, _driver) = connect_in(netns)?;
        if veth_specs.iter().flat_map(|veth_spec| &veth_spec.addresses).any(|cidr| cidr.address.is_ipv6()) {
            netns::enter(netns, allow_ipv6)?;
        }
        let lo = index(&inside, "lo").await?;
        if let Some(lo) = lo {
            set(&inside, LinkUnspec::new_with_index(lo).up().build(), "bring up lo").await?;
        }
        let mut names = Vec::new();
        for veth_spec in veth_specs {
            let number = veth_spec.number;
            let name = host_name(task, number);
            if index(&inside, &task_name(number)).await?.is_none() {
                self.make(&inside, netns, &name, number, veth_spec).await?;
                add_gateway_routes(&inside, veth_specs, veth_spec).await?;
            }
            names.push(name);
        }
        Ok(names)
    }

    async fn make(
        &self,
        inside: &Handle,
        netns: &Path,
        name: &str,
        number: usize,
        veth_spec: &VethSpec,
    ) -> Result<(), VethError> {
        // An earlier attempt may have left a partly configured link.
        self.remove(name).await?;
        let peer = peer_name(name);
        let netlink = |what: String| move |source| VethError::Netlink { what, source };
        let pair = LinkVeth::new(name, &peer).mtu(veth_spec.link_mtu).build();
        self.handle.link().add(pair).execute().await.map_err(netlink(format!("create veth {name}")))?;
        // The node's end needs no address and no route. A host without IPv6 has no such file.
        let _ = std::fs::write(format!("/proc/sys/net/ipv6/conf/{name}/disable_ipv6"), "1");
        let target = std::fs::File::open(netns).map_err(|source| VethError::Open { path: netns.to_owned(), source })?;
        let moved = LinkUnspec::new_with_name(&peer).setns_by_fd(target.as_raw_fd()).build();
        set(&self.handle, moved, "move the task's end into its namespace").await?;
        let Some(at) = index(inside, &peer).await? else {
            return Err(netlink(format!("find {peer} in the namespace"))(rtnetlink::Error::RequestFailed));
        };
        let own = task_name(number);
        let end = LinkUnspec::new_with_index(at)
            .name(&own)
            .address(veth_spec.mac.to_vec())
            .mtu(veth_spec.link_mtu)
            .up()
            .build();
        set(inside, end, "bring up the task's end").await?;
        let mut end = LinkUnspec::new_with_name(name).up().build();
        end.attributes.extend(veth_spec.alias.clone().map(LinkAttribute::IfAlias));
        set(&self.handle, end, "bring up the node's end").await?;
        for cidr in &veth_spec.addresses {
            add_address(inside, at, *cidr).await.map_err(netlink(format!("add address {cidr}")))?;
            let route = inside.route().add(to_subnet(*cidr, at, veth_spec.mtu)).execute().await;
            route.map_err(netlink(format!("route {}", cidr.network())))?;
        }
        netns::enter(netns, || ethtool::set_features(&own, &[ethtool::GRO], &TUNNEL_OFFLOADS))?
            .map_err(|source| VethError::Gro { link: own.clone(), source })
    }

    /// The numbers of a task's links that are not wanted, or lack an address.
    pub(crate) async fn stale(&self, task: TaskId, netns: &Path, wanted: &[VethSpec]) -> Result<Vec<usize>, VethError> {
        use futures_util::TryStreamExt as _;
        let (inside, _driver) = connect_in(netns)?;
        let failed = |source| VethError::Netlink { what: "list the task's links".to_owned(), source };
        let links: Vec<_> = inside.link().get().execute().try_collect().await.map_err(failed)?;
        let addresses: Vec<_> = inside.address().get().execute().try_collect().await.map_err(failed)?;
        let mut stale = Vec::new();
        for link in links {
            let is_named = |number: &usize| link.attributes.contains(&LinkAttribute::IfName(task_name(*number)));
            let Some(number) = (0..MAX_LINKS).find(is_named) else { continue };
            let own = || addresses.iter().filter(|address| address.header.index == link.header.index);
            let has = |cidr: &Cidr| {
                own().any(|address| address.attributes.contains(&AddressAttribute::Address(cidr.address)))
            };
            // A container may have IPv6 switched off.
            let fits = |spec: &VethSpec| {
                spec.number == number && (spec.addresses.is_empty() || spec.addresses.iter().any(has))
            };
            if !wanted.iter().any(fits) && index(&self.handle, &host_name(task, number)).await?.is_some() {
                stale.push(number);
            }
        }
        Ok(stale)
    }

    /// Removes the links of a task. Those that are gone already are no error.
    pub(crate) async fn disconnect(&self, task: TaskId, links: &[usize]) -> Result<(), VethError> {
        for &number in links {
            self.remove(&host_name(task, number)).await?;
        }
        Ok(())
    }

    /// Removes all links of a task.
    async fn disconnect_all(&self, task: TaskId) -> Result<(), VethError> {
        let mut number = 0;
        // `network disconnect` leaves gaps in the numbers.
        while number < MAX_LINKS || index(&self.handle, &host_name(task, number)).await?.is_some() {
            self.remove(&host_name(task, number)).await?;
            number += 1;
        }
        Ok(())
    }

    async fn remove(&self, name: &str) -> Result<(), VethError> {
        let Some(at) = index(&self.handle, name).await? else { return Ok(()) };
        let gone = netlink::removed(self.handle.link().del(at).execute().await);
        gone.map_err(|source| VethError::Netlink { what: format!("remove link {name}"), source })
    }
}

/// Removes the links of these tasks when no agent runs. The kernel would only do so some time after their namespaces are gone.
///
/// # Errors
///
/// If a link cannot be removed.
pub async fn remove_links(tasks: &[TaskId]) -> Result<(), VethError> {
    let veths = VethManager::open()?;
    for task in tasks {
        veths.disconnect_all(*task).await?;
    }
    Ok(())
}

/// Adds IPv6 addresses and gateways to existing links. Idempotent.
pub(crate) async fn add_ipv6(netns: &Path, additions: &[VethSpec]) -> Result<(), VethError> {
    let (inside, _driver) = connect_in(netns)?;
    netns::enter(netns, allow_ipv6)?;
    for veth_spec in additions {
        let number = veth_spec.number;
        let (Some(cidr), Some(link)) = (veth_spec.addresses.first(), index(&inside, &task_name(number)).await?) else {
            continue;
        };
        match add_address(&inside, link, *cidr).await {
            Ok(()) => add_gateway_routes(&inside, additions, veth_spec).await?,
            Err(rtnetlink::Error::NetlinkError(error)) if error.raw_code() == -nix::libc::EEXIST => {}
            Err(source) => return Err(VethError::Netlink { what: format!("add address {cidr}"), source }),
        }
    }
    Ok(())
}

/// Renews the default and reply routes after links were added or removed. `additions` are those of [`add_ipv6`].
pub(crate) async fn reroute(netns: &Path, veth_specs: &[VethSpec], additions: &[VethSpec]) -> Result<(), VethError> {
    use futures_util::TryStreamExt as _;
    let (inside, _driver) = connect_in(netns)?;
    let is_reply_table = |attribute: &RuleAttribute| matches!(attribute, RuleAttribute::Table(table) if (table.wrapping_sub(FIRST_REPLY_TABLE) as usize) < MAX_LINKS);
    for family in [IpVersion::V4, IpVersion::V6] {
        // A kernel without policy routing has no rules.
        let rules: Vec<_> = inside.rule().get(family).execute().try_collect().await.unwrap_or_default();
        for rule in rules.into_iter().filter(|rule| rule.attributes.iter().any(is_reply_table)) {
            let removed = inside.rule().del(rule).execute().await;
            removed.map_err(|source| VethError::Netlink { what: "remove a reply rule".to_owned(), source })?;
        }
    }
    for all in [veth_specs, additions] {
        for veth_spec in all {
            add_gateway_routes(&inside, all, veth_spec).await?;
        }
    }
    Ok(())
}

/// The MTUs of a link, as [`VethSpec`] has them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Mtus {
    pub(crate) network: u32,
    pub(crate) outside: u32,
    pub(crate) link: u32,
}

/// Sets the MTUs of the routes by the link with this host side, in all tables. That of the link only grows.
pub(crate) async fn set_mtus(netns: &Path, name: &str, mtus: Mtus) -> Result<(), VethError> {
    use futures_util::TryStreamExt as _;
    let (inside, _driver) = connect_in(netns)?;
    let failed = |source| VethError::Netlink { what: format!("change the MTUs of {name}"), source };
    let own = task_name(name.rsplit_once('-').and_then(|(_, number)| number.parse().ok()).unwrap_or(0));
    let Some(link) = inside.link().get().match_name(own).execute().try_next().await.map_err(failed)? else {
        return Ok(());
    };
    let at = link.header.index;
    if link.attributes.iter().any(|attribute| matches!(attribute, LinkAttribute::Mtu(mtu) if *mtu < mtus.link)) {
        let (outside, _driver) = connect()?;
        set(&outside, LinkUnspec::new_with_name(name).mtu(mtus.link).build(), "raise the MTU of the node's end")
            .await?;
        set(&inside, LinkUnspec::new_with_index(at).mtu(mtus.link).build(), "raise the MTU of the task's end").await?;
    }
    let routes: Vec<_> = inside.route().get(RouteMessage::default()).execute().try_collect().await.map_err(failed)?;
    for mut route in routes.into_iter().filter(|route| route.attributes.contains(&RouteAttribute::Oif(at))) {
        let wanted = if route.header.destination_prefix_length == 0 { mtus.outside } else { mtus.network };
        if !is_outdated(&route, wanted) {
            continue;
        }
        route.header.flags &= RouteFlags::Onlink;
        route
            .attributes
            .retain(|attribute| !matches!(attribute, RouteAttribute::Metrics(_) | RouteAttribute::CacheInfo(_)));
        inside.route().add(with_mtu(route, wanted)).replace().execute().await.map_err(failed)?;
    }
    Ok(())
}

/// Whether a route is one of this module's, and has another MTU. The dump also has the path MTUs that the task has learnt for single peers.
fn is_outdated(route: &RouteMessage, wanted: u32) -> bool {
    let differs = |metric: &RouteMetric| matches!(metric, RouteMetric::Mtu(mtu) if *mtu != wanted);
    let is_own = route.header.protocol == RouteProtocol::Static && !route.header.flags.contains(RouteFlags::Cloned);
    let has_other_mtu =
        |attribute: &RouteAttribute| matches!(attribute, RouteAttribute::Metrics(all) if all.iter().any(differs));
    is_own && route.attributes.iter().any(has_other_mtu)
}

async fn add_address(inside: &Handle, link: u32, cidr: Cidr) -> Result<(), rtnetlink::Error> {
    let mut add = inside.address().add(link, cidr.address, cidr.prefix);
    // The cluster allocates unique addresses, so skip duplicate address detection (RFC 4862), which takes a second.
    add.message_mut().attributes.push(AddressAttribute::Flags(AddressFlags::Nodad | AddressFlags::Noprefixroute));
    add.execute().await
}

/// Adds the default and reply routes of one link.
async fn add_gateway_routes(inside: &Handle, veth_specs: &[VethSpec], veth_spec: &VethSpec) -> Result<(), VethError> {
    let number = veth_spec.number;
    for gateway in &veth_spec.gateways {
        if egress_link(veth_specs, gateway.is_ipv4()) == Some(number) {
            route(inside, *gateway, veth_spec).await?;
        }
    }
    if veth_specs.len() > 1
        && let Err(error) = add_reply_routes(inside, number, veth_spec).await
    {
        tracing::warn!(
            error = chain(&error),
            "failed to add reply routes; clients in one of the task's networks will get no replies"
        );
    }
    Ok(())
}

fn connect_in(netns: &Path) -> Result<(Handle, JoinSet<()>), VethError> {
    let runtime = tokio::runtime::Handle::current();
    netns::enter(netns, || {
        let _reactor = runtime.enter();
        connect()
    })?
}

/// Docker Engine disables IPv6 in containers without a network. If this fails, adding the address reports the error.
fn allow_ipv6() {
    let _ = std::fs::write("/proc/sys/net/ipv6/conf/all/disable_ipv6", "0");
}

/// The interface name inside the task.
fn task_name(number: usize) -> String {
    format!("eth{number}")
}

fn connect() -> Result<(Handle, JoinSet<()>), VethError> {
    // A namespace thread is outside the tokio runtime: the caller must enter the runtime first.
    let (connection, handle, _) = rtnetlink::new_connection().map_err(VethError::Socket)?;
    let mut driver = JoinSet::new();
    driver.spawn(connection);
    Ok((handle, driver))
}

async fn set(handle: &Handle, message: LinkMessage, what: &str) -> Result<(), VethError> {
    let done = handle.link().set(message).execute().await;
    done.map_err(|source| VethError::Netlink { what: what.to_owned(), source })
}

async fn index(handle: &Handle, name: &str) -> Result<Option<u32>, VethError> {
    use futures_util::TryStreamExt as _;
    let mut links = handle.link().get().match_name(name.to_owned()).execute();
    match links.try_next().await {
        Ok(link) => Ok(link.map(|link| link.header.index)),
        Err(rtnetlink::Error::NetlinkError(error)) if error.raw_code() == -nix::libc::ENODEV => Ok(None),
        Err(source) => Err(VethError::Netlink { what: format!("look up link {name}"), source }),
    }
}

/// The on-link route to the task's subnet.
fn to_subnet(own: Cidr, link: u32, mtu: u32) -> RouteMessage {
    let route = match (own.address, own.network().address) {
        (IpAddr::V4(own4), IpAddr::V4(subnet)) => RouteMessageBuilder::<std::net::Ipv4Addr>::new()
            .destination_prefix(subnet, own.prefix)
            .pref_source(own4)
            .scope(RouteScope::Link)
            .output_interface(link)
            .build(),
        (_, subnet) => {
            let subnet = match subnet {
                IpAddr::V4(v4) => v4.to_ipv6_mapped(),
                IpAddr::V6(v6) => v6,
            };
            let route = RouteMessageBuilder::<std::net::Ipv6Addr>::new().destination_prefix(subnet, own.prefix);
            route.output_interface(link).build()
        }
    };
    with_mtu(route, mtu)
}

/// Sets the MTU of a route.
fn with_mtu(mut route: RouteMessage, mtu: u32) -> RouteMessage {
    // IPv6 assumes an MTU of at least 1280, which a tunnel over a VPN may not have: limit the TCP MSS instead.
    let is_narrow = mtu < 1280 && route.header.address_family == AddressFamily::Inet6;
    let segment = is_narrow.then(|| RouteMetric::Advmss(mtu.saturating_sub(60)));
    route.attributes.push(RouteAttribute::Metrics(segment.into_iter().chain([RouteMetric::Mtu(mtu)]).collect()));
    route
}

/// Sets the default route. Scripts take its next hop for the host, as it is under Docker, so that is the node's address unless the link's
/// subnet has it. Either leads to the router's MAC.
async fn route(inside: &Handle, gateway: IpAddr, veth_spec: &VethSpec) -> Result<(), VethError> {
    let Some(link) = index(inside, &task_name(veth_spec.number)).await? else { return Ok(()) };
    let is_outside = |host: &IpAddr| veth_spec.addresses.iter().all(|own| !own.contains(*host));
    let add = |via| inside.route().add(default_route(via, link, veth_spec.outside_mtu)).replace().execute();
    if let Some(host) = veth_spec.host.filter(|host| host.is_ipv4() && gateway.is_ipv4()).filter(is_outside) {
        let neighbour = inside.neighbours().add(link, host).link_layer_address(&Mac::ROUTER.bytes).replace();
        // The kernel refuses an address that another link of the task has.
        if neighbour.execute().await.is_ok() && add(host).await.is_ok() {
            return Ok(());
        }
    }
    add(gateway).await.map_err(|source| VethError::Netlink { what: format!("add default route via {gateway}"), source })
}

/// The link for the default route of a family. Of those with a gateway: the pinned one, the first dual-stack one, or the first.
/// Published ports use the same link, so that a UDP server bound to the wildcard address replies from the right source.
pub(crate) fn egress_link(veth_specs: &[VethSpec], v4: bool) -> Option<usize> {
    let has = |veth_spec: &VethSpec, v4: bool| veth_spec.gateways.iter().any(|gateway| gateway.is_ipv4() == v4);
    let leading = veth_specs.iter().filter(|veth_spec| has(veth_spec, v4));
    leading
        .map(|veth_spec| (!veth_spec.is_pinned, !has(veth_spec, false), veth_spec.number))
        .min()
        .map(|(.., number)| number)
}

/// A default route through `gateway`.
fn default_route(gateway: IpAddr, link: u32, mtu: u32) -> RouteMessage {
    let route = match gateway {
        IpAddr::V4(v4) => {
            RouteMessageBuilder::<std::net::Ipv4Addr>::new().gateway(v4).output_interface(link).onlink().build()
        }
        IpAddr::V6(v6) => {
            RouteMessageBuilder::<std::net::Ipv6Addr>::new().gateway(v6).output_interface(link).onlink().build()
        }
    };
    with_mtu(route, mtu)
}

/// Adds source-based routing, so that replies leave by the link on which the request arrived. Published ports can then
/// use any of the task's networks, as they do while a service changes its networks.
async fn add_reply_routes(inside: &Handle, number: usize, veth_spec: &VethSpec) -> Result<(), VethError> {
    let Some(link) = index(inside, &task_name(number)).await? else { return Ok(()) };
    let table = FIRST_REPLY_TABLE.saturating_add(u32::try_from(number).unwrap_or(0));
    let refused = |source| VethError::Netlink { what: format!("add reply routes for {}", task_name(number)), source };
    for cidr in &veth_spec.addresses {
        let Some(gateway) = veth_spec.gateways.iter().find(|gateway| gateway.is_ipv4() == cidr.address.is_ipv4())
        else {
            continue;
        };
        for mut reply_route in
            [to_subnet(*cidr, link, veth_spec.mtu), default_route(*gateway, link, veth_spec.outside_mtu)]
        {
            reply_route.attributes.push(RouteAttribute::Table(table));
            inside.route().add(reply_route).replace().execute().await.map_err(refused)?;
        }
        let rule = inside.rule().add().table_id(table).action(RuleAction::ToTable);
        match cidr.address {
            IpAddr::V4(own) => rule.v4().source_prefix(own, 32).execute().await,
            IpAddr::V6(own) => rule.v6().source_prefix(own, 128).execute().await,
        }
        .map_err(refused)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{host_name, peer_name};
    use mesh_model::id::TaskId;

    #[test]
    fn a_link_has_a_name_whatever_its_number() {
        let task = TaskId::from_u128(u128::MAX / 3);
        let names: std::collections::BTreeSet<_> = (0..200).map(|number| host_name(task, number)).collect();
        assert_eq!(names.len(), 200);
        assert!(names.iter().all(|name| name.len() < 16 && peer_name(name) != *name && peer_name(name).len() < 16));
    }
}
