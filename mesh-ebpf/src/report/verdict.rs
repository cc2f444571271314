//! Turns a verdict or a drop reason into the return code of a program.

use aya_ebpf::bindings::{TC_ACT_SHOT, xdp_action};
use mesh_common::addr::{Addr, Mac};
use mesh_common::drop::DropReason;
use mesh_common::event::verdict;
use mesh_common::header::{EthAddrs, Ipv4Header};
use mesh_common::node::{LOOPBACK, helper, node_flag};
use mesh_common::parse::{Bytes as _, ETH_LEN};

use crate::kernel::{bpf, maps};
use crate::packet::{self, Packet, TcPacket, XdpPacket};

/// `TCX_NEXT`, which clsact calls `TC_ACT_UNSPEC`.
pub(crate) const TC_NEXT: i32 = -1;
/// In place of the mark of a packet for the host: the daemon finds all that it needs in a map, and the packet ends here.
pub(crate) const CONSUMED: u32 = u32::MAX;
/// Likewise: its interface receives the packet once more.
pub(crate) const AGAIN: u32 = u32::MAX - 1;
/// Likewise: a task has sent it. It gets no mark, since it may be for a published port.
pub(crate) const FROM_TASK: u32 = u32::MAX - 2;

/// What becomes of a packet: one of [`verdict`] in the low byte, its argument above. An enum would have undefined bits, which the
/// verifier refuses to copy.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(transparent)]
pub(crate) struct Verdict(u64);

impl Verdict {
    /// A flag above the argument.
    const TO_TASK: u64 = 1 << 40;
    const GATEWAY_SHIFT: u32 = 48;
    /// Not decided yet.
    pub(crate) const ARRIVED: Self = Self::new(verdict::ARRIVED, 0);
    /// To the next program or the host's stack.
    pub(crate) const PASS: Self = Self::new(verdict::PASSED, 0);

    #[inline(always)]
    pub(crate) const fn new(kind: u8, argument: u32) -> Self {
        Self((argument as u64) << 8 | kind as u64)
    }

    #[inline(always)]
    pub(crate) fn redirect(ifindex: u32) -> Self {
        Self::new(verdict::REDIRECTED, ifindex)
    }

    /// A redirect that may skip the host side of the task's veth.
    #[inline(always)]
    pub(crate) fn to_task(ifindex: u32) -> Self {
        Self(Self::redirect(ifindex).0 | Self::TO_TASK)
    }

    /// Out of an interface, to a gateway.
    #[inline(always)]
    pub(crate) fn routed(ifindex: u32, gateway: u16) -> Self {
        Self(Self::new(verdict::ROUTED, ifindex).0 | u64::from(gateway) << Self::GATEWAY_SHIFT)
    }

    #[inline(always)]
    pub(crate) fn drop(reason: DropReason) -> Self {
        Self::new(verdict::DROPPED, reason as u32)
    }

    #[inline(always)]
    pub(crate) fn kind(self) -> u8 {
        self.0 as u8
    }

    #[inline(always)]
    pub(crate) fn argument(self) -> u32 {
        (self.0 >> 8) as u32
    }
}

/// The last step of a program.
pub(crate) trait Finish: Packet {
    /// Requests the redirect or counts the drop; returns the program's code.
    fn finish(self, verdict: Verdict) -> u32;
}

impl Finish for XdpPacket {
    #[inline(always)]
    fn finish(self, verdict: Verdict) -> u32 {
        let argument = verdict.argument();
        match verdict.kind() {
            verdict::PASSED => xdp_action::XDP_PASS,
            verdict::REDIRECTED if argument == self.ifindex() => xdp_action::XDP_TX,
            verdict::REDIRECTED => bpf::redirect(argument),
            _ => {
                maps::count_drop(argument);
                xdp_action::XDP_DROP
            }
        }
    }
}

impl Finish for TcPacket {
    #[inline(always)]
    fn finish(mut self, verdict: Verdict) -> u32 {
        let argument = verdict.argument();
        match verdict.kind() {
            verdict::PASSED => TC_NEXT.cast_unsigned(),
            verdict::REDIRECTED if verdict.0 & Verdict::TO_TASK != 0 && has_peer_links() => {
                // As the veth would: the host's marks mean nothing to the task.
                self.mark(0);
                bpf::redirect_peer(argument)
            }
            verdict::REDIRECTED => bpf::redirect(argument),
            verdict::ROUTED => to_next_hop(self, argument, (verdict.0 >> Verdict::GATEWAY_SHIFT) as u32),
            verdict::TO_HOST if argument == CONSUMED => TC_ACT_SHOT.cast_unsigned(),
            verdict::TO_HOST if argument == AGAIN => bpf::redirect_ingress(self.ifindex()),
            verdict::TO_HOST if argument == FROM_TASK => to_task_device(self),
            verdict::TO_HOST => {
                let is_decrypted = self.is_decrypted();
                self.mark(argument);
                // Not routed: with an interface given, the kernel finds no local route. It looks again when `lo` receives the
                // frame, where the daemon accepts local source addresses.
                let _has_header = self.write(0, &EthAddrs::ZERO);
                // The host drops a packet that has IPsec state and matches no inbound policy.
                if is_decrypted { bpf::redirect_ingress(LOOPBACK) } else { bpf::redirect(LOOPBACK) }
            }
            _ => {
                maps::count_drop(argument);
                TC_ACT_SHOT.cast_unsigned()
            }
        }
    }
}

/// The host's firewall trusts `lo`, so the packet of a task arrives on another device, which has the router's MAC address.
#[inline(never)]
fn to_task_device(mut packet: TcPacket) -> u32 {
    let device = maps::node_config().map_or(0, |config| config.task_device);
    packet.mark(0);
    if device == 0 {
        let _has_header = packet.write(0, &EthAddrs::ZERO);
        return bpf::redirect(LOOPBACK);
    }
    let _has_header = packet.write(0, &Mac::ROUTER);
    bpf::redirect_ingress(device)
}

#[inline(never)]
fn to_next_hop(packet: TcPacket, ifindex: u32, gateway: u32) -> u32 {
    let next_hop = match gateway {
        0 => destination(packet),
        number => maps::gateway(number).copied().unwrap_or(Addr::ZERO),
    };
    if next_hop == Addr::ZERO {
        maps::count_drop(DropReason::NoRoute as u32);
        return TC_ACT_SHOT.cast_unsigned();
    }
    bpf::redirect_neigh(ifindex, &next_hop)
}

#[inline(always)]
fn destination(packet: TcPacket) -> Addr {
    let Some(ip) = packet.view::<Ipv4Header>(ETH_LEN) else { return Addr::ZERO };
    if ip.version_ihl >> 4 == 4 {
        return Addr::v4(ip.dst);
    }
    let half = |at: usize| packet.read(ETH_LEN + at).map_or(0, u64::from_ne_bytes);
    Addr { halves: [half(24), half(32)] }
}

#[inline(always)]
fn has_peer_links() -> bool {
    packet::is_supported(helper::REDIRECT_PEER)
        && maps::node_config().is_ok_and(|config| config.flags & node_flag::PEER_LINKS != 0)
}
