//! Connectivity probes for VXLAN and ESP.
//!
//! VXLAN probes carry an unused VNI. The data path drops them and emits a drop event, so no socket needs to listen on
//! the port. ESP probes carry an SPI that has no key.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::num::NonZeroU16;
use std::time::Duration;

use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, ipproto, socket_with};

use crate::datapath::observability::event_reader::EventReader;
use crate::datapath::{Pins, xdp};
use crate::report::chain;

/// Below the allocated VNIs.
const VNI: u32 = 7;
/// Time for all nodes to start listening; they are asked concurrently.
const START_DELAY: Duration = Duration::from_millis(700);
/// Time for probes to arrive.
const RECEIVE_TIMEOUT: Duration = Duration::from_millis(1500);
/// Repetitions of each probe, against packet loss.
const ROUNDS: usize = 3;
/// Payload size of the short probe.
const SHORT_PROBE_BYTES: usize = 64;

/// Probes the other nodes and returns the longest probe received from each. None if events cannot be read, or if the programs
/// were not attached yet, as just after a join.
pub(super) async fn exchange(
    pins: Pins,
    own: IpAddr,
    port: u16,
    mtu: u32,
    others: Vec<IpAddr>,
) -> Option<BTreeMap<IpAddr, u32>> {
    let is_attached = !xdp::choices(&pins).is_empty();
    let opened = tokio::task::spawn_blocking(move || EventReader::drops(&pins)).await.ok()?;
    let mut listener = opened
        .inspect_err(|error| tracing::debug!(error = chain(&error), "failed to listen for tunnel probes"))
        .ok()?;
    tokio::time::sleep(START_DELAY).await;
    if let Err(error) = send(own, port, mtu, &others) {
        tracing::info!(error = chain(&error), %own, "failed to send tunnel probes");
    }
    tokio::time::sleep(RECEIVE_TIMEOUT).await;
    let mut received = BTreeMap::new();
    for report in listener.take().events {
        let frame = report.frame(port);
        if let (Some(VNI), Some((from, _))) = (frame.vni, frame.tunnel) {
            let longest = received.entry(from).or_insert(0);
            *longest = report.event.len.max(*longest);
        }
    }
    is_attached.then_some(received)
}

fn send(own: IpAddr, port: u16, mtu: u32, others: &[IpAddr]) -> std::io::Result<()> {
    let socket = UdpSocket::bind(SocketAddr::new(own, 0))?;
    socket.set_nonblocking(true)?;
    // Ignore the cached path MTU: it may stem from local packets that were too long for a tunnel.
    if own.is_ipv4() {
        sockopt::set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?;
    } else {
        sockopt::set_ipv6_mtu_discover(&socket, Ipv6PathMtuDiscovery::PROBE)?;
    }
    // IP and UDP headers.
    let headers = if own.is_ipv4() { 28 } else { 48 };
    let full = usize::try_from(mtu).unwrap_or(0).saturating_sub(headers);
    let mut last = Ok(());
    for _ in 0..ROUNDS {
        for other in others {
            for size in [SHORT_PROBE_BYTES, full] {
                // Continue after an error: it may concern only one peer, or only the full size.
                let sent = socket.send_to(&packet(size.max(SHORT_PROBE_BYTES)), SocketAddr::new(*other, port));
                last = last.and(sent.map(drop));
            }
        }
    }
    last
}

/// Sends ESP probes and returns the senders of those received. None if a socket cannot be opened. The data path removes
/// the UDP header of a probe to `udp_port`, so that it arrives as ESP too.
pub(super) async fn exchange_esp(
    own: IpAddr,
    udp_port: Option<NonZeroU16>,
    others: Vec<IpAddr>,
) -> Option<BTreeSet<IpAddr>> {
    let socket = esp_socket(own)
        .inspect_err(|error| tracing::debug!(error = chain(&error), "failed to listen for ESP probes"))
        .ok()?;
    let udp = match udp_port {
        Some(_) => Some(tokio::net::UdpSocket::bind(SocketAddr::new(own, 0)).await.ok()?),
        None => None,
    };
    let (sender, port) = (udp.as_ref().unwrap_or(&socket), udp_port.map_or(0, NonZeroU16::get));
    let transmit = async {
        tokio::time::sleep(START_DELAY).await;
        for to in std::iter::repeat_n(&others, ROUNDS).flatten() {
            // An error may concern only one peer.
            let _ = sender.send_to(ESP, SocketAddr::new(*to, port)).await;
        }
    };
    let mut received = BTreeSet::new();
    let receive = async {
        // Only the source address matters.
        while let Ok((_, from)) = socket.recv_from(&mut [0]).await {
            received.insert(from.ip());
        }
    };
    let _ = tokio::join!(transmit, tokio::time::timeout(START_DELAY + RECEIVE_TIMEOUT, receive));
    Some(received)
}

/// RFC 4303 section 2: a reserved SPI, a sequence number, and nothing that could be decrypted.
const ESP: &[u8] = &[0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0];

/// A raw socket gets a copy of each ESP packet that passes the host firewall.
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
