//! How many addresses of a network are in use.

use std::collections::BTreeSet;

use mesh_model::network::{Network, Subnet};
use mesh_store::Tables;
use serde_json::{Map, Value, json};

/// The `Status` of a network.
pub(super) fn status(view: &Tables, network: &Network) -> Value {
    let tasks = view.tasks().iter().filter(|task| !task.status.state.is_terminal()).flat_map(|task| &task.networks);
    let of_tasks = tasks.filter(|it| it.network_id == network.id).flat_map(|it| &it.addresses);
    let vips = view.services().iter().flat_map(|service| &service.endpoint).flat_map(|endpoint| &endpoint.vips);
    let vips = vips.filter(|vip| vip.network_id == network.id).map(|vip| &vip.address);
    let taken: BTreeSet<_> = of_tasks.chain(vips).map(|cidr| cidr.address).collect();
    let of_subnet = |Subnet { subnet, .. }: &Subnet| {
        // Besides those: the subnet's own address and the gateway, and for IPv4 the broadcast address.
        let (bits, reserved) = if subnet.address.is_ipv4() { (32, 3) } else { (128, 2) };
        let used = taken.iter().filter(|address| subnet.contains(**address)).count() as u64 + reserved;
        let size = 1_u64.checked_shl(u32::from(bits - subnet.prefix)).unwrap_or(u64::MAX);
        (subnet.to_string(), json!({"IPsInUse": used, "DynamicIPsAvailable": size.saturating_sub(used)}))
    };
    json!({"IPAM": {"Subnets": network.subnets.iter().map(of_subnet).collect::<Map<_, _>>()}})
}
