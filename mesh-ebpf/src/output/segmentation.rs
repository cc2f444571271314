//! GSO frames: checks the size of their segments, and has a kernel without `DECAP_L4` split UDP that arrives merged in a tunnel.
//!
//! Such a kernel keeps the tunnel's GSO type after decapsulation, and the receiving socket fails to split the datagrams. `lo` has no
//! tunnel offload, so the frame is sent there whole, and each segment returns to the ingress of its interface.

use mesh_common::drop::DropReason;
use mesh_common::header::{EthHeader, Ipv4Header, Ipv6Header, UdpHeader, ether_type};
use mesh_common::node::{LOOPBACK, helper};

use crate::kernel::bpf;
use crate::packet::{self, Packet, TcPacket};
use crate::report::verdict::{Finish as _, Verdict};

/// Marks the frame on its way over `lo`.
const MARK: u32 = packet::MARK + 1;

/// Whether this is a GSO frame whose segments fit an MTU. TCP is measured with the shorter header of UDP, since its MSS is clamped.
#[inline(always)]
pub(crate) fn fits<P: Packet>(packet: &P, mtu: u32) -> bool {
    let size = packet.segment_size() + size_of::<UdpHeader>() as u32;
    let is_v4 = || packet.view::<EthHeader>(0).is_some_and(|eth| eth.ether_type == ether_type::IPV4);
    packet.is_segmented()
        && (size + size_of::<Ipv6Header>() as u32 <= mtu || size + size_of::<Ipv4Header>() as u32 <= mtu && is_v4())
}

/// Sends a frame of an uplink to `lo` if it must be split. Returns the program's code then.
#[inline(always)]
pub(crate) fn begin(mut packet: TcPacket, is_tunnelled_udp: impl FnOnce(TcPacket) -> bool) -> Option<u32> {
    if packet::is_supported(helper::DECAP_L4) || !packet.is_segmented() || !is_tunnelled_udp(packet) {
        return None;
    }
    packet.set_mark(MARK);
    packet.note_origin();
    Some(bpf::redirect(LOOPBACK))
}

/// Returns a segment on `lo` to its interface, and the program's code. None for any other packet.
#[inline(always)]
pub(crate) fn end(mut packet: TcPacket) -> Option<u32> {
    if packet.current_mark() != MARK {
        return None;
    }
    packet.set_mark(0);
    // GRO has merged the outer datagrams, and `lo` carries those whole. The frame would loop.
    Some(if packet.is_segmented() {
        packet.finish(Verdict::drop(DropReason::NoRoom))
    } else {
        packet.return_to_origin()
    })
}
