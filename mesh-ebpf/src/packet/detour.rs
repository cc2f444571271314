//! Sends a frame through the backlog queue once more, and keeps what its next program must know in the skb.
#![expect(unsafe_code, reason = "fields of the context, and helpers of the kernel")]

use aya_ebpf::bindings::BPF_F_INGRESS;
use aya_ebpf::bindings::bpf_hdr_start_off::BPF_HDR_START_NET;
use aya_ebpf::helpers::generated::{bpf_clone_redirect, bpf_skb_load_bytes_relative};
use mesh_common::gate::role;
use mesh_common::header::ether_type;

use super::{Packet as _, TcPacket};
use crate::kernel::bpf;

/// Added to a [`role`] in `tc_index`, where other classifiers leave small numbers. Netfilter's rules could match a mark.
const ROLE_BASE: u32 = 0x6d00;

impl TcPacket {
    /// One of [`role`].
    #[inline(always)]
    pub(crate) fn role(&self) -> u32 {
        // SAFETY: a field of the valid context.
        let role = unsafe { (&raw const (*self.skb).tc_index).read_volatile() }.wrapping_sub(ROLE_BASE);
        if role <= role::WAITING { role } else { role::NONE }
    }

    #[inline(always)]
    pub(crate) fn set_role(&mut self, role: u32) {
        // SAFETY: a field of the valid context, writable at TC.
        unsafe { (*self.skb).tc_index = ROLE_BASE + role };
    }

    /// Queues a copy with this role, which the frame's interface receives. False if the queue is full.
    #[inline(always)]
    pub(crate) fn queue_copy(&mut self, role: u32) -> bool {
        self.set_role(role);
        // SAFETY: the helper takes the valid context.
        unsafe { bpf_clone_redirect(self.skb, self.ifindex(), BPF_F_INGRESS.into()) == 0 }
    }

    /// Sends a copy out of an interface. One that finds no room there is lost, as on the wire.
    #[inline(always)]
    pub(crate) fn send_copy(&mut self, ifindex: u32) {
        // SAFETY: the helper takes the valid context.
        unsafe { bpf_clone_redirect(self.skb, ifindex, 0) };
    }

    /// Notes the frame's interface for [`Self::return_to_origin`]. The priority survives `lo`.
    #[inline(always)]
    pub(crate) fn note_origin(&mut self) {
        // SAFETY: a field of the valid context, writable at TC.
        unsafe { (*self.skb).priority = self.ifindex() };
    }

    /// Lets the interface that is noted in the frame receive it, and returns the program's code.
    #[inline(always)]
    pub(crate) fn return_to_origin(&mut self) -> u32 {
        // SAFETY: as above.
        bpf::redirect_ingress(unsafe { core::mem::take(&mut (*self.skb).priority) })
    }

    /// Whether the host's stack has made the packet, which an interface is about to send.
    #[inline(always)]
    pub(crate) fn is_of_host(&self) -> bool {
        // SAFETY: a field of the valid context.
        unsafe { (&raw const (*self.skb).ingress_ifindex).read_volatile() == 0 }
    }

    /// Whether the skb has an IPv4 packet, with or without a link-layer header.
    #[inline(always)]
    pub(crate) fn is_ipv4(&self) -> bool {
        // SAFETY: a field of the valid context; its low half is the EtherType in network byte order.
        (unsafe { (&raw const (*self.skb).protocol).read_volatile() } as u16).to_ne_bytes() == ether_type::IPV4
    }

    /// Copies bytes from an offset of the IP packet, or zeros if it is too short.
    #[inline(always)]
    pub(crate) fn copy_from_ip<T: Copy>(&self, at: u32, to: &mut T) {
        let (from, len) = (self.context().cast_const(), size_of::<T>() as u32);
        // SAFETY: the helper takes the valid context and writes `len` bytes. Callers pass integers and arrays of them.
        unsafe { bpf_skb_load_bytes_relative(from, at, (&raw mut *to).cast(), len, BPF_HDR_START_NET) };
    }
}
