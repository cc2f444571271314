//! Entries of the audit log, as stored and as served. A mesh extension.

use super::{Labels, wire};

wire! {
    /// `Result` is `ok`, `failed`, `refused` or `cancelled`. `LostBefore` counts the entries lost since the previous one.
    AuditEntry {
        time "Time": String,
        node "Node": String,
        listener "Listener": String,
        who "Who": AuditCaller,
        action "Action": String,
        object "Object": String,
        details "Details"?: Labels,
        result "Result": String,
        status "Status"?: u16,
        lost_before "LostBefore"?: u64,
    }
    /// The peer of a socket, or the certificate and address of a TCP client.
    AuditCaller {
        uid "UID"?: Option<u32>,
        pid "PID"?: Option<i32>,
        user "User"?: String,
        subject "Subject"?: String,
        address "Address"?: String,
    }
}
