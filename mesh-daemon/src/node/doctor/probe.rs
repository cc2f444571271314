//! Packets on the port of tunnels, of a network that no swarm has: the packet path drops them by that reason and tells
//! whoever watches, so nothing need listen on the port. And packets as those of encrypted networks, with a key that
//! nobody has.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, ipproto, socket_with};

use crate::datapath::Pins;
use crate::datapath::observability::event_reader::EventReader;

/// Below the numbers that networks get.
const VNI: u32 = 7;
/// All nodes listen by then: they are asked at the same time.
const START_DELAY: Duration = Duration::from_millis(700);
/// What was sent has come by then.
const RECEIVE_TIMEOUT: Duration = Duration::from_millis(1500);
/// Each is sent so often: UDP may be lost.
const ROUNDS: usize = 3;
/// A short packet's payload.
const SHORT: usize = 64;

/// Sends to the others, and hears what they send; None: nobody can listen here.
pub(super) async fn exchange(
    pins: Pins,
    own: IpAddr,
    port: u16,
    mtu: u32,
    others: Vec<IpAddr>,
) -> Option<BTreeMap<IpAddr, u32>> {
    let opened = tokio::task::spawn_blocking(move || EventReader::drops(&pins)).await.ok()?;
    let mut listener = opened.inspect_err(|error| tracing::debug!(%error, "no look at tunnels")).ok()?;
    tokio::time::sleep(START_DELAY).await;
    if let Err(error) = send(own, port, mtu, &others) {
        tracing::info!(%error, %own, "probes of tunnels were not sent");
    }
    tokio::time::sleep(RECEIVE_TIMEOUT).await;
    let mut heard = BTreeMap::new();
    for report in listener.take().events {
        let frame = report.frame(port);
        if let (Some(VNI), Some((from, _))) = (frame.vni, frame.tunnel) {
            let longest = heard.entry(from).or_insert(0);
            *longest = report.event.len.max(*longest);
        }
    }
    Some(heard)
}

fn send(own: IpAddr, port: u16, mtu: u32, others: &[IpAddr]) -> std::io::Result<()> {
    let socket = UdpSocket::bind(SocketAddr::new(own, 0))?;
    socket.set_nonblocking(true)?;
    // What the kernel remembers of a path may be of other packets: of those of a process here, too long for a tunnel.
    if own.is_ipv4() {
        sockopt::set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?;
    } else {
        sockopt::set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::PROBE)?;
    }
    // An IP header and one of UDP.
    let headers = if own.is_ipv4() { 28 } else { 48 };
    let full = usize::try_from(mtu).unwrap_or(0).saturating_sub(headers);
    let mut last = Ok(());
    for _ in 0..ROUNDS {
        for other in others {
            for size in [SHORT, full] {
                // What one is refused the others may get; a path that bears less says so by this.
                let sent = socket.send_to(&packet(size.max(SHORT)), SocketAddr::new(*other, port));
                last = last.and(sent.map(drop));
            }
        }
    }
    last
}

/// Sends ESP to the others, and hears from whom it comes; None: nobody can listen here.
pub(super) async fn exchange_esp(own: IpAddr, others: Vec<IpAddr>) -> Option<BTreeSet<IpAddr>> {
    let socket = esp_socket(own).inspect_err(|error| tracing::debug!(%error, "no look at ESP")).ok()?;
    let say = async {
        tokio::time::sleep(START_DELAY).await;
        for to in std::iter::repeat_n(&others, ROUNDS).flatten() {
            // What one is refused the others may get.
            let _ = socket.send_to(ESP, SocketAddr::new(*to, 0)).await;
        }
    };
    let mut heard = BTreeSet::new();
    let hear = async {
        // The rest of each is cut off.
        while let Ok((_, from)) = socket.recv_from(&mut [0]).await {
            heard.insert(from.ip());
        }
    };
    let _ = tokio::join!(say, tokio::time::timeout(START_DELAY + RECEIVE_TIMEOUT, hear));
    Some(heard)
}

/// RFC 4303 section 2: a reserved SPI, a sequence number, and nothing that could be decrypted.
const ESP: &[u8] = &[0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0];

/// Behind the node's own firewall: it gets a copy of what the kernel would decrypt.
fn esp_socket(own: IpAddr) -> std::io::Result<tokio::net::UdpSocket> {
    let family = if own.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = socket_with(family, SocketType::RAW, flags, Some(ipproto::ESP))?;
    bind(&socket, &SocketAddr::new(own, 0))?;
    tokio::net::UdpSocket::from_std(UdpSocket::from(socket))
}

/// RFC 7348 section 5, with an inner frame of zeros.
fn packet(size: usize) -> Vec<u8> {
    let mut packet = vec![0; size];
    packet[0] = 0x08;
    packet[4..8].copy_from_slice(&(VNI << 8).to_be_bytes());
    packet
}
