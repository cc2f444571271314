//! VXLAN encapsulation (RFC 7348). The route is read from `NODES` for each packet, so cached actions follow its changes.

use mesh_common::drop::DropReason;
use mesh_common::esp;
use mesh_common::header::{EthHeader, OuterV4, OuterV6, UdpHeader, VxlanHeader, ether_type, proto};
use mesh_common::node::{Node, node_flag, peer_flag};
use mesh_common::parse::ETH_LEN;
use mesh_common::service::AclKey;

use super::ip::Head;
use super::{ecn, segmentation, tso};
use crate::decision::{Action, Decision, output};
use crate::kernel::maps;
use crate::packet::Packet;

/// Or'ed with a node number: the tunnel is encrypted although its network is not. It is the same bit in a VNI.
pub(crate) const ENCRYPT: u32 = esp::FIRST_VNI;

/// More than VXLAN and ESP add over IPv6.
pub(crate) const MAX_OVERHEAD: u32 = 160;

/// Decides to send a frame of `len` bytes in VXLAN, and checks that the tunnel is usable and wide enough.
#[inline(always)]
pub(crate) fn decide<P: Packet>(
    packet: &P,
    len: u32,
    decision: &mut Decision,
    node: u32,
    vni: u32,
) -> Result<(), DropReason> {
    let Decision { action, operands, .. } = decision;
    (action.output, operands.node, action.target) = (output::TUNNEL, node as u16, vni | node & ENCRYPT);
    action.port_or_mtu = maps::node_config()?.vxlan_port;
    if TunnelRoute::of(action, operands.node)?.fits(packet, action, packet.len_hinted(len)) {
        Ok(())
    } else {
        Err(DropReason::TooBig)
    }
}

/// The largest IP packet that fits into a tunnel; unlimited while the route is unknown.
#[inline(always)]
pub(crate) fn max_inner_len(node: u32, vni: u32) -> u32 {
    let vni = vni | node & ENCRYPT;
    maps::node(node & !ENCRYPT).filter(|node| node.ifindex != 0).map_or(u32::MAX, |node| inner_mtu(node, vni))
}

#[inline(always)]
fn inner_mtu(node: &Node, vni: u32) -> u32 {
    let is_v4 = node.vtep.is_v4();
    let outer = if is_v4 { size_of::<OuterV4>() } else { size_of::<OuterV6>() };
    let mtu =
        if is_encrypted(node, vni) { esp::max_inner_len(node.mtu.saturating_sub(udp_len()), is_v4) } else { node.mtu };
    mtu.saturating_sub(outer as u32)
}

/// Whether the network or the pair of nodes is. Without a branch, for the verifier.
#[inline(always)]
fn is_encrypted(node: &Node, vni: u32) -> bool {
    vni & esp::FIRST_VNI | node.flags & peer_flag::SENDS_ESP != 0
}

/// Whether a tunnelled frame may have come from this node: it has the key, or the interface leads to it and it may send clear frames.
#[inline(always)]
pub(crate) fn is_accepted<P: Packet>(packet: &P, node: &Node) -> bool {
    node.flags & peer_flag::REQUIRES_ESP == 0 && (packet.ifindex() == node.ifindex || is_other_way(packet, node))
        || packet.is_decrypted()
}

#[inline(never)]
fn is_other_way<P: Packet>(packet: &P, node: &Node) -> bool {
    let Ok(config) = maps::node_config() else { return false };
    let ifindex =
        if P::IS_XDP && config.flags & node_flag::SOLE_UPLINK != 0 { config.uplink } else { packet.ifindex() };
    ifindex == node.ifindex || maps::acl_allows(AclKey::TUNNELS | ifindex, &node.vtep)
}

/// The length of the UDP header around ESP, if there is one. Without a branch, for the verifier.
#[inline(always)]
fn udp_len() -> u32 {
    let flags = maps::node_config().map_or(0, |config| config.flags);
    u32::from(flags & node_flag::ESP_IN_UDP) / (u32::from(node_flag::ESP_IN_UDP) / esp::UDP_LEN)
}

#[inline(always)]
pub(crate) fn has_tunnel_tso() -> bool {
    maps::node_config().is_ok_and(|config| config.flags & node_flag::TSO_RECEIVES != 0)
}

/// A usable route to another node.
pub(crate) struct TunnelRoute {
    ifindex: u32,
    node: &'static Node,
}

impl TunnelRoute {
    #[inline(always)]
    pub(crate) fn of(action: &Action, node: u16) -> Result<Self, DropReason> {
        let node = maps::node(node.into()).filter(|node| node.ifindex != 0).ok_or(DropReason::NoNeighbour)?;
        if !is_encrypted(node, action.target) {
            return Ok(Self { ifindex: node.ifindex, node });
        }
        // The XFRM interface drops what it has no key for.
        match maps::node_config()?.esp {
            0 => Err(DropReason::NotEncrypted),
            ifindex => Ok(Self { ifindex, node }),
        }
    }

    /// Whether a frame of `len` bytes fits, or else each of its segments.
    #[inline(always)]
    pub(crate) fn fits<P: Packet>(&self, packet: &P, action: &Action, len: u32) -> bool {
        // Most frames fit whatever the tunnel adds.
        len + MAX_OVERHEAD <= self.node.mtu || {
            let mtu = inner_mtu(self.node, action.target);
            len.wrapping_sub(ETH_LEN as u32) <= mtu || segmentation::fits(packet, mtu)
        }
    }

    /// Encapsulates a frame of `len` bytes; returns the interface to send it from. The source port follows the flow's `hash`, so
    /// that routers and receive queues spread flows and keep each in order (RFC 7348 section 5).
    #[inline(always)]
    pub(crate) fn encap<P: Packet>(
        &self,
        packet: &mut P,
        action: &Action,
        len: u32,
        hash: u32,
    ) -> Result<u32, DropReason> {
        let mut signal = 0;
        if !P::IS_XDP && has_tunnel_tso() && !is_encrypted(self.node, action.target) {
            match tso::send_plain(packet.context().cast(), self.node, action.target) {
                tso::SENT => return Ok(self.ifindex),
                tso::FAILED => return Err(DropReason::NoRoom),
                probe if probe & tso::PROBE != 0 && tso::send_probe(packet.context().cast(), self.node) != 0 => {
                    return Err(DropReason::NoRoom);
                }
                other => signal = other as u8,
            }
        }
        let (node, class) = (self.node, ecn::class(packet)?);
        let len = len as u16 + (size_of::<UdpHeader>() + size_of::<VxlanHeader>()) as u16;
        let eth = |ether_type| EthHeader { dst: node.next_hop, src: node.source_mac, ether_type };
        // The checksum is zero: RFC 7348 section 5, and RFC 6935 section 5 for IPv6.
        let udp = || UdpHeader {
            src: node.source_port(hash),
            dst: action.port_or_mtu,
            len: len.to_be_bytes(),
            checksum: [0; 2],
        };
        let vxlan = || VxlanHeader { reserved2: signal, ..VxlanHeader::new(action.target) };
        let head = Head::tunnel(proto::UDP, len, class);
        if node.vtep.is_v4() {
            packet.encap(
                #[inline(always)]
                || OuterV4 {
                    eth: eth(ether_type::IPV4),
                    ip: head.v4(&node.source, &node.vtep),
                    udp: udp(),
                    vxlan: vxlan(),
                },
            )?;
        } else {
            packet.encap(
                #[inline(always)]
                || OuterV6 {
                    eth: eth(ether_type::IPV6),
                    ip: head.v6(&node.source, &node.vtep),
                    udp: udp(),
                    vxlan: vxlan(),
                },
            )?;
        }
        Ok(self.ifindex)
    }
}
