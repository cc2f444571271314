//! Hands the first packets for a sleeping service to the daemon, and takes them back once it has woken the service.
#![expect(unsafe_code, reason = "an element of a ring buffer, and a helper that fills it")]

use aya_ebpf::btf_maps::{Array, RingBuf};
use aya_ebpf::helpers::generated::bpf_skb_load_bytes;
use aya_ebpf::macros::btf_map;
use mesh_common::limits;
use mesh_common::sleep::{HeldPacket, MAX_FRAME, REPLAY_MARK};

use crate::context::PacketContext;
use crate::kernel::bpf;
use crate::packet::{Packet, TcPacket};

#[btf_map]
static HELD: RingBuf<Element, { limits::HELD_BYTES as usize }> = RingBuf::new();

/// A rate limiter for each element of `STATS`: the second in the high half, the count in the low half.
#[btf_map]
static HELD_RATE: Array<u64, { limits::STATS as usize }> = Array::new();

#[repr(C)]
struct Element {
    head: HeldPacket,
    frame: [u8; MAX_FRAME],
}

/// Copies a packet to `ctx.frontend`. TC only.
#[inline(never)]
pub(crate) fn hold<P: Packet>(packet: &P, ctx: &PacketContext) {
    let (headers, service) = (&ctx.headers, &ctx.frontend.service);
    if is_over_limit(service.stats_id) {
        return;
    }
    let Some(mut reserved) = HELD.reserve(0) else { return };
    let element = reserved.as_mut_ptr();
    // SAFETY: the element is ours until it is submitted, and has room for `len` bytes. The context is that of a TC program.
    unsafe {
        let head = &mut (*element).head;
        (head.identity, head.ifindex, head.flow) = (service.identity, packet.ifindex(), headers.tuple().hash());
        (head.payload_at, head.payload_len) = (headers.ip.payload_at as u16, headers.ip.payload_len);
        (head.len, head.proto, head.pad) = (0, headers.ip.proto, 0);
        // One less, so that the verifier sees both bounds in one comparison.
        let last = bpf::opaque(packet.len().wrapping_sub(1) as usize);
        if last < MAX_FRAME {
            let len = bpf::opaque(last) as u32 + 1;
            if bpf_skb_load_bytes(packet.context(), 0, (&raw mut (*element).frame).cast(), len) == 0 {
                head.len = len as u16;
            }
        }
    }
    reserved.submit(0);
}

/// For each service, so that a flood keeps no other from waking. CPUs that race may lose a count.
#[inline(always)]
fn is_over_limit(stats_id: u16) -> bool {
    let second = u64::from(bpf::second()) << 32;
    // SAFETY: an aligned word of a map element.
    let Some(word) = HELD_RATE.get_ptr_mut(stats_id.into()).map(|word| unsafe { &mut *word }) else { return true };
    let count = (*word).max(second);
    if count as u32 >= limits::HELD_PER_SECOND {
        return true;
    }
    *word = count + 1;
    false
}

/// Lets the interface of a held frame receive it again, and returns the program's code. None for any other frame on `lo`.
#[inline(always)]
pub(crate) fn replay(mut packet: TcPacket) -> Option<u32> {
    if packet.current_mark() != REPLAY_MARK {
        return None;
    }
    packet.set_mark(0);
    Some(packet.return_to_origin())
}
