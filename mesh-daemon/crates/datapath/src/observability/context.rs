//! The packet being explained and the tables it meets: the types that `explain` and `decision` share.

use std::net::IpAddr;

use mesh_common::addr::Mac;
use mesh_common::endpoint::NeighbourKey;
use mesh_common::service::ServiceKey;

use super::dissect::Packet;
use crate::subnet::addr;
use crate::tables::Tables;

/// A line of the explanation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExplainLine {
    /// The heading.
    pub about: &'static str,
    /// The text.
    pub text: String,
}

/// How the program attached at the ingress compares with the sandbox's copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AttachedMatch {
    /// It has the same instructions.
    Same(u32),
    /// It has other ones.
    Other(u32),
    /// None is pinned there.
    None,
}

/// Where a packet comes in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ingress {
    /// An uplink.
    Uplink(u32),
    /// A task's link.
    Link(u32),
    /// An uplink, in a tunnel from this node.
    Node(u32, IpAddr),
    /// The loopback interface, from a process of this node.
    Loopback,
}

/// The inputs of an explanation.
pub(super) struct ExplainContext<'a> {
    pub(super) tables: &'a Tables,
    pub(super) packet: Packet,
    pub(super) entry: Ingress,
    pub(super) name_of: &'a dyn Fn(u32) -> String,
}

impl ExplainContext<'_> {
    /// The MAC address that a task resolves an address to; the router's for external addresses.
    pub(super) fn mac_of(&self, vni: u32, ip: IpAddr) -> Mac {
        let ip = addr(ip);
        let known = || self.tables.neighbours.get(&NeighbourKey::new(vni, ip)).map(|neighbour| neighbour.mac);
        Mac::of_link_local(&ip).or_else(known).unwrap_or(Mac::ROUTER)
    }

    /// The VNI and service key under which another node would forward the packet.
    pub(super) fn forwarded_service(&self) -> Option<(u32, ServiceKey)> {
        let config = self.tables.config.get(&0)?;
        let to = addr(self.packet.dst);
        let port = self.packet.ports.unwrap_or_default().1.to_be_bytes();
        let vip = |key: &&ServiceKey| key.proto == 0 && key.addr == to && key.vni != 0;
        if let Some(key) = self.tables.services.keys().find(vip) {
            return Some((key.vni, *key));
        }
        // The addresses of other nodes are unknown here: any that no task has counts as one.
        let published = ServiceKey::forwarded(config.ingress_vni, &to, self.packet.proto, port);
        let is_task = self.tables.neighbours.keys().any(|key| key.addr == to);
        (!is_task && self.tables.services.contains_key(&published)).then_some((config.ingress_vni, published))
    }
}
