//! Traffic, processor time and memory by node. A mesh extension.

use super::wire;

wire! {
    /// A node's counters since its data path was first loaded.
    NodeUsage {
        node_id "NodeID": String,
        services "Services": Vec<ServiceUsage>,
        loads "Loads"?: std::collections::BTreeMap<String, Load>,
    }
    /// What a task has used, under its ID. The host itself has the empty key.
    Load {
        cpu_ns "CPUNanoseconds": u64,
        memory_bytes "MemoryBytes": u64,
        clients "Clients"?: Option<Clients>,
        ailment "Ailment"?: String,
        is_ejected "Ejected"?: bool,
    }
    /// The TCP connections that a task has had. One is answered by its first byte, or its end, and in flight until then.
    Clients {
        connections "Connections": u64,
        in_flight "InFlight": u64,
        refusals "Refusals": u64,
        answers "Answers": u64,
        waited_us "WaitedMicroseconds": u64,
    }
    /// The counters of one service.
    ServiceUsage {
        service_id "ServiceID": String,
        flows "Flows": u64,
        packets "Packets": u64,
        bytes "Bytes": u64,
    }
}

/// Traffic of one service on this node. Nodes report it to managers, which may run another version.
#[derive(Clone, Copy, Debug, Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct ServiceCounts {
    /// Packets received for the service.
    pub packets: u64,
    /// Bytes received, including link-layer headers.
    pub bytes: u64,
    /// Reply packets from tasks to clients.
    pub replies: u64,
    /// Bytes of the reply packets.
    pub reply_bytes: u64,
    /// Flows delivered to tasks.
    pub flows: u64,
}
