//! Keeps the MAC addresses of tasks apart, which follow from their ids.

use mesh_model::id::TaskId;
use mesh_model::mac::ROUTER;

use crate::Tables;

/// Whether the gateway or a stored task has the MAC addresses of this id. Ended tasks count, because a standalone
/// container can start again.
#[must_use]
pub fn is_mac_taken(view: &Tables, id: TaskId) -> bool {
    id.mac(0) == ROUTER || view.tasks().by_id_range(id.with_same_mac()).next().is_some()
}
