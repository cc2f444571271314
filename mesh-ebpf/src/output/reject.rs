//! Rewrites an undeliverable packet into a TCP reset (RFC 9293 section 3.10.7.1) or an ICMP error (RFC 792, RFC 4443), so that its
//! sender need not time out.

use core::mem::offset_of;

use mesh_common::addr::{Addr, Mac};
use mesh_common::checksum::{self, address, dword, finish, word};
use mesh_common::counter::Counter;
use mesh_common::drop::DropReason;
use mesh_common::header::{EthHeader, IcmpHeader, Ipv4Header, Ipv6Header, TcpHeader, UdpHeader, proto, tcp_flag};
use mesh_common::parse::ETH_LEN;

use super::ip::TTL;
use super::vxlan;
use crate::decision::{Decision, RejectVia, op, output};
use crate::kernel::{bpf, maps};
use crate::packet::headers::Headers;
use crate::packet::{ChecksumDiff, MARK, Packet, TUNNEL_HEADERS_LEN, TcPacket};
use crate::report::events;

/// The reasons that are answered with "administratively prohibited".
const PROHIBITED: u64 =
    bits(&[DropReason::Internal, DropReason::OtherNetwork, DropReason::PortsExhausted, DropReason::EgressBanned]);
/// Those about one packet, which get an ICMP error in TCP too.
const OF_PACKET: u64 = bits(&[DropReason::TooBig, DropReason::TtlExceeded]);
const ANSWERED: u64 = PROHIBITED
    | OF_PACKET
    | bits(&[
        DropReason::NoBackend,
        DropReason::NotAllowed,
        DropReason::UnknownEndpoint,
        DropReason::UnknownFlow,
        DropReason::PortTaken,
        DropReason::NoRoute,
    ]);

const fn bits(reasons: &[DropReason]) -> u64 {
    match reasons {
        [] => 0,
        [first, rest @ ..] => 1 << *first as u32 | bits(rest),
    }
}

/// Replaces the packet by its rejection, and the decision's output by the way back.
///
/// # Errors
/// The packet is dropped silently.
#[inline(never)]
pub(crate) fn reply<P: Packet>(
    packet: &mut P,
    headers: &mut Headers,
    decision: &mut Decision,
    reason: DropReason,
    hook: u8,
) -> Result<(), DropReason> {
    if ANSWERED >> (reason as u32) & 1 == 0 || decision.reject_via == RejectVia::Nowhere {
        return Err(reason);
    }
    prepare(headers, decision, reason);
    // An error is longer than the headers of TCP, and a frame that cannot be trimmed stays as it is.
    packet.pull(TUNNEL_HEADERS_LEN);
    match replace(packet, headers, decision, reason) {
        // A short frame has no tailroom for an ICMP error at XDP. At TC it has.
        Err(DropReason::NoRoom) if P::IS_XDP && decision.reject_via == RejectVia::Ingress => {
            decision.send(output::PASS, 0);
            return Ok(());
        }
        replaced => replaced?,
    }
    match decision.reject_via {
        RejectVia::Host | RejectVia::Nowhere => decision.send(output::TO_HOST, MARK),
        RejectVia::Ingress => {
            set_eth_addrs(packet, &headers.eth.src, &headers.eth.dst)?;
            decision.send(output::REDIRECT, packet.ifindex());
        }
        RejectVia::Tunnel => {
            set_eth_addrs(packet, &headers.eth.src, &Mac::ROUTER)?;
            vxlan::decide(packet, 0, decision, decision.reject_node, headers.vni)?;
        }
    }
    maps::count_drop(reason as u32);
    events::rejection(packet, hook, headers, reason);
    Ok(())
}

/// Sets the source of an ICMP error, and its MTU.
#[inline(never)]
fn prepare(headers: &mut Headers, decision: &mut Decision, reason: DropReason) {
    let Decision { action, operands, error_source, error_mtu, .. } = decision;
    // To a task the hop shows the address that it would have given the packet.
    let is_outbound = reason == DropReason::TtlExceeded && action.ops & op::SNAT != 0;
    *error_source = if is_outbound { action.addr } else { headers.ip.dst };
    if reason != DropReason::TooBig {
        return;
    }
    if action.output == output::TUNNEL {
        headers.vni = action.target;
        *error_mtu = vxlan::max_inner_len(operands.node.into(), action.target);
    } else if action.output == output::ROUTE {
        *error_mtu = u16::from_be_bytes(action.port_or_mtu).into();
    } else {
        *error_mtu = maps::link(action.target).map_or(0, |link| link.mtu.into());
    }
}

/// Writes the reset or ICMP error.
#[inline(always)]
fn replace<P: Packet>(
    packet: &mut P,
    headers: &Headers,
    decision: &Decision,
    reason: DropReason,
) -> Result<(), DropReason> {
    // RFC 1122 section 3.2.2: ICMP errors and non-first fragments are not answered.
    if headers.ip.embedded_at != 0 || headers.ip.fragment {
        return Err(reason);
    }
    let resets = OF_PACKET >> (reason as u32) & 1 == 0;
    match (headers.ip.proto, headers.ip.dst.is_v4()) {
        // RFC 9293 section 3.10.7.1: a reset is never answered.
        (proto::TCP, _) if resets && headers.transport.tcp_flags & tcp_flag::RST != 0 => return Err(reason),
        (proto::TCP, _) if resets => reset(packet, headers)?,
        // An echo request to a VIP without backends gets no reply.
        (protocol, _) if reason == DropReason::NoBackend && protocol != proto::UDP => return Err(reason),
        _ if is_suppressed(u32::from(reason == DropReason::TooBig)) => return Err(reason),
        (_, true) => error_v4(packet, headers, reason, decision)?,
        (_, false) => {
            let embedded_sum = embed_v6(packet, headers, reason);
            error_v6(packet, headers, embedded_sum, reason, decision)?;
        }
    }
    Ok(())
}

/// ICMP errors per kind, second and CPU: Linux's `icmp_msgs_per_sec`.
const MAX_ERRORS: u32 = 1000;

/// Rate limit (RFC 4443 section 2.4 (f), RFC 1812 section 4.3.2.8). Per kind, so that a flood cannot starve path MTU discovery.
#[inline(never)]
fn is_suppressed(kind: u32) -> bool {
    let is_beyond = maps::count_error(kind, bpf::second()) > MAX_ERRORS;
    if is_beyond {
        maps::count(Counter::ErrorSuppressed);
    }
    is_beyond
}

/// Replaces both MACs.
#[inline(always)]
fn set_eth_addrs<P: Packet>(packet: &mut P, dst: &Mac, src: &Mac) -> Result<(), DropReason> {
    packet.write(offset_of!(EthHeader, dst), dst)?;
    packet.write(offset_of!(EthHeader, src), src)
}

#[inline(never)]
fn reset<P: Packet>(packet: &mut P, headers: &Headers) -> Result<(), DropReason> {
    let tcp: TcpHeader = packet.read_or_truncated(headers.ip.payload_at)?;
    let mut answer = TcpHeader { src: tcp.dst, dst: tcp.src, offset: 5 << 4, flags: tcp_flag::RST, ..TcpHeader::ZERO };
    if tcp.flags & tcp_flag::ACK != 0 {
        answer.seq = tcp.ack;
    } else {
        let syn = u32::from(tcp.flags & tcp_flag::SYN != 0);
        let fin = u32::from(tcp.flags & tcp_flag::FIN != 0);
        let header = u32::from(tcp.offset >> 4) * 4;
        let data = u32::from(headers.ip.payload_len).wrapping_sub(header);
        let next = u32::from_be_bytes(tcp.seq).wrapping_add(data).wrapping_add(syn + fin);
        answer.ack = next.to_be_bytes();
        answer.flags |= tcp_flag::ACK;
    }
    let len = size_of::<TcpHeader>() as u16;
    let segment = word(answer.src)
        + word(answer.dst)
        + dword(answer.seq)
        + dword(answer.ack)
        + word([answer.offset, answer.flags]);
    let at = write_ip_header(packet, &headers.ip.dst, &headers.ip.src, proto::TCP, len)?;
    packet.write(at, &answer)?;
    // As an update from zero: the reset inherits checksum offload from a packet that GRO coalesced.
    let change = ChecksumDiff {
        pseudo: pseudo_sum(&headers.ip.dst, &headers.ip.src, proto::TCP, len),
        segment,
        zero_is_none: false,
    };
    packet.fix_checksum(at + offset_of!(TcpHeader, checksum), &change)
}

/// Transport bytes that an ICMP error embeds: 64 bits (RFC 792), which include the ports.
const EMBEDDED_L4_LEN: usize = size_of::<UdpHeader>();

/// "Unreachable", or "fragmentation needed" with the size that fits (RFC 1191 section 4).
#[inline(never)]
fn error_v4<P: Packet>(
    packet: &mut P,
    headers: &Headers,
    reason: DropReason,
    decision: &Decision,
) -> Result<(), DropReason> {
    let udp: UdpHeader = packet.read_or_truncated(headers.ip.payload_at)?;
    // The header in words, each in a register: on the stack the verifier would want it aligned.
    let word_of = |index: usize| packet.read_or_truncated::<[u8; 4]>(ETH_LEN + 4 * index);
    let (mut first, second, mut third, src, dst) = (word_of(0)?, word_of(1)?, word_of(2)?, word_of(3)?, word_of(4)?);
    if first[0] != 0x45 {
        // The quoted header loses its options.
        first[0] = 0x45;
        let rest = dword(second) + word([third[0], third[1]]) + dword(src) + dword(dst);
        let sum = finish(dword(first) + rest);
        third = [third[0], third[1], sum[0], sum[1]];
    }
    // RFC 1812 section 5.2.7.1.
    let code = match reason {
        DropReason::NoRoute => 0,
        _ if PROHIBITED >> (reason as u32) & 1 != 0 => 13,
        _ => 3,
    };
    let mut icmp = IcmpHeader { kind: 3, code, ..IcmpHeader::ZERO };
    if reason == DropReason::TooBig {
        // Also without DF, where a router would fragment (RFC 792): hosts lower their path MTU all the same.
        icmp.code = 4;
        icmp.rest = decision.error_mtu.to_be_bytes();
    } else if reason == DropReason::TtlExceeded {
        (icmp.kind, icmp.code) = (11, 0);
    }
    let head = word([icmp.kind, icmp.code]) + dword(icmp.rest);
    let quoted = dword(first) + dword(second) + dword(third) + dword(src) + dword(dst);
    icmp.checksum = finish(head + quoted + udp_sum(&udp));
    let len = size_of::<IcmpHeader>() + size_of::<Ipv4Header>() + EMBEDDED_L4_LEN;
    end_checksum_offload(packet, headers);
    let at = write_ip_header(packet, &decision.error_source, &headers.ip.src, proto::ICMP, len as u16)?;
    packet.write(at, &icmp)?;
    let at = at + size_of::<IcmpHeader>();
    packet.write(at, &first)?;
    packet.write(at + 4, &second)?;
    packet.write(at + 8, &third)?;
    packet.write(at + 12, &src)?;
    packet.write(at + 16, &dst)?;
    packet.write(at + size_of::<Ipv4Header>(), &udp)
}

/// Otherwise the card would write the checksum of the original packet into the ICMP error. Only the Ethernet header stays as it is.
#[inline(always)]
fn end_checksum_offload<P: Packet>(packet: &mut P, headers: &Headers) {
    if !P::IS_XDP {
        TcPacket::of(packet.context().cast()).pull_beyond(headers.ip.payload_at, MAX_ERROR_LEN);
    }
}

#[inline(always)]
fn udp_sum(udp: &UdpHeader) -> u64 {
    word(udp.src) + word(udp.dst) + word(udp.len) + word(udp.checksum)
}

/// "Unreachable", or "packet too big" with the size that fits (RFC 4443 section 3.2).
#[inline(never)]
fn error_v6<P: Packet>(
    packet: &mut P,
    headers: &Headers,
    quoted: u64,
    reason: DropReason,
    decision: &Decision,
) -> Result<(), DropReason> {
    let len = packet.len().wrapping_sub((ETH_LEN + size_of::<Ipv6Header>()) as u32) as u16;
    if quoted == NOT_EMBEDDED {
        return Err(DropReason::NoRoom);
    }
    // RFC 4443 section 3.1.
    let code = match reason {
        DropReason::NoRoute => 0,
        _ if PROHIBITED >> (reason as u32) & 1 != 0 => 1,
        _ => 4,
    };
    let mut icmp = IcmpHeader { kind: 1, code, ..IcmpHeader::ZERO };
    if reason == DropReason::TooBig {
        icmp = IcmpHeader { kind: 2, code: 0, rest: decision.error_mtu.to_be_bytes(), ..IcmpHeader::ZERO };
    } else if reason == DropReason::TtlExceeded {
        (icmp.kind, icmp.code) = (3, 0);
    }
    let (src, dst) = (&decision.error_source, &headers.ip.src);
    let head = word([icmp.kind, icmp.code]) + dword(icmp.rest);
    icmp.checksum = finish(pseudo_sum(src, dst, proto::ICMPV6, len) + head + quoted);
    let at = write_ip_header(packet, src, dst, proto::ICMPV6, len)?;
    packet.write(at, &icmp)
}

/// An ICMPv6 error with the headers it quotes.
const ICMPV6_ERROR_LEN: u16 = (size_of::<IcmpHeader>() + size_of::<Ipv6Header>() + EMBEDDED_L4_LEN) as u16;

/// The longest frame of an error.
const MAX_ERROR_LEN: usize = ETH_LEN + size_of::<Ipv6Header>() + ICMPV6_ERROR_LEN as usize + EMBEDDED_L4_LEN;

/// Failure of [`embed_v6`]; no sum is this large.
const NOT_EMBEDDED: u64 = u64::MAX;

/// Copies the packet's headers into the body of the error; returns their sum.
#[inline(never)]
fn embed_v6<P: Packet>(packet: &mut P, headers: &Headers, reason: DropReason) -> u64 {
    const AT: usize = ETH_LEN + size_of::<Ipv6Header>() + size_of::<IcmpHeader>();
    let Some(ports) = packet.read::<[u8; EMBEDDED_L4_LEN]>(headers.ip.payload_at) else { return NOT_EMBEDDED };
    // A traceroute may know its probe by the first bytes of the payload.
    let is_probe = reason == DropReason::TtlExceeded && usize::from(headers.ip.payload_len) >= 2 * EMBEDDED_L4_LEN;
    let more = packet.read::<[u8; EMBEDDED_L4_LEN]>(headers.ip.payload_at + EMBEDDED_L4_LEN).filter(|_| is_probe);
    let end = ETH_LEN + size_of::<Ipv6Header>() + usize::from(ICMPV6_ERROR_LEN);
    let Some(head) = packet.read::<[u8; 8]>(ETH_LEN) else { return NOT_EMBEDDED };
    end_checksum_offload(packet, headers);
    if packet.resize((end + more.map_or(0, |more| more.len())) as u32).is_err()
        || more.is_some_and(|more| packet.write(end, &more).is_err())
    {
        return NOT_EMBEDDED;
    }
    // The fragment header of a first fragment is left out.
    let head = u64::from_ne_bytes(head) & !(0xff << 48) | u64::from(headers.ip.proto) << 48;
    let (src, dst) = (headers.ip.src.halves, headers.ip.dst.halves);
    let more = more.map_or(0, u64::from_ne_bytes);
    let mut sum = (more >> 32) + (more & 0xffff_ffff);
    for (index, word) in [head, src[0], src[1], dst[0], dst[1], u64::from_ne_bytes(ports)].into_iter().enumerate() {
        if packet.write(AT + 8 * index, &word.to_ne_bytes()).is_err() {
            return NOT_EMBEDDED;
        }
        sum += (word >> 32) + (word & 0xffff_ffff);
    }
    sum
}

/// Resizes the frame and writes the reply's IP header; returns the transport offset.
#[inline(always)]
fn write_ip_header<P: Packet>(
    packet: &mut P,
    src: &Addr,
    dst: &Addr,
    protocol: u8,
    payload: u16,
) -> Result<usize, DropReason> {
    let (src, dst) = (*src, *dst);
    if dst.is_v4() {
        let total = payload + size_of::<Ipv4Header>() as u16;
        packet.resize(u32::from(total) + ETH_LEN as u32)?;
        let mut ip = Ipv4Header {
            version_ihl: 0x45,
            total_len: total.to_be_bytes(),
            fragment: [0x40, 0],
            ttl: TTL,
            proto: protocol,
            src: src.low4(),
            dst: dst.low4(),
            ..Ipv4Header::ZERO
        };
        ip.checksum = finish(checksum::ipv4(&ip));
        packet.write(ETH_LEN, &ip)?;
        return Ok(ETH_LEN + size_of::<Ipv4Header>());
    }
    packet.resize(u32::from(payload) + (ETH_LEN + size_of::<Ipv6Header>()) as u32)?;
    let ip = Ipv6Header {
        version_flow: [0x60, 0, 0, 0],
        payload_len: payload.to_be_bytes(),
        proto: protocol,
        hop_limit: TTL,
        src: src.bytes(),
        dst: dst.bytes(),
    };
    packet.write(ETH_LEN, &ip)?;
    Ok(ETH_LEN + size_of::<Ipv6Header>())
}

/// Sum of the pseudo-header (RFC 9293 section 3.1, RFC 8200 section 8.1), without the prefix of IPv4-mapped addresses.
#[inline(always)]
fn pseudo_sum(src: &Addr, dst: &Addr, protocol: u8, len: u16) -> u64 {
    let head = word([0, protocol]) + word(len.to_be_bytes());
    if dst.is_v4() { head + dword(src.low4()) + dword(dst.low4()) } else { head + address(src) + address(dst) }
}
