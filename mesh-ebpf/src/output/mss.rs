//! MSS clamping for tunnelled and routed TCP (RFC 9293 section 3.7.1), so that connections do not depend on path MTU discovery.
//!
//! Each end gets the MSS of the tunnel that its own packets take, and a peer outside that of the host's route to it. TC only: XDP leaves
//! such TCP to TC.

use mesh_common::checksum;
use mesh_common::drop::DropReason;
use mesh_common::endpoint::Endpoint;
use mesh_common::flow::is_zero;
use mesh_common::header::{Ipv4Header, Ipv6Header, TcpHeader, TcpOption, proto, tcp_flag};
use mesh_common::node::MIN_PATH_MTU;

use super::vxlan;
use crate::decision::{Decision, output};
use crate::packet::headers::Headers;
use crate::packet::{ChecksumDiff, Packet};

/// The value of [`Decision::mss_node`] for the narrowest tunnel that a path can have.
pub(crate) const NARROWEST: u32 = u32::MAX;

/// Options that are examined. TCP stacks put the MSS first or nearly so.
const OPTIONS: u32 = 6;
/// Kind and length of the MSS option.
const MSS_OPTION: [u8; 2] = [2, 4];
/// The one-byte NOP option.
const NOP: u8 = 1;

/// Clamps the MSS of a SYN or SYN-ACK to the tunnel to `mss_node`, or else to the route that it takes.
#[inline(always)]
pub(crate) fn clamp<P: Packet>(packet: &mut P, headers: &Headers, decision: &Decision) -> Result<(), DropReason> {
    let opens = headers.ip.proto == proto::TCP && headers.transport.tcp_flags & tcp_flag::SYN != 0;
    if P::IS_XDP || !opens || (decision.mss_node == Endpoint::LOCAL && decision.action.output != output::ROUTE) {
        return Ok(());
    }
    // Only a truncated header cannot be rewritten.
    if clamp_option(packet, headers, decision) { Ok(()) } else { Err(DropReason::Truncated) }
}

#[inline(never)]
fn clamp_option<P: Packet>(packet: &mut P, headers: &Headers, decision: &Decision) -> bool {
    let Some(tcp) = packet.read::<TcpHeader>(headers.ip.payload_at) else { return false };
    let end = headers.ip.payload_at + usize::from(tcp.offset >> 4) * 4;
    let ip_len = if headers.ip.dst.is_v4() { size_of::<Ipv4Header>() } else { size_of::<Ipv6Header>() };
    let mtu = match decision.mss_node {
        Endpoint::LOCAL => u16::from_be_bytes(decision.action.port_or_mtu).into(),
        NARROWEST => MIN_PATH_MTU - vxlan::MAX_OVERHEAD,
        node => vxlan::max_inner_len(node, headers.vni),
    };
    let fits = mtu.saturating_sub((ip_len + size_of::<TcpHeader>()) as u32);
    let mut at = headers.ip.payload_at + size_of::<TcpHeader>();
    let mut looked_at = 0;
    while looked_at < OPTIONS && at + size_of::<TcpOption>() <= end {
        let Some(option) = packet.read::<TcpOption>(at) else { return true };
        if [option.kind, option.len] == MSS_OPTION {
            return u32::from(u16::from_be_bytes(option.value)) <= fits
                || write(packet, headers, at, fits as u16).is_ok();
        }
        // Branchless: the verifier would follow every path through the loop.
        let one = is_zero(u64::from(option.kind ^ NOP));
        at += (one | u64::from(option.len) & one.wrapping_sub(1)) as usize;
        looked_at += 1;
    }
    true
}

#[inline(always)]
fn write<P: Packet>(packet: &mut P, headers: &Headers, at: usize, size: u16) -> Result<(), DropReason> {
    let mut option: TcpOption = packet.read_or_truncated(at)?;
    let (old, new) = (option.value, size.to_be_bytes());
    option.value = new;
    packet.write(at, &option)?;
    // At an odd offset the bytes straddle two checksum words, so they count swapped.
    let odd = (at - headers.ip.payload_at) & 1 == 1;
    let segment = if odd {
        checksum::port_difference([old[1], old[0]], [new[1], new[0]])
    } else {
        checksum::port_difference(old, new)
    };
    let sum = headers.ip.payload_at + core::mem::offset_of!(TcpHeader, checksum);
    packet.fix_checksum(sum, &ChecksumDiff { pseudo: 0, segment, zero_is_none: false })
}
