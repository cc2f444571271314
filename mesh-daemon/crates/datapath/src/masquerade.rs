//! Divides the ports between source NAT and the host's own sockets. `reserved` tells the kernel.

use mesh_common::snat;

use super::desired::PortRange;
use super::facts::Facts;

/// Stateless firewalls often admit replies only from 32768 on.
const DEFAULT: PortRange = PortRange { first: snat::FIRST_DYNAMIC_PORT, last: 65_535 };
/// Linux's default, which new network namespaces have too.
pub(super) const EPHEMERAL_PORTS: PortRange = PortRange { first: 32_768, last: 60_999 };
/// The ephemeral ports that a configured range must leave to the host, unless that is more than half of them.
const MIN_HOST_PORTS: u16 = 4096;

/// A configured range would starve the host.
#[derive(Debug, thiserror::Error)]
#[error(
    "--masquerade-ports {wanted} leaves the host too few of its ephemeral ports {ephemeral}: begin at {first}, or widen \
     net.ipv4.ip_local_port_range"
)]
pub struct StarvesHost {
    wanted: PortRange,
    ephemeral: PortRange,
    first: u16,
}

/// Checks a configured range against this host's ephemeral ports.
///
/// # Errors
/// The host would keep too few.
pub fn check(wanted: PortRange) -> Result<(), StarvesHost> {
    let ephemeral = super::reserved::ephemeral().unwrap_or(EPHEMERAL_PORTS);
    let first = fit(Some(wanted), ephemeral).first;
    if first == wanted.first { Ok(()) } else { Err(StarvesHost { wanted, ephemeral, first }) }
}

/// The range in force, and [`mesh_common::node::NodeConfig::shared_ports`].
pub(super) fn ports(wanted: Option<PortRange>, facts: &Facts) -> (PortRange, u16) {
    let range = fit(wanted, facts.ephemeral_ports.unwrap_or(EPHEMERAL_PORTS));
    // netfilter keeps the source ports of the containers and machines that it masquerades, and neither NAT sees the other's flows.
    let shared = (EPHEMERAL_PORTS.last + 1).saturating_sub(range.first);
    let has_others = u32::from(shared) < snat::common_ports(range.count());
    (range, if facts.forwards && has_others { shared } else { 0 })
}

/// Raises the start of a range until the host has enough ports. The default leaves it at least half of them.
fn fit(wanted: Option<PortRange>, ephemeral: PortRange) -> PortRange {
    let half = ephemeral.count() / 2;
    let (range, kept) = wanted.map_or((DEFAULT, half), |range| (range, half.min(MIN_HOST_PORTS)));
    let taken = range.overlap(ephemeral).map_or(0, PortRange::count);
    if ephemeral.count() - taken >= kept { range } else { PortRange { first: ephemeral.first + kept, ..range } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_keeps_its_share_and_netfilter_is_spared() {
        for (wanted, ephemeral, forwards, expected, shared) in [
            ("", "32768-60999", false, "49152-65535", 0),
            ("", "32768-60999", true, "49152-65535", 11_848),
            ("", "1024-65535", false, "49152-65535", 0),
            ("", "49152-65535", true, "57344-65535", 3656),
            ("", "60000-65535", true, "62768-65535", 0),
            ("61000-65535", "32768-60999", true, "61000-65535", 0),
            ("36864-65535", "32768-60999", false, "36864-65535", 0),
            ("1024-65535", "32768-60999", false, "36864-65535", 0),
            ("20000-65535", "10000-19999", true, "20000-65535", 41_000),
            ("10000-20000", "32768-60999", true, "10000-20000", 0),
        ] {
            let facts = Facts { ephemeral_ports: PortRange::read(ephemeral), forwards, ..Facts::default() };
            let (range, found) = ports(PortRange::read(wanted), &facts);
            assert_eq!((range.to_string().as_str(), found), (expected, shared), "{wanted} beside {ephemeral}");
        }
    }
}
