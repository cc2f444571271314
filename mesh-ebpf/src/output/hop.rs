//! Lowers the TTL or hop limit of a packet between a task and the outside, as a router must (RFC 1812 section 5.3.1). Clouds rely on
//! that to keep the credentials of a machine from its containers.

use core::mem::offset_of;

use mesh_common::checksum;
use mesh_common::drop::DropReason;
use mesh_common::header::{Ipv4Header, Ipv6Header};
use mesh_common::parse::ETH_LEN;

use crate::decision::{Action, op, output};
use crate::packet::Packet;

/// Fails if the packet may go no further. Comes after the decision, which may have left the packet to the host.
#[inline(always)]
pub(crate) fn check<P: Packet>(packet: &P, is_v4: bool, action: &mut Action) -> Result<(), DropReason> {
    if action.ops & op::HOP == 0 {
        return Ok(());
    }
    if action.output == output::PASS {
        action.ops &= !op::HOP;
        return Ok(());
    }
    let ttl = if is_v4 { packet.at::<Ipv4Header>(ETH_LEN)?.ttl } else { packet.at::<Ipv6Header>(ETH_LEN)?.hop_limit };
    if ttl > 1 {
        return Ok(());
    }
    // It is counted as neither sent nor received.
    (action.counters, action.ops) = ([0; 2], action.ops & op::SNAT);
    Err(DropReason::TtlExceeded)
}

#[inline(always)]
pub(crate) fn lower<P: Packet>(packet: &mut P, is_v4: bool) -> Result<(), DropReason> {
    if !is_v4 {
        let ip: &Ipv6Header = packet.at(ETH_LEN)?;
        return packet.store(ETH_LEN + offset_of!(Ipv6Header, proto), [ip.proto, ip.hop_limit.wrapping_sub(1)]);
    }
    let ip: &mut Ipv4Header = packet.view_mut(ETH_LEN).ok_or(DropReason::Truncated)?;
    ip.ttl = ip.ttl.wrapping_sub(1);
    let difference = checksum::port_difference([1, 0], [0, 0]);
    ip.checksum = checksum::update(u16::from_ne_bytes(ip.checksum), difference).to_ne_bytes();
    Ok(())
}
