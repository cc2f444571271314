//! Endpoints: the forwarding, neighbour and anti-spoofing entries of tasks.

use crate::addr::{Addr, Mac};

shared! {
    /// Key of `ENDPOINTS`: a link-layer address in a network.
    pub struct EndpointKey {
        /// VXLAN network identifier, 24 bits.
        pub vni: u32,
        /// The task's address.
        pub mac: Mac,
        /// Zero.
        pub pad: [u8; 2],
    }

    /// Value of `ENDPOINTS`: the location of a task.
    pub struct Endpoint {
        /// Number of its node; [`Endpoint::LOCAL`] for a local task.
        pub node: u32,
        /// Host side of its link, if it is local; else 0.
        pub ifindex: u32,
        /// Its IPv4 address, or zero.
        pub addr4: [u8; 4],
        /// Its number among the backends, or 0.
        pub backend: u32,
        /// Its IPv6 address, or zero.
        pub addr6: Addr,
        /// The identity of its service or container.
        pub identity: u64,
        /// The rule in `RULES` that names who may reach it; 0 allows all.
        pub rule: u64,
        /// 1 if its service is a proxy: see [`crate::service::ServiceKey::stale`].
        pub is_proxy: u32,
        /// Zero.
        pub pad: [u8; 4],
    }

    /// Key of `NEIGHBOURS`: an address in a network.
    pub struct NeighbourKey {
        /// The address asked for.
        pub addr: Addr,
        /// VXLAN network identifier.
        pub vni: u32,
        /// Zero.
        pub pad: [u8; 4],
    }

    /// Value of `NEIGHBOURS`: the answer to ARP and neighbour discovery.
    pub struct Neighbour {
        /// Link-layer address of that IP address.
        pub mac: Mac,
        /// Zero.
        pub pad: [u8; 2],
    }

    /// Value of `LINKS`, keyed by interface index: the source addresses that a local task may use.
    pub struct Link {
        /// Its IPv4 address, or zero if it has none.
        pub addr4: Addr,
        /// Its IPv6 address, or zero if it has none.
        pub addr6: Addr,
        /// Its network.
        pub vni: u32,
        /// Its link-layer address.
        pub mac: Mac,
        /// Index into `STATS` for a task of a service; else 0.
        pub stats_id: u16,
        /// Number of the ACL in `ACL` that has its own rules for egress; 0 for none.
        pub egress_acl: u16,
        /// Largest IP packet that its link takes, bytes.
        pub mtu: u16,
        /// The identity of its service if that is a proxy; else 0.
        pub proxy: u64,
    }
}

impl EndpointKey {
    /// A key with its padding zeroed.
    #[inline(always)]
    pub const fn new(vni: u32, mac: Mac) -> Self {
        Self { vni, mac, pad: [0; 2] }
    }

    /// The key as words, padded with four zero bytes: see [`crate::service::ServiceKey::words`].
    #[inline(always)]
    pub const fn words(&self) -> [u64; 2] {
        let mac = self.mac.bytes;
        let head = u32::from_ne_bytes([mac[0], mac[1], mac[2], mac[3]]) as u64;
        [self.vni as u64 | head << 32, u16::from_ne_bytes([mac[4], mac[5]]) as u64]
    }
}

impl NeighbourKey {
    /// A key with its padding zeroed.
    #[inline(always)]
    pub const fn new(vni: u32, addr: Addr) -> Self {
        Self { addr, vni, pad: [0; 4] }
    }
}

impl Endpoint {
    /// The node number that means "this node".
    pub const LOCAL: u32 = 0;

    /// Its address of the same family as `like`.
    #[inline(always)]
    pub const fn addr_of_family(&self, like: &Addr) -> Addr {
        if like.is_v4() { Addr::v4(self.addr4) } else { self.addr6 }
    }
}
