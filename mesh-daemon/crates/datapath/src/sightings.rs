//! Sends tunnel probes, and reads what the programs have seen of their echoes, of clients that dial tasks, and of blocked plain frames.
//!
//! A probe is VXLAN in the ingress network. The other node's programs send it back by the way that its tasks' packets take.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use aya::maps::{HashMap, MapData};
use etherparse::{IpNumber, PacketBuilder};
use mesh_common::addr::{Addr, Mac};
use mesh_common::header::{VxlanHeader, ether_type, proto};
use mesh_common::tso::LastTrial;
use socket2::Socket;

use super::Pins;
use super::maps::{self, DIALLED, ECHOES, TSO_TRIALS};
use super::observability::dissect::ip;
use super::responses::uptime;
use super::sockets::packet_socket;
use super::subnet::addr;

pub use mesh_common::node::echo;

/// That of the outer header of an encrypted probe.
const TTL: u8 = 64;

/// How long ago a task of another service last dialled one of these links by its own address, apart from the connections of proxies.
pub fn dialled_ago(pins: &Pins, links: impl Iterator<Item = Mac>) -> Option<Duration> {
    let map: HashMap<MapData, [u8; 6], u32> = maps::open(pins, DIALLED).ok()?.try_into().ok()?;
    let last = links.filter_map(|link| map.get(&link.bytes, 0).ok()).max()?;
    Some(uptime().saturating_sub(Duration::from_secs(last.into())))
}

/// The nodes that have missed three trials of tunnel TSO in a row, the last within this time.
pub fn blocked_within(pins: &Pins, time: Duration) -> Option<Vec<IpAddr>> {
    let map: HashMap<MapData, Addr, LastTrial> = maps::open(pins, TSO_TRIALS).ok()?.try_into().ok()?;
    let since = uptime().saturating_sub(time).as_secs();
    let recent =
        map.iter().map_while(Result::ok).filter(|(_, it)| u64::from(it.at) >= since && it.backoff_seconds >= 4);
    Some(recent.map(|(vtep, _)| ip(vtep)).collect())
}

/// One round of probes.
pub struct Prober {
    socket: UdpSocket,
    own: IpAddr,
    echoes: HashMap<MapData, Addr, u32>,
}

impl Prober {
    /// None while the node has no programs, or not this tunnel address.
    pub fn open(pins: &Pins, own: IpAddr) -> Option<Self> {
        let socket = UdpSocket::bind((own, 0)).ok()?;
        socket.set_nonblocking(true).ok()?;
        Some(Self { socket, own, echoes: maps::open(pins, ECHOES).ok()?.try_into().ok()? })
    }

    /// The bits of [`mesh_common::node::echo`] that say how probes have come back from a node since the last call.
    pub fn take_echo(&mut self, vtep: IpAddr) -> u32 {
        let bits = self.echoes.get(&addr(vtep), 0).unwrap_or(0);
        let _absent = self.echoes.remove(&addr(vtep));
        bits
    }

    /// Sends a probe to a node's VXLAN port.
    ///
    /// # Errors
    /// The host's firewall refuses it, or the socket is full. Neither says anything of the tunnel.
    pub fn send(&self, to: SocketAddr, ingress_vni: u32) -> io::Result<()> {
        self.socket.send_to(&probe(self.own, to.ip(), ingress_vni)?, to).map(drop)
    }
}

/// Sends probes through the XFRM interface. It outlasts the rounds, because closing a packet socket blocks.
#[derive(Default)]
pub struct EspProber(Option<(u32, Socket)>);

impl EspProber {
    /// Sends an encrypted probe to a node's VXLAN port. Without a key for the node, the kernel drops it.
    ///
    /// # Errors
    /// There is no XFRM interface, or the socket is full.
    pub fn send(&mut self, own: IpAddr, to: SocketAddr, ingress_vni: u32) -> io::Result<()> {
        let ifindex = nix::net::if_::if_nametoindex(super::esp::NAME)?;
        let socket = match &mut self.0 {
            Some((bound, socket)) if *bound == ifindex => socket,
            stale => {
                let socket = packet_socket(ifindex, if own.is_ipv4() { ether_type::IPV4 } else { ether_type::IPV6 })?;
                socket.set_nonblocking(true)?;
                &mut stale.insert((ifindex, socket)).1
            }
        };
        let outer = match (own, to.ip()) {
            (IpAddr::V4(own), IpAddr::V4(to)) => PacketBuilder::ipv4(own.octets(), to.octets(), TTL),
            (own, to) => PacketBuilder::ipv6(addr(own).bytes(), addr(to).bytes(), TTL),
        };
        let mut packet = Vec::new();
        let payload = probe(own, to.ip(), ingress_vni)?;
        outer.udp(to.port(), to.port()).write(&mut packet, &payload).map_err(io::Error::other)?;
        socket.send(&packet).map(drop)
    }
}

/// A probe from its VXLAN header on (RFC 7348 section 5).
fn probe(own: IpAddr, to: IpAddr, ingress_vni: u32) -> io::Result<Vec<u8>> {
    let frame = PacketBuilder::ethernet2(Mac::ZERO.bytes, Mac::ROUTER.bytes);
    let frame = match (own, to) {
        (IpAddr::V4(own), IpAddr::V4(to)) => frame.ipv4(own.octets(), to.octets(), 1),
        (own, to) => frame.ipv6(addr(own).bytes(), addr(to).bytes(), 1),
    };
    let mut packet = [VxlanHeader::FIRST_WORD, (ingress_vni << 8).to_be_bytes()].concat();
    frame.write(&mut packet, IpNumber(proto::PROBE), &[0; 26]).map_err(io::Error::other)?;
    Ok(packet)
}
