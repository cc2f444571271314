//! Prepares ESP for the kernel, and what the kernel has decrypted for `from_overlay`. It decides nothing.

use mesh_common::addr::Addr;
use mesh_common::checksum;
use mesh_common::esp::{self, SenderKey};
use mesh_common::header::{EthAddrs, Ipv4Header, Ipv6Header, VxlanHeader, proto};
use mesh_common::node::{LOOPBACK, NodeConfig, node_flag};
use mesh_common::parse::{Bytes as _, ETH_LEN};

use crate::kernel::{bpf, maps};
use crate::packet::frame::{End, Frame, IpHeader};
use crate::packet::{HEADERS_LEN, Packet as _, TcPacket};

/// Runs on every frame of an uplink, before the flow cache. Returns the program's code if the frame has gone its way.
#[inline(always)]
pub(crate) fn prepare(packet: TcPacket) -> Option<u32> {
    if packet.current_mark() != 0 {
        identify_sender(packet);
    }
    let is_in_udp = maps::node_config().is_ok_and(|config| config.flags & node_flag::ESP_IN_UDP != 0);
    (is_in_udp && remove_udp(packet)).then(|| bpf::redirect_ingress(LOOPBACK))
}

/// Returns a packet that the kernel has decrypted on `lo` to the interface of its node, and the program's code. None for any other.
#[inline(always)]
pub(crate) fn leave_loopback(packet: TcPacket) -> Option<u32> {
    let mark = Some(packet.current_mark()).filter(|mark| *mark != 0)?;
    let node = maps::node(*maps::vtep(*maps::esp_peer(mark)?)?)?;
    Some(bpf::redirect_ingress(if node.ifindex == 0 { maps::node_config().ok()?.uplink } else { node.ifindex }))
}

/// Gives a decrypted packet the addresses of the two nodes that have its key, which the SA's mark names. The addresses that it came
/// with prove nothing, since ESP does not check them, and a NAT cannot translate them.
#[inline(never)]
fn identify_sender(mut packet: TcPacket) {
    packet.pull(HEADERS_LEN);
    let (Some(peer), Ok(config)) = (maps::esp_peer(packet.current_mark()), maps::node_config()) else { return };
    if peer.is_v4() {
        set_addresses::<Ipv4Header>(packet, peer, config);
    } else {
        set_addresses::<Ipv6Header>(packet, peer, config);
    }
}

#[inline(always)]
fn set_addresses<I: IpHeader>(mut packet: TcPacket, peer: &Addr, config: &NodeConfig) {
    let Some(frame) = packet.view_mut::<Frame<I>>(0).filter(|frame| frame.ether_type == I::ETHER_TYPE) else { return };
    // VXLAN has no UDP checksum to update.
    frame.ip.set_addr(End::Source, peer);
    frame.ip.set_addr(End::Destination, &config.vtep);
    packet.set_mark(esp::MARK);
}

/// Turns ESP in UDP into ESP (RFC 3948 section 3.5). The kernel does that only for an open socket, which would close with the daemon.
///
/// What came to the VXLAN port must need no more of the host's firewall than VXLAN does. It becomes a packet from the node to itself, and
/// the result says that `lo` is to receive it.
#[inline(never)]
fn remove_udp(mut packet: TcPacket) -> bool {
    const UDP_LEN: u16 = esp::UDP_LEN as u16;
    let shorter = |len: [u8; 2]| u16::from_be_bytes(len).wrapping_sub(UDP_LEN).to_be_bytes();
    packet.pull(HEADERS_LEN);
    let mut is_to_self = false;
    if is_esp_in_udp::<Ipv4Header>(&packet) {
        let is_shared = is_to_vxlan_port::<Ipv4Header>(&packet);
        if packet.remove_after_ip_header(UDP_LEN)
            && let Some(ip) = packet.view_mut::<Ipv4Header>(ETH_LEN)
        {
            if is_shared {
                (ip.src, is_to_self) = (ip.dst, true);
            }
            (ip.proto, ip.total_len, ip.checksum) = (proto::ESP, shorter(ip.total_len), [0; 2]);
            ip.checksum = checksum::finish(checksum::ipv4(ip));
        }
    } else if is_esp_in_udp::<Ipv6Header>(&packet) {
        let is_shared = is_to_vxlan_port::<Ipv6Header>(&packet);
        if packet.remove_after_ip_header(UDP_LEN)
            && let Some(ip) = packet.view_mut::<Ipv6Header>(ETH_LEN)
        {
            if is_shared {
                (ip.src, is_to_self) = (ip.dst, true);
            }
            (ip.proto, ip.payload_len) = (proto::ESP, shorter(ip.payload_len));
        }
    }
    is_to_self && packet.write(0, &EthAddrs::ZERO).is_ok()
}

#[inline(always)]
fn is_to_vxlan_port<I: IpHeader>(packet: &TcPacket) -> bool {
    let port = packet.view_plain::<Frame<I>>(0).map(|frame| frame.ports.dst);
    maps::node_config().is_ok_and(|config| port == Some(config.vxlan_port))
}

/// Whether another node sends ESP to the port. IKE and keepalives are the host's (RFC 3948 sections 2.2 and 2.3).
#[inline(always)]
fn is_esp_in_udp<I: IpHeader>(packet: &TcPacket) -> bool {
    let Some(frame) = packet.view_plain::<Frame<I>>(0) else { return false };
    frame.ether_type == I::ETHER_TYPE
        && frame.ip.is_plain()
        && frame.ip.proto() == proto::UDP
        && !packet.is_tagged()
        && maps::node_config().is_ok_and(|config| frame.ip.addr(End::Destination) == config.vtep)
        && packet
            .view::<[u8; 4]>(size_of::<Frame<I>>())
            .is_some_and(|spi| *spi != [0; 4] && *spi != VxlanHeader::FIRST_WORD)
        && maps::is_esp_sender(&SenderKey::of_port(frame.ip.addr(End::Source), frame.ports.dst))
}
