//! Monitors the host's addresses, MTUs and listening sockets while the node is in a swarm.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::agent::{Host, Publishing};
use crate::datapath::facts::Changes;
use crate::datapath::sockets;
use crate::model::assignment::Announcement;
use crate::model::listener::Listener;
use crate::model::service::Protocol;
use crate::node::address::listen_addr;
use crate::node::address::remotes::Remotes;
use crate::node::address::settings::{PublishedAt, Settings};
use crate::node::error::NodeError;

/// Poll interval for netlink address notifications.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval of a full refresh without notifications.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between socket scans.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// How long ports stay published on a lost address. If it returns after a link flap, the kernel would otherwise reset
/// its connections.
const LOST_ADDRESS_GRACE: Duration = Duration::from_secs(10);
/// How long an address change must last before the node moves.
const MOVE_DELAY: Duration = Duration::from_millis(1500);
/// Maximum number of listeners to report, lowest ports first.
const MAX_LISTENERS: usize = 64;
/// Start of the ephemeral range. A socket in it may be a client's or short-lived, so it counts only if two scans see it.
const EPHEMERAL: u16 = 32_768;

/// Reads the host's current configuration. `flag` is `meshd node --published-at`.
pub(crate) async fn read(
    settings: &Settings,
    flag: Option<PublishedAt>,
    own: &[listen_addr::InterfaceAddr],
    uplink: &str,
) -> Host {
    let (at, publishing) = match (flag, settings.swarm_published_at, settings.published_at) {
        (Some(PublishedAt::DataPath), ..) => (PublishedAt::DataPath, Publishing::OnlyAtUplink),
        (None, Some(PublishedAt::DataPath), _) => (PublishedAt::All, Publishing::AtUplink),
        (None, None, PublishedAt::DataPath) => (PublishedAt::DataPath, Publishing::AsBeforeUpgrade),
        _ => (PublishedAt::All, Publishing::Everywhere),
    };
    let interfaces: BTreeSet<_> = own.iter().filter(|own| !own.is_on_loopback).map(|own| &own.interface).collect();
    let mut largest_mtu = listen_addr::ETHERNET_MTU;
    for interface in interfaces {
        largest_mtu = largest_mtu.max(listen_addr::mtu(interface).await.unwrap_or(0));
    }
    let mut addresses = listen_addr::published(own, uplink, at);
    addresses.extend(listen_addr::published(&listen_addr::by_route().await, uplink, at));
    Host {
        uplink: uplink.to_owned(),
        mtu: listen_addr::mtu(uplink).await.unwrap_or(listen_addr::ETHERNET_MTU),
        largest_mtu,
        outside_mtu: listen_addr::outside_mtu().unwrap_or(u32::MAX),
        addresses,
        publishing,
    }
}

/// Publishes address changes to the agent and the managers. Returns when the node must move to another address.
pub(crate) async fn follow(
    remotes: Arc<Remotes>,
    flag: Option<PublishedAt>,
    host: watch::Sender<Host>,
    announcement: watch::Sender<Announcement>,
) -> NodeError {
    let changes = Changes::of_addresses().ok();
    let mut seen: BTreeMap<IpAddr, Instant> = BTreeMap::new();
    let (mut due, mut moves_at, mut before) = (Instant::now(), None, None);
    loop {
        sleep(POLL_INTERVAL).await;
        let (now, settings) = (Instant::now(), remotes.settings());
        let has_changed = changes.as_ref().is_some_and(Changes::take) || before.as_ref() != Some(&settings);
        if !has_changed && now < due && moves_at.is_none() {
            continue;
        }
        let Ok(own) = listen_addr::all_addresses() else { continue };
        let moved = settings.clone().relocated(&own);
        if (moved.advertise, moved.data_path) == (settings.advertise, settings.data_path) {
            moves_at = None;
            // The interface may have been renamed.
            remotes.update(|settings| *settings = settings.clone().relocated(&own));
        } else if *moves_at.get_or_insert(now + MOVE_DELAY) <= now {
            return NodeError::Moved(settings.data_path);
        }
        // Keep the last known uplink while it is down.
        let uplink = own.iter().find(|own| own.address == settings.data_path);
        let uplink = uplink.map_or_else(|| host.borrow().uplink.clone(), |own| own.interface.clone());
        let mut found = read(&settings, flag, &own, &uplink).await;
        seen.extend(
            found.addresses.iter().chain([&settings.data_path]).filter(|ip| !ip.is_loopback()).map(|ip| (*ip, now)),
        );
        seen.retain(|_, at| now.duration_since(*at) < LOST_ADDRESS_GRACE);
        let is_lost = |ip: &IpAddr| own.iter().all(|own| own.address != *ip) && !found.addresses.contains(ip);
        found.addresses.extend(seen.keys().copied().filter(is_lost).collect::<Vec<_>>());
        let current = (found.addresses.clone(), listen_addr::subnets());
        announcement.send_if_modified(|announced| {
            let is_new = (&announced.addresses, &announced.subnets) != (&current.0, &current.1);
            (announced.addresses, announced.subnets) = current;
            is_new
        });
        host.send_if_modified(|host| std::mem::replace(host, found) != *host);
        (due, before) = (now + REFRESH_INTERVAL, Some(settings));
    }
}

/// A listener with more addresses counts as one on all.
const MAX_LISTENER_ADDRESSES: usize = 8;

fn interface_addresses() -> Vec<(String, IpAddr)> {
    let with_address = |it: nix::ifaddrs::InterfaceAddress| {
        let address = it.address?;
        let ipv4 = address.as_sockaddr_in().map(|it| IpAddr::from(it.ip()));
        Some((it.interface_name, ipv4.or_else(|| Some(address.as_sockaddr_in6()?.ip().into()))?))
    };
    nix::ifaddrs::getifaddrs().into_iter().flatten().filter_map(with_address).collect()
}

/// The sockets of the last scan by inode, with cached process names.
#[derive(Default)]
pub(crate) struct Scanner(BTreeMap<u64, Option<String>>);

impl Scanner {
    /// Lists the host's listeners, except on the swarm's own ports.
    pub(crate) async fn scan(&mut self, reserved: Vec<(Protocol, u16)>) -> Vec<Listener> {
        let before = std::mem::take(self);
        let found;
        (*self, found) = tokio::task::spawn_blocking(move || before.next(&reserved)).await.unwrap_or_default();
        found
    }

    fn next(mut self, reserved: &[(Protocol, u16)]) -> (Self, Vec<Listener>) {
        let (mut next, mut ports) = (Self::default(), BTreeMap::new());
        for socket in sockets::listening().into_iter().filter(|socket| !socket.address.is_loopback()) {
            let protocol = if socket.table.starts_with("tcp") { Protocol::Tcp } else { Protocol::Udp };
            next.0.insert(socket.inode, None);
            if !reserved.contains(&(protocol, socket.port))
                && (socket.port < EPHEMERAL || self.0.contains_key(&socket.inode))
            {
                let (_, addresses) = ports.entry((socket.port, protocol)).or_insert((socket.inode, BTreeSet::new()));
                addresses.insert(socket.address);
            }
        }
        let is_specific = ports.values().any(|(_, addresses)| !addresses.iter().any(IpAddr::is_unspecified));
        let (mut found, owners) = (Vec::new(), if is_specific { interface_addresses() } else { Vec::new() });
        for ((port, protocol), (inode, mut addresses)) in ports.into_iter().take(MAX_LISTENERS) {
            let program = self.0.remove(&inode).flatten().or_else(|| sockets::process_of(inode));
            let program = program.unwrap_or_else(|| "the kernel".to_owned());
            next.0.insert(inode, Some(program.clone()));
            if addresses.len() > MAX_LISTENER_ADDRESSES || addresses.iter().any(IpAddr::is_unspecified) {
                addresses.clear();
            }
            let interfaces = owners.iter().filter(|(_, address)| addresses.contains(address));
            let interfaces = Vec::from_iter(BTreeSet::from_iter(interfaces.map(|(name, _)| name.clone())));
            found.push(Listener { protocol, port, program, addresses: addresses.into_iter().collect(), interfaces });
        }
        (next, found)
    }

    /// Keeps the listeners in the node description up to date.
    pub(crate) async fn follow(
        mut self,
        reserved: impl Fn() -> Vec<(Protocol, u16)>,
        announcement: watch::Sender<Announcement>,
    ) -> NodeError {
        loop {
            sleep(SCAN_INTERVAL).await;
            let found = self.scan(reserved()).await;
            announcement.send_if_modified(|announced| {
                std::mem::replace(&mut announced.description.listeners, found) != announced.description.listeners
            });
        }
    }
}
