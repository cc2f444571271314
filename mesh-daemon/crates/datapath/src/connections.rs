//! The open TCP connections of this thread's network namespace.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use etherparse::PacketBuilder;
use mesh_common::flow::{SERVICE_ENTRY, state};
use netlink_packet_core::NLM_F_ACK;
use netlink_packet_sock_diag::inet::nlas::Nla;
use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, InetResponse, InetResponseHeader, StateFlags};
use netlink_packet_sock_diag::{AF_INET, AF_INET6, IPPROTO_TCP, SockDiagDestroy, SockDiagMessage};
use netlink_sys::protocols::NETLINK_SOCK_DIAG;
use socket2::{Domain, Protocol, Socket, Type};

use super::Pins;
use super::maps::{Maps, MapsError, is_live};
use super::netlink_client::NetlinkClient;
use super::observability::dissect::ip;
use super::sockets::dump;
use super::subnet::addr;

/// `TCP_LISTEN` of include/net/tcp_states.h.
const LISTEN: u8 = 10;
/// The offsets of `tcpi_last_data_sent` and `tcpi_last_data_recv` in `struct tcp_info`.
const LAST_DATA_AT: [usize; 2] = [44, 52];
/// Those of `tcpi_data_segs_out` and `tcpi_data_segs_in`.
const DATA_SEGMENTS_AT: [usize; 2] = [156, 152];
/// The outside clients that one call asks. Those that answer make room for the others.
const MAX_CLIENTS: usize = 16_384;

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
    Ok(accepted_sockets(Clients::Others)?.into_iter().map(|(connection, _)| connection).collect())
}

/// The cookies of all connections that it has accepted, also from itself, as `meshctl forward` makes them. The kernel gives no two sockets the same one.
///
/// # Errors
/// The kernel has no `tcp_diag`.
pub fn cookies() -> io::Result<BTreeSet<u64>> {
    Ok(accepted_sockets(Clients::All)?
        .into_iter()
        .map(|(_, socket)| u64::from_ne_bytes(socket.socket_id.cookie))
        .collect())
}

/// Resets those of them that `is_due` selects. One that stays has closed meanwhile, or the kernel lacks `CONFIG_INET_DIAG_DESTROY`.
///
/// # Errors
/// The kernel has no `tcp_diag`.
pub fn reset(is_due: impl Fn(&Accepted) -> bool) -> io::Result<()> {
    let mut kernel = NetlinkClient::open(NETLINK_SOCK_DIAG)?;
    for (_, InetResponseHeader { family, socket_id, .. }) in
        accepted_sockets(Clients::Others)?.into_iter().filter(|(it, _)| is_due(it))
    {
        let (extensions, states) = (ExtensionFlags::empty(), StateFlags::all());
        let request = InetRequest { family, protocol: IPPROTO_TCP, extensions, states, socket_id };
        let _stays = kernel.request(SockDiagDestroy::new(SockDiagMessage::InetRequest(request)), NLM_F_ACK);
    }
    Ok(())
}

#[derive(Clone, Copy, PartialEq)]
enum Clients {
    All,
    /// Those outside the namespace.
    Others,
}

fn accepted_sockets(clients: Clients) -> io::Result<Vec<(Accepted, InetResponseHeader)>> {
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
        let is_from_others = client.ip() != own.ip() && !client.ip().is_loopback();
        let is_wanted = ports.contains(&own.port()) && (is_from_others || clients == Clients::All);
        let is_unused = DATA_SEGMENTS_AT.map(word) == [0, 0];
        is_wanted.then_some((
            Accepted { client: client.ip(), sent_ago, received_ago, has_backlog, is_unused },
            socket.header,
        ))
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
    all.iter().map(ends).filter(|(_, peer)| peers.contains(&peer.ip())).try_for_each(|(own, peer)| solicit(peer, own))
}

/// The same for the clients of this node's published ports whose backend the maps no longer have.
///
/// # Errors
/// The maps cannot be read.
pub fn solicit_clients(pins: &Pins) -> Result<(), MapsError> {
    let maps = Maps::open(pins)?;
    let (tables, mut left) = (maps.tables()?, MAX_CLIENTS);
    let published = BTreeSet::from_iter(tables.services.keys().filter(|key| key.vni == 0).map(|key| ip(key.addr)));
    maps.each_flow(|_, flow| {
        let is_connection = flow.ifindex & SERVICE_ENTRY != 0 && is_live(flow) && flow.client_port != [0; 2];
        let [frontend, client] = [(flow.orig_dst, flow.orig_port), (flow.client, flow.client_port)]
            .map(|(address, port)| SocketAddr::new(ip(address), u16::from_be_bytes(port)));
        let is_open = is_connection && flow.state & state::SEEN_REPLY != 0;
        if left > 0 && is_open && !tables.backends.contains_key(&flow.backend) && published.contains(&frontend.ip()) {
            left -= usize::from(solicit(frontend, client).is_ok());
        }
    })
}

fn solicit(from: SocketAddr, to: SocketAddr) -> io::Result<()> {
    let header = match (from.ip(), to.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => PacketBuilder::ipv4(from.octets(), to.octets(), 64),
        (from, to) => PacketBuilder::ipv6(addr(from).bytes(), addr(to).bytes(), 64),
    };
    // A SYN is answered also if it happens to lie in the window, and changes nothing (RFC 5961 section 4.2).
    let mut packet = Vec::new();
    header.tcp(from.port(), to.port(), 0, 0).syn().ack(0).write(&mut packet, &[]).map_err(io::Error::other)?;
    let socket = Socket::new(Domain::for_address(to), Type::RAW, Some(Protocol::from(nix::libc::IPPROTO_RAW)))?;
    socket.send_to(&packet, &SocketAddr::new(to.ip(), 0).into()).map(drop)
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
