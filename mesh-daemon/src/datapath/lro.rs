//! Switches large receive offload off on the cards that mesh forwards from, as the kernel does for a router or a bridge. LRO loses the
//! size of the segments that it joins, so they could not be sent on.
//!
//! The cards are remembered beside the pins, as [`super::loopback`] does with its sysctls.

use std::fs;
use std::path::Path;

use tracing::{info, warn};

use super::ethtool::{self, LRO};
use super::facts::Facts;

/// Returns whether it is off. A failure is only logged: it affects uploads to remote tasks alone.
pub(super) fn disable(memory: &Path, interface: &str, ifindex: u32) -> bool {
    let is_off = || !ethtool::is_on(interface, LRO).unwrap_or(false);
    if is_off() {
        return true;
    }
    match fs::create_dir_all(memory.join(format!("lro-{ifindex}")))
        .and_then(|()| ethtool::set_features(interface, &[], &[LRO]))
    {
        Ok(()) => info!(interface, "switched LRO off"),
        Err(error) => warn!(interface, %error, "failed to switch LRO off; uploads to tasks of other nodes may stall"),
    }
    is_off()
}

/// Switches it on again, unless the host has become a router.
pub(super) fn restore(memory: &Path, facts: &Facts) {
    let forwards =
        |name| fs::read(format!("/proc/sys/net/ipv4/conf/{name}/forwarding")).is_ok_and(|it| it.starts_with(b"1"));
    for (name, interface) in &facts.interfaces {
        if memory.join(format!("lro-{}", interface.ifindex)).exists()
            && !forwards(name)
            && let Err(error) = ethtool::set_features(name, &[LRO], &[])
        {
            warn!(interface = name, %error, "failed to switch LRO on again");
        }
    }
}
