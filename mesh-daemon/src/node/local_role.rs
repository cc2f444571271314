//! Makes this node the manager or worker that the leader says it is. `roles` is the leader's side;
//! docs/design/managers.md has the rules of both.

use std::sync::Arc;

use tokio::sync::watch;

use super::manager::{Manager, ManagerConfig};
use super::storage_fault::StorageFault;
use super::{NodeError, Paths, backups};
use crate::cluster::raft;
use crate::cluster::rpc::ManagerAddr;
use crate::cluster::trust::Renewal;
use crate::model::assignment::NodeRecord;
use crate::model::node::Role;
use crate::store::Store;

/// A node's role, and its manager while it is one.
pub(super) struct LocalRole {
    pub(super) manager: Option<Manager>,
    pub(super) fault: Option<StorageFault>,
    /// What the managers hold of the node, as last heard.
    held: Option<NodeRecord>,
    parts: ManagerConfig,
    paths: Paths,
    /// Gets the certificate of another role too; its owner runs it.
    pub(super) renewal: Arc<Renewal>,
    /// Where the API finds the store.
    stores: watch::Sender<Option<Store>>,
}

impl LocalRole {
    /// A worker, until it is told otherwise.
    pub(super) fn new(parts: ManagerConfig, paths: Paths, stores: watch::Sender<Option<Store>>) -> Self {
        let ManagerConfig { key_store, peers, remotes, clock, .. } = parts.clone();
        let managers = move || {
            remotes
                .manager_addrs()
                .into_iter()
                .map(|it| ManagerAddr { address: remotes.dial_addr(&it.address), ..it })
                .collect()
        };
        let renewal = Arc::new(Renewal::new(key_store, peers, clock, managers, rand::random::<f64>));
        Self { manager: None, fault: None, held: None, parts, paths, renewal, stores }
    }

    /// The leader has said what the node is.
    pub(super) async fn set_desired(&mut self, own: NodeRecord) -> Result<(), NodeError> {
        let steps_down = (own.role, own.raft_id) == (Role::Worker, None);
        self.held = Some(own);
        if steps_down {
            self.step_down().await;
        }
        self.follow().await
    }

    /// Looks again: the certificate may have come, or room on the disk.
    pub(super) async fn tick(&mut self) -> Result<(), NodeError> {
        if self.fault.is_some()
            && let Some(raft_id) = self.parts.remotes.settings().raft_id
        {
            self.try_to_manage(raft_id).await?;
        }
        self.follow().await
    }

    /// Waits until a part of the manager fails, and says how.
    pub(super) async fn wait_for_failure(&mut self) -> String {
        match &mut self.manager {
            Some(manager) => manager.wait_for_failure().await,
            None => std::future::pending().await,
        }
    }

    /// Ends the manager; its log stays.
    pub(super) async fn stop(&mut self) {
        self.stores.send_replace(None);
        if let Some(manager) = self.manager.take() {
            manager.stop().await;
        }
    }

    /// Whether the leader has said what it holds of this node.
    pub(super) fn is_known(&self) -> bool {
        self.held.is_some()
    }

    /// Becomes a manager of this number, if it is not one.
    pub(super) async fn manage(&mut self, raft_id: u64) -> Result<&Manager, NodeError> {
        if self.was_another(raft_id) {
            self.step_down().await;
        }
        if self.manager.is_none() {
            let manager = Manager::start(self.parts.clone(), &self.paths, raft_id).await?;
            self.parts.remotes.update(|settings| settings.raft_id = Some(raft_id));
            self.stores.send_replace(Some(manager.store.clone()));
            self.manager = Some(manager);
        }
        self.manager.as_ref().ok_or(NodeError::Stopping)
    }

    /// Whether it was demoted and promoted while it was away: its log is that of a manager that is no more. Numbers grow,
    /// and none is given twice; a lower one is old news.
    fn was_another(&self, raft_id: u64) -> bool {
        self.parts.remotes.settings().raft_id.is_some_and(|former| former < raft_id)
    }

    /// As [`LocalRole::manage`]. Where files do not let it, the rest of the node goes on, and says why.
    ///
    /// # Errors
    ///
    /// For any other reason.
    pub(super) async fn try_to_manage(&mut self, raft_id: u64) -> Result<(), NodeError> {
        let is_one = self.manager.is_some() || !self.fault.as_ref().is_none_or(StorageFault::is_due);
        if is_one && !self.was_another(raft_id) {
            return Ok(());
        }
        match self.manage(raft_id).await.map(drop) {
            Ok(()) => self.fault = None,
            Err(error) if error.is_permanent() => {
                let now = StorageFault::of(&error);
                if self.fault.as_ref().is_none_or(|fault| fault.why != now.why) {
                    tracing::error!(why = now.why, "this manager takes no part; the tasks of the node go on");
                }
                self.fault = Some(now);
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Is a manager no longer: its log goes.
    async fn step_down(&mut self) {
        let fault = self.fault.take();
        if self.manager.is_none() && fault.is_none() && self.parts.remotes.settings().raft_id.is_none() {
            return;
        }
        self.stop().await;
        self.parts.remotes.update(|settings| settings.raft_id = None);
        let key_store = Arc::clone(&self.parts.key_store);
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || key_store.lock(None)).await {
            // It would wait for a key at its next start, and workers are not asked for one.
            tracing::error!(error = &error as &dyn std::error::Error, "the keys of the former manager stay locked");
        }
        if let Err(error) = raft::remove_log(&self.paths.log()) {
            tracing::warn!(%error, "the log of the former manager stays behind");
        }
        // No worker's disk has the secrets of its swarm. The managers have backups of their own.
        let cluster = self.parts.key_store.credentials().identity().cluster;
        if let Err(error) = backups::remove(&self.paths.backups(), cluster) {
            tracing::warn!(%error, "backups of the former manager stay behind");
        }
    }

    /// Becomes the manager that it is to be, once its certificate says so too; asks for one that does. The
    /// manager that was asked before may not have known of the change yet.
    async fn follow(&mut self) -> Result<(), NodeError> {
        let Some(held) = &self.held else { return Ok(()) };
        if held.role != self.parts.key_store.credentials().identity().role {
            self.renewal.renew_now();
            return Ok(());
        }
        match (held.role, held.raft_id) {
            (Role::Manager, Some(raft_id)) => self.try_to_manage(raft_id).await,
            // A worker, or on its way from one to the other: the next word says more.
            (Role::Manager, None) | (Role::Worker, _) => Ok(()),
        }
    }
}
