//! Advises on the cards that segment TCP only outside a tunnel, as most of virtual machines do. The kernel cuts VXLAN for them itself.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_base::finding::Finding;
use mesh_common::node::{NodeConfig, node_flag};

use super::facts::{self, Observer};
use super::{Pins, sightings};

const CHECK: &str = "tunnel offload";
/// Above this MTU a larger one gains little.
const JUMBO_MTU: u32 = 8000;
/// A blocked port is reported for so long after the last bulk transfer has tried it.
const BLOCKED_MEMORY: Duration = Duration::from_mins(10);

/// What an operator should know if the uplink has such a card. Nothing is lost in any case, so it is never a warning.
pub async fn finding(pins: &Pins, config: &NodeConfig, uplink: &str) -> Option<Finding> {
    let facts = Observer::open().ok()?.list(&BTreeSet::new()).await.ok()?;
    let mtu = facts.interfaces.get(uplink).filter(|_| facts.segments_only_plain(uplink))?.mtu;
    if config.flags & node_flag::TSO_RECEIVES == 0 {
        return Some(Finding::ok(CHECK, advice(uplink, mtu, facts::max_mtu(uplink).await.unwrap_or(0))));
    }
    let blocked = sightings::blocked_within(pins, BLOCKED_MEMORY).unwrap_or_default();
    let (nodes, port) =
        (Vec::from_iter(blocked.iter().map(ToString::to_string)), u16::from_be_bytes(config.vxlan_port));
    let found = if nodes.is_empty() {
        format!("{uplink} cannot segment TCP in a tunnel, so bulk transfers use plain TCP where that arrives")
    } else {
        let nodes = nodes.join(", ");
        format!(
            "plain TCP does not reach {nodes}, so bulk transfers use VXLAN: they may be faster with {port}/tcp open between the nodes"
        )
    };
    Some(Finding::ok(CHECK, found))
}

fn advice(name: &str, mtu: u32, max_mtu: u32) -> String {
    let found = format!("{name} cannot segment TCP in a tunnel");
    // A card that knows its network's limit reports that, and others 64 KiB.
    let jumbo = match max_mtu {
        _ if mtu >= JUMBO_MTU || max_mtu <= mtu => String::new(),
        ..=9000 => format!(", or raise its MTU from {mtu} to at most {max_mtu} if the network carries that"),
        _ => format!(", or raise its MTU from {mtu} if the network carries more"),
    };
    format!(
        "{found}, which slows bulk transfers between nodes: unless they are encrypted, try `meshctl swarm update --tunnel-tso`{jumbo}"
    )
}

#[test]
fn a_larger_mtu_is_advised_only_where_the_card_allows_one() {
    for (mtu, max_mtu, end) in [
        (1450, 1450, "--tunnel-tso`"),
        (9000, 65_535, "--tunnel-tso`"),
        (1460, 8896, "from 1460 to at most 8896 if the network carries that"),
        (1500, 65_535, "from 1500 if the network carries more"),
    ] {
        let text = advice("eth0", mtu, max_mtu);
        assert!(text.ends_with(end), "{text}");
    }
}
