//! Decides whether a container's anonymous volumes are removed with it. Those of a service's task are, unless its successor has
//! inherited them. Those of a standalone container may hold its only data, so they stay unless the user asks (`rm -v`, `--rm`).

use std::collections::BTreeSet;

use mesh_model::meta::Labels;
use parking_lot::Mutex;

use super::ContainerId;

/// The label that only containers of services have.
pub const SERVICE_TASK_LABEL: &str = "com.docker.swarm.task";

/// The existing containers whose volumes the user has given up.
#[derive(Default)]
pub(super) struct ReleasedVolumes(Mutex<BTreeSet<ContainerId>>);

impl ReleasedVolumes {
    pub(super) fn insert(&self, id: &ContainerId) {
        self.0.lock().insert(id.clone());
    }

    /// Whether the volumes go with a container that is being removed.
    pub(super) fn take(&self, id: &ContainerId, labels: &Labels) -> bool {
        self.0.lock().remove(id) || labels.contains_key(SERVICE_TASK_LABEL)
    }
}
