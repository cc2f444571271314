//! Which uplinks XDP can take. TC is on all of them, and takes whatever XDP does not.

use std::collections::{BTreeMap, BTreeSet};

use super::ethtool;
use super::facts::{Facts, Interface};
use super::features::Feature;

/// The MTU of Ethernet, of which every driver hands over frames in one part.
const SINGLE_BUFFER_MTU: u32 = 1500;

/// Why XDP is not tried, by the number of the uplink. The drivers of those in `refused` have said no.
pub(super) fn ruled_out(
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
