//! Volumes by node, with size and last user. A mesh extension.

use serde::{Deserialize, Serialize};

use super::{Volume, wire};

wire! {
    /// The volumes of one node, or why they are unknown. `Recorded` has those that the swarm knows of, with only name, state and services.
    NodeVolumes {
        node_id "NodeID": String,
        node "Node": String,
        error "Error"?: String,
        volumes "Volumes": Vec<Volume>,
        recorded "Recorded"?: Vec<Volume>,
    }
    /// The standby of a replica, at its first volume and at the volume with the copy. `Node` and `AgeSeconds` are missing without a copy.
    Standby {
        replica "Replica"?: String,
        node "Node"?: String,
        age_seconds "AgeSeconds"?: Option<i64>,
        is_late "IsLate": bool,
        error "Error"?: String,
    }
    /// `Services` has the IDs of those that it stops. `IsTidy`: the source has renamed its copies to `OldCopies`, or after a failure the
    /// target has removed its own. Before the end, `Error` says why a step is repeated.
    VolumeMove {
        id "ID": String,
        volumes "Volumes": Vec<String>,
        old_copies "OldCopies": Vec<String>,
        services "Services": Vec<String>,
        from "From": String,
        to "To": String,
        state "State": MoveState,
        is_tidy "IsTidy": bool,
        pass "Pass": u32,
        total_bytes "TotalBytes": u64,
        done_bytes "DoneBytes": u64,
        bytes_per_second "BytesPerSecond": u64,
        error "Error"?: String,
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

/// How far a move of volumes has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveState {
    #[default]
    Queued,
    Copying,
    Stopping,
    Syncing,
    Moved,
    Failed,
}

/// Names the volumes that the writers of an exported one also write to, with spaces between them.
pub const LEFT_OUT_HEADER: &str = "mesh-left-out";

wire! {
    /// `Replaced` is the volume that has the former files, if there were any. A mesh extension.
    ImportedVolume {
        replaced "Replaced"?: String,
    }
}

/// The state of a volume that has a standby copy in it.
pub const STANDBY_STATE: &str = "standby";
