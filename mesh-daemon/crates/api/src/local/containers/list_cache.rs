//! The entries of `/containers/json` from the last listings. An entry is used again only if all that it was built from is
//! equal, so the cache needs no notice of changes.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use mesh_model::local_network::LocalNetworks;
use mesh_model::task::Task;
use mesh_runtime::{ContainerId, Details, State, Status};
use parking_lot::Mutex;

use crate::types::ContainerSummary;

/// It has at most one entry for each container that the node had at the last listing.
#[derive(Default)]
pub(crate) struct ListCache {
    entries: Mutex<HashMap<ContainerId, Arc<ListEntry>>>,
    networks: Mutex<Arc<LocalNetworks>>,
}

/// A container as it is listed, with what that was built from.
pub(super) struct ListEntry {
    pub(super) container: Status,
    pub(super) task: Option<Task>,
    pub(super) networks: Arc<LocalNetworks>,
    pub(super) details: Arc<Details>,
    pub(super) summary: ContainerSummary,
    pub(super) json: Bytes,
}

impl ListCache {
    /// Shares the networks with the last listing if they are equal, so that each entry need only compare a pointer.
    pub(super) fn share(&self, networks: LocalNetworks) -> Arc<LocalNetworks> {
        let mut known = self.networks.lock();
        if **known != networks {
            *known = Arc::new(networks);
        }
        Arc::clone(&known)
    }

    /// The container's last entry, if its details still hold. The runtime writes those only before a start, and the state
    /// has the time of the start or of the exit.
    pub(super) fn of_same_run(&self, container: &Status, task: Option<&Task>) -> Option<Arc<ListEntry>> {
        let entry = self.entries.lock().get(&container.id).cloned()?;
        let is_same_state = container.state != State::Created && entry.container.state == container.state;
        (is_same_state && entry.task.as_ref() == task).then_some(entry)
    }

    pub(super) fn insert(&self, entry: Arc<ListEntry>) {
        self.entries.lock().insert(entry.container.id.clone(), entry);
    }

    /// Forgets all other containers.
    pub(super) fn retain(&self, present: &[Status]) {
        let present: HashSet<_> = present.iter().map(|container| &container.id).collect();
        self.entries.lock().retain(|id, _| present.contains(id));
    }
}

impl ListEntry {
    /// Whether the summary of this run still holds. `status` is the text with the container's age. That of a stopped container
    /// never holds, because it also depends on the restart policy and on networks that the node has left.
    pub(super) fn is_current(&self, container: &Status, networks: &Arc<LocalNetworks>, status: &str) -> bool {
        matches!(container.state, State::Running { .. })
            && Arc::ptr_eq(&self.networks, networks)
            && self.summary.status == status
            && self.container == *container
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use mesh_model::id::TaskId;
    use mesh_runtime::Health;

    use super::*;

    fn running(pid: u32) -> Status {
        Status {
            id: ContainerId("a".to_owned()),
            task: None,
            name: "web".to_owned(),
            labels: Default::default(),
            image: String::new(),
            image_id: String::new(),
            command: Vec::new(),
            ports: Vec::new(),
            tty: false,
            created: Timestamp::UNIX_EPOCH,
            state: State::Running { pid, since: Timestamp::UNIX_EPOCH },
            health: Health::Starting,
        }
    }

    #[test]
    fn an_entry_is_built_again_only_after_a_change_and_its_details_only_for_another_run() {
        let (cache, none) = (ListCache::default(), LocalNetworks::default);
        let summary = ContainerSummary { status: "Up".to_owned(), ..ContainerSummary::default() };
        let (networks, details, json) = (cache.share(none()), Arc::default(), Bytes::new());
        cache.insert(Arc::new(ListEntry { container: running(1), task: None, networks, details, summary, json }));
        let check = |container: Status, networks, status| {
            let entry = cache.of_same_run(&container, None)?;
            Some(entry.is_current(&container, &cache.share(networks), status))
        };
        assert_eq!(check(running(1), none(), "Up"), Some(true));
        assert_eq!(check(running(1), none(), "Up 1 second"), Some(false));
        assert_eq!(check(Status { health: Health::Healthy, ..running(1) }, none(), "Up"), Some(false));
        assert_eq!(check(Status { name: "other".to_owned(), ..running(1) }, none(), "Up"), Some(false));
        let ports = [(TaskId::from_u128(1), Vec::new())].into();
        assert_eq!(check(running(1), LocalNetworks { ports, ..none() }, "Up"), Some(false));
        assert_eq!(check(running(2), none(), "Up"), None);
        assert_eq!(check(Status { state: State::Created, ..running(1) }, none(), "Up"), None);
        cache.retain(&[]);
        assert_eq!(check(running(1), none(), "Up"), None);
    }
}
