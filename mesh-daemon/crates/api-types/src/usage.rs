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
