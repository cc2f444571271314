//! Published ports answer over IPv6 also where a task's networks have none. Such a task gets an address that every node derives from
//! its link-layer address: nothing is allocated or stored, and no name leads to it.

use std::net::{IpAddr, Ipv6Addr};

use super::veth::VethSpec;
use crate::datapath::desired::Subnet;
use crate::model::cidr::Cidr;
use crate::model::id::NodeId;
use crate::model::task::{NetworkAttachment, Task};

/// Unique local prefixes (RFC 4193), of tasks and of nodes.
const TASKS: u128 = 0xfd6d_6573_6801 << 80;
const NODES: u128 = 0xfd6d_6573_6802 << 80;

/// Has all of them.
pub(super) const SUBNET: Subnet = Subnet { address: address(TASKS), bits: 64 };
/// Their router.
pub(super) const GATEWAY: IpAddr = address(TASKS | 1);

const fn address(bits: u128) -> IpAddr {
    IpAddr::V6(Ipv6Addr::from_bits(bits))
}

/// Of a task's link.
pub(super) fn of_link([a, b, c, d, e, f]: [u8; 6]) -> IpAddr {
    address(TASKS | u128::from(u64::from_be_bytes([0, 0, a, b, c, d, e, f])))
}

/// Stands for a node without any, whose processes dial `[::1]`.
pub(super) fn of_node(node: NodeId) -> IpAddr {
    address(NODES | node.to_u128() & u128::from(u64::MAX))
}

/// Whether a task in these networks has none of theirs.
pub(super) fn is_missing(networks: &[NetworkAttachment]) -> bool {
    !networks.is_empty() && networks.iter().flat_map(|network| &network.addresses).all(|cidr| cidr.address.is_ipv4())
}

/// A kernel that was started with `ipv6.disable=1` has not.
pub(super) fn is_supported() -> bool {
    std::path::Path::new("/proc/sys/net/ipv6").exists()
}

/// What is added to each link of a task; None if it gets nothing.
pub(super) fn additions(task: &Task, veth_specs: &[VethSpec]) -> Option<Vec<VethSpec>> {
    let declines =
        task.spec.container.sysctls.iter().any(|(name, value)| name.ends_with(".disable_ipv6") && value != "0");
    let addition = |veth_spec: &VethSpec| {
        let leads_out = !veth_spec.gateways.is_empty();
        let addresses = Vec::from_iter(leads_out.then(|| Cidr { address: of_link(veth_spec.mac), prefix: 128 }));
        VethSpec { addresses, gateways: Vec::from_iter(leads_out.then_some(GATEWAY)), ..veth_spec.clone() }
    };
    (!declines && is_missing(&task.networks) && is_supported()).then(|| veth_specs.iter().map(addition).collect())
}
