//! Decides which uplinks can use XDP. TC is attached to all of them and handles the rest.

use std::collections::{BTreeMap, BTreeSet};

use super::ethtool;
use super::facts::{Facts, Interface};
use super::features::Feature;

/// Ethernet's MTU, up to which every driver uses single-buffer frames.
const SINGLE_BUFFER_MTU: u32 = 1500;

/// The reason to skip XDP, by uplink index. `refused` holds the uplinks whose driver rejected it.
pub(super) fn skip_reasons(
    uplinks: &[(&str, &Interface)],
    facts: &Facts,
    refused: &BTreeSet<u32>,
) -> BTreeMap<u32, &'static str> {
    let cause = |name: &str, Interface { ifindex, mtu, is_l3, .. }: Interface| {
        if is_l3 {
            Some("it has no link-layer headers")
        } else if !Feature::Xdp.is_present() {
            Some("the kernel feature xdp is missing or disabled")
        } else if mtu > SINGLE_BUFFER_MTU && !Feature::XdpJumbo.is_present() {
            Some("its MTU is above 1500, and the kernel feature xdp-jumbo is missing or disabled")
        } else if uplinks.len() > 1 && facts.bonds.contains(&ifindex) {
            Some("it is a bond, and one of several uplinks")
        } else if facts.trunks.contains(&ifindex) && ethtool::is_on(name, ethtool::VLAN_STRIPPING).unwrap_or(true) {
            Some("it has VLANs, whose tags its card hides from XDP until `ethtool -K .. rxvlan off`")
        } else {
            None
        }
    };
    let mut causes: BTreeMap<_, _> =
        uplinks.iter().filter_map(|(name, uplink)| Some((uplink.ifindex, cause(name, **uplink)?))).collect();
    let numbers = uplinks.iter().map(|(_, uplink)| uplink.ifindex);
    let able: Vec<_> = numbers.filter(|number| !causes.contains_key(number) && !refused.contains(number)).collect();
    // Most drivers take frames from XDP only while they run a program themselves.
    if facts.paths.values().any(|path| !able.contains(&path.ifindex)) {
        causes.extend(able.into_iter().map(|number| (number, "a node is reached by an interface without XDP")));
    }
    causes
}
