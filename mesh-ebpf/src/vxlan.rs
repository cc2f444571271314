//! VXLAN (RFC 7348): recognises what other nodes send us, and wraps what goes to them.
//!
//! Reads `NODE`, `VTEPS`, `NETWORKS` and `NODES`. Where a frame goes is `deliver`'s and `send`'s part.

use mesh_common::addr::{Addr, Mac};
use mesh_common::checksum;
use mesh_common::drop::DropReason;
use mesh_common::esp;
use mesh_common::header::{
    EthHeader, Ipv4Header, Ipv6Header, OuterV4, OuterV6, UdpHeader, VxlanHeader, ether_type, proto,
};
use mesh_common::node::{Node, NodeConfig, node_flag};
use mesh_common::parse::ETH_LEN;

use crate::dial::Dial;
use crate::packet::{Packet, opaque};
use crate::verdict::{Packed, Verdict};
use crate::{ecn, maps};

/// Where a frame that another node sent us comes from.
#[derive(Clone, Copy)]
pub(crate) struct Tunnel {
    /// Its network.
    pub(crate) vni: u32,
    /// Number of the node.
    pub(crate) node: u32,
    /// Bytes in front of the inner frame.
    pub(crate) outer: usize,
}

/// The tunnel a frame with this outer network header came through; `None` if it came through none of
/// ours.
#[inline(always)]
pub(crate) fn recognise<P: Packet>(
    packet: &P,
    config: &NodeConfig,
    dial: &mut Dial,
) -> Result<Option<Tunnel>, DropReason> {
    let Dial { ip: outer, recent, .. } = dial;
    if outer.proto != proto::UDP || outer.fragment || outer.dst != config.vtep {
        return Ok(None);
    }
    let Some(udp) = packet.view::<UdpHeader>(outer.payload_at) else { return Ok(None) };
    if udp.dst != config.vxlan_port {
        return Ok(None);
    }
    let at = outer.payload_at + size_of::<UdpHeader>();
    let header: &VxlanHeader = packet.at(at)?;
    // RFC 7348 section 5: a VXLAN packet with the I flag unset is not valid.
    let vni = header.network().ok_or(DropReason::Malformed)?;
    let inner = at + size_of::<VxlanHeader>();
    if config.flags & node_flag::SHARED_PORT != 0 && is_foreign(packet, config, &outer.src, vni, inner) {
        return Ok(None);
    }
    if !recent.is_network(vni) {
        return Err(DropReason::UnknownVni);
    }
    if esp::is_encrypted(vni) && !packet.is_decrypted() {
        return Err(DropReason::NotEncrypted);
    }
    let node = recent.vtep(outer.src).ok_or(DropReason::UnknownVtep)?;
    Ok(Some(Tunnel { vni, node, outer: inner }))
}

/// Is a frame for another VXLAN device on this port? Docker's Swarm on the same hosts gives its networks the same numbers, so the
/// inner destination decides.
///
/// A function of its own in the kernel too: see `verdict`.
#[inline(never)]
fn is_foreign<P: Packet>(packet: &P, config: &NodeConfig, sender: &Addr, vni: u32, inner: usize) -> bool {
    let Some(to) = packet.view::<Mac>(opaque(inner)) else { return true };
    if vni == config.ingress_vni {
        return maps::vtep(*sender).is_none();
    }
    // A probe of `meshctl doctor` is for nobody.
    *to != Mac::ZERO && maps::endpoint(vni, *to).is_none()
}

/// RFC 9293, RFC 7348 section 5: an ephemeral source port that differs by inner flow, so that
/// routers and receive queues spread flows and keep each in order.
#[inline(always)]
fn source_port(hash: u32) -> [u8; 2] {
    (((hash ^ (hash >> 16)) as u16) | 0xc000).to_be_bytes()
}

/// Does the frame fit into a tunnel to a node, on a network? What stands for several segments does if they do, and
/// those are as long as their sender's link allows.
#[inline(always)]
pub(crate) fn check_fit<P: Packet>(packet: &P, len: u32, node: u32, vni: u32) -> Result<(), DropReason> {
    if len.wrapping_sub(ETH_LEN as u32) > room(node, vni) && !packet.is_segmented() {
        return Err(DropReason::TooBig);
    }
    Ok(())
}

/// The largest IP packet that fits into a tunnel to a node, on a network.
#[inline(always)]
pub(crate) fn room(node: u32, vni: u32) -> u32 {
    let Some(node) = maps::node(node) else { return u32::MAX };
    if node.ifindex == 0 {
        return u32::MAX; // not known yet: `wrap` says so
    }
    let is_v4 = node.vtep.is_v4();
    let outer = if is_v4 { size_of::<OuterV4>() } else { size_of::<OuterV6>() };
    let mtu = if esp::is_encrypted(vni) { esp::max_inner_len(node.mtu, is_v4) } else { node.mtu };
    mtu.saturating_sub(outer as u32)
}

/// Hops a packet of ours may take (RFC 1700).
pub(crate) const TTL: u8 = 64;

/// Puts the frame into a tunnel to a node, on a network; `hash` is of its flow.
///
/// A function of its own in the kernel too: see `verdict`.
#[inline(never)]
pub(crate) fn wrap<P: Packet>(packet: &mut P, len: u32, node: u32, vni: u32, hash: u32) -> Packed {
    Packed::new(put_outer(packet, len, node, vni, hash))
}

/// As [`wrap`], in the place of the call.
#[inline(always)]
pub(crate) fn put_outer<P: Packet>(
    packet: &mut P,
    len: u32,
    node: u32,
    vni: u32,
    hash: u32,
) -> Result<Verdict, DropReason> {
    let config = maps::node_config()?;
    let port = config.vxlan_port;
    let node = maps::node(node).ok_or(DropReason::NoNeighbour)?;
    if node.ifindex == 0 {
        return Err(DropReason::NoNeighbour);
    }
    // The kernel's own routes lead on from there: what it has no key for ends there.
    let out = if esp::is_encrypted(vni) { config.esp } else { node.ifindex };
    if out == 0 {
        return Err(DropReason::NotEncrypted);
    }
    let (inner_len, class) = (len as usize, ecn::class(packet)?);
    if node.vtep.is_v4() {
        let len = (inner_len + size_of::<OuterV4>() - ETH_LEN) as u16;
        packet.wrap(&outer_v4(node, port, vni, hash, len, class))?;
    } else {
        let len = (inner_len + size_of::<OuterV6>() - ETH_LEN - size_of::<Ipv6Header>()) as u16;
        packet.wrap(&outer_v6(node, port, vni, hash, len, class))?;
    }
    Ok(Verdict::Redirect(out))
}

#[inline(always)]
fn eth(dst: Mac, src: Mac, ether_type: [u8; 2]) -> EthHeader {
    EthHeader { dst, src, ether_type }
}

#[inline(always)]
fn outer_v4(node: &Node, port: [u8; 2], vni: u32, hash: u32, total_len: u16, tos: u8) -> OuterV4 {
    let mut ip = Ipv4Header {
        version_ihl: 0x45,
        tos,
        total_len: total_len.to_be_bytes(),
        id: [0; 2],
        fragment: [0x40, 0], // don't fragment: see `pmtu`
        ttl: TTL,
        proto: proto::UDP,
        checksum: [0; 2],
        src: node.source.low4(),
        dst: node.vtep.low4(),
    };
    ip.checksum = checksum::finish(checksum::ipv4(&ip));
    OuterV4 {
        eth: eth(node.next_hop, node.source_mac, ether_type::IPV4),
        ip,
        udp: UdpHeader {
            src: source_port(hash),
            dst: port,
            len: (total_len - size_of::<Ipv4Header>() as u16).to_be_bytes(),
            // RFC 7348 section 5: SHOULD be transmitted as zero.
            checksum: [0; 2],
        },
        vxlan: VxlanHeader::new(vni),
    }
}

#[inline(always)]
fn outer_v6(node: &Node, port: [u8; 2], vni: u32, hash: u32, payload_len: u16, class: u8) -> OuterV6 {
    OuterV6 {
        eth: eth(node.next_hop, node.source_mac, ether_type::IPV6),
        ip: Ipv6Header {
            version_flow: (6 << 28 | u32::from(class) << 20).to_be_bytes(),
            payload_len: payload_len.to_be_bytes(),
            proto: proto::UDP,
            hop_limit: TTL,
            src: node.source.bytes(),
            dst: node.vtep.bytes(),
        },
        udp: UdpHeader {
            src: source_port(hash),
            dst: port,
            len: payload_len.to_be_bytes(),
            // RFC 6935 section 5: a tunnel may send zero checksums over IPv6.
            checksum: [0; 2],
        },
        vxlan: VxlanHeader::new(vni),
    }
}
