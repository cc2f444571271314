//! Switches large receive offload off on the cards that mesh forwards from, as the kernel does for a router or a bridge. LRO loses the
//! size of the segments that it joins, so they could not be sent on. GRO into lists goes too: it keeps the headers of each segment,
//! and a program can change only the first.
//!
//! The cards are remembered beside the pins, as [`super::loopback`] does with its sysctls.

use std::fs;
use std::path::Path;

use mesh_base::report::chain;
use tracing::{info, warn};

use super::ethtool::{self, GRO_LIST, LRO};
use super::facts::Facts;

/// Each feature, and its name beside the pins.
const FEATURES: [(&str, &str); 2] = [(LRO, "lro"), (GRO_LIST, "gro-list")];

/// Returns whether both are off. A failure is only logged: it affects uploads to remote tasks alone.
pub(super) fn disable(memory: &Path, interface: &str, ifindex: u32) -> bool {
    let is_off = |feature| !ethtool::is_on(interface, feature).unwrap_or(false);
    let mut are_off = true;
    for (feature, name) in FEATURES.into_iter().filter(|(feature, _)| !is_off(feature)) {
        match fs::create_dir_all(memory.join(format!("{name}-{ifindex}")))
            .and_then(|()| ethtool::set_features(interface, &[], &[feature]))
        {
            Ok(()) => info!(interface, feature, "switched an offload off"),
            Err(error) => {
                warn!(interface, feature, error = chain(&error), "failed to switch an offload off; uploads may stall")
            }
        }
        are_off &= is_off(feature);
    }
    are_off
}

/// Switches them on again; LRO not if the host has become a router.
pub(super) fn restore(memory: &Path, facts: &Facts) {
    let forwards =
        |name| fs::read(format!("/proc/sys/net/ipv4/conf/{name}/forwarding")).is_ok_and(|it| it.starts_with(b"1"));
    for (interface, link) in &facts.interfaces {
        for (feature, name) in FEATURES {
            if memory.join(format!("{name}-{}", link.ifindex)).exists()
                && (feature != LRO || !forwards(interface))
                && let Err(error) = ethtool::set_features(interface, &[feature], &[])
            {
                warn!(interface, feature, error = chain(&error), "failed to switch an offload on again");
            }
        }
    }
}
