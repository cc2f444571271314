//! Packet parsing. The same code runs in the kernel on packet memory and in tests on slices, so the two can be compared
//! on any input.

use crate::addr::Addr;
use crate::drop::DropReason;
use crate::header::{
    EthHeader, FragmentHeader, Header, IcmpHeader, Ipv4Header, Ipv6Header, Ports, TcpHeader, UdpHeader, ether_type,
    proto, tcp_flag,
};

/// Something headers can be read from.
pub trait Bytes {
    /// Borrows the header at this offset, if the packet is long enough. Passing it by value would copy unused fields,
    /// split at odd offsets.
    fn view<H: Header>(&self, at: usize) -> Option<&H>;

    /// Copies the header at this offset.
    #[inline(always)]
    fn read<H: Header>(&self, at: usize) -> Option<H> {
        self.view(at).copied()
    }

    /// Borrows the header at this offset, or fails with [`DropReason::Truncated`].
    #[inline(always)]
    fn at<H: Header>(&self, at: usize) -> Result<&H, DropReason> {
        self.view(at).ok_or(DropReason::Truncated)
    }

    /// Copies the header at this offset, or fails with [`DropReason::Truncated`].
    #[inline(always)]
    fn read_or_truncated<H: Header>(&self, at: usize) -> Result<H, DropReason> {
        self.read(at).ok_or(DropReason::Truncated)
    }
}

impl Bytes for [u8] {
    fn view<H: Header>(&self, at: usize) -> Option<&H> {
        let bytes = self.get(at..at.checked_add(size_of::<H>())?)?;
        // SAFETY: `bytes` is exactly as long as `H`, which has alignment 1 and no invalid value.
        #[expect(unsafe_code, reason = "takes bytes of its size for a `Header`")]
        Some(unsafe { &*bytes.as_ptr().cast::<H>() })
    }
}

/// Length of an Ethernet header without tags.
pub const ETH_LEN: usize = size_of::<EthHeader>();

/// The network layer of a packet, for both families.
///
/// The field order keeps the error of a `Result` from overlapping an address, which would split its copy into smaller
/// stores ([`Addr::halves`]).
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ip {
    /// Protocol of the payload.
    pub proto: u8,
    /// Does it belong to a fragmented packet?
    pub fragment: bool,
    /// Bytes of payload by the header: a frame may be longer, for Ethernet pads short ones.
    pub payload_len: u16,
    /// Where the payload starts.
    pub payload_at: usize,
    /// Offset of the IP header embedded in an ICMP error ([`embedded_packet`]); else 0.
    pub embedded_at: usize,
    /// Source.
    pub src: Addr,
    /// Destination.
    pub dst: Addr,
}

impl Ip {
    /// Length of the frame according to the header, without padding.
    #[inline(always)]
    pub const fn frame_len(&self) -> u32 {
        (self.payload_at as u32).wrapping_add(self.payload_len as u32)
    }
}

/// The network layer behind the Ethernet header at `at`; `None` if it is neither IPv4 nor IPv6.
///
/// A VLAN tag is such a "neither": tagged frames belong to another interface.
#[inline(always)]
pub fn ip<P: Bytes + ?Sized>(packet: &P, eth: &EthHeader, at: usize) -> Result<Option<Ip>, DropReason> {
    // Compared whole: a pattern would load and compare byte by byte.
    if eth.ether_type == ether_type::IPV4 {
        Ok(Some(ipv4(packet, at + ETH_LEN)?))
    } else if eth.ether_type == ether_type::IPV6 {
        Ok(Some(ipv6(packet, at + ETH_LEN)?))
    } else {
        Ok(None)
    }
}

/// The transport fields that connection tracking needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transport {
    /// Source and destination port; an ICMP echo has its identifier as both.
    pub ports: Ports,
    /// Flags of a TCP header, else 0.
    pub tcp_flags: u8,
}

/// The transport behind `ip`; `None` for a protocol that has no ports, or a fragment.
#[inline(always)]
pub fn transport<P: Bytes + ?Sized>(packet: &P, ip: &Ip) -> Result<Option<Transport>, DropReason> {
    if ip.fragment {
        return Ok(None);
    }
    match ip.proto {
        proto::TCP => {
            let tcp: &TcpHeader = packet.at(ip.payload_at)?;
            Ok(Some(Transport { ports: Ports { src: tcp.src, dst: tcp.dst }, tcp_flags: tcp.flags }))
        }
        proto::UDP => {
            let udp: &UdpHeader = packet.at(ip.payload_at)?;
            Ok(Some(Transport { ports: Ports { src: udp.src, dst: udp.dst }, tcp_flags: 0 }))
        }
        proto::ICMP | proto::ICMPV6 => {
            let icmp: &IcmpHeader = packet.at(ip.payload_at)?;
            if !is_echo(ip.proto, icmp.kind) {
                return Ok(None);
            }
            let id = [icmp.rest[0], icmp.rest[1]];
            Ok(Some(Transport { ports: Ports { src: id, dst: id }, tcp_flags: 0 }))
        }
        _ => Ok(None),
    }
}

/// An IP fragment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fragment {
    /// Identification in packet order, shared by all fragments of a packet.
    pub id: u32,
    /// Whether it is the first fragment, the only one with the transport header.
    pub first: bool,
}

/// Parses the fragment whose IP header, `ip`, is at `at`. Afterwards `ip` describes the whole packet; `fragment` stays
/// set on all fragments but the first.
#[inline(always)]
pub fn fragment<P: Bytes + ?Sized>(packet: &P, at: usize, ip: &mut Ip) -> Result<Fragment, DropReason> {
    let (id, offset);
    if !ip.src.is_v4() {
        let header: FragmentHeader = packet.read_or_truncated(ip.payload_at)?;
        (id, offset) = (u32::from_ne_bytes(header.id), u16::from_be_bytes(header.offset) >> 3);
        ip.proto = header.proto;
        ip.payload_at += size_of::<FragmentHeader>();
        ip.payload_len = ip.payload_len.wrapping_sub(size_of::<FragmentHeader>() as u16);
    } else {
        let header: Ipv4Header = packet.read_or_truncated(at)?;
        id = u32::from(u16::from_ne_bytes(header.id));
        offset = u16::from_be_bytes(header.fragment) & FRAGMENT_OFFSET;
    }
    ip.fragment = offset != 0;
    Ok(Fragment { id, first: offset == 0 })
}

/// The packet embedded in an ICMP error, with its ends swapped: an error travels like a reply (RFC 5508 section 4).
/// `None` for other packets, and if the embedded source is not the error's destination.
#[inline(always)]
pub fn embedded_packet<P: Bytes + ?Sized>(packet: &P, eth: &EthHeader, ip: &Ip) -> Option<(Ip, Transport)> {
    let icmp: IcmpHeader = packet.read(ip.payload_at)?;
    if !is_error(ip.proto, icmp.kind) {
        return None;
    }
    let embedded_at = ip.payload_at + size_of::<IcmpHeader>();
    let mut sent = self::ip(packet, eth, embedded_at - ETH_LEN).ok()??;
    if sent.src != ip.dst || sent.fragment && !fragment(packet, embedded_at, &mut sent).ok()?.first {
        return None;
    }
    let ports = match sent.proto {
        // RFC 792 guarantees only eight embedded bytes, less than a TCP header.
        proto::TCP | proto::UDP => packet.read::<Ports>(sent.payload_at)?,
        proto::ICMP | proto::ICMPV6 => {
            let echo: IcmpHeader = packet.read(sent.payload_at)?;
            let id = [echo.rest[0], echo.rest[1]];
            Ports { src: id, dst: id }
        }
        _ => return None,
    };
    let answer = Ip { src: sent.dst, dst: sent.src, embedded_at, ..sent };
    // ACK, so that it never creates a flow.
    Some((answer, Transport { ports: Ports { src: ports.dst, dst: ports.src }, tcp_flags: tcp_flag::ACK }))
}

/// Whether a packet is related to others: a TCP segment, a fragment, or an ICMP error.
#[inline(always)]
pub fn needs_tc<P: Bytes + ?Sized>(packet: &P, ip: &Ip) -> bool {
    let is_icmp = ip.proto == proto::ICMP || ip.proto == proto::ICMPV6;
    let is_about = |icmp: IcmpHeader| is_error(ip.proto, icmp.kind);
    ip.proto == proto::TCP || ip.fragment || is_icmp && packet.read(ip.payload_at).is_some_and(is_about)
}

/// RFC 792, RFC 4443: errors quote a packet, informational messages do not.
#[inline(always)]
const fn is_error(protocol: u8, kind: u8) -> bool {
    match protocol {
        // Unreachable, time exceeded, parameter problem. Source quench is obsolete (RFC 6633), and no
        // host follows the redirect of another's packet.
        proto::ICMP => kind == 3 || kind == 11 || kind == 12,
        proto::ICMPV6 => kind >= 1 && kind <= 4,
        _ => false,
    }
}

/// Echo request or reply (RFC 792, RFC 4443).
#[inline(always)]
const fn is_echo(protocol: u8, kind: u8) -> bool {
    match protocol {
        proto::ICMP => kind == 8 || kind == 0,
        _ => kind == 128 || kind == 129,
    }
}

/// RFC 791: the smallest header is five words.
const MIN_IHL: u8 = 5;
/// RFC 791: the "more fragments" bit and the offset; "don't fragment" is neither.
pub const FRAGMENT_BITS: u16 = 0x3fff;
/// RFC 791: the offset alone.
const FRAGMENT_OFFSET: u16 = 0x1fff;

#[inline(always)]
fn ipv4<P: Bytes + ?Sized>(packet: &P, at: usize) -> Result<Ip, DropReason> {
    let ip: &Ipv4Header = packet.at(at)?;
    let ihl = ip.version_ihl & 0x0f;
    if ip.version_ihl >> 4 != 4 || ihl < MIN_IHL {
        return Err(DropReason::Malformed);
    }
    let header_len = u16::from(ihl) * 4;
    Ok(Ip {
        src: Addr::v4(ip.src),
        dst: Addr::v4(ip.dst),
        proto: ip.proto,
        fragment: u16::from_be_bytes(ip.fragment) & FRAGMENT_BITS != 0,
        payload_at: at + header_len as usize,
        payload_len: u16::from_be_bytes(ip.total_len).wrapping_sub(header_len),
        embedded_at: 0,
    })
}

#[inline(always)]
fn ipv6<P: Bytes + ?Sized>(packet: &P, at: usize) -> Result<Ip, DropReason> {
    let ip: &Ipv6Header = packet.at(at)?;
    // An IPv4-mapped address would pass for the IPv4 address in every key.
    if ip.version_flow[0] >> 4 != 6 || Addr::v6(ip.dst).is_v4() {
        return Err(DropReason::Malformed);
    }
    if Addr::v6(ip.src).is_v4() {
        return Err(DropReason::SpoofedAddress);
    }
    Ok(Ip {
        src: Addr::v6(ip.src),
        dst: Addr::v6(ip.dst),
        proto: ip.proto,
        fragment: ip.proto == proto::IPV6_FRAGMENT,
        payload_at: at + size_of::<Ipv6Header>(),
        payload_len: u16::from_be_bytes(ip.payload_len),
        embedded_at: 0,
    })
}
