//! One bounds-checked view of packet memory for XDP and TC: the home of raw pointers and of the
//! helpers that move packet memory.
//!
//! It knows nothing of what the bytes mean. Every access checks the end of the packet, because the
//! verifier asks for it and because helpers move the packet between two accesses.
#![expect(unsafe_code, reason = "packet memory is a pair of raw addresses in the context")]

use core::arch::asm;
use core::ffi::c_void;
use core::mem::offset_of;

use aya_ebpf::Global;
use aya_ebpf::bindings::bpf_adj_room_mode::BPF_ADJ_ROOM_MAC;
use aya_ebpf::bindings::{
    __sk_buff, BPF_F_ADJ_ROOM_DECAP_L3_IPV4, BPF_F_ADJ_ROOM_DECAP_L3_IPV6, BPF_F_ADJ_ROOM_ENCAP_L2_ETH,
    BPF_F_ADJ_ROOM_ENCAP_L3_IPV4, BPF_F_ADJ_ROOM_ENCAP_L3_IPV6, BPF_F_ADJ_ROOM_ENCAP_L4_UDP, BPF_F_ADJ_ROOM_FIXED_GSO,
    BPF_F_CURRENT_CPU, BPF_F_MARK_MANGLED_0, BPF_F_PSEUDO_HDR, BPF_F_RECOMPUTE_CSUM, xdp_md,
};
use aya_ebpf::helpers::generated::{
    bpf_get_prandom_u32, bpf_jiffies64, bpf_ktime_get_coarse_ns, bpf_ktime_get_ns, bpf_perf_event_output, bpf_redirect,
    bpf_redirect_neigh, bpf_skb_change_head, bpf_skb_change_proto, bpf_skb_change_tail, bpf_skb_change_type,
    bpf_xdp_adjust_head, bpf_xdp_adjust_tail, bpf_xdp_get_buff_len,
};
use aya_ebpf::programs::{TcContext, XdpContext};
use mesh_common::checksum;
use mesh_common::drop::DropReason;
use mesh_common::esp;
use mesh_common::event::Event;
use mesh_common::header::{Checksum, EthHeader, Header, Ipv4Header, Ipv6Header, OuterV4, OuterV6, ether_type};
use mesh_common::node::helper;
use mesh_common::parse::Bytes;

use crate::maps;
use crate::watch::Watcher;

/// Highest offset that is ever looked at. The verifier needs a bound on variable offsets, and no
/// header chain we follow is longer.
const MAX_OFFSET: usize = 512;

/// Where `bpf_skb_adjust_room` takes the inner layer-2 length (`BPF_F_ADJ_ROOM_ENCAP_L2`).
const ENCAP_L2_SHIFT: u32 = 56;

/// Tells the program on the loopback interface that a packet is for a process of this node. No packet
/// bears it elsewhere.
pub(crate) const MARK: u32 = 0x6d65_7368;

/// Bits of [`helper`].
#[unsafe(no_mangle)]
static HELPERS: Global<u32> = Global::new(0);

/// A flag, if this kernel's helper takes it; else none.
#[inline(always)]
fn if_known(feature: u32, flag: u32) -> u64 {
    if HELPERS.load() & feature != 0 { u64::from(flag) } else { 0 }
}

/// A frame in kernel memory.
pub(crate) trait Packet: Bytes {
    /// Does the kernel coalesce what this hook passes, with another program behind it?
    const LEAVES_BULK_TO_GRO: bool;

    /// Overwrites the header at this offset.
    fn write<H: Header>(&mut self, at: usize, header: &H) -> Result<(), DropReason>;

    /// Overwrites two bytes for which no other change makes up: the sum that a card took of the whole frame follows.
    fn store(&mut self, at: usize, bytes: [u8; 2]) -> Result<(), DropReason>;

    /// Makes the first `len` bytes of the frame readable in place, as far as it has them.
    fn pull(&mut self, len: usize);

    /// Takes `outer` bytes of tunnel off the front: what is left starts with `inner`.
    fn strip(&mut self, outer: usize, inner: &EthHeader) -> Result<(), DropReason>;

    /// Puts `outer` in front of the whole frame.
    fn wrap<H: Outer>(&mut self, outer: &H) -> Result<(), DropReason>;

    /// Cuts the frame to `len` bytes or makes it that long.
    fn resize(&mut self, len: u32) -> Result<(), DropReason>;

    /// Updates the transport checksum at `at` for words that changed in the pseudo-header and in
    /// the segment. A frame whose checksum the hardware will fill in is understood.
    fn fix_checksum(&mut self, at: usize, change: &Change) -> Result<(), DropReason>;

    /// Bytes of the whole frame, paged parts included.
    fn len(&self) -> u32;

    /// Index of the interface the frame came in by.
    fn ifindex(&self) -> u32;

    /// Does the frame carry a VLAN tag that is not among its bytes?
    fn is_tagged(&self) -> bool;

    /// Does the frame stand for several segments, each of which fits the link?
    fn is_segmented(&self) -> bool;

    /// Did the kernel decrypt the frame, with a key of the cluster's?
    fn is_decrypted(&self) -> bool;

    /// The context of the program, for helpers that take it whole.
    fn context(&self) -> *mut c_void;

    /// Sends an event and the first `taken` bytes of the frame to a watcher. False if nobody listens
    /// on this CPU; a listener that is too slow is told how much it missed.
    fn tell(&self, consumer: Watcher, event: &Event, taken: u32) -> bool;
}

/// What changed under a transport checksum, as differences of RFC 1624.
pub(crate) struct Change {
    /// In the pseudo-header: addresses.
    pub(crate) pseudo: u64,
    /// In the segment itself: ports.
    pub(crate) segment: u64,
    /// Is a checksum of zero none at all (UDP)?
    pub(crate) zero_is_none: bool,
}

/// A frame at an XDP hook.
pub(crate) struct XdpPacket<'a> {
    ctx: &'a XdpContext,
}

impl<'a> XdpPacket<'a> {
    #[inline(always)]
    pub(crate) fn new(ctx: &'a XdpContext) -> Self {
        Self { ctx }
    }

    #[inline(always)]
    fn bounds(&self) -> (usize, usize) {
        let ctx = self.ctx.ctx.cast();
        (context_word::<{ offset_of!(xdp_md, data) }>(ctx), context_word::<{ offset_of!(xdp_md, data_end) }>(ctx))
    }
}

/// A frame at a TC hook.
pub(crate) struct TcPacket<'a> {
    ctx: &'a TcContext,
}

impl<'a> TcPacket<'a> {
    #[inline(always)]
    pub(crate) fn new(ctx: &'a TcContext) -> Self {
        Self { ctx }
    }

    #[inline(always)]
    fn skb(&self) -> *mut __sk_buff {
        self.ctx.skb.skb
    }

    #[inline(always)]
    fn bounds(&self) -> (usize, usize) {
        let ctx = self.skb().cast();
        (context_word::<{ offset_of!(__sk_buff, data) }>(ctx), context_word::<{ offset_of!(__sk_buff, data_end) }>(ctx))
    }
}

/// A 32-bit field of a program's context, which the kernel makes a pointer of.
///
/// By one instruction: the compiler would widen the field, or add its offset to the context first, and the verifier
/// refuses both.
#[inline(always)]
fn context_word<const AT: usize>(ctx: *const c_void) -> usize {
    let word;
    // SAFETY: reads a field of the context, which is valid for the run.
    unsafe {
        asm!(
            "{word} = *(u32 *)({ctx} + {at})",
            word = out(reg) word,
            ctx = in(reg) ctx,
            at = const AT,
            options(readonly, nostack, preserves_flags)
        );
    }
    word
}

/// The same number, of which the compiler knows nothing any more: it would move checks of it to where the verifier does
/// not see what they are good for. `black_box` does this too, by way of memory.
#[inline(always)]
pub(crate) fn opaque(mut number: usize) -> usize {
    // SAFETY: a register is written to itself.
    unsafe { asm!("{0} = {0}", inout(reg) number, options(pure, nomem, nostack, preserves_flags)) };
    number
}

/// What a tunnel puts in front of a frame.
pub(crate) trait Outer: Header {
    /// How `bpf_skb_adjust_room` calls its network layer.
    const ROOM_FLAGS: u32;
}

impl Outer for OuterV4 {
    const ROOM_FLAGS: u32 = BPF_F_ADJ_ROOM_ENCAP_L3_IPV4;
}

impl Outer for OuterV6 {
    const ROOM_FLAGS: u32 = BPF_F_ADJ_ROOM_ENCAP_L3_IPV6;
}

/// The address of `size` bytes at `at`, if they lie inside the packet.
#[inline(always)]
fn window((data, end): (usize, usize), at: usize, size: usize) -> Option<usize> {
    if at > MAX_OFFSET {
        return None;
    }
    let start = data + at;
    if start + size > end {
        return None;
    }
    Some(start)
}

#[inline(always)]
fn view_at<'a, H: Header>(bounds: (usize, usize), at: usize) -> Option<&'a H> {
    let start = window(bounds, at, size_of::<H>())?;
    // SAFETY: `window` checked that the bytes lie in the packet; `H` has alignment 1 and no invalid value. Nobody writes
    // to a packet that is borrowed. No packet lies at address 0: else the compiler would compare it with that.
    unsafe {
        core::hint::assert_unchecked(start != 0);
        Some(&*(start as *const H))
    }
}

#[inline(always)]
fn write_at<H: Header>(bounds: (usize, usize), at: usize, header: &H) -> Result<(), DropReason> {
    let start = window(bounds, at, size_of::<H>()).ok_or(DropReason::Truncated)?;
    // SAFETY: as in `view_at`; packet memory is writable in both program types.
    unsafe { (*header).put(start as *mut H) };
    Ok(())
}

impl Bytes for XdpPacket<'_> {
    #[inline(always)]
    fn view<H: Header>(&self, at: usize) -> Option<&H> {
        view_at(self.bounds(), at)
    }
}

impl Bytes for TcPacket<'_> {
    #[inline(always)]
    fn view<H: Header>(&self, at: usize) -> Option<&H> {
        view_at(self.bounds(), at)
    }
}

impl Packet for XdpPacket<'_> {
    const LEAVES_BULK_TO_GRO: bool = true;

    #[inline(always)]
    fn write<H: Header>(&mut self, at: usize, header: &H) -> Result<(), DropReason> {
        write_at(self.bounds(), at, header)
    }

    #[inline(always)]
    fn store(&mut self, at: usize, bytes: [u8; 2]) -> Result<(), DropReason> {
        self.write(at, &bytes)
    }

    #[inline(always)]
    fn pull(&mut self, _len: usize) {} // always in place

    #[inline(always)]
    fn strip(&mut self, outer: usize, _inner: &EthHeader) -> Result<(), DropReason> {
        self.move_head(outer as i32)
    }

    #[inline(always)]
    fn wrap<H: Outer>(&mut self, outer: &H) -> Result<(), DropReason> {
        self.move_head(-(size_of::<H>() as i32))?;
        self.write(0, outer)
    }

    #[inline(always)]
    fn resize(&mut self, len: u32) -> Result<(), DropReason> {
        // SAFETY: the helper takes the valid context and checks the length itself.
        if unsafe { bpf_xdp_adjust_tail(self.ctx.ctx, len as i32 - self.len() as i32) } != 0 {
            return Err(DropReason::NoRoom);
        }
        Ok(())
    }

    #[inline(always)]
    fn fix_checksum(&mut self, at: usize, change: &Change) -> Result<(), DropReason> {
        let stored: Checksum = self.read_or_truncated(at)?;
        let stored = u16::from_ne_bytes(stored.bytes);
        if change.zero_is_none && stored == 0 {
            return Ok(());
        }
        let mut updated = checksum::update(stored, change.pseudo + change.segment);
        if change.zero_is_none && updated == 0 {
            updated = 0xffff; // RFC 768: a sum that is zero is sent as all ones
        }
        self.write(at, &Checksum { bytes: updated.to_ne_bytes() })
    }

    #[inline(always)]
    fn len(&self) -> u32 {
        // Of a long frame there is more than lies between `data` and `data_end`.
        // SAFETY: the helper takes the valid context.
        unsafe { bpf_xdp_get_buff_len(self.ctx.ctx) as u32 }
    }

    #[inline(always)]
    fn ifindex(&self) -> u32 {
        // SAFETY: a field of the valid context.
        unsafe { (*self.ctx.ctx).ingress_ifindex }
    }

    #[inline(always)]
    fn is_tagged(&self) -> bool {
        false // a tag is among the bytes, and no EtherType we know
    }

    #[inline(always)]
    fn is_segmented(&self) -> bool {
        false
    }

    #[inline(always)]
    fn is_decrypted(&self) -> bool {
        false // what was comes by TC's hook alone
    }

    #[inline(always)]
    fn context(&self) -> *mut c_void {
        self.ctx.ctx.cast()
    }

    #[inline(always)]
    fn tell(&self, consumer: Watcher, event: &Event, taken: u32) -> bool {
        tell(self.context(), consumer, event, taken)
    }
}

impl XdpPacket<'_> {
    #[inline(always)]
    fn move_head(&mut self, by: i32) -> Result<(), DropReason> {
        // SAFETY: the helper takes the valid context and checks the length itself.
        if unsafe { bpf_xdp_adjust_head(self.ctx.ctx, by) } != 0 {
            return Err(DropReason::NoRoom);
        }
        Ok(())
    }
}

impl TcPacket<'_> {
    /// Puts an Ethernet header in front of a packet that has none. The kernel takes it off again behind the last program.
    #[inline(always)]
    pub(crate) fn frame(&mut self) {
        // SAFETY: a field of the valid context; its lower half is the EtherType as it is on a wire.
        let ether_type = (unsafe { (*self.skb()).protocol } as u16).to_ne_bytes();
        // SAFETY: the helper takes the valid context. Without room the packet stays as it is, and is nobody's.
        if unsafe { bpf_skb_change_head(self.skb(), size_of::<EthHeader>() as u32, 0) } == 0 {
            let _there_is_room = self.write(0, &EthHeader { ether_type, ..EthHeader::ZERO });
        }
    }

    /// Marks the packet.
    #[inline(always)]
    pub(crate) fn mark(&mut self, mark: u32) {
        // SAFETY: a field of the valid context, writable at TC.
        unsafe { (*self.skb()).mark = mark };
        // It came in for the router's link-layer address, so the kernel took it for another's.
        // SAFETY: the helper takes the valid context; 0 is `PACKET_HOST`.
        unsafe { bpf_skb_change_type(self.skb(), 0) };
    }

    /// Makes room for a network header of this family where one of the other is, and tells the kernel of it. Returns
    /// by how much the frame grew.
    #[inline(always)]
    fn translate(&mut self, family: [u8; 2]) -> i32 {
        // SAFETY: the helper takes the valid context; it refuses the family that the frame has, and what is none.
        let is_done = unsafe { bpf_skb_change_proto(self.skb(), u16::from_ne_bytes(family), 0) } == 0;
        let difference = size_of::<Ipv6Header>() as i32 - size_of::<Ipv4Header>() as i32;
        match (is_done, family) {
            (false, _) => 0,
            (true, ether_type::IPV6) => difference,
            (true, _) => -difference,
        }
    }

    /// Is it marked by us?
    #[inline(always)]
    pub(crate) fn is_marked(&self) -> bool {
        // SAFETY: as above.
        unsafe { (*self.skb()).mark == MARK }
    }

    /// Was it marked by us? It is no longer: the host's own rules see no mark of ours.
    #[inline(always)]
    pub(crate) fn take_mark(&mut self) -> bool {
        let is_marked = self.is_marked();
        if is_marked {
            // SAFETY: as above.
            unsafe { (*self.skb()).mark = 0 };
        }
        is_marked
    }
}

impl Packet for TcPacket<'_> {
    const LEAVES_BULK_TO_GRO: bool = false;

    #[inline(always)]
    fn write<H: Header>(&mut self, at: usize, header: &H) -> Result<(), DropReason> {
        write_at(self.bounds(), at, header)
    }

    #[inline(always)]
    fn store(&mut self, at: usize, bytes: [u8; 2]) -> Result<(), DropReason> {
        let word = u16::from_ne_bytes(bytes);
        self.ctx.store(at, &word, u64::from(BPF_F_RECOMPUTE_CSUM)).map_err(|_| DropReason::Truncated)
    }

    #[inline(always)]
    fn pull(&mut self, len: usize) {
        let (data, end) = self.bounds();
        if data + len <= end {
            return;
        }
        let want = if (len as u32) < self.len() { len as u32 } else { self.len() };
        // A failure leaves the frame as it was: the next read says `Truncated`.
        let _ = self.ctx.pull_data(want);
    }

    #[inline(always)]
    fn strip(&mut self, outer: usize, inner: &EthHeader) -> Result<(), DropReason> {
        // The helper keeps the outer link-layer header; it is overwritten with the inner one.
        let mut flags = u64::from(BPF_F_ADJ_ROOM_FIXED_GSO) | if_known(helper::DECAP_L4, helper::DECAP_L4_UDP_FLAG);
        let mut room = -(outer as i32);
        // Told of the inner family, the kernel can route what is left.
        if HELPERS.load() & helper::DECAP_L3 == 0 {
            room -= self.translate(inner.ether_type);
        } else if inner.ether_type == ether_type::IPV6 {
            flags |= u64::from(BPF_F_ADJ_ROOM_DECAP_L3_IPV6);
        } else if inner.ether_type == ether_type::IPV4 {
            flags |= u64::from(BPF_F_ADJ_ROOM_DECAP_L3_IPV4);
        }
        self.ctx.adjust_room(room, BPF_ADJ_ROOM_MAC, flags).map_err(|_| DropReason::NoRoom)?;
        self.write(0, inner)
    }

    #[inline(always)]
    fn wrap<H: Outer>(&mut self, outer: &H) -> Result<(), DropReason> {
        let inner: EthHeader = self.read_or_truncated(0)?;
        // The room opens behind the link-layer header and the kernel takes the present one for the
        // outer one; the 14 bytes of `ENCAP_L2` become the inner one. A longer inner layer-2
        // length breaks segmentation of what we send.
        let flags = u64::from(H::ROOM_FLAGS | BPF_F_ADJ_ROOM_FIXED_GSO)
            | u64::from(BPF_F_ADJ_ROOM_ENCAP_L4_UDP | BPF_F_ADJ_ROOM_ENCAP_L2_ETH)
            | ((size_of::<EthHeader>() as u64) << ENCAP_L2_SHIFT);
        let room = size_of::<H>() as i32;
        if self.ctx.adjust_room(room, BPF_ADJ_ROOM_MAC, flags).is_err() {
            // It is in a tunnel of its task's own, or was in one of ours and the kernel could not be told that it is off.
            let flags = u64::from(BPF_F_ADJ_ROOM_FIXED_GSO);
            let is_whole = !self.is_segmented() && self.ctx.adjust_room(room, BPF_ADJ_ROOM_MAC, flags).is_ok();
            if !is_whole {
                return Err(DropReason::NoRoom);
            }
        }
        self.write(0, outer)?;
        self.write(size_of::<H>(), &inner)
    }

    #[inline(always)]
    fn resize(&mut self, len: u32) -> Result<(), DropReason> {
        // SAFETY: the helper takes the valid context and checks the length itself.
        let is_done = unsafe { bpf_skb_change_tail(self.skb(), len, 0) } == 0;
        // It cuts no frame that a node on this machine has put into a tunnel. The IP header says how long the packet is: what
        // follows is padding.
        if is_done || len <= self.len() { Ok(()) } else { Err(DropReason::NoRoom) }
    }

    #[inline(always)]
    fn fix_checksum(&mut self, at: usize, change: &Change) -> Result<(), DropReason> {
        let mangled = if change.zero_is_none { u64::from(BPF_F_MARK_MANGLED_0) } else { 0 };
        // With size 0 the helper adds a difference. The pseudo-header's share is told apart, since
        // a checksum that the hardware will complete covers only that.
        // SAFETY: a field of the valid context. Of the EtherTypes of IP only that of version 6 has this bit, in its first byte.
        let ipv6 = u64::from(unsafe { (*self.skb()).protocol }) & if_known(helper::CSUM_IPV6, helper::IPV6_FLAG);
        const { assert!(ether_type::IPV6[0] as u32 & !(ether_type::IPV4[0] as u32) & helper::IPV6_FLAG != 0) };
        for (difference, flags) in [(change.pseudo, u64::from(BPF_F_PSEUDO_HDR) | ipv6), (change.segment, 0)] {
            let difference = u64::from(checksum::fold(difference));
            if difference != 0 {
                self.ctx.l4_csum_replace(at, 0, difference, flags | mangled).map_err(|_| DropReason::Truncated)?;
            }
        }
        Ok(())
    }

    #[inline(always)]
    fn len(&self) -> u32 {
        self.ctx.len()
    }

    #[inline(always)]
    fn ifindex(&self) -> u32 {
        // SAFETY: a field of the valid context.
        unsafe { (*self.skb()).ifindex }
    }

    #[inline(always)]
    fn is_tagged(&self) -> bool {
        // SAFETY: a field of the valid context.
        unsafe { (*self.skb()).vlan_present != 0 }
    }

    #[inline(always)]
    fn is_segmented(&self) -> bool {
        // SAFETY: a field of the valid context.
        unsafe { (*self.skb()).gso_size != 0 }
    }

    #[inline(always)]
    fn is_decrypted(&self) -> bool {
        // SAFETY: a field of the valid context.
        unsafe { (*self.skb()).mark == esp::MARK }
    }

    #[inline(always)]
    fn context(&self) -> *mut c_void {
        self.skb().cast()
    }

    #[inline(always)]
    fn tell(&self, consumer: Watcher, event: &Event, taken: u32) -> bool {
        tell(self.context(), consumer, event, taken)
    }
}

/// The helper itself takes the bytes out of the frame, wherever they lie.
#[inline(always)]
fn tell(ctx: *mut c_void, consumer: Watcher, event: &Event, taken: u32) -> bool {
    let flags = u64::from(taken) << 32 | BPF_F_CURRENT_CPU;
    let (from, size) = ((&raw const *event).cast_mut().cast(), size_of::<Event>() as u64);
    // SAFETY: the context is valid, the map is of the right kind, and the helper reads `size` bytes.
    let done = unsafe { bpf_perf_event_output(ctx, maps::events(consumer), flags, from, size) };
    done != -ENOENT
}

/// What the helper answers when no buffer is open.
const ENOENT: i64 = 2;

/// Nanoseconds since the system started.
#[inline(always)]
pub(crate) fn nanoseconds() -> u64 {
    // SAFETY: the helper has no precondition.
    unsafe { bpf_ktime_get_ns() }
}

/// A random number.
#[inline(always)]
pub(crate) fn random() -> u32 {
    // SAFETY: the helper has no precondition.
    unsafe { bpf_get_prandom_u32() }
}

/// Sends the frame out of an interface; the action to return from the program.
#[inline(always)]
pub(crate) fn redirect(ifindex: u32) -> i64 {
    // SAFETY: the helper has no precondition.
    unsafe { bpf_redirect(ifindex, 0) }
}

/// Sends the packet out of an interface to the next hop that the routing table names, with the
/// link-layer header the kernel makes for it. TC only.
#[inline(always)]
pub(crate) fn redirect_routed(ifindex: u32) -> i64 {
    // SAFETY: a null next hop of length 0 asks for a route lookup.
    unsafe { bpf_redirect_neigh(ifindex, core::ptr::null_mut(), 0, 0) }
}

/// Jiffies since boot: costs no call, the verifier inlines it.
#[inline(always)]
pub(crate) fn jiffies() -> u64 {
    // SAFETY: the helper has no precondition.
    unsafe { bpf_jiffies64() }
}

/// Seconds since boot, as exact as a tick.
#[inline(always)]
pub(crate) fn second() -> u32 {
    // SAFETY: the helper has no precondition.
    (unsafe { bpf_ktime_get_coarse_ns() } / 1_000_000_000) as u32
}
