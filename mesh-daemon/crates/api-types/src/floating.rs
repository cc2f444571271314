//! Floating addresses. A mesh extension.

use super::wire;

wire! {
    /// `Standby` has the host names of the nodes that are ready to take it. Only a manager knows `Constraints`.
    FloatingAddress {
        address "Address": String,
        constraints "Constraints": Vec<String>,
        holders "Holders": Vec<AddressHolder>,
        standby "Standby": Vec<String>,
    }
    /// `Hook` is empty on a node without one. `DaemonAway` is set while its daemon is stopped or hangs.
    AddressHolder {
        node_id "NodeID": String,
        hostname "Hostname": String,
        hook "Hook": String,
        is_absent "DaemonAway": bool,
    }
    /// The request that adds one, or replaces its constraints.
    FloatingAddressSpec {
        address "Address": String,
        constraints "Constraints": Vec<String>,
    }
    /// The answer to that.
    FloatingAddressAdded {
        address "Address": String,
        warnings "Warnings": Vec<String>,
    }
}
