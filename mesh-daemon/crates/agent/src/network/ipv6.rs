//! Derived IPv6 addresses, which let published ports answer over IPv6 for tasks in IPv4-only networks.
//!
//! Every node derives the address from the task's MAC address. It is not allocated, stored or published in DNS.

use std::net::{IpAddr, Ipv6Addr};

use mesh_base::cidr::Cidr;
use mesh_datapath::desired::Subnet;
use mesh_model::id::NodeId;
use mesh_model::task::{NetworkAttachment, Task};

use super::veth::VethSpec;

/// Unique local prefixes (RFC 4193), of tasks and of nodes.
const TASKS: u128 = 0xfd6d_6573_6801 << 80;
const NODES: u128 = 0xfd6d_6573_6802 << 80;

/// The subnet of all derived task addresses.
pub(crate) const SUBNET: Subnet = Subnet { address: address(TASKS), prefix: 64 };
/// The gateway of that subnet.
pub(crate) const GATEWAY: IpAddr = address(TASKS | 1);

const fn address(bits: u128) -> IpAddr {
    IpAddr::V6(Ipv6Addr::from_bits(bits))
}

/// The address derived from a task's MAC address.
pub(crate) fn of_link([a, b, c, d, e, f]: [u8; 6]) -> IpAddr {
    address(TASKS | u128::from(u64::from_be_bytes([0, 0, a, b, c, d, e, f])))
}

/// Substitute address of a node without IPv6, for local clients that connect to `[::1]`.
pub(crate) fn of_node(node: NodeId) -> IpAddr {
    address(NODES | node.to_u128() & u128::from(u64::MAX))
}

/// Whether these attachments are IPv4-only.
pub(crate) fn is_missing(networks: &[NetworkAttachment]) -> bool {
    !networks.is_empty() && networks.iter().flat_map(|network| &network.addresses).all(|cidr| cidr.address.is_ipv4())
}

/// False on a kernel booted with `ipv6.disable=1`.
pub(crate) fn is_supported() -> bool {
    std::path::Path::new("/proc/sys/net/ipv6").exists()
}

/// The address and gateway to add to each link of a task. None if it gets no derived address.
pub(crate) fn additions(task: &Task, veth_specs: &[VethSpec]) -> Option<Vec<VethSpec>> {
    let declines =
        task.spec.container.sysctls.iter().any(|(name, value)| name.ends_with(".disable_ipv6") && value != "0");
    let addition = |veth_spec: &VethSpec| {
        let leads_out = !veth_spec.gateways.is_empty() && !veth_spec.has_ipv6();
        let addresses = Vec::from_iter(leads_out.then(|| Cidr { address: of_link(veth_spec.mac), prefix: 128 }));
        VethSpec { addresses, gateways: Vec::from_iter(leads_out.then_some(GATEWAY)), ..veth_spec.clone() }
    };
    // The bridge network has IPv6 of its own.
    let is_needed = (task.bridge_link().is_none() && is_missing(&task.networks))
        || veth_specs.iter().any(|veth_spec| veth_spec.is_pinned && !veth_spec.has_ipv6());
    (!declines && is_needed && is_supported()).then(|| veth_specs.iter().map(addition).collect())
}
