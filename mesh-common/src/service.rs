//! Load balancing tables: frontends, slots, backends and ACLs.

use crate::addr::{Addr, Mac, PackedAddr};
use crate::route::Prefix;

shared! {
    /// Key of `SERVICES`: a frontend.
    ///
    /// Four kinds of entry share the map. A VIP: its network's VNI, the address, port and protocol zero (a VIP answers
    /// on all ports). A port published on this node: VNI 0, an address of the node, port and protocol. The same port as
    /// other nodes forward it: the ingress VNI, the unspecified address of the family, port and protocol; so that it
    /// does not depend on the ingress node. The stale address of a task: its network's VNI, the address, a port and TCP.
    pub struct ServiceKey {
        /// The frontend address.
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
        /// Number of slots; 0 while no backend is available.
        pub slots: u32,
        /// First slot of the table of local backends: see [`Service::ingress_slots`].
        pub local_slots_at: u32,
        /// Length of that table; 0 for none.
        pub local_slots: u32,
        /// Maximum number of new flows per second on this node; 0 is no limit.
        pub new_flow_limit: u32,
        /// For how many seconds a client without traffic stays with its backend.
        pub affinity: u32,
        /// What the packet's destination port becomes, in packet order; 0 keeps it.
        pub target_port: [u8; 2],
        /// Bits of [`service_flag`].
        pub flags: u16,
        /// Index into `STATS`.
        pub stats_id: u16,
        /// Number of its ACL in `ACL`; 0 allows all clients.
        pub acl: u16,
        /// Its identity.
        pub identity: u64,
        /// The rule in `RULES` that names the tasks which may reach its VIP; 0 allows all.
        pub rule: u64,
    }

    /// Key of `SOURCE_PORTS`, whose value is the published UDP port that leads to this one, in packet order.
    pub struct SourceKey {
        /// The host side of a task's link.
        pub ifindex: u32,
        /// The task's port, in packet order.
        pub port: [u8; 2],
        /// Zero.
        pub pad: [u8; 2],
    }

    /// Key of `TARGET_PORTS`, whose value is a target port in packet order: see [`service_flag::FORMER_TARGET`].
    pub struct TargetKey {
        /// A local task that has another target port than its service; zero for the service's previous target port.
        pub mac: Mac,
        /// The published port, in packet order.
        pub port: [u8; 2],
        /// The protocol.
        pub proto: u32,
    }

    /// Key of `ACL` (`struct bpf_lpm_trie_key`), whose value is 1 to allow a source and 0 to deny it. The longest
    /// prefix wins, and each ACL has a default entry. Rules for egress have the values of [`egress_rule`]. Also the key
    /// of `SCOPED_ROUTES`.
    pub struct AclKey {
        /// Prefix length, over the ACL number and the address.
        pub bits: u32,
        /// The ACL and the source prefix.
        pub acl_addr: AclAddr,
    }

    /// A source address in an ACL.
    pub struct AclAddr {
        /// Number of the ACL.
        pub list: u32,
        /// The address; in a prefix, host bits are zero.
        pub addr: PackedAddr,
    }

    /// Element of `SLOTS`: where the flows of one slot of a Maglev table go.
    pub struct Slot {
        /// Backend of new flows; 0 is none.
        pub current: u32,
        /// The slot's previous backend, tried for flows that `current` does not know; 0 is none.
        pub previous: u32,
    }

    /// Element of `BACKENDS`: a task that flows are sent to. Number 0 is unused.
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
        /// Index into `STATS` for a local task; else 0.
        pub stats_id: u16,
        /// For a local task, the `stats_id` of the service whose published ports may be forwarded to it; 0 for any.
        pub service: u16,
    }

    /// Element of `LB_STATE`, one for each [`MIN_SLOT_RANGE`] slots: the scheduler state of a service, indexed by its first
    /// slot. The programs write it.
    pub struct SchedulerState {
        /// The round-robin counter.
        pub rr_next: u64,
        /// Rate limiter state: the current second of the kernel's clock, and the new flows in it.
        pub new_flow_limit: u64,
    }
}

/// Minimum length and alignment of a slot range; lengths are powers of two.
pub const MIN_SLOT_RANGE: u32 = 64;

/// Bits of [`Service::flags`].
pub mod service_flag {
    /// Direct server return: replies leave by the backend's own uplink, with the original destination as source, and
    /// bypass the ingress node.
    pub const DSR: u16 = 1;
    /// All flows of a client go to one backend.
    pub const CLIENT_AFFINITY: u16 = 2;
    /// New flows go to one backend after the other.
    pub const ROUND_ROBIN: u16 = 4;
    /// A new flow goes to the less busy of two backends.
    pub const LEAST_CONNECTIONS: u16 = 8;
    /// Strong host model: packets must arrive on the interface that has their destination address (RFC 1122 section
    /// 3.3.4.2).
    pub const STRONG_HOST: u16 = 16;
    /// An update has changed the target port, and tasks from before it keep theirs: see [`super::TargetKey`].
    pub const FORMER_TARGET: u16 = 32;
    /// The service sleeps and has no task for new flows, whose first packets go to the daemon: see [`crate::sleep`].
    pub const HOLDS: u16 = 64;
    /// The host's firewall is not asked about this port.
    pub const UNGATED: u16 = 128;
    /// A published port whose packets cross between nodes only in ESP.
    pub const ENCRYPTED: u16 = 0x100;
    /// A new connection goes to a second backend if that of its slot is behind: see [`crate::response`].
    pub const ADAPTIVE: u16 = 0x200;
    /// Never in the map: the frontend is gone, and only conntrack knows its connections.
    pub const ENDED: u16 = 0x400;
    /// The algorithms for which the ingress node stores its selection.
    pub const STATEFUL: u16 = CLIENT_AFFINITY | ROUND_ROBIN | LEAST_CONNECTIONS;
}

/// Bits of [`Backend::flags`].
pub mod backend_flag {
    /// It takes no new flows.
    pub const DRAINING: u16 = 1;
    /// It takes the connections of proxies to the addresses of its service's former tasks: see [`super::ServiceKey::stale`].
    pub const SUBSTITUTES: u16 = 2;
}

/// A range of slots in `SLOTS`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotRange {
    /// Index of the first slot.
    pub at: u32,
    /// Number of slots.
    pub len: u32,
}

/// The value of a rule for egress. Of the node's rule and the task's the greater wins: the longer prefix, then the task's. An odd one
/// bans.
pub const fn egress_rule(prefix: &Prefix, is_of_task: bool, bans: bool) -> u32 {
    (prefix.bits + 1) << 2 | (is_of_task as u32) << 1 | bans as u32
}

impl AclKey {
    /// Bits of the ACL number.
    pub const ACL_ID_BITS: u32 = 32;
    /// Bits of a full key.
    pub const WHOLE: u32 = Self::ACL_ID_BITS + Prefix::WHOLE;

    /// Or'ed with an interface index: the ACL of that interface's addresses. See [`service_flag::STRONG_HOST`].
    pub const INTERFACE: u32 = 1 << 31;

    /// The rules for the egress of all tasks.
    pub const EGRESS: u32 = 1 << 16;

    /// The addresses of other nodes that `VTEPS` lacks, because several nodes have them.
    pub const SHARED_ADDRS: u32 = 1 << 17;

    /// The node's link-layer addresses beside that of its uplink, each as its [`Mac::link_local`](crate::addr::Mac::link_local).
    pub const OWN_MACS: u32 = 1 << 18;

    /// Or'ed with an interface index: the VTEPs to which that interface leads, although their tunnels leave by another.
    pub const TUNNELS: u32 = 1 << 30;

    /// The key of a prefix in an ACL.
    pub const fn new(list: u32, prefix: Prefix) -> Self {
        Self { bits: Self::ACL_ID_BITS + prefix.bits, acl_addr: AclAddr { list, addr: prefix.addr } }
    }

    /// Its prefix, without the list.
    pub const fn prefix(&self) -> Prefix {
        Prefix { bits: self.bits.saturating_sub(Self::ACL_ID_BITS), addr: self.acl_addr.addr }
    }
}

impl Service {
    /// The slots that are equal on all nodes, for packets that another node has balanced.
    #[inline(always)]
    pub const fn cluster_slots(&self) -> SlotRange {
        SlotRange { at: self.slots_at, len: self.slots }
    }

    /// The port that packets to `orig_dst` get.
    #[inline(always)]
    pub const fn port_for(&self, orig_dst: [u8; 2]) -> [u8; 2] {
        if u16::from_ne_bytes(self.target_port) == 0 { orig_dst } else { self.target_port }
    }

    /// The slots for packets whose ingress node is this one.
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

    /// A port of a task that takes no new connections. Another task of its service takes those of proxies.
    #[inline(always)]
    pub const fn stale(vni: u32, addr: Addr, port: [u8; 2]) -> Self {
        Self { addr, vni, port, proto: crate::header::proto::TCP, pad: 0 }
    }

    /// Whether it is a published port, on this node or as others forward it.
    pub fn is_published(&self) -> bool {
        self.proto != 0 && (self.vni == 0 || self.addr == Addr::ZERO || self.addr == Addr::v4([0; 4]))
    }

    /// The key as words. Storing it this way avoids a store forwarding stall: see [`Addr::halves`].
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

    /// A published port as the ingress node forwards it, in the family of `orig_dst`.
    #[inline(always)]
    pub const fn forwarded(ingress_vni: u32, orig_dst: &Addr, proto: u8, port: [u8; 2]) -> Self {
        let addr = if orig_dst.is_v4() { Addr::v4([0; 4]) } else { Addr::ZERO };
        Self { addr, vni: ingress_vni, port, proto, pad: 0 }
    }
}

impl SourceKey {
    /// The key of a task's port.
    #[inline(always)]
    pub const fn new(ifindex: u32, port: [u8; 2]) -> Self {
        Self { ifindex, port, pad: [0; 2] }
    }
}

impl TargetKey {
    /// The key of a published port for a task.
    #[inline(always)]
    pub const fn new(mac: Mac, proto: u8, port: [u8; 2]) -> Self {
        Self { mac, port, proto: proto as u32 }
    }
}

impl Backend {
    /// Its address of the same family as `like`.
    #[inline(always)]
    pub const fn addr_of_family(&self, like: &Addr) -> Addr {
        if like.is_v4() { Addr::v4(self.addr4) } else { self.addr6 }
    }
}
