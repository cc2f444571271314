//! Reads the kernel's neighbour table, and waits for the next hops that it lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use futures_util::TryStreamExt as _;
use mesh_common::addr::Mac;
use netlink_packet_core::{NetlinkMessage, NetlinkPayload};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use rtnetlink::Handle;

use super::{Changes, mac_of};
use crate::netlink::{NetlinkError, request};

/// The interface and the address of a neighbour.
type Key = (u32, IpAddr);

/// An entry with a link-layer address.
pub(super) struct Neighbour {
    pub(super) mac: Mac,
    pub(super) fresh: bool,
}

/// The neighbour table of this namespace.
pub(super) struct Neighbours {
    changes: Changes,
    /// The next hops that the last dump lacked.
    pub(super) awaited: BTreeSet<Key>,
}

impl Neighbours {
    pub(super) fn open() -> io::Result<Self> {
        Ok(Self { changes: Changes::of_neighbours()?, awaited: BTreeSet::new() })
    }

    /// Lists the entries. Nothing is awaited afterwards.
    pub(super) async fn dump(&mut self, handle: &Handle) -> Result<BTreeMap<Key, Neighbour>, NetlinkError> {
        self.changes.take();
        self.awaited.clear();
        let entries: Vec<_> =
            handle.neighbours().get().execute().try_collect().await.map_err(request("list neighbours"))?;
        Ok(entries.iter().filter_map(usable).collect())
    }

    /// Waits until one of the awaited is resolved. Others do not count: a dead node is awaited for good, while the entries of all
    /// living ones keep changing.
    pub(super) async fn until_resolved(&self) {
        let is_awaited = |bytes: &[u8]| match NetlinkMessage::deserialize(bytes).map(|message| message.payload) {
            Ok(NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewNeighbour(entry))) => {
                usable(&entry).is_some_and(|(key, _)| self.awaited.contains(&key))
            }
            _ => false,
        };
        // If notifications are lost, the periodic pass finds the entry.
        if self.awaited.is_empty() || self.changes.until(is_awaited).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// Makes the kernel ask for a link-layer address, as a packet to it would (`ip neigh ... use`).
pub(super) async fn resolve(handle: &Handle, ifindex: u32, addr: IpAddr) -> Result<(), NetlinkError> {
    let ask = handle.neighbours().add(ifindex, addr).state(NeighbourState::None).flags(NeighbourFlags::Use);
    ask.replace().execute().await.map_err(request("resolve the next hop"))
}

pub(super) fn address(entry: &NeighbourMessage) -> Option<IpAddr> {
    entry.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::Destination(NeighbourAddress::Inet(v4)) => Some(IpAddr::V4(*v4)),
        NeighbourAttribute::Destination(NeighbourAddress::Inet6(v6)) => Some(IpAddr::V6(*v6)),
        _ => None,
    })
}

fn usable(entry: &NeighbourMessage) -> Option<(Key, Neighbour)> {
    let mac = entry.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::LinkLayerAddress(bytes) => mac_of(bytes),
        _ => None,
    });
    let fresh = match entry.header.state {
        NeighbourState::Failed | NeighbourState::Incomplete | NeighbourState::None => return None,
        state => matches!(state, NeighbourState::Reachable | NeighbourState::Permanent),
    };
    Some(((entry.header.ifindex, address(entry)?), Neighbour { mac: mac?, fresh }))
}
