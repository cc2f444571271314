//! What is balanced, and to whom.

use crate::addr::{Addr, Mac, PackedAddr};
use crate::route::Prefix;

shared! {
    /// Key of `SERVICES`: what a client dials.
    ///
    /// Three kinds of entry share the map. A VIP: its network's VNI, the address, port and
    /// protocol zero (a VIP answers on all ports). A port published on this node: VNI 0, an address
    /// of the node, port and protocol. The same port as other nodes send it on: the ingress VNI,
    /// the unspecified address of the family, port and protocol; so that it does not depend on which
    /// node was dialled.
    pub struct ServiceKey {
        /// What is dialled.
        pub addr: Addr,
        /// See above.
        pub vni: u32,
        /// The port, in packet order.
        pub port: [u8; 2],
        /// The protocol, or 0 for all.
        pub proto: u8,
        /// Zero.
        pub pad: u8,
    }

    /// Value of `SERVICES`.
    pub struct Service {
        /// First of its slots in `SLOTS`.
        pub slots_at: u32,
        /// How many slots it has; 0 while no backend is fit.
        pub slots: u32,
        /// First of the slots of who is dialled on this node, if they are others: see [`Service::ingress_slots`].
        pub local_slots_at: u32,
        /// How many of those it has; 0 for none.
        pub local_slots: u32,
        /// How many flows a second may be new on this node; 0 is no limit.
        pub new_flow_limit: u32,
        /// For how many seconds a client without traffic stays with its backend.
        pub affinity: u32,
        /// What the packet's destination port becomes, in packet order; 0 keeps it.
        pub target_port: [u8; 2],
        /// Bits of [`service_flag`].
        pub flags: u16,
        /// Number of its tally.
        pub stats_id: u16,
        /// Number of the list in `GUESTS` that says who may dial it here; 0 if all may.
        pub acl: u16,
    }

    /// Key of `GUESTS`, whose value is 1 if those who send from such an address may dial what has this list, and 0
    /// if not (`struct bpf_lpm_trie_key`). The longest prefix counts, and each list has one that all begin with.
    pub struct AclKey {
        /// How many bits of the list's number and of the address.
        pub bits: u32,
        /// Whose prefix it is.
        pub acl_addr: AclAddr,
    }

    /// Somebody who dials, or who may.
    pub struct AclAddr {
        /// Number of the list.
        pub list: u32,
        /// The address; of a prefix, the bits behind it are zero.
        pub addr: PackedAddr,
    }

    /// Element of `SLOTS`: where the flows of one slot of a Maglev table go.
    pub struct Slot {
        /// Backend of new flows; 0 is none.
        pub current: u32,
        /// Backend that flows may still belong to that `current` does not know; 0 is none.
        pub previous: u32,
    }

    /// Element of `BACKENDS`: a task that flows are sent to. Number 0 is nobody.
    pub struct Backend {
        /// Its IPv6 address, or zero.
        pub addr6: Addr,
        /// Its IPv4 address, or zero.
        pub addr4: [u8; 4],
        /// Number of its node; 0 for a local task.
        pub node: u32,
        /// Host side of its link, if it is local; else 0.
        pub ifindex: u32,
        /// Its link-layer address.
        pub mac: Mac,
        /// Bits of [`backend_flag`].
        pub flags: u16,
        /// Number of its tally, if it is local; else 0.
        pub stats_id: u16,
        /// Zero.
        pub pad: [u8; 2],
    }

    /// Element of `PACE`, one for each [`MIN_SLOT_RANGE`] slots: how a service is doing, by its first slot.
    /// The programs write it.
    pub struct SchedulerState {
        /// How many flows have been dealt out in turn.
        pub rr_next: u64,
        /// The second of the kernel's clock, and how many flows were new in it.
        pub new_flow_limit: u64,
    }
}

/// Every run of slots starts at a multiple of this, since each has at least so many, and a power of two.
pub const MIN_SLOT_RANGE: u32 = 64;

/// Bits of [`Service::flags`].
pub mod service_flag {
    /// Replies leave by the backend's own uplink, with the dialled address as source, instead of
    /// going back through the node that was dialled.
    pub const DSR: u16 = 1;
    /// All flows of a client go to one backend.
    pub const CLIENT_AFFINITY: u16 = 2;
    /// New flows go to one backend after the other.
    pub const ROUND_ROBIN: u16 = 4;
    /// A new flow goes to the less busy of two backends.
    pub const LEAST_CONNECTIONS: u16 = 8;
    /// Clients must come by the interface that has the address they dial (RFC 1122 section 3.3.4.2).
    pub const STRONG_HOST: u16 = 16;
    /// The node that is dialled remembers what it chose.
    pub const STATEFUL: u16 = CLIENT_AFFINITY | ROUND_ROBIN | LEAST_CONNECTIONS;
}

/// Bits of [`Backend::flags`].
pub mod backend_flag {
    /// It takes no new flows.
    pub const DRAINING: u16 = 1;
}

/// A run of slots in `SLOTS`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotRange {
    /// The first.
    pub at: u32,
    /// How many.
    pub len: u32,
}

impl AclKey {
    /// Bits of the list's number.
    pub const OF_LIST: u32 = 32;
    /// How many bits there are.
    pub const WHOLE: u32 = Self::OF_LIST + Prefix::WHOLE;

    /// With the index of an interface, the list of its addresses: see [`service_flag::STRONG_HOST`].
    pub const INTERFACE: u32 = 1 << 31;

    /// All addresses of this prefix, in a list.
    pub const fn new(list: u32, prefix: Prefix) -> Self {
        Self { bits: Self::OF_LIST + prefix.bits, acl_addr: AclAddr { list, addr: prefix.addr } }
    }
}

impl Service {
    /// The slots that all nodes have: of packets that another node chose a task for.
    #[inline(always)]
    pub const fn cluster_slots(&self) -> SlotRange {
        SlotRange { at: self.slots_at, len: self.slots }
    }

    /// The port that packets to `orig_dst` get.
    #[inline(always)]
    pub const fn port_for(&self, orig_dst: [u8; 2]) -> [u8; 2] {
        if u16::from_ne_bytes(self.target_port) == 0 { orig_dst } else { self.target_port }
    }

    /// The slots of packets that dial the service at this node.
    #[inline(always)]
    pub const fn ingress_slots(&self) -> SlotRange {
        if self.local_slots != 0 {
            SlotRange { at: self.local_slots_at, len: self.local_slots }
        } else {
            self.cluster_slots()
        }
    }
}

impl ServiceKey {
    /// A virtual address in a network: all ports, all protocols.
    #[inline(always)]
    pub const fn vip(vni: u32, addr: Addr) -> Self {
        Self { addr, vni, port: [0; 2], proto: 0, pad: 0 }
    }

    /// The key as it lies in memory. Put together from these a program finds it at once: see [`Addr::halves`].
    #[inline(always)]
    pub const fn words(&self) -> [u64; 3] {
        let [first, second] = self.addr.halves;
        let port = u16::from_ne_bytes(self.port) as u64;
        [first, second, self.vni as u64 | port << 32 | (self.proto as u64) << 48 | (self.pad as u64) << 56]
    }

    /// A port published on this node's address.
    #[inline(always)]
    pub const fn published(addr: Addr, proto: u8, port: [u8; 2]) -> Self {
        Self { addr, vni: 0, port, proto, pad: 0 }
    }

    /// A published port as it comes from the node that was dialled, at an address like `orig_dst`.
    #[inline(always)]
    pub const fn forwarded(ingress_vni: u32, orig_dst: &Addr, proto: u8, port: [u8; 2]) -> Self {
        let addr = if orig_dst.is_v4() { Addr::v4([0; 4]) } else { Addr::ZERO };
        Self { addr, vni: ingress_vni, port, proto, pad: 0 }
    }
}

impl Backend {
    /// Its address of the same family as `like`.
    #[inline(always)]
    pub const fn addr_of_family(&self, like: &Addr) -> Addr {
        if like.is_v4() { Addr::v4(self.addr4) } else { self.addr6 }
    }
}
