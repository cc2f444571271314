//! Service traffic by node. A mesh extension.

use super::wire;

wire! {
    /// A node's counters since its data path was first loaded.
    NodeUsage {
        node_id "NodeID": String,
        services "Services": Vec<ServiceUsage>,
    }
    /// The counters of one service.
    ServiceUsage {
        service_id "ServiceID": String,
        flows "Flows": u64,
        packets "Packets": u64,
        bytes "Bytes": u64,
    }
}
