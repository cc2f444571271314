//! This node, and the nodes it exchanges VXLAN with.

use crate::addr::{Addr, Mac};
use crate::header::proto;

shared! {
    /// What the programs must know of the node they run on: the one element of `NODE`.
    pub struct NodeConfig {
        /// Where the other nodes send their VXLAN: this node's address on the uplink.
        pub vtep: Addr,
        /// UDP port of VXLAN.
        pub vxlan_port: [u8; 2],
        /// Bits of [`node_flag`].
        pub flags: u16,
        /// [`crate::ABI_VERSION`] of the daemon that wrote this; 0 until one did.
        pub version: u32,
        /// The network that published ports travel on between nodes; 0 is none.
        pub ingress_vni: u32,
        /// The number of sets of `FLOWS` that are in use, minus one. The loader gives the next programs the same.
        pub flow_mask: u32,
        /// The interface for direct server return.
        pub uplink: u32,
        /// Where the search for a free backend number starts. Flows refer to these numbers, so they are reused as late
        /// as possible.
        pub next_backend: u32,
        /// IPv4 address for source NAT; zero if the node has none.
        pub snat4: Addr,
        /// IPv6 address for source NAT; zero if the node has none.
        pub snat6: Addr,
        /// First source NAT port.
        pub snat_port_first: u16,
        /// Number of source NAT ports.
        pub ports: u16,
        /// Index of the XFRM interface; 0 if there is none.
        pub esp: u32,
        /// Link-layer address of `uplink`. Those of other interfaces are in `ACL`.
        pub uplink_mac: Mac,
        /// How many of the first source NAT ports netfilter may use too; fewer than [`crate::snat::common_ports`].
        pub shared_ports: u16,
        /// The interface on which the packets of tasks reach this host; 0 for `lo`.
        pub task_device: u32,
        /// Zero.
        pub pad: u32,
    }

    /// The underlay path to a node: an element of `NODES`, indexed by node number.
    pub struct Node {
        /// Its VTEP address.
        pub vtep: Addr,
        /// The source address to reach it from.
        pub source: Addr,
        /// Interface to reach it by; 0 while unknown.
        pub ifindex: u32,
        /// Link-layer address of the next hop to it.
        pub next_hop: Mac,
        /// Link-layer address of that interface.
        pub source_mac: Mac,
        /// Largest IP packet that reaches it, bytes.
        pub mtu: u32,
        /// First UDP source port of tunnels.
        pub source_port_first: u16,
        /// Number of those ports.
        pub source_ports: u16,
        /// Bits of [`peer_flag`].
        pub flags: u32,
        /// Zero.
        pub pad: u32,
    }

    /// Key of `VTEPS`, whose value is a node number: identifies the sender of VXLAN, and the ingress node of a packet.
    pub struct VtepKey {
        /// The outer source address, or the original destination.
        pub addr: Addr,
    }

    /// A network present on this node; value of `NETWORKS`, keyed by VNI.
    pub struct Network {
        /// Largest IP packet its tasks may send, bytes.
        pub mtu: u32,
        /// Bits of [`network_flag`].
        pub flags: u32,
    }
}

/// Bits of [`Network::flags`].
pub mod network_flag {
    /// Its tasks have no egress.
    pub const INTERNAL: u32 = 1;
    /// No tunnel carries it.
    pub const LOCAL: u32 = 2;
    /// Its tasks cannot reach each other.
    pub const ISOLATED: u32 = 4;
}

/// Bits of [`Node::flags`].
pub mod peer_flag {
    /// All frames to it are encrypted.
    pub const SENDS_ESP: u32 = 1;
    /// Its clear frames are dropped.
    pub const REQUIRES_ESP: u32 = 2;
    /// Bulk data for it may leave as plain TCP, because the card that leads there segments TCP only outside a tunnel.
    pub const SENDS_PLAIN: u32 = 4;
}

/// Bits of a value of `ECHOES`.
pub mod echo {
    /// An echo has come back.
    pub const RETURNED: u32 = 1;
    /// An encrypted one has.
    pub const ENCRYPTED: u32 = 2;
    /// The other node encrypts all its frames to this one.
    pub const PEER_ENCRYPTS: u32 = 4;
}

/// The loopback interface: the same number in every network namespace (`LOOPBACK_IFINDEX`).
pub const LOOPBACK: u32 = 1;

/// ICMP errors can be forged, so none lowers the path to a node below the minimum MTU of IPv6.
pub const MIN_PATH_MTU: u32 = 1280;

/// Azure keeps this UDP source port for its hosts, and carries no packet from it.
pub const UNUSABLE_PORT: u16 = 65_330;

impl Node {
    /// The source port of a flow's tunnel.
    #[inline(always)]
    pub const fn source_port(&self, hash: u32) -> [u8; 2] {
        self.source_port_first.wrapping_add((((hash >> 16) * self.source_ports as u32) >> 16) as u16).to_be_bytes()
    }
}

impl NodeConfig {
    /// The source NAT address of the family of `like`; zero if there is none.
    #[inline(always)]
    pub const fn snat_addr_for(&self, like: &Addr) -> Addr {
        if like.is_v4() { self.snat4 } else { self.snat6 }
    }

    /// Whether a packet with this protocol and destination port could be taken for a tunnel.
    #[inline(always)]
    pub const fn is_vxlan_port(&self, proto: u8, port: [u8; 2]) -> bool {
        proto == proto::UDP && u16::from_ne_bytes(port) == u16::from_ne_bytes(self.vxlan_port)
    }
}

/// Bits of [`NodeConfig::flags`].
pub mod node_flag {
    /// Another VXLAN device shares the port: packets for no local task are passed to it.
    pub const SHARED_PORT: u16 = 1;
    /// The one uplink has members, as a bond does: whatever XDP sees came by it, although the kernel names the member.
    pub const SOLE_UPLINK: u16 = 2;
    /// ACL 0 in `ACL` applies to all published ports.
    pub const FIREWALL: u16 = 4;
    /// Every task's link is a veth whose peer is in another namespace, as `bpf_redirect_peer` requires.
    pub const PEER_LINKS: u16 = 8;
    /// [`crate::service::AclKey::EGRESS`] has rules.
    pub const EGRESS_RULES: u16 = 16;
    /// Other nodes may send plain TCP: see [`crate::tso`].
    pub const TSO_RECEIVES: u16 = 32;
    /// All traffic with some node is encrypted, or is about to be. The VXLAN port carries ESP too.
    pub const ESP_PAIRS: u16 = 128;
    /// ESP travels in UDP (RFC 3948).
    pub const ESP_IN_UDP: u16 = 0x100;
}

/// Optional flags of BPF helpers. The loader sets these bits in the constant `HELPERS`, and the verifier prunes the
/// unused branches.
pub mod helper {
    /// `bpf_skb_adjust_room` accepts the family of the inner packet (6.3).
    pub const DECAP_L3: u32 = 1;
    /// `bpf_skb_adjust_room` can clear the tunnel state of a frame.
    pub const DECAP_L4: u32 = 2;
    /// `bpf_l4_csum_replace` accepts `BPF_F_IPV6` (6.16).
    pub const CSUM_IPV6: u32 = 4;
    /// `bpf_redirect_peer` counts and scrubs a packet as a veth does.
    pub const REDIRECT_PEER: u32 = 8;

    /// `BPF_F_ADJ_ROOM_DECAP_L4_UDP`, which the bindings lack.
    pub const DECAP_L4_UDP_FLAG: u32 = 1 << 10;
    /// `BPF_F_IPV6`, likewise.
    pub const IPV6_FLAG: u32 = 1 << 7;
}
