//! Resolves the listen, advertise and data path addresses, and reads the host's interfaces and routes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;

use crate::datapath::attach::LOOPBACK;
use crate::datapath::floating::HostAddresses;
use crate::datapath::{facts, routes};
use crate::model::cidr::Cidr;
use crate::model::cluster::{MANAGEMENT_PORT, MEMBERSHIP_PORT, PublishedAt};

/// Read limit for the routing table.
const MAX_ROUTES_BYTES: u64 = 64 << 10;
/// Maximum number of subnets that a node reports.
const MAX_SUBNETS: usize = 64;
/// Fallback for an unknown MTU.
pub(crate) const ETHERNET_MTU: u32 = 1500;
/// The datagram size that every host accepts (RFC 791), plus tunnel overhead.
const MIN_MTU: u32 = 576 + 70;
/// Name prefix of the daemon's own interfaces.
const OWN_LINKS: &str = "mesh";

/// Why no address was chosen. Uses Docker's texts where they exist, because its CLI matches them and adds advice.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AddressError {
    #[error("list the interfaces of this node")]
    List(#[source] std::io::Error),
    #[error("could not find the system's IP address")]
    None,
    #[error(
        "could not choose an IP address to advertise since this system has multiple addresses on {}",
        listed(.0)
    )]
    Several(Vec<(String, IpAddr)>),
    #[error("interface {0} has no address")]
    Interface(String),
    #[error("{0} is not an address of this node: --listen-addr must be a local address")]
    Foreign(IpAddr),
    #[error(
        "{0} is not an address of this node, and the local address behind it is unknown: set it with --listen-addr or --data-path-addr"
    )]
    NoLocalAddress(IpAddr),
    #[error("{0} is neither an address nor an interface of this node, with or without a port")]
    Unreadable(String),
    #[error("interface {0} cannot carry tunnels: {1}. Choose another with --data-path-addr")]
    UnsuitableInterface(String, String),
}

fn listed(addresses: &[(String, IpAddr)]) -> String {
    let same = addresses.windows(2).all(|pair| pair[0].0 == pair[1].0);
    match addresses.first() {
        Some((name, _)) if same => {
            let all: Vec<_> = addresses.iter().map(|(_, address)| address.to_string()).collect();
            format!("interface {name} ({})", all.join(" and "))
        }
        _ => {
            let all: Vec<_> = addresses.iter().map(|(name, address)| format!("{address} on {name}")).collect();
            format!("different interfaces ({})", all.join(" and "))
        }
    }
}

/// An interface's address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct InterfaceAddr {
    pub(crate) interface: String,
    pub(crate) address: IpAddr,
    pub(crate) is_on_loopback: bool,
    /// Whether it is a /32 or /128.
    pub(crate) is_alone: bool,
}

/// As [`all_addresses`], without the loopback interface.
fn addresses() -> Result<Vec<InterfaceAddr>, AddressError> {
    let mut own = all_addresses()?;
    own.retain(|own| !own.is_on_loopback);
    Ok(own)
}

/// Addresses of interfaces that are up, except loopback and link-local addresses. Other addresses on `lo` can be
/// routed, so they count. The floating addresses that the node holds are not its own.
pub(crate) fn all_addresses() -> Result<Vec<InterfaceAddr>, AddressError> {
    let all = getifaddrs().map_err(|errno| AddressError::List(errno.into()))?;
    let reachable = all.filter_map(|interface| {
        if !interface.flags.contains(InterfaceFlags::IFF_UP) {
            return None;
        }
        let is_on_loopback = interface.flags.contains(InterfaceFlags::IFF_LOOPBACK);
        let storage = interface.address?;
        let v4 = storage.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
        let address = v4.or_else(|| storage.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())))?;
        let one_link = matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local())
            || matches!(address, IpAddr::V4(v4) if v4.is_link_local());
        let is_reachable = !one_link && !address.is_loopback();
        let is_alone = interface.netmask.is_some_and(|mask| {
            mask.as_sockaddr_in().is_some_and(|v4| v4.ip().is_broadcast())
                || mask.as_sockaddr_in6().is_some_and(|v6| v6.ip().to_bits() == u128::MAX)
        });
        // Strip the address label, as in eth0:1.
        let name = interface.interface_name.split(':').next()?;
        is_reachable.then(|| InterfaceAddr { interface: name.to_owned(), address, is_on_loopback, is_alone })
    });
    let mut own: Vec<_> = reachable.collect();
    if own.iter().any(|own| own.is_alone) {
        let host = HostAddresses::read().map_err(AddressError::List)?;
        own.retain(|own| !own.is_alone || host.is_own(own.address));
    }
    Ok(own)
}

/// The addresses that are local by a route alone: no interface has them, not even one that is down.
pub(crate) async fn by_route() -> Vec<InterfaceAddr> {
    let of_interface = |it: nix::ifaddrs::InterfaceAddress| {
        let v4 = it.address?.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
        v4.or_else(|| it.address?.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())))
    };
    // Before and after, because a floating address may come or go meanwhile.
    let of_interfaces = || getifaddrs().into_iter().flatten().filter_map(of_interface);
    let mut own: Vec<_> = of_interfaces().collect();
    let routed = routes::local_addresses().await.unwrap_or_default();
    own.extend(of_interfaces());
    let describe = |(address, ifindex): (IpAddr, u32)| {
        let interface = nix::net::if_::if_indextoname(ifindex).ok()?.into_string().ok()?;
        Some(InterfaceAddr { is_on_loopback: interface == LOOPBACK, interface, address, is_alone: true })
    };
    routed.into_iter().filter(|(address, _)| !own.contains(address)).filter_map(describe).collect()
}

/// Resolves an address or interface name with an optional port. If it is empty, picks the host's only address.
pub(crate) fn choose(given: &str, port: u16) -> Result<SocketAddr, AddressError> {
    let own = addresses()?;
    if given.is_empty() {
        let v4: Vec<_> = own.iter().filter(|own| own.address.is_ipv4()).collect();
        let candidates = if v4.is_empty() { own.iter().collect() } else { v4 };
        return match candidates.as_slice() {
            [] => Err(AddressError::None),
            [one] => Ok(SocketAddr::new(one.address, port)),
            several => {
                let listed = several.iter().map(|own| (own.interface.clone(), own.address)).collect();
                Err(AddressError::Several(listed))
            }
        };
    }
    if let Ok(mut address) = given.parse::<SocketAddr>() {
        address.set_ip(address.ip().to_canonical());
        return Ok(address);
    }
    if let Ok(address) = given.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>() {
        return Ok(SocketAddr::new(address.to_canonical(), port));
    }
    let (name, port) = match given.split_once(':') {
        Some((name, text)) => (name, text.parse().map_err(|_| AddressError::Unreadable(given.to_owned()))?),
        None => (given, port),
    };
    let of_interface: Vec<_> = all_addresses()?.into_iter().filter(|own| own.interface == name).collect();
    let chosen = of_interface.iter().find(|own| own.address.is_ipv4()).or_else(|| of_interface.first());
    match chosen {
        Some(own) => Ok(SocketAddr::new(own.address, port)),
        None if name == LOOPBACK => Ok(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port)),
        None if nix::net::if_::if_nametoindex(name).is_ok() => Err(AddressError::Interface(name.to_owned())),
        None => Err(AddressError::Unreadable(given.to_owned())),
    }
}

/// Resolves the advertised address. Without one it is the listen address if that is specific, else `route_source`, else
/// the host's only address.
pub(crate) fn advertise(given: &str, listen: &str, route_source: Option<IpAddr>) -> Result<SocketAddr, AddressError> {
    let listen = self::listen(listen, MANAGEMENT_PORT)?;
    match specific(listen.ip()).or(route_source).filter(|_| given.is_empty()) {
        Some(address) => Ok(SocketAddr::new(address, listen.port())),
        // As in Docker, port 0 means the default.
        None => choose(given, listen.port())
            .map(|at| if at.port() == 0 { SocketAddr::new(at.ip(), listen.port()) } else { at }),
    }
}

/// The address, unless it is a wildcard or loopback address.
fn specific(address: IpAddr) -> Option<IpAddr> {
    Some(address).filter(|address| !address.is_unspecified() && !address.is_loopback())
}

/// Resolves the listen address. As in Docker, `0.0.0.0` (the clients' default) and a missing host mean dual-stack.
pub(crate) fn listen(given: &str, default_port: u16) -> Result<SocketAddr, AddressError> {
    let given = given.strip_prefix("tcp://").unwrap_or(given);
    let all = |port| SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), port);
    let mut chosen = match given.strip_prefix(':').and_then(|port| port.parse().ok()) {
        Some(port) => all(port),
        None if given.is_empty() => all(default_port),
        None => choose(given, default_port)?,
    };
    if chosen.port() == 0 {
        chosen.set_port(default_port);
    }
    if chosen.ip().is_unspecified() {
        return Ok(all(chosen.port()));
    }
    interface_of(chosen.ip())?.map(|_| chosen).ok_or(AddressError::Foreign(chosen.ip()))
}

/// The local address that a 1:1 NAT maps `public` to: the listen address, else the source of the route to `public`, else
/// the host's only address of that family.
fn behind_nat(public: IpAddr, listen: IpAddr) -> Result<IpAddr, AddressError> {
    let own = all_addresses()?.into_iter().map(|own| own.address);
    let own: Vec<_> = own.filter(|own| own.is_ipv4() == public.is_ipv4()).collect();
    let only = own.first().copied().filter(|_| own.len() == 1);
    let candidates = [Some(listen), source(SocketAddr::new(public, MANAGEMENT_PORT)), only];
    candidates.into_iter().flatten().find(|address| own.contains(address)).ok_or(AddressError::NoLocalAddress(public))
}

/// The local end of the tunnels that other nodes send to `vtep`.
pub(crate) async fn data_path(vtep: IpAddr, listen: IpAddr) -> Result<IpAddr, AddressError> {
    let address = if interface_of(vtep)?.is_some() { vtep } else { behind_nat(vtep, listen)? };
    let name = interface_of(address)?.ok_or(AddressError::NoLocalAddress(vtep))?;
    let why = match facts::interface_named(&name).await {
        Some(link) if !link.carries_frames() && name != LOOPBACK => {
            "it is neither an Ethernet nor a plain IP interface".to_owned()
        }
        Some(link) if link.mtu < MIN_MTU => format!("its MTU is {}, below the minimum of {MIN_MTU}", link.mtu),
        _ => return Ok(address),
    };
    Err(AddressError::UnsuitableInterface(name, why))
}

/// The next free port if the default gossip port is in use, e.g. by Docker Swarm.
pub(crate) fn other_gossip_port() -> Option<u16> {
    let is_free = |port: &u16| std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, *port)).is_ok();
    (MEMBERSHIP_PORT..MEMBERSHIP_PORT + 10).find(is_free).filter(|port| *port != MEMBERSHIP_PORT)
}

/// The interface that has this address, if one does.
pub(crate) fn interface_of(address: IpAddr) -> Result<Option<String>, AddressError> {
    if address.is_loopback() {
        return Ok(Some(LOOPBACK.to_owned()));
    }
    let own = all_addresses()?.into_iter().find(|own| own.address == address);
    Ok(own.map(|own| own.interface))
}

/// The local source address of the route to one of these managers. Sends no packet.
pub(crate) async fn towards(managers: &[String]) -> Option<IpAddr> {
    let own = all_addresses().ok()?;
    for manager in managers {
        for manager in tokio::net::lookup_host(manager).await.into_iter().flatten() {
            if let Some(address) = source(manager).filter(|address| own.iter().any(|own| own.address == *address)) {
                return Some(address);
            }
        }
    }
    None
}

/// The source address that the kernel selects for `to`.
fn source(to: SocketAddr) -> Option<IpAddr> {
    Some(routed(to)?.local_addr().ok()?.ip())
}

/// MTU of the default route: no other route matches a documentation address (RFC 5737).
pub(crate) fn outside_mtu() -> Option<u32> {
    rustix::net::sockopt::ip_mtu(routed(([203, 0, 113, 254], 9).into())?).ok()
}

/// A socket for which the kernel has chosen a route. Nothing is sent.
fn routed(to: SocketAddr) -> Option<std::net::UdpSocket> {
    let any = if to.is_ipv4() { IpAddr::V4(Ipv4Addr::UNSPECIFIED) } else { IpAddr::V6(Ipv6Addr::UNSPECIFIED) };
    let socket = std::net::UdpSocket::bind((any, 0)).ok()?;
    socket.connect(to).ok()?;
    Some(socket)
}

/// The addresses on which ports are published. The uplink's come first, since other nodes see this node's traffic from them.
pub(crate) fn published(own: &[InterfaceAddr], uplink: &str, at: PublishedAt) -> Vec<IpAddr> {
    let (first, others): (Vec<_>, Vec<_>) = own.iter().partition(|own| own.interface == uplink);
    let others = others.into_iter().filter(|own| at == PublishedAt::All && !own.interface.starts_with(OWN_LINKS));
    first.into_iter().chain(others).map(|own| own.address).collect()
}

/// Subnets with a specific route on this host, connected ones included; the widest if there are many. An overlapping
/// overlay network would hide their hosts from its tasks.
pub(crate) fn subnets() -> Vec<Cidr> {
    use std::io::Read as _;
    let mut table = String::new();
    // This is read often, and a router's full table is not needed.
    let read =
        std::fs::File::open("/proc/net/route").and_then(|file| file.take(MAX_ROUTES_BYTES).read_to_string(&mut table));
    if read.is_err() { Vec::new() } else { widest(&table) }
}

/// Parses the kernel's IPv4 routing table (proc_pid_net(5)).
fn widest(table: &str) -> Vec<Cidr> {
    let route = |line: &str| {
        let fields: Vec<_> = line.split_whitespace().collect();
        let (interface, to, mask) = (fields.first()?, fields.get(1)?, fields.get(7)?);
        // Addresses in network byte order, printed as native integers.
        let address = |text: &str| Some(Ipv4Addr::from(u32::from_str_radix(text, 16).ok()?.to_ne_bytes()));
        let prefix = u8::try_from(address(mask)?.to_bits().leading_ones()).ok()?;
        let is_theirs = prefix > 0 && !interface.starts_with(OWN_LINKS);
        Cidr::new(address(to)?.into(), prefix).filter(|_| is_theirs)
    };
    let subnets: std::collections::BTreeSet<_> = table.lines().skip(1).filter_map(route).collect();
    let mut subnets: Vec<_> = subnets.into_iter().collect();
    subnets.sort_by_key(|subnet| subnet.prefix);
    subnets.truncate(MAX_SUBNETS);
    subnets
}

/// The MTU of an interface.
pub(crate) async fn mtu(interface: &str) -> Option<u32> {
    // Traffic from an address on `lo` leaves by other interfaces.
    if interface == LOOPBACK { Some(ETHERNET_MTU) } else { Some(facts::interface_named(interface).await?.mtu) }
}

/// The host's name.
pub(crate) fn hostname() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}

#[cfg(test)]
mod tests {
    #[test]
    fn subnets_with_their_own_route_are_reported_widest_first() {
        let table = "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n\
            eth0\t00000000\t0101000A\t0003\t0\t0\t0\t00000000\t0\t0\t0\n\
            eth0\t0001000A\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n\
            wg0\t0000420A\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0\n\
            mesh0\t000012AC\t00000000\t0001\t0\t0\t0\t0000FFFF\t0\t0\t0\n\
            eth0\t0001\n";
        // The table is from a little-endian machine.
        if cfg!(target_endian = "little") {
            let subnets: Vec<_> = super::widest(table).iter().map(ToString::to_string).collect();
            assert_eq!(subnets, ["10.66.0.0/16", "10.0.1.0/24"]);
        }
    }

    #[test]
    fn the_port_of_the_listening_address_is_the_advertised_one() {
        assert_eq!(super::advertise("127.0.0.1:0", "0.0.0.0:2400", None).unwrap().port(), 2400);
        for (given, listen, advertised) in [
            ("", "[::]:2377", "203.0.113.5:2377"),
            ("0.0.0.0", "[::]:2377", "203.0.113.5:2377"),
            ("0.0.0.0:0", "[::]:2377", "203.0.113.5:2377"),
            ("0.0.0.0:4577", "[::]:4577", "203.0.113.5:4577"),
            ("[::]:4577", "[::]:4577", "203.0.113.5:4577"),
            (":4577", "[::]:4577", "203.0.113.5:4577"),
            ("tcp://127.0.0.1:4577", "127.0.0.1:4577", "203.0.113.5:4577"),
            ("::1", "[::1]:2377", "203.0.113.5:2377"),
        ] {
            assert_eq!(super::listen(given, 2377).unwrap().to_string(), listen, "{given}");
            assert_eq!(super::advertise("203.0.113.5", given, None).unwrap().to_string(), advertised, "{given}");
            assert_eq!(super::advertise("203.0.113.5:80", given, None).unwrap().port(), 80, "{given}");
        }
    }
}
