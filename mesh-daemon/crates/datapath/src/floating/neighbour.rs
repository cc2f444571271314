//! Announces an address on a link, and asks who has one: ARP (RFC 826, RFC 5227) and neighbour discovery (RFC 4861).

use std::io::{self, Read as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6, UdpSocket};
use std::num::NonZeroU32;

use std::time::{Duration, Instant};

use mesh_common::addr::Mac;
use mesh_common::header::ether_type;
use socket2::{Domain, Protocol, Socket, Type};

use super::Link;

/// The wait for an answer; a neighbour needs a round trip.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(100);
/// Requests before a neighbour counts as absent.
const MAX_REQUESTS: usize = 3;
/// The most messages that one look for announcements reads.
const MAX_READS: usize = 512;

const ARP_REQUEST: u8 = 1;
const ARP_REPLY: u8 = 2;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// RFC 4861 section 4.4: the flag that replaces a cached MAC address.
const OVERRIDE: u8 = 0x20;
/// The flag of an answer.
const SOLICITED: u8 = 0x40;
/// The options with the MAC address of the source and of the target.
const SOURCE_MAC: u8 = 1;
const TARGET_MAC: u8 = 2;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

/// Tells the link's neighbours that `ip` is at this interface. A link without MAC addresses needs nothing.
///
/// # Errors
/// The kernel refuses.
pub fn announce(ip: IpAddr, link: &Link) -> io::Result<()> {
    let mac = link.interface.mac;
    match ip {
        _ if mac == Mac::ZERO => Ok(()),
        IpAddr::V4(ip) => {
            let socket = packet_socket(link, ether_type::ARP)?;
            // RFC 5227 section 3 asks for a request, and some routers heed only a reply.
            socket.send(&arp(ARP_REQUEST, (mac, ip), (Mac::ZERO, ip)))?;
            socket.send(&arp(ARP_REPLY, (mac, ip), (mac, ip))).map(drop)
        }
        IpAddr::V6(ip) => {
            let message = discovery([ADVERTISEMENT, OVERRIDE, TARGET_MAC], ip, mac);
            icmp_socket(link)?.send_to(&message, &on_link(ALL_NODES, link)).map(drop)
        }
    }
}

/// The MAC address of another machine on the link that has `ip`.
///
/// # Errors
/// The kernel refuses.
pub fn resolve(ip: IpAddr, link: &Link) -> io::Result<Option<Mac>> {
    let mac = link.interface.mac;
    match ip {
        _ if mac == Mac::ZERO => Ok(None),
        IpAddr::V4(ip) => {
            let (socket, request) =
                (packet_socket(link, ether_type::ARP)?, arp(ARP_REQUEST, (mac, source_for(ip)), (Mac::ZERO, ip)));
            exchange(&socket, || socket.send(&request), |frame| arp_sender(frame, ip).filter(|it| *it != mac))
        }
        IpAddr::V6(ip) => {
            // RFC 4291 section 2.7.1: the solicited-node address.
            let group = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00, 0).to_bits() | ip.to_bits() & 0xff_ffff;
            let (socket, request) = (icmp_socket(link)?, discovery([SOLICITATION, 0, SOURCE_MAC], ip, mac));
            let send = || socket.send_to(&request, &on_link(Ipv6Addr::from_bits(group), link));
            exchange(&socket, send, |message| advertised(message, ip, SOLICITED).filter(|it| *it != mac))
        }
    }
}

/// What other machines on a link announce of one address. No method blocks.
pub struct Announcements {
    socket: Socket,
    ip: IpAddr,
    own: Mac,
}

impl Announcements {
    /// Starts to collect them.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn listen(ip: IpAddr, link: &Link) -> io::Result<Self> {
        let socket = if ip.is_ipv4() { packet_socket(link, ether_type::ARP)? } else { icmp_socket(link)? };
        socket.set_nonblocking(true)?;
        Ok(Self { socket, ip, own: link.interface.mac })
    }

    /// Returns whether there was one since the last call.
    #[must_use]
    pub fn take(&self) -> bool {
        let mut buffer = [0; 128];
        let read = |_| {
            let length = (&self.socket).read(&mut buffer).ok()?;
            Some(announcer(&buffer[..length], self.ip))
        };
        (0..MAX_READS).map_while(read).flatten().filter(|mac| *mac != self.own).count() > 0
    }
}

pub(super) fn exchange<T>(
    mut socket: &Socket,
    send: impl Fn() -> io::Result<usize>,
    parse: impl Fn(&[u8]) -> Option<T>,
) -> io::Result<Option<T>> {
    let mut buffer = [0; 128];
    for _ in 0..MAX_REQUESTS {
        send()?;
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        while let Some(left) = deadline.checked_duration_since(Instant::now()) {
            // A timeout of zero would mean none.
            socket.set_read_timeout(Some(left.max(Duration::from_millis(1))))?;
            if let Some(answer) = socket.read(&mut buffer).ok().and_then(|length| parse(&buffer[..length])) {
                return Ok(Some(answer));
            }
        }
    }
    Ok(None)
}

/// The host's address towards a neighbour. For one that the host has itself it is 0.0.0.0, as in a probe of RFC 5227: another owner
/// would drop a request from its own address.
fn source_for(ip: Ipv4Addr) -> Ipv4Addr {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0));
    match socket.and_then(|socket| socket.connect((ip, 9)).and_then(|()| socket.local_addr())).map(|at| at.ip()) {
        Ok(IpAddr::V4(source)) if source != ip => source,
        Ok(_) | Err(_) => Ipv4Addr::UNSPECIFIED,
    }
}

pub(super) fn packet_socket(link: &Link, ether_type: [u8; 2]) -> io::Result<Socket> {
    crate::sockets::packet_socket(link.interface.ifindex, ether_type)
}

/// The kernel fills in the checksums of such a socket.
fn icmp_socket(link: &Link) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?;
    socket.bind_device_by_index_v6(NonZeroU32::new(link.interface.ifindex))?;
    // RFC 4861 section 7.1: anything less is discarded.
    socket.set_multicast_hops_v6(255)?;
    socket.set_multicast_loop_v6(false)?;
    Ok(socket)
}

fn on_link(group: Ipv6Addr, link: &Link) -> socket2::SockAddr {
    SocketAddrV6::new(group, 0, 0, link.interface.ifindex).into()
}

/// A broadcast frame.
fn arp(operation: u8, sender: (Mac, Ipv4Addr), target: (Mac, Ipv4Addr)) -> Vec<u8> {
    let ethernet_ipv4 = [0, 1, 8, 0, 6, 4, 0, operation];
    let header = [&[0xff; 6][..], &sender.0.bytes, &ether_type::ARP, &ethernet_ipv4].concat();
    [&header[..], &sender.0.bytes, &sender.1.octets(), &target.0.bytes, &target.1.octets()].concat()
}

/// The sender of an ARP reply from `ip`. An announcement is no answer: it also reaches a node whose requests are lost.
fn arp_sender(frame: &[u8], ip: Ipv4Addr) -> Option<Mac> {
    let is_of_ip = frame.get(28..32)? == ip.octets() && frame.get(38..42)? != ip.octets();
    let is_reply = frame.get(20..22)? == [0, ARP_REPLY] && is_of_ip;
    Some(Mac { bytes: frame.get(22..28).filter(|_| is_reply)?.try_into().ok()? })
}

/// The sender of an announcement of `ip`.
fn announcer(message: &[u8], ip: IpAddr) -> Option<Mac> {
    match ip {
        IpAddr::V4(ip) => {
            let is_of_ip = message.get(28..32)? == ip.octets() && message.get(38..42)? == ip.octets();
            Some(Mac { bytes: message.get(22..28).filter(|_| is_of_ip)?.try_into().ok()? })
        }
        IpAddr::V6(ip) => advertised(message, ip, 0),
    }
}

fn discovery([kind, flags, option]: [u8; 3], target: Ipv6Addr, mac: Mac) -> Vec<u8> {
    [&[kind, 0, 0, 0, flags, 0, 0, 0][..], &target.octets(), &[option, 1], &mac.bytes].concat()
}

/// The MAC address in an advertisement of `ip` with this `solicited` flag. The answer to a multicast solicitation has it (RFC 4861 section 7.2.4).
fn advertised(message: &[u8], ip: Ipv6Addr, solicited: u8) -> Option<Mac> {
    let is_of_ip = *message.first()? == ADVERTISEMENT
        && message.get(4)? & SOLICITED == solicited
        && message.get(8..24)? == ip.octets();
    let option = message.get(24..).filter(|_| is_of_ip)?.chunks_exact(8).find(|it| it[..2] == [TARGET_MAC, 1])?;
    Some(Mac { bytes: option[2..].try_into().ok()? })
}

#[test]
fn an_announcement_is_no_answer() {
    let (mac, v4, v6) = (Mac { bytes: [2; 6] }, Ipv4Addr::new(192, 0, 2, 200), Ipv6Addr::from_bits(200));
    let reply_to = |target| arp_sender(&arp(ARP_REPLY, (mac, v4), (mac, target)), v4);
    assert_eq!([Ipv4Addr::UNSPECIFIED, v4].map(reply_to), [Some(mac), None]);
    let with_flags = |flags| advertised(&discovery([ADVERTISEMENT, flags, TARGET_MAC], v6, mac), v6, SOLICITED);
    assert_eq!([SOLICITED | OVERRIDE, OVERRIDE].map(with_flags), [Some(mac), None]);
}

#[test]
fn an_answer_is_no_announcement() {
    let (mac, v4, v6) = (Mac { bytes: [2; 6] }, Ipv4Addr::new(192, 0, 2, 200), Ipv6Addr::from_bits(200));
    let reply_to = |target| announcer(&arp(ARP_REPLY, (mac, v4), (mac, target)), v4.into());
    assert_eq!([Ipv4Addr::UNSPECIFIED, v4].map(reply_to), [None, Some(mac)]);
    let with_flags = |flags| announcer(&discovery([ADVERTISEMENT, flags, TARGET_MAC], v6, mac), v6.into());
    assert_eq!([SOLICITED | OVERRIDE, OVERRIDE].map(with_flags), [None, Some(mac)]);
}
