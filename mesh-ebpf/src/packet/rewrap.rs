//! Gives a frame other IP headers, without making it a tunnel to the kernel. A `CHECKSUM_COMPLETE` sum stays right.
#![expect(unsafe_code, reason = "helpers are foreign functions")]

use core::mem::offset_of;

use aya_ebpf::bindings::bpf_adj_room_mode::BPF_ADJ_ROOM_MAC;
use aya_ebpf::bindings::{__sk_buff, BPF_F_ADJ_ROOM_FIXED_GSO, BPF_F_ADJ_ROOM_NO_CSUM_RESET, BPF_F_PSEUDO_HDR};
use aya_ebpf::helpers::generated::bpf_csum_update;
use mesh_common::checksum;
use mesh_common::drop::DropReason;
use mesh_common::header::{EthHeader, Header, TcpHeader};
use mesh_common::parse::{Bytes as _, ETH_LEN};

use super::frame::IpHeader;
use super::{Outer, Packet as _, TcPacket, load};

impl TcPacket {
    /// The packet of a global function's first argument.
    #[inline(always)]
    pub(crate) fn of(skb: *mut __sk_buff) -> Self {
        Self { skb }
    }

    /// Removes more bytes than lie before the transport header, and leaves at least `rest`. The kernel then clears `CHECKSUM_PARTIAL`
    /// (`skb_postpull_rcsum`). Up to Linux 6.18 at least, it refuses to trim such a checksum off.
    #[inline(always)]
    pub(crate) fn pull_beyond(&mut self, transport_at: usize, rest: usize) {
        // This also keeps the IP header aligned.
        let len = transport_at + 2;
        if self.resize((len + rest) as u32).is_ok() {
            let _refused = self.tc().adjust_room(-(len as i32), BPF_ADJ_ROOM_MAC, 0);
        }
    }

    /// Replaces the IP header, which may be of the other version, the ports and the urgent pointer. `pseudo` is the difference of the
    /// addresses.
    #[inline(always)]
    pub(crate) fn readdress<I: IpHeader>(
        &mut self,
        ip: impl FnOnce() -> I,
        pseudo: u64,
        (ports, urgent): (u32, [u8; 2]),
    ) -> Result<(), DropReason> {
        if self.at::<EthHeader>(0)?.ether_type != I::ETHER_TYPE && self.change_proto(I::ETHER_TYPE) == 0 {
            return Err(DropReason::NoRoom);
        }
        self.write(offset_of!(EthHeader, ether_type), &I::ETHER_TYPE)?;
        let before = self.sum::<I>()?;
        self.write(ETH_LEN, &ip())?;
        self.add_to_sum(self.sum::<I>()?.wrapping_add(!before & 0xffff));
        let urgent_at = I::L4 + offset_of!(TcpHeader, urgent);
        let segment = checksum::difference(u32::from_ne_bytes(self.read_or_truncated(I::L4)?), ports)
            + checksum::port_difference(self.read_or_truncated(urgent_at)?, urgent);
        self.write(I::L4, &ports.to_ne_bytes())?;
        self.write(urgent_at, &urgent)?;
        // Without `BPF_F_IPV6` for either version, since the sum already has the new header.
        for (difference, flags) in [(pseudo, BPF_F_PSEUDO_HDR.into()), (segment, 0)] {
            let at = I::L4 + offset_of!(TcpHeader, checksum);
            self.tc()
                .l4_csum_replace(at, 0, checksum::fold(difference).into(), flags)
                .map_err(|_| DropReason::Truncated)?;
        }
        Ok(())
    }

    /// Prepends tunnel headers for a `decap` in the same program. The skb keeps its protocol, offloads and verified checksum.
    #[inline(always)]
    pub(crate) fn wrap<H: Outer>(&mut self, outer: impl FnOnce() -> H) -> Result<(), DropReason> {
        let flags = u64::from(BPF_F_ADJ_ROOM_FIXED_GSO | BPF_F_ADJ_ROOM_NO_CSUM_RESET);
        self.tc().adjust_room(size_of::<H>() as i32, BPF_ADJ_ROOM_MAC, flags).map_err(|_| DropReason::NoRoom)?;
        self.copy_eth_header(0, size_of::<H>())?;
        self.write(0, &outer())?;
        // The new room was zero.
        self.add_to_sum(self.sum::<H>()?);
        Ok(())
    }

    /// The folded sum of as many bytes as an `H` has, behind the Ethernet header.
    #[inline(always)]
    fn sum<H: Header>(&self) -> Result<u64, DropReason> {
        let bytes: &H = self.at(ETH_LEN)?;
        let words = (0..size_of::<H>() / 4).map(|at| u64::from(load::<u32, H>(bytes, 4 * at))).sum::<u64>();
        let rest = if size_of::<H>().is_multiple_of(4) { 0 } else { load::<u16, H>(bytes, size_of::<H>() - 2) };
        Ok(checksum::fold(words + u64::from(rest)).into())
    }

    #[inline(always)]
    fn add_to_sum(&mut self, difference: u64) {
        // SAFETY: the helper takes the valid context, and does nothing unless the skb has such a sum.
        unsafe { bpf_csum_update(self.skb, difference as u32) };
    }
}
