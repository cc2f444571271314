//! Address and port translation with incremental checksum updates, for the slow path.

use core::hint::black_box;
use core::mem::offset_of;

use mesh_common::addr::Addr;
use mesh_common::checksum;
use mesh_common::drop::DropReason;
use mesh_common::header::{Checksum, IcmpHeader, Ipv4Header, Ipv6Header, Ports, TcpHeader, UdpHeader, proto};
use mesh_common::parse::{ETH_LEN, Ip};

use crate::packet::frame::End;
use crate::packet::{ChecksumDiff, Packet};

/// Translates one end of a decapsulated packet; `None` keeps the port. The port of an ICMP echo is its identifier.
#[inline(always)]
pub(crate) fn rewrite<P: Packet>(
    packet: &mut P,
    ip: &Ip,
    end: End,
    addr: &Addr,
    port: Option<[u8; 2]>,
) -> Result<(), DropReason> {
    let old = if end == End::Source { ip.src } else { ip.dst };
    let pseudo = checksum::address_difference(&old, addr);
    set_ip_addr(packet, ETH_LEN, end, addr, pseudo)?;
    if !P::IS_XDP && ip.fragment {
        return Ok(()); // only the first fragment has ports and a checksum
    }
    let mut segment = 0;
    if let Some(port) = port {
        segment = rewrite_port(packet, ip, end, port)?;
    }
    let at = match ip.proto {
        proto::TCP => offset_of!(TcpHeader, checksum),
        proto::UDP => offset_of!(UdpHeader, checksum),
        proto::ICMPV6 => offset_of!(IcmpHeader, checksum),
        // ICMP for IPv4 has no pseudo-header.
        proto::ICMP => {
            let change = ChecksumDiff { pseudo: 0, segment, zero_is_none: false };
            return packet.fix_checksum(ip.payload_at + offset_of!(IcmpHeader, checksum), &change);
        }
        _ => return Ok(()),
    };
    // RFC 768, RFC 8200 section 8.1: a UDP sum that comes to zero is sent as all ones.
    let zero_is_none = ip.proto == proto::UDP;
    packet.fix_checksum(ip.payload_at + at, &ChecksumDiff { pseudo, segment, zero_is_none })
}

/// Translates the port of one end, or of the same end of the packet in an ICMP error.
#[inline(never)]
pub(crate) fn translate_port<P: Packet>(packet: &mut P, ip: &Ip, end: End, port: u16) -> Result<(), DropReason> {
    let port = port.to_be_bytes();
    if !P::IS_XDP && ip.fragment {
        return Ok(()); // only the first fragment has ports
    }
    // The ends of an embedded packet are swapped.
    let is_error = !P::IS_XDP && ip.embedded_at != 0;
    let end = if (end == End::Destination) == is_error { End::Source } else { End::Destination };
    let segment = rewrite_port(packet, ip, end, port)?;
    let zero_is_none = !is_error && ip.proto == proto::UDP;
    let at = match (is_error, zero_is_none) {
        (true, _) => ip.embedded_at - size_of::<IcmpHeader>() + offset_of!(IcmpHeader, checksum),
        (false, true) => ip.payload_at + offset_of!(UdpHeader, checksum),
        (false, false) => ip.payload_at + offset_of!(TcpHeader, checksum),
    };
    packet.fix_checksum(at, &ChecksumDiff { pseudo: 0, segment, zero_is_none })
}

/// Writes the port; returns the checksum difference.
#[inline(always)]
fn rewrite_port<P: Packet>(packet: &mut P, ip: &Ip, end: End, port: [u8; 2]) -> Result<u64, DropReason> {
    let is_echo = ip.proto == proto::ICMP || ip.proto == proto::ICMPV6;
    if !is_echo && ip.proto != proto::TCP && ip.proto != proto::UDP {
        return Ok(0);
    }
    let field = match end {
        _ if is_echo => offset_of!(IcmpHeader, rest),
        End::Source => offset_of!(Ports, src),
        End::Destination => offset_of!(Ports, dst),
    };
    let old: [u8; 2] = packet.read_or_truncated(ip.payload_at + field)?;
    if old == port {
        return Ok(0); // the difference would be all ones, and cost a helper call
    }
    packet.write(ip.payload_at + field, &port)?;
    Ok(checksum::port_difference(old, port))
}

/// Replaces an address of the IP header at `at`, and adds `difference` to the checksum of an IPv4 header.
#[inline(always)]
fn set_ip_addr<P: Packet>(packet: &mut P, at: usize, end: End, addr: &Addr, difference: u64) -> Result<(), DropReason> {
    // Hides a variable offset: the compiler would add `field` after the bounds check, which the verifier refuses.
    let at = |field| if at == ETH_LEN { ETH_LEN + field } else { black_box(at + field) };
    let is_source = end == End::Source;
    if !addr.is_v4() {
        let field = if is_source { offset_of!(Ipv6Header, src) } else { offset_of!(Ipv6Header, dst) };
        return packet.write(at(field), &addr.bytes());
    }
    let sum_at = at(offset_of!(Ipv4Header, checksum));
    let sum: Checksum = packet.read_or_truncated(sum_at)?;
    let sum = checksum::update(u16::from_ne_bytes(sum.bytes), difference);
    packet.write(sum_at, &Checksum { bytes: sum.to_ne_bytes() })?;
    let field = if is_source { offset_of!(Ipv4Header, src) } else { offset_of!(Ipv4Header, dst) };
    packet.write(at(field), &addr.low4())
}

/// [`rewrite`] for an ICMP error and the opposite end of its embedded packet. The embedded transport checksum is unchanged: it may be
/// cut off, and is not validated (RFC 5508 section 4.2).
#[inline(always)]
pub(crate) fn rewrite_error<P: Packet>(
    packet: &mut P,
    ip: &Ip,
    end: End,
    addr: &Addr,
    port: Option<[u8; 2]>,
) -> Result<(), DropReason> {
    let (old, other) = match end {
        End::Source => (&ip.src, End::Destination),
        End::Destination => (&ip.dst, End::Source),
    };
    let addresses = checksum::address_difference(old, addr);
    let (mut pseudo, mut segment) = (0, 0);
    if let Some(port) = port {
        segment = rewrite_port(packet, ip, other, port)?;
    }
    set_ip_addr(packet, ETH_LEN, end, addr, addresses)?;
    set_ip_addr(packet, ip.embedded_at, other, addr, addresses)?;
    // The checksum of an embedded IPv4 header cancels the change, and ICMPv4 has no pseudo-header.
    if !addr.is_v4() {
        pseudo = addresses;
        segment += addresses;
    }
    let at = ip.embedded_at - size_of::<IcmpHeader>() + offset_of!(IcmpHeader, checksum);
    packet.fix_checksum(at, &ChecksumDiff { pseudo, segment, zero_is_none: false })
}
