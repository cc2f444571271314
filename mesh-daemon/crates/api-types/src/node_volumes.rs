//! Volumes by node, with size and last user. A mesh extension.

use super::{Volume, wire};

wire! {
    /// The volumes of one node, or why they are unknown.
    NodeVolumes {
        node_id "NodeID": String,
        node "Node": String,
        error "Error"?: String,
        volumes "Volumes": Vec<Volume>,
    }
    /// `Size` is -1 if it is unknown, and a lower bound with mesh's `Partial`.
    VolumeUsageData {
        size "Size": i64,
        ref_count "RefCount": i64,
        partial "Partial"?: bool,
    }
    /// The container that last ran with a volume. `Until` is missing while it runs, and if it is unknown.
    VolumeUser {
        container_id "ContainerID": String,
        name "Name": String,
        running "Running": bool,
        created "Created"?: String,
        until "Until"?: String,
    }
}
