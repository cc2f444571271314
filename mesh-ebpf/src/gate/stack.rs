//! The end of a probe in the host's stack: its socket lookup, and the refusal with which the kernel answers it.
#![expect(unsafe_code, reason = "a global function, which the verifier checks once")]

use core::mem::offset_of;

use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::programs::SkLookupContext;
use mesh_common::addr::Addr;
use mesh_common::gate::{OFF, VerdictKey};
use mesh_common::header::{IcmpHeader, Ipv4Header, Ipv6Header, TcpHeader, proto, tcp_flag};

use crate::conntrack::sockets;
use crate::kernel::{bpf, verdicts};
use crate::packet::{Packet as _, TcPacket};

/// A refusal may wait so long for the client's link-layer address.
const REFUSAL_SECONDS: u32 = 4;

/// Type and code of "port unreachable" (RFC 792, RFC 4443 section 3.1).
const UNREACHABLE_V4: [u8; 2] = [3, 3];
const UNREACHABLE_V6: [u8; 2] = [1, 4];

/// Records that the probe of this CPU has passed the firewall, if the lookup is for that. No program of the host may get it.
#[inline(always)]
pub(crate) fn note_probe(ctx: &SkLookupContext) -> bool {
    let Some(probe) = verdicts::probe() else { return false };
    let key = &probe.key;
    let Some(headers) = sockets::lookup_headers(ctx, key.proto as u8) else { return false };
    let ports = headers.transport.ports;
    let is_probe = headers.ip.src == key.client && ports.src == key.client_port && ports.dst == key.port;
    if is_probe && let Some(verdict) = verdicts::get(key) {
        verdict.passed |= probe.role as u32;
    }
    is_probe
}

/// Whether a packet of the host is its reset or ICMP error for an admitted probe. Netfilter has seen it by now, and a reset has made it
/// forget the probe.
#[inline(always)]
pub(crate) fn is_refusal(packet: TcPacket) -> bool {
    !packet.is_segmented() && verdicts::gate() != OFF && answers_probe(packet.context().cast()) != 0
}

#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn answers_probe(skb: *mut __sk_buff) -> u32 {
    let (packet, mut key) = (TcPacket::of(skb), VerdictKey::ZERO);
    let is_v4 = packet.is_ipv4();
    let (proto_at, ip_len) = if is_v4 {
        (offset_of!(Ipv4Header, proto), size_of::<Ipv4Header>() as u32)
    } else {
        (offset_of!(Ipv6Header, proto), size_of::<Ipv6Header>() as u32)
    };
    let (mut protocol, mut kind) = (0_u8, 0_u16);
    packet.copy_from_ip(proto_at as u32, &mut protocol);
    let (client_port_at, port_at);
    if protocol == proto::TCP {
        packet.copy_from_ip(ip_len + offset_of!(TcpHeader, flags) as u32, &mut protocol);
        if protocol != tcp_flag::RST | tcp_flag::ACK {
            return 0;
        }
        (key.proto, port_at, client_port_at) = (proto::TCP.into(), ip_len, ip_len + 2);
    } else if protocol == if is_v4 { proto::ICMP } else { proto::ICMPV6 } {
        packet.copy_from_ip(ip_len, &mut kind);
        if kind != u16::from_ne_bytes(if is_v4 { UNREACHABLE_V4 } else { UNREACHABLE_V6 }) {
            return 0;
        }
        let embedded = 2 * ip_len + size_of::<IcmpHeader>() as u32;
        (key.proto, client_port_at, port_at) = (proto::UDP.into(), embedded, embedded + 2);
    } else {
        return 0;
    }
    packet.copy_from_ip(client_port_at, &mut key.client_port);
    packet.copy_from_ip(port_at, &mut key.port);
    if is_v4 {
        let mut client = 0_u32;
        packet.copy_from_ip(offset_of!(Ipv4Header, dst) as u32, &mut client);
        key.client = Addr::v4(client.to_ne_bytes());
    } else {
        packet.copy_from_ip(offset_of!(Ipv6Header, dst) as u32, &mut key.client.halves);
    }
    let is_recent = |second: u32| second != 0 && bpf::second().saturating_sub(second) < REFUSAL_SECONDS;
    verdicts::get(&key).is_some_and(|verdict| verdict.passed != 0 || is_recent(verdict.second)).into()
}
