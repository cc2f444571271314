//! Asks for the missing neighbours at once when an interface gets its carrier back.
//!
//! The kernel forgets them with the carrier, and asks only once a second. A flap would so last up to a second longer than its cause.

use std::collections::BTreeSet;

use futures_util::TryStreamExt as _;
use netlink_packet_route::link::{LinkFlags, LinkHeader};
use netlink_packet_route::neighbour::NeighbourState;
use nix::libc;

use super::Changes;
use crate::netlink::{Netlink, NetlinkError, request};

/// The length of `struct nlmsghdr`, and the place of its type.
const HEADER_LEN: usize = 16;
const TYPE: std::ops::Range<usize> = 4..6;

/// Runs until netlink fails.
pub async fn follow() -> NetlinkError {
    let (changes, netlink) = match (Changes::of_links(), Netlink::open()) {
        (Ok(changes), Ok(netlink)) => (changes, netlink),
        (Err(error), _) => return NetlinkError::Socket(error),
        (_, Err(error)) => return error,
    };
    let mut without_carrier = BTreeSet::new();
    loop {
        let mut returned = 0;
        let has_returned = |message: &[u8]| {
            let Some(link) = message.get(HEADER_LEN..).and_then(|it| LinkHeader::parse(it).ok()) else { return false };
            let is_up = message[TYPE] == libc::RTM_NEWLINK.to_ne_bytes() && link.flags.contains(LinkFlags::Up);
            returned = link.index;
            if is_up && !link.flags.contains(LinkFlags::LowerUp) {
                without_carrier.insert(link.index);
                return false;
            }
            without_carrier.remove(&link.index) && is_up
        };
        // A lost notification, or an interface that is gone by now, leaves the neighbours to the kernel's timer.
        if changes.until(has_returned).await.is_ok()
            && let Err(error) = ask_again(&netlink, returned).await
        {
            tracing::debug!(ifindex = returned, %error, "failed to ask for the neighbours after a flap");
        }
    }
}

async fn ask_again(netlink: &Netlink, ifindex: u32) -> Result<(), NetlinkError> {
    let neighbours = netlink.handle.neighbours();
    let entries: Vec<_> = neighbours.get().execute().try_collect().await.map_err(request("list neighbours"))?;
    for entry in
        entries.into_iter().filter(|it| it.header.ifindex == ifindex && it.header.state == NeighbourState::Incomplete)
    {
        let Some(address) = super::neighbours::address(&entry) else { continue };
        // An entry that is being resolved waits for its timer.
        neighbours.del(entry).execute().await.map_err(request("forget a neighbour"))?;
        super::neighbours::resolve(&netlink.handle, ifindex, address).await?;
    }
    Ok(())
}
