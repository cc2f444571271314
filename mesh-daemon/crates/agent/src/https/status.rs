//! What the drivers tell the rest of the node of their proxies. A node has two while one replaces the other.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_model::https::snippet;
use mesh_model::https::status::{Loaded, ProxyQuestion, ProxyReport};
use mesh_model::id::{ServiceId, TaskId};
use mesh_model::payload::Payload;
use mesh_runtime::{ContainerId, Runtime};
use tokio::sync::watch;
use tokio::time::Instant;

use super::caddy::{self, CaddyError};
use super::counts::Counts;
use crate::snapshot::AgentSnapshot;

/// The keys that were read back from a proxy, by their chains.
pub(super) type RecoveredKeys = BTreeMap<String, Payload>;

/// Each driver writes only the entry of its own task.
#[derive(Clone, Default)]
pub(crate) struct Proxies {
    all: BTreeMap<TaskId, Proxy>,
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

impl AgentSnapshot {
    /// What this node's proxies do, without the host's firewall.
    #[must_use]
    pub fn proxy_report(&self, question: &ProxyQuestion) -> ProxyReport {
        let is_wanted = |service: &ServiceId| question.services.as_ref().is_none_or(|all| all.contains(service));
        let proxies = self.proxies.read();
        let serving = || proxies.all.values().filter(|proxy| proxy.version.is_some());
        let is_in_all = |id: &ServiceId, loaded: &Loaded| serving().all(|proxy| proxy.loaded.get(id) == Some(loaded));
        let loaded =
            serving().take(1).flat_map(|proxy| &proxy.loaded).filter(|(id, it)| is_wanted(id) && is_in_all(id, it));
        ProxyReport {
            loaded: loaded.map(|(id, loaded)| (*id, loaded.clone())).collect(),
            failure: serving().find_map(|proxy| proxy.failure.clone()),
            replicas: proxies
                .counts
                .lock()
                .list(Instant::now())
                .filter(|replica| is_wanted(&replica.service))
                .collect(),
            ..ProxyReport::default()
        }
    }

    /// Why this node's proxy would refuse a snippet.
    ///
    /// # Errors
    ///
    /// If the node has no proxy, or the check has no verdict.
    pub async fn snippet_error(&self, runtime: &Runtime, text: &str) -> Result<Option<String>, CaddyError> {
        let container = self.proxies.read().all.values().next().map(|proxy| proxy.container.clone());
        Ok(caddy::adapt(runtime, &container.ok_or(CaddyError::Absent)?, &snippet::normalised(text)).await?.err())
    }
}
