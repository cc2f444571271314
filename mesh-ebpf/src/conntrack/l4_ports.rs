//! Finds the ports of a packet, also where it does not carry them: an ICMP error travels like a reply to its embedded packet, and
//! later fragments follow the first one.
//!
//! The ports of a first fragment are recorded in `FLOWS` as an unanswered flow. Fragments that overtake the first are not queued.
//! XDP leaves errors and fragments to TC, which sees all fragments of a packet in their order of arrival.

use mesh_common::drop::DropReason;
use mesh_common::flow::{Flow, FlowKey};
use mesh_common::flow_view::SourcePort;
use mesh_common::header::{Ports, TcpHeader, proto, tcp_flag};
use mesh_common::parse::{self, ETH_LEN, Transport};

use crate::conntrack;
use crate::kernel::bpf::{opaque, tick};
use crate::packet::Packet;
use crate::packet::headers::Headers;

/// Longest headers of an ICMP error: in VXLAN over IPv6, with those of the embedded packet.
const ERROR_HEADERS_LEN: usize = 2 * ETH_LEN + 3 * 40 + 8 * 5;
/// Ticks for which later fragments follow a first one: two seconds or more. The sender then uses the identification for other packets.
const FRAGMENT_TICKS: u32 = 8;

/// Fills `headers.transport` and `headers.tcp_sequence`.
///
/// # Errors
/// `Truncated`; or `Fragment` and `UnsupportedTransport` for a packet without ports, which are zero then.
#[inline(always)]
pub(crate) fn resolve<P: Packet>(packet: &mut P, headers: &mut Headers) -> Result<(), DropReason> {
    headers.tcp_sequence = 0;
    if !P::IS_XDP {
        headers.first_fragment.proto = 0;
        let is_icmp = headers.ip.proto == proto::ICMP || headers.ip.proto == proto::ICMPV6;
        let is_resolved = if headers.ip.fragment {
            from_fragment(packet, headers)
        } else {
            is_icmp && from_icmp_error(packet, headers)
        };
        if is_resolved {
            return Ok(());
        }
    }
    let Some(transport) = parse::transport(packet, &headers.ip)? else {
        headers.transport = Transport { ports: Ports::ZERO, tcp_flags: 0 };
        return Err(if headers.ip.fragment { DropReason::Fragment } else { DropReason::UnsupportedTransport });
    };
    headers.transport = transport;
    if headers.is_tcp()
        && let Some(tcp) = packet.view::<TcpHeader>(opaque(headers.ip.payload_at))
    {
        headers.tcp_sequence = u32::from_be_bytes(tcp.seq);
    }
    Ok(())
}

#[inline(never)]
fn from_icmp_error<P: Packet>(packet: &mut P, headers: &mut Headers) -> bool {
    packet.pull(ERROR_HEADERS_LEN);
    let Some((ip, transport)) = parse::embedded_packet(packet, &headers.eth, &headers.ip) else { return false };
    headers.icmp_error_src = headers.ip.src;
    (headers.ip, headers.transport) = (ip, transport);
    true
}

#[inline(never)]
fn from_fragment<P: Packet>(packet: &P, headers: &mut Headers) -> bool {
    let Ok(fragment) = parse::fragment(packet, ETH_LEN, &mut headers.ip) else { return false };
    let key = FlowKey::fragment(&headers.ip, fragment.id, headers.vni);
    if fragment.first {
        // An earlier packet with this identification may have had other ports, and this one may be for the host and not be recorded.
        if let Some((set, way @ 1..)) = conntrack::locate(&key) {
            set.clear(way);
        }
        headers.first_fragment = key;
        return false;
    }
    // No transport header is read that would show an IP header to be longer than its frame.
    if packet.view::<[u8; 1]>(opaque(headers.ip.payload_at.wrapping_sub(1))).is_none() {
        return false;
    }
    let Some(first) = conntrack::lookup(&key) else { return false };
    let ports = Ports { src: SourcePort::from(first.detail).bytes(), dst: first.orig_port };
    // Only the first fragment can open a flow.
    headers.transport = Transport { ports, tcp_flags: tcp_flag::ACK };
    first.orig_dst == headers.ip.dst
        && tick().wrapping_sub(first.last_seen).cast_signed() <= FRAGMENT_TICKS.cast_signed()
}

/// Records the ports of a first fragment for the later ones. Called for packets that are balanced or translated.
#[inline(always)]
pub(crate) fn record_first_fragment(headers: &Headers) {
    if headers.first_fragment.proto != 0 {
        insert_fragment(headers);
    }
}

#[inline(never)]
fn insert_fragment(headers: &Headers) {
    let (key, ports) = (&headers.first_fragment, &headers.transport.ports);
    conntrack::create(
        key,
        #[inline(always)]
        || Flow {
            orig_dst: headers.ip.dst,
            orig_port: ports.dst,
            detail: SourcePort::new(ports.src).into(),
            ..conntrack::new_flow(key)
        },
    );
}
