//! Finds our filters on clsact qdiscs and removes them, with the qdisc itself if it has no other filter.

use std::collections::BTreeSet;

use aya::programs::TcAttachType;
use aya::programs::tc::SchedClassifierLink;
use futures_util::TryStreamExt as _;
use netlink_packet_route::tc::{TcAttribute, TcFilterBpfOption, TcHandle, TcMessage, TcOption};
use rtnetlink::Handle;

use super::attach::{HANDLE, PRIORITY, SECOND_PRIORITY};
use super::facts::Facts;
use super::netlink::{NetlinkError, removed, request};

/// The qdisc's handle and parent (`TC_H_CLSACT`, linux/pkt_sched.h).
const CLSACT: TcHandle = TcHandle { major: 0xffff, minor: 0 };
/// See [`CLSACT`].
const CLSACT_PARENT: TcHandle = TcHandle { major: 0xffff, minor: 0xfff1 };

/// Removes what `attach` put on clsact qdiscs of interfaces that are not in `wanted`.
///
/// # Errors
/// The kernel did not answer.
pub(super) async fn remove(handle: &Handle, facts: &Facts, wanted: &BTreeSet<u32>) -> Result<(), NetlinkError> {
    for (name, interface) in facts.interfaces.iter().filter(|(_, interface)| !wanted.contains(&interface.ifindex)) {
        let filters = filters(handle, interface.ifindex).await?;
        if !filters.iter().any(is_ours) {
            continue;
        }
        let (ingress, egress) = (TcAttachType::Ingress, TcAttachType::Egress);
        for (side, priority) in [(ingress, PRIORITY), (ingress, SECOND_PRIORITY), (egress, PRIORITY)] {
            if let Ok(link) = SchedClassifierLink::attached(name, side, priority, HANDLE, None) {
                drop(link); // dropping it detaches the filter
            }
        }
        if filters.iter().all(is_ours) {
            let mut removal = handle.qdisc().del(interface.ifindex as i32);
            removal.message_mut().header.handle = CLSACT;
            removal.message_mut().header.parent = CLSACT_PARENT;
            removed(removal.execute().await).map_err(request("remove the clsact qdisc"))?;
        }
    }
    Ok(())
}

/// Whether the interface's clsact qdisc has one of our filters.
pub async fn has_ours(handle: &Handle, ifindex: u32) -> bool {
    filters(handle, ifindex).await.is_ok_and(|filters| filters.iter().any(is_ours))
}

/// The priority of another's ingress filter that gets packets before ours.
pub async fn ahead_of_ours(handle: &Handle, ifindex: u32) -> Option<u32> {
    let ingress: Vec<_> = handle.traffic_filter(ifindex as i32).get().ingress().execute().try_collect().await.ok()?;
    let first = ingress.iter().map(priority).min().filter(|_| ingress.iter().any(is_ours));
    first.filter(|first| *first < u32::from(PRIORITY))
}

/// The names and ids of our programs on the interface's clsact qdisc.
pub(super) async fn programs(handle: &Handle, ifindex: u32) -> BTreeSet<(String, u32)> {
    let program = |filter: TcMessage| {
        let (mut name, mut id) = (None, None);
        for attribute in filter.attributes {
            let TcAttribute::Options(options) = attribute else { continue };
            for option in options {
                match option {
                    TcOption::Bpf(TcFilterBpfOption::ProgName(it)) => name = Some(it),
                    TcOption::Bpf(TcFilterBpfOption::ProgId(it)) => id = Some(it),
                    _ => {}
                }
            }
        }
        name.zip(id)
    };
    // A plain ingress qdisc lists its filters for both sides.
    filters(handle, ifindex).await.unwrap_or_default().into_iter().filter(is_ours).filter_map(program).collect()
}

async fn filters(handle: &Handle, ifindex: u32) -> Result<Vec<TcMessage>, NetlinkError> {
    let mut filters = Vec::new();
    let ask = || handle.traffic_filter(ifindex as i32).get();
    for side in [ask().ingress(), ask().egress()] {
        let found: Result<Vec<_>, _> = side.execute().try_collect().await;
        // An interface without the qdisc answers with an error: it has no filters.
        filters.extend(found.unwrap_or_default());
    }
    Ok(filters)
}

/// The upper half of `info` (`TC_H_MAJ`).
const fn priority(filter: &TcMessage) -> u32 {
    filter.header.info >> 16
}

fn is_ours(filter: &TcMessage) -> bool {
    [PRIORITY, SECOND_PRIORITY].map(u32::from).contains(&priority(filter))
}
