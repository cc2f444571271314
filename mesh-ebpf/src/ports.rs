//! Which ports a packet is of: also one that does not show them. An ICMP error goes the way of an answer to the
//! packet it quotes, and the later pieces of a fragmented packet go where its first one went.
//!
//! So a program first looks at the headers, then here, and only then at whose the packet is.
//!
//! The ports of a first piece are kept in `FLOWS`, as something that nobody answered: it is the first to make room.
//! Nobody waits for a first piece. At XDP only packets that show their ports are ours; the rest is left to TC,
//! which sees all pieces of a packet in the order in which they came.

use mesh_common::drop::DropReason;
use mesh_common::flow::{Flow, FlowKey};
use mesh_common::header::{Ports, proto, tcp_flag};
use mesh_common::parse::{self, ETH_LEN, Transport};

use crate::dial::Dial;
use crate::packet::Packet;
use crate::verdict::Packed;
use crate::{conntrack, maps};

/// Longest headers of an error: in VXLAN over IPv6, with those of what it quotes.
const PULL: usize = 2 * ETH_LEN + 3 * 40 + 8 * 5;

/// Looks for the ports of a packet, whose network header is in `dial`, that does not show them.
#[inline(always)]
pub(crate) fn seek<P: Packet>(packet: &mut P, dial: &mut Dial) {
    if P::LEAVES_BULK_TO_GRO {
        return;
    }
    (dial.piece.proto, dial.is_known) = (0, 0);
    if dial.ip.fragment {
        of_piece(packet, dial);
    } else if dial.ip.proto == proto::ICMP || dial.ip.proto == proto::ICMPV6 {
        of_error(packet, dial);
    }
}

/// The ports of the packet, after [`seek`], into `dial`; false if it has none.
#[inline(always)]
pub(crate) fn read<P: Packet>(packet: &P, dial: &mut Dial) -> Result<bool, DropReason> {
    if !P::LEAVES_BULK_TO_GRO && dial.is_known != 0 {
        return Ok(true);
    }
    let Some(transport) = parse::transport(packet, &dial.ip)? else { return Ok(false) };
    dial.transport = transport;
    Ok(true)
}

/// Reads what an ICMP error quotes: `dial` is then of the packet that would answer that.
#[inline(never)]
fn of_error<P: Packet>(packet: &mut P, dial: &mut Dial) {
    packet.pull(PULL);
    let Some((ip, transport)) = parse::embedded_packet(packet, &dial.eth, &dial.ip) else { return };
    dial.teller = dial.ip.src;
    (dial.ip, dial.transport, dial.is_known) = (ip, transport, 1);
}

/// Finds the ports of a later piece, and notes in `dial` by what those of a first one will be found.
#[inline(never)]
fn of_piece<P: Packet>(packet: &P, dial: &mut Dial) {
    let (Ok(piece), Ok(config)) = (parse::fragment(packet, ETH_LEN, &mut dial.ip), maps::node_config()) else { return };
    let key = FlowKey::fragment(&dial.ip, piece.id, dial.vni);
    if piece.first {
        dial.piece = key;
        return;
    }
    let Some((_, _, first)) = conntrack::look(&key, config.flow_mask) else { return };
    let [a, b, ..] = first.reply_to.to_ne_bytes();
    let ports = Ports { src: [a, b], dst: first.orig_port };
    // Where the packet opened something, its first piece did.
    dial.transport = Transport { ports, tcp_flags: tcp_flag::ACK };
    dial.is_known = u8::from(first.orig_dst == dial.ip.dst);
}

/// Keeps the ports of the packet for its later pieces, if there are any and it turned out to be ours.
#[inline(always)]
pub(crate) fn keep<P: Packet>(dial: &Dial, found: Packed) {
    if !P::LEAVES_BULK_TO_GRO && dial.piece.proto != 0 && found.is_of_flow() {
        note(dial);
    }
}

#[inline(never)]
fn note(dial: &Dial) {
    let (Ok(room), Ok(config)) = (maps::flow_room(), maps::node_config()) else { return };
    let (key, ports) = (&dial.piece, dial.transport.ports);
    *room = Flow {
        client: key.client,
        orig_dst: dial.ip.dst,
        ifindex: key.ifindex,
        client_port: key.client_port,
        backend_port: key.backend_port,
        orig_port: ports.dst,
        proto: key.proto,
        state: 0,
        reply_to: u32::from_ne_bytes([ports.src[0], ports.src[1], 0, 0]),
        last_seen: conntrack::now(),
        backend: 0,
        sequence: 0,
    };
    if let Some(places) = maps::flow_set(key.hash(), config.flow_mask) {
        conntrack::put(&places, places.way_of(key), room);
    }
}
