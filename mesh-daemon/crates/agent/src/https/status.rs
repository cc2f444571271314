//! What the drivers tell the rest of the node of their proxies. A node has two while one replaces the other.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_model::https::status::Loaded;
use mesh_model::id::{ServiceId, TaskId};
use mesh_model::payload::Payload;
use mesh_runtime::ContainerId;
use tokio::sync::watch;

use super::counts::Counts;

/// The keys that were read back from a proxy, by their chains.
pub(super) type RecoveredKeys = BTreeMap<String, Payload>;

/// Each driver writes only the entry of its own task.
#[derive(Clone, Default)]
pub(crate) struct Proxies {
    pub(super) all: BTreeMap<TaskId, Proxy>,
    pub(super) counts: Arc<parking_lot::Mutex<Counts>>,
    pub(super) recovered: Arc<parking_lot::Mutex<RecoveredKeys>>,
}

#[derive(Clone)]
pub(super) struct Proxy {
    pub(super) container: ContainerId,
    /// The version of the assignments by which it chooses its upstreams. None until it has a configuration.
    pub(super) version: Option<u64>,
    pub(super) loaded: BTreeMap<ServiceId, Loaded>,
    pub(super) failure: Option<String>,
}

impl Proxies {
    /// The version that all of them follow. A task is drained only once no proxy sends it requests.
    pub(crate) fn version(&self) -> u64 {
        self.all.values().filter_map(|proxy| proxy.version).min().unwrap_or(u64::MAX)
    }

    pub(crate) fn is_configured(&self, task: TaskId) -> bool {
        self.all.get(&task).is_some_and(|proxy| proxy.version.is_some())
    }
}

/// A driver's entry in [`Proxies`], until this is dropped.
pub(super) struct Registration {
    proxies: watch::Sender<Proxies>,
    task: TaskId,
}

impl Registration {
    pub(super) fn new(proxies: watch::Sender<Proxies>, task: TaskId, proxy: Proxy) -> Self {
        proxies.send_modify(|proxies| drop(proxies.all.insert(task, proxy)));
        Self { proxies, task }
    }

    pub(super) fn publish(&self, change: impl FnOnce(&mut Proxy)) {
        self.proxies.send_if_modified(|proxies| proxies.all.get_mut(&self.task).map(change).is_some());
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.proxies.send_modify(|proxies| drop(proxies.all.remove(&self.task)));
    }
}
