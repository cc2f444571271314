//! The open TCP connections of this thread's network namespace.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use etherparse::PacketBuilder;
use netlink_packet_sock_diag::inet::nlas::Nla;
use netlink_packet_sock_diag::inet::{InetResponse, StateFlags};
use netlink_packet_sock_diag::{AF_INET, AF_INET6};
use socket2::{Domain, Protocol, Socket, Type};

use super::sockets::dump;
use super::subnet::addr;

/// `TCP_LISTEN` of include/net/tcp_states.h.
const LISTEN: u8 = 10;
/// The offsets of `tcpi_last_data_sent` and `tcpi_last_data_recv` in `struct tcp_info`.
const LAST_DATA_AT: [usize; 2] = [44, 52];
/// Those of `tcpi_data_segs_out` and `tcpi_data_segs_in`.
const DATA_SEGMENTS_AT: [usize; 2] = [156, 152];

/// A connection that a client has opened. Without data, the times count from the handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Accepted {
    /// Its client.
    pub client: IpAddr,
    /// The time since the server last sent data.
    pub sent_ago: Duration,
    /// The time since the client did.
    pub received_ago: Duration,
    /// Whether the server has data to read or has never answered any, or the client has yet to acknowledge some.
    pub has_backlog: bool,
    /// Whether neither side has sent any data.
    pub is_unused: bool,
}

/// The connections that the namespace has accepted from others.
///
/// # Errors
/// The kernel has no `tcp_diag`.
pub fn accepted() -> io::Result<Vec<Accepted>> {
    // A client that has closed its side may still wait for the answer, and one that the server has closed may not have all of it.
    let closing = || StateFlags::CLOSE_WAIT | StateFlags::FIN_WAIT1 | StateFlags::CLOSING | StateFlags::LAST_ACK;
    let all = of_both_families(|| StateFlags::LISTEN | StateFlags::ESTABLISHED | closing())?;
    let (listeners, open): (Vec<_>, Vec<_>) = all.into_iter().partition(|socket| socket.header.state == LISTEN);
    let ports = BTreeSet::from_iter(listeners.iter().map(|socket| socket.header.socket_id.source_port));
    let accepted = |socket: InetResponse| {
        let (own, client) = ends(&socket);
        let info = socket.nlas.iter().find_map(|it| if let Nla::TcpInfo(info) = it { Some(&info[..]) } else { None });
        let word =
            |at: usize| info.and_then(|info| info.get(at..)?.first_chunk()).map_or(0, |it| u32::from_ne_bytes(*it));
        let [sent_ago, received_ago] = LAST_DATA_AT.map(|at| Duration::from_millis(word(at).into()));
        // The times are in jiffies, and a first request often comes in that of the handshake.
        let is_unanswered = matches!(DATA_SEGMENTS_AT.map(word), [0, (1..)]);
        // A FIN counts as one byte.
        let has_backlog = is_unanswered || socket.header.recv_queue > 0 || socket.header.send_queue > 1;
        let is_from_others = ports.contains(&own.port()) && client.ip() != own.ip() && !client.ip().is_loopback();
        is_from_others.then_some(Accepted {
            client: client.ip(),
            sent_ago,
            received_ago,
            has_backlog,
            is_unused: DATA_SEGMENTS_AT.map(word) == [0, 0],
        })
    };
    Ok(open.into_iter().filter_map(accepted).collect())
}

/// Makes each connection with one of these peers send an acknowledgement, by handing it a segment outside its window (RFC 9293 section
/// 3.10.7.4). That does a living connection no harm. If the peer is gone, it draws the reset that a waiting reader would never get.
///
/// # Errors
/// The kernel has no `tcp_diag`, or refuses a raw socket.
pub fn solicit_acks(peers: &BTreeSet<IpAddr>) -> io::Result<()> {
    let all = of_both_families(|| StateFlags::ESTABLISHED | StateFlags::FIN_WAIT1 | StateFlags::FIN_WAIT2)?;
    for (own, peer) in all.iter().map(ends).filter(|(_, peer)| peers.contains(&peer.ip())) {
        let header = match (peer.ip(), own.ip()) {
            (IpAddr::V4(peer), IpAddr::V4(own)) => PacketBuilder::ipv4(peer.octets(), own.octets(), 1),
            (peer, own) => PacketBuilder::ipv6(addr(peer).bytes(), addr(own).bytes(), 1),
        };
        // A SYN is answered also if it happens to lie in the window, and changes nothing (RFC 5961 section 4.2).
        let mut packet = Vec::new();
        header.tcp(peer.port(), own.port(), 0, 0).syn().ack(0).write(&mut packet, &[]).map_err(io::Error::other)?;
        let socket = Socket::new(Domain::for_address(own), Type::RAW, Some(Protocol::from(nix::libc::IPPROTO_RAW)))?;
        socket.send_to(&packet, &SocketAddr::new(own.ip(), 0).into())?;
    }
    Ok(())
}

fn of_both_families(states: impl Fn() -> StateFlags) -> io::Result<Vec<InetResponse>> {
    Ok([dump(AF_INET, states())?, dump(AF_INET6, states())?].concat())
}

/// The own end, and the peer's.
fn ends(socket: &InetResponse) -> (SocketAddr, SocketAddr) {
    let id = &socket.header.socket_id;
    (
        (id.source_address.to_canonical(), id.source_port).into(),
        (id.destination_address.to_canonical(), id.destination_port).into(),
    )
}
