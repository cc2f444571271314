//! Explicit congestion notification across tunnels (RFC 6040). Touches only the packet.

use core::mem::offset_of;

use mesh_common::checksum;
use mesh_common::drop::DropReason;
use mesh_common::header::Ipv4Header;
use mesh_common::parse::ETH_LEN;

use crate::packet::{Packet, opaque};
use crate::verdict::{Packed, Verdict};

/// RFC 3168 section 5: the field, and two of its values.
const FIELD: u8 = 0b11;
const NOT_ECT: u8 = 0b00;
const CE: u8 = 0b11;

/// How far from the right the traffic class lies in the first two bytes of an IP header: 0 for version 4, 4 for version 6.
#[inline(always)]
fn shift(head: [u8; 2]) -> u8 {
    (head[0] >> 3) & 4
}

#[inline(always)]
fn class_of(head: [u8; 2]) -> u8 {
    (u16::from_be_bytes(head) >> shift(head)) as u8
}

/// DSCP and ECN of the frame's first IP header. A tunnel copies both (RFC 6040 section 4.1, RFC 2983 section 3.1).
#[inline(always)]
pub(crate) fn class<P: Packet>(packet: &P) -> Result<u8, DropReason> {
    packet.read_or_truncated(ETH_LEN).map(class_of)
}

/// Passes a mark of the outer header on to the IP packet behind `outer` bytes of tunnel (RFC 6040 section 4.2).
#[inline(always)]
pub(crate) fn decapsulate<P: Packet>(packet: &mut P, outer: usize) -> Result<(), DropReason> {
    let mark = class(packet)? & FIELD;
    // Not-ECT and ECT(0) change nothing.
    if mark & 1 != 0 {
        combine(packet, outer + ETH_LEN, mark).outcome()?;
    }
    Ok(())
}

/// A function of its own in the kernel too: see `verdict`.
#[inline(never)]
fn combine<P: Packet>(packet: &mut P, at: usize, mark: u8) -> Packed {
    Packed::new(put_mark(packet, opaque(at), mark).map(|()| Verdict::Pass))
}

#[inline(always)]
fn put_mark<P: Packet>(packet: &mut P, at: usize, mark: u8) -> Result<(), DropReason> {
    let old: [u8; 2] = packet.read_or_truncated(at)?;
    let inner = class_of(old) & FIELD;
    if inner == NOT_ECT && mark == CE {
        return Err(DropReason::Congested);
    }
    if inner == NOT_ECT || inner == CE || inner == mark {
        return Ok(());
    }
    let new = [old[0], old[1] ^ (inner ^ mark) << shift(old)];
    packet.store(at, new)?;
    if shift(old) != 0 {
        return Ok(());
    }
    let at = opaque(at + offset_of!(Ipv4Header, checksum));
    let sum = checksum::update(u16::from_ne_bytes(packet.read_or_truncated(at)?), checksum::port_difference(old, new));
    packet.store(at, sum.to_ne_bytes())
}
