//! Bounds-checked packet access for XDP and TC, and the helpers that resize a packet.
//!
//! Every access checks the end of the packet: the verifier requires it, and helpers may move the data between two accesses.
#![expect(unsafe_code, reason = "packet memory is a pair of raw addresses in the context")]

mod detour;
pub(crate) mod frame;
pub(crate) mod headers;
mod rewrap;

use core::arch::asm;
use core::ffi::c_void;
use core::mem::offset_of;

use aya_ebpf::Global;
use aya_ebpf::bindings::bpf_adj_room_mode::{BPF_ADJ_ROOM_MAC, BPF_ADJ_ROOM_NET};
use aya_ebpf::bindings::{
    __sk_buff, BPF_F_ADJ_ROOM_DECAP_L3_IPV4, BPF_F_ADJ_ROOM_DECAP_L3_IPV6, BPF_F_ADJ_ROOM_ENCAP_L2_ETH,
    BPF_F_ADJ_ROOM_ENCAP_L3_IPV4, BPF_F_ADJ_ROOM_ENCAP_L3_IPV6, BPF_F_ADJ_ROOM_ENCAP_L4_UDP, BPF_F_ADJ_ROOM_FIXED_GSO,
    BPF_F_ADJ_ROOM_NO_CSUM_RESET, BPF_F_CURRENT_CPU, BPF_F_MARK_MANGLED_0, BPF_F_PSEUDO_HDR, BPF_F_RECOMPUTE_CSUM,
    xdp_md,
};
use aya_ebpf::btf_maps::PerfEventByteArray;
use aya_ebpf::helpers::generated::{
    bpf_perf_event_output, bpf_skb_change_head, bpf_skb_change_proto, bpf_skb_change_tail, bpf_skb_change_type,
    bpf_xdp_adjust_head, bpf_xdp_adjust_tail, bpf_xdp_get_buff_len,
};
use aya_ebpf::programs::{TcContext, XdpContext};
use mesh_common::drop::DropReason;
use mesh_common::event::Event;
use mesh_common::header::{Checksum, EthHeader, Header, Ipv4Header, Ipv6Header, OuterV4, OuterV6, ether_type};
use mesh_common::node::helper;
use mesh_common::parse::Bytes;
use mesh_common::{checksum, esp};

/// Longest headers of a frame: Ethernet, IPv6 and TCP.
pub(crate) const HEADERS_LEN: usize = size_of::<EthHeader>() + 40 + 20;
/// The same in VXLAN over IPv6.
pub(crate) const TUNNEL_HEADERS_LEN: usize = size_of::<OuterV6>() + HEADERS_LEN;

/// A type that may be laid over packet memory.
///
/// # Safety
/// Alignment 1, no padding, no invalid value.
pub(crate) unsafe trait Plain {}

// SAFETY: `Header` promises the same.
unsafe impl<H: Header> Plain for H {}

/// The integer at a byte offset of a value without padding.
#[inline(always)]
pub(crate) fn load<N: Into<u64>, T>(value: &T, at: usize) -> N {
    // SAFETY: callers stay within the value, which the verifier checks.
    unsafe { (&raw const *value).byte_add(at).cast::<N>().read_unaligned() }
}

/// The verifier needs a bound on variable offsets. No supported header chain is longer.
const MAX_OFFSET: usize = 512;

/// Where `bpf_skb_adjust_room` takes the inner layer-2 length (`BPF_F_ADJ_ROOM_ENCAP_L2`).
const ENCAP_L2_SHIFT: u32 = 56;

/// Marks a packet on `lo` for delivery to a host process, without balancing. Used on no other interface.
pub(crate) const MARK: u32 = 0x6d65_7368;

/// Bits of [`helper`].
#[unsafe(no_mangle)]
static HELPERS: Global<u32> = Global::new(0);

/// Whether the kernel has a feature of [`helper`].
#[inline(always)]
pub(crate) fn is_supported(feature: u32) -> bool {
    HELPERS.load() & feature != 0
}

/// `flag` if the kernel has the feature, otherwise 0.
#[inline(always)]
fn if_supported(feature: u32, flag: u32) -> u64 {
    if is_supported(feature) { u64::from(flag) } else { 0 }
}

/// A frame in kernel memory.
pub(crate) trait Packet: Bytes + Copy {
    /// XDP leaves tunnelled TCP, fragments, ICMP errors and all that needs a route to the TC program behind it.
    const IS_XDP: bool;

    /// Start and end of the linear part.
    fn bounds(&self) -> (usize, usize);

    /// The headers at this offset.
    #[inline(always)]
    fn view_plain<T: Plain>(&self, at: usize) -> Option<&T> {
        // SAFETY: the bytes lie in the packet, and any are a `T`. The verifier refuses their use after a helper has moved them.
        window(self.bounds(), at).map(|start| unsafe { &*start })
    }

    /// The same, for writing.
    #[inline(always)]
    fn view_mut<T: Plain>(&mut self, at: usize) -> Option<&mut T> {
        // SAFETY: as above; packet memory is writable in both program types.
        window(self.bounds(), at).map(|start| unsafe { &mut *start })
    }

    /// Overwrites the header at this offset.
    #[inline(always)]
    fn write<H: Header>(&mut self, at: usize, header: &H) -> Result<(), DropReason> {
        let start = window(self.bounds(), at).ok_or(DropReason::Truncated)?;
        // SAFETY: as in `view_mut`.
        unsafe { (*header).put(start) };
        Ok(())
    }

    /// Overwrites two bytes whose change no checksum cancels, and updates the `CHECKSUM_COMPLETE` sum of the skb.
    fn store(&mut self, at: usize, bytes: [u8; 2]) -> Result<(), DropReason>;

    /// Whether the first `len` bytes are linear, or all of a shorter frame.
    #[inline(always)]
    fn is_linear(&self, len: usize) -> bool {
        linear_len(self.bounds()) >= self.len().min(len as u32)
    }

    /// Makes up to `len` bytes of the frame linear.
    fn pull(&mut self, len: usize);

    /// Removes `outer` bytes of tunnel headers.
    fn decap(&mut self, outer: usize) -> Result<(), DropReason>;

    /// Prepends tunnel headers. They are built after the helper call, so that they need no stack.
    fn encap<H: Outer>(&mut self, outer: impl FnOnce() -> H) -> Result<(), DropReason>;

    /// Trims or extends the frame to `len` bytes.
    fn resize(&mut self, len: u32) -> Result<(), DropReason>;

    /// Updates the transport checksum at `at`. Handles checksum offload.
    fn fix_checksum(&mut self, at: usize, change: &ChecksumDiff) -> Result<(), DropReason>;

    /// Bytes of the whole frame, paged parts included.
    fn len(&self) -> u32;

    /// [`Self::len`] of a frame whose IP header announces `frame_len` bytes. Saves XDP a helper call if these are linear.
    #[inline(always)]
    fn len_hinted(&self, frame_len: u32) -> u32 {
        if !Self::IS_XDP {
            return self.len();
        }
        let linear = linear_len(self.bounds());
        if linear >= frame_len { linear } else { self.len() }
    }

    /// The length for statistics: at XDP without padding.
    #[inline(always)]
    fn counted_len(&self, frame_len: u32) -> u32 {
        if Self::IS_XDP { frame_len } else { self.len() }
    }

    /// Index of the ingress interface.
    fn ifindex(&self) -> u32;

    /// Whether the frame has a VLAN tag in its metadata.
    fn is_tagged(&self) -> bool;

    /// The payload of each segment of a GSO frame; 0 for any other.
    fn segment_size(&self) -> u32;

    /// Whether this is a GSO frame.
    #[inline(always)]
    fn is_segmented(&self) -> bool {
        self.segment_size() != 0
    }

    /// Whether the kernel decrypted the frame with one of the cluster's IPsec keys.
    fn is_decrypted(&self) -> bool;

    /// Whether the frame is a probe of the gate, or has waited behind one.
    #[inline(always)]
    fn is_at_gate(&self) -> bool {
        !Self::IS_XDP && TcPacket::of(self.context().cast()).role() != mesh_common::gate::role::NONE
    }

    /// The program's context, for helper calls.
    fn context(&self) -> *mut c_void;

    /// Sends an event and the first `caplen` bytes of the frame. False if this CPU has no open buffer.
    #[inline(always)]
    fn output_event(&self, buffers: &PerfEventByteArray, event: &Event, caplen: u32) -> bool {
        const ENOENT: i64 = 2;
        let (map, flags) = ((&raw const *buffers).cast_mut().cast(), u64::from(caplen) << 32 | BPF_F_CURRENT_CPU);
        let (data, size) = ((&raw const *event).cast_mut().cast(), size_of::<Event>() as u64);
        // SAFETY: the context is valid, the map is of the right type, and the helper reads `size` bytes.
        unsafe { bpf_perf_event_output(self.context(), map, flags, data, size) != -ENOENT }
    }
}

/// Differences to a transport checksum (RFC 1624).
pub(crate) struct ChecksumDiff {
    /// In the pseudo-header: addresses.
    pub(crate) pseudo: u64,
    /// In the segment itself: ports.
    pub(crate) segment: u64,
    /// Whether zero means no checksum (UDP).
    pub(crate) zero_is_none: bool,
}

/// A frame at an XDP hook.
#[derive(Clone, Copy)]
pub(crate) struct XdpPacket {
    ctx: *mut xdp_md,
}

impl XdpPacket {
    #[inline(always)]
    pub(crate) fn new(ctx: &XdpContext) -> Self {
        Self { ctx: ctx.ctx }
    }
}

/// A frame at a TC hook.
#[derive(Clone, Copy)]
pub(crate) struct TcPacket {
    skb: *mut __sk_buff,
}

impl TcPacket {
    #[inline(always)]
    pub(crate) fn new(ctx: &TcContext) -> Self {
        Self { skb: ctx.skb.skb }
    }

    #[inline(always)]
    fn tc(self) -> TcContext {
        TcContext::new(self.skb)
    }
}

/// Reads a 32-bit context field that the kernel turns into a pointer.
///
/// In assembly: the compiler would widen the field or precompute its address, and the verifier refuses both.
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

/// The outer headers of a tunnel.
pub(crate) trait Outer: Header {
    /// The `bpf_skb_adjust_room` flag for its IP version.
    const ROOM_FLAGS: u32;
}

impl Outer for OuterV4 {
    const ROOM_FLAGS: u32 = BPF_F_ADJ_ROOM_ENCAP_L3_IPV4;
}

impl Outer for OuterV6 {
    const ROOM_FLAGS: u32 = BPF_F_ADJ_ROOM_ENCAP_L3_IPV6;
}

/// The address of a `T` at this offset, if it lies inside the packet.
#[inline(always)]
fn window<T>((data, end): (usize, usize), at: usize) -> Option<*mut T> {
    if at > MAX_OFFSET {
        return None;
    }
    let start = data + at;
    if start + size_of::<T>() > end {
        return None;
    }
    // SAFETY: no packet lies at address 0. The verifier refuses the comparison that the compiler would make.
    unsafe { core::hint::assert_unchecked(start != 0) };
    Some(start as *mut T)
}

#[inline(always)]
fn linear_len((data, end): (usize, usize)) -> u32 {
    crate::kernel::bpf::opaque(end - data) as u32
}

impl Bytes for XdpPacket {
    #[inline(always)]
    fn view<H: Header>(&self, at: usize) -> Option<&H> {
        self.view_plain(at)
    }
}

impl Bytes for TcPacket {
    #[inline(always)]
    fn view<H: Header>(&self, at: usize) -> Option<&H> {
        self.view_plain(at)
    }
}

impl Packet for XdpPacket {
    const IS_XDP: bool = true;

    #[inline(always)]
    fn bounds(&self) -> (usize, usize) {
        let ctx = self.context();
        (context_word::<{ offset_of!(xdp_md, data) }>(ctx), context_word::<{ offset_of!(xdp_md, data_end) }>(ctx))
    }

    #[inline(always)]
    fn store(&mut self, at: usize, bytes: [u8; 2]) -> Result<(), DropReason> {
        self.write(at, &bytes)
    }

    #[inline(always)]
    fn pull(&mut self, _len: usize) {} // the headers are always linear

    #[inline(always)]
    fn decap(&mut self, outer: usize) -> Result<(), DropReason> {
        self.move_head(outer as i32)
    }

    #[inline(always)]
    fn encap<H: Outer>(&mut self, outer: impl FnOnce() -> H) -> Result<(), DropReason> {
        self.move_head(-(size_of::<H>() as i32))?;
        self.write(0, &outer())
    }

    #[inline(always)]
    fn resize(&mut self, len: u32) -> Result<(), DropReason> {
        // SAFETY: the helper takes the valid context and checks the length itself.
        if unsafe { bpf_xdp_adjust_tail(self.ctx, len as i32 - self.len() as i32) } != 0 {
            return Err(DropReason::NoRoom);
        }
        Ok(())
    }

    #[inline(always)]
    fn fix_checksum(&mut self, at: usize, change: &ChecksumDiff) -> Result<(), DropReason> {
        let field: &mut Checksum = self.view_mut(at).ok_or(DropReason::Truncated)?;
        let stored = u16::from_ne_bytes(field.bytes);
        if change.zero_is_none && stored == 0 {
            return Ok(());
        }
        let mut updated = checksum::update(stored, change.pseudo + change.segment);
        if change.zero_is_none && updated == 0 {
            updated = 0xffff; // RFC 768: a sum that is zero is sent as all ones
        }
        field.bytes = updated.to_ne_bytes();
        Ok(())
    }

    #[inline(always)]
    fn len(&self) -> u32 {
        // A multi-buffer frame extends beyond `data_end`.
        // SAFETY: the helper takes the valid context.
        unsafe { bpf_xdp_get_buff_len(self.ctx) as u32 }
    }

    #[inline(always)]
    fn ifindex(&self) -> u32 {
        // SAFETY: a field of the valid context.
        unsafe { (&raw const (*self.ctx).ingress_ifindex).read_volatile() }
    }

    #[inline(always)]
    fn is_tagged(&self) -> bool {
        false // the tag is in the frame, and reads as an unknown EtherType
    }

    #[inline(always)]
    fn segment_size(&self) -> u32 {
        0
    }

    #[inline(always)]
    fn is_decrypted(&self) -> bool {
        false // decrypted packets arrive only at TC
    }

    #[inline(always)]
    fn context(&self) -> *mut c_void {
        self.ctx.cast()
    }
}

impl XdpPacket {
    #[inline(always)]
    fn move_head(&mut self, by: i32) -> Result<(), DropReason> {
        // SAFETY: the helper takes the valid context and checks the length itself.
        if unsafe { bpf_xdp_adjust_head(self.ctx, by) } != 0 {
            return Err(DropReason::NoRoom);
        }
        Ok(())
    }
}

impl TcPacket {
    /// Prepends an Ethernet header to a layer-3 packet. The kernel removes it after the last program.
    #[inline(always)]
    pub(crate) fn push_eth_header(&mut self) {
        // SAFETY: a field of the valid context; its low half is the EtherType in network byte order.
        let ether_type = (unsafe { (*self.skb).protocol } as u16).to_ne_bytes();
        // SAFETY: the helper takes the valid context. Without headroom the packet is unchanged.
        if unsafe { bpf_skb_change_head(self.skb, size_of::<EthHeader>() as u32, 0) } == 0 {
            let _there_is_room = self.write(0, &EthHeader { ether_type, ..EthHeader::ZERO });
        }
    }

    /// In two overlapping words: a whole header would pass through the stack.
    #[inline(always)]
    fn copy_eth_header(&mut self, from: usize, to: usize) -> Result<(), DropReason> {
        for at in [0, size_of::<EthHeader>() - 8] {
            self.write(to + at, &self.read_or_truncated::<[u8; 8]>(from + at)?)?;
        }
        Ok(())
    }

    /// Removes `len` bytes behind an IP header without options; false if the kernel refuses.
    #[inline(always)]
    pub(crate) fn remove_after_ip_header(&mut self, len: u16) -> bool {
        self.tc().adjust_room(-i32::from(len), BPF_ADJ_ROOM_NET, 0).is_ok()
    }

    #[inline(always)]
    pub(crate) fn current_mark(&self) -> u32 {
        // SAFETY: a field of the valid context.
        unsafe { (*self.skb).mark }
    }

    #[inline(always)]
    pub(crate) fn set_mark(&mut self, mark: u32) {
        // SAFETY: a field of the valid context, writable at TC.
        unsafe { (*self.skb).mark = mark };
    }

    /// Sets the mark, and makes the host accept the packet.
    #[inline(always)]
    pub(crate) fn mark(&mut self, mark: u32) {
        self.set_mark(mark);
        // A frame to the router's MAC was classified as `PACKET_OTHERHOST`.
        // SAFETY: the helper takes the valid context; 0 is `PACKET_HOST`.
        unsafe { bpf_skb_change_type(self.skb, 0) };
    }

    /// Converts the skb to the other IP version; returns the change in length.
    #[inline(always)]
    fn change_proto(&mut self, family: [u8; 2]) -> i32 {
        // SAFETY: the helper takes the valid context; it fails for the current version and for other EtherTypes.
        let is_done = unsafe { bpf_skb_change_proto(self.skb, u16::from_ne_bytes(family), 0) } == 0;
        let difference = size_of::<Ipv6Header>() as i32 - size_of::<Ipv4Header>() as i32;
        match (is_done, family) {
            (false, _) => 0,
            (true, ether_type::IPV6) => difference,
            (true, _) => -difference,
        }
    }

    /// Whether the packet has [`MARK`].
    #[inline(always)]
    pub(crate) fn is_marked(&self) -> bool {
        // SAFETY: as above.
        unsafe { (*self.skb).mark == MARK }
    }

    /// Clears [`MARK`], which the host's rules must not see; returns whether it was set.
    #[inline(always)]
    pub(crate) fn take_mark(&mut self) -> bool {
        let is_marked = self.is_marked();
        if is_marked {
            // SAFETY: as above.
            unsafe { (*self.skb).mark = 0 };
        }
        is_marked
    }
}

impl Packet for TcPacket {
    const IS_XDP: bool = false;

    #[inline(always)]
    fn bounds(&self) -> (usize, usize) {
        let ctx = self.context();
        (context_word::<{ offset_of!(__sk_buff, data) }>(ctx), context_word::<{ offset_of!(__sk_buff, data_end) }>(ctx))
    }

    #[inline(always)]
    fn store(&mut self, at: usize, bytes: [u8; 2]) -> Result<(), DropReason> {
        let word = u16::from_ne_bytes(bytes);
        self.tc().store(at, &word, u64::from(BPF_F_RECOMPUTE_CSUM)).map_err(|_| DropReason::Truncated)
    }

    #[inline(always)]
    fn pull(&mut self, len: usize) {
        if !self.is_linear(len) {
            // After a failure the next read returns `Truncated`.
            let _ = self.tc().pull_data(self.len().min(len as u32));
        }
    }

    #[inline(always)]
    fn decap(&mut self, outer: usize) -> Result<(), DropReason> {
        let inner: EthHeader = *self.at(outer)?;
        // The helper keeps the outer link-layer header; it is overwritten with the inner one.
        let mut flags = u64::from(BPF_F_ADJ_ROOM_FIXED_GSO) | if_supported(helper::DECAP_L4, helper::DECAP_L4_UDP_FLAG);
        // GRO has verified each segment. The checksum of a list of them (`rx-gro-list`) is the first one's, and fails a second check.
        flags |= if self.is_segmented() { BPF_F_ADJ_ROOM_NO_CSUM_RESET.into() } else { 0 };
        let mut room = -(outer as i32);
        // The kernel needs the inner IP version to route the packet.
        if !is_supported(helper::DECAP_L3) {
            room -= self.change_proto(inner.ether_type);
        } else if inner.ether_type == ether_type::IPV6 {
            flags |= u64::from(BPF_F_ADJ_ROOM_DECAP_L3_IPV6);
        } else if inner.ether_type == ether_type::IPV4 {
            flags |= u64::from(BPF_F_ADJ_ROOM_DECAP_L3_IPV4);
        }
        self.tc().adjust_room(room, BPF_ADJ_ROOM_MAC, flags).map_err(|_| DropReason::NoRoom)?;
        self.write(0, &inner)
    }

    #[inline(always)]
    fn encap<H: Outer>(&mut self, outer: impl FnOnce() -> H) -> Result<(), DropReason> {
        // The room opens after the Ethernet header, which becomes the outer one; the 14 bytes of `ENCAP_L2` become the inner one. A
        // longer inner layer-2 length breaks GSO.
        let flags = u64::from(H::ROOM_FLAGS | BPF_F_ADJ_ROOM_FIXED_GSO)
            | u64::from(BPF_F_ADJ_ROOM_ENCAP_L4_UDP | BPF_F_ADJ_ROOM_ENCAP_L2_ETH)
            | ((size_of::<EthHeader>() as u64) << ENCAP_L2_SHIFT);
        let room = size_of::<H>() as i32;
        if self.tc().adjust_room(room, BPF_ADJ_ROOM_MAC, flags).is_err() {
            // The skb is already flagged as encapsulated: by a tunnel of the task, or after decapsulation without `DECAP_L4`.
            let flags = u64::from(BPF_F_ADJ_ROOM_FIXED_GSO);
            let is_whole = !self.is_segmented() && self.tc().adjust_room(room, BPF_ADJ_ROOM_MAC, flags).is_ok();
            if !is_whole {
                return Err(DropReason::NoRoom);
            }
        }
        self.copy_eth_header(0, size_of::<H>())?;
        self.write(0, &outer())
    }

    #[inline(always)]
    fn resize(&mut self, len: u32) -> Result<(), DropReason> {
        // SAFETY: the helper takes the valid context and checks the length itself.
        let is_done = unsafe { bpf_skb_change_tail(self.skb, len, 0) } == 0;
        // The helper refuses to trim an skb that was encapsulated on this machine. Bytes beyond the IP length are only padding.
        if is_done || len <= self.len() { Ok(()) } else { Err(DropReason::NoRoom) }
    }

    #[inline(always)]
    fn fix_checksum(&mut self, at: usize, change: &ChecksumDiff) -> Result<(), DropReason> {
        let mangled = if change.zero_is_none { u64::from(BPF_F_MARK_MANGLED_0) } else { 0 };
        // With size 0 the helper adds a difference. That of the pseudo-header is separate, because `CHECKSUM_PARTIAL` covers only it.
        // SAFETY: a field of the valid context. Of the EtherTypes of IP only that of version 6 has this bit, in its first byte.
        let ipv6 = u64::from(unsafe { (*self.skb).protocol }) & if_supported(helper::CSUM_IPV6, helper::IPV6_FLAG);
        const { assert!(ether_type::IPV6[0] as u32 & !(ether_type::IPV4[0] as u32) & helper::IPV6_FLAG != 0) };
        for (difference, flags) in [(change.pseudo, u64::from(BPF_F_PSEUDO_HDR) | ipv6), (change.segment, 0)] {
            let difference = u64::from(checksum::fold(difference));
            if difference != 0 {
                self.tc().l4_csum_replace(at, 0, difference, flags | mangled).map_err(|_| DropReason::Truncated)?;
            }
        }
        Ok(())
    }

    #[inline(always)]
    fn len(&self) -> u32 {
        self.tc().len()
    }

    #[inline(always)]
    fn ifindex(&self) -> u32 {
        // SAFETY: a field of the valid context.
        unsafe { (&raw const (*self.skb).ifindex).read_volatile() }
    }

    #[inline(always)]
    fn is_tagged(&self) -> bool {
        // SAFETY: a field of the valid context.
        unsafe { (*self.skb).vlan_present != 0 }
    }

    #[inline(always)]
    fn segment_size(&self) -> u32 {
        // SAFETY: a field of the valid context.
        unsafe { (*self.skb).gso_size }
    }

    #[inline(always)]
    fn is_decrypted(&self) -> bool {
        // SAFETY: a field of the valid context.
        unsafe { (*self.skb).mark == esp::MARK }
    }

    #[inline(always)]
    fn context(&self) -> *mut c_void {
        self.skb.cast()
    }
}
