//! Starts or stops the local manager as the leader promotes or demotes this node. `roles` is the leader's side;
//! docs/design/managers.md has the rules of both.

use std::sync::Arc;

use tokio::sync::watch;

use super::storage_fault::StorageFault;
use crate::cluster::raft;
use crate::cluster::rpc::ManagerAddr;
use crate::cluster::trust::Renewal;
use crate::model::assignment::NodeRecord;
use crate::model::node::Role;
use crate::node::error::NodeError;
use crate::node::manager::{Manager, ManagerConfig, backups};
use crate::node::paths::Paths;
use crate::store::Store;

/// A node's role, and its manager while it is one.
pub(crate) struct LocalRole {
    pub(crate) manager: Option<Manager>,
    pub(crate) fault: Option<StorageFault>,
    /// The node is demoted in order to leave, which may precede a restore.
    pub(crate) keeps_backups: bool,
    /// A demotion has not yet been completed with a worker's certificate, which lets it remove the backups.
    is_stepping_down: bool,
    /// The latest node record from the leader.
    held: Option<NodeRecord>,
    parts: ManagerConfig,
    paths: Paths,
    /// Also obtains the certificate for a new role. The owner of this struct runs it.
    pub(crate) renewal: Arc<Renewal>,
    /// Publishes the store to the API.
    stores: watch::Sender<Option<Store>>,
}

impl LocalRole {
    /// Starts as a worker.
    pub(crate) fn new(parts: ManagerConfig, paths: Paths, stores: watch::Sender<Option<Store>>) -> Self {
        let ManagerConfig { key_store, peers, remotes, clock, .. } = parts.clone();
        let managers = move || {
            remotes
                .manager_addrs()
                .into_iter()
                .map(|it| ManagerAddr { address: remotes.dial_addr(&it.address), ..it })
                .collect()
        };
        let renewal = Arc::new(Renewal::new(key_store, peers, clock, managers, rand::random::<f64>));
        Self {
            manager: None,
            fault: None,
            keeps_backups: false,
            is_stepping_down: false,
            held: None,
            parts,
            paths,
            renewal,
            stores,
        }
    }

    /// Applies a node record from the leader.
    pub(crate) async fn set_desired(&mut self, own: NodeRecord) -> Result<(), NodeError> {
        self.is_stepping_down = (own.role, own.raft_id) == (Role::Worker, None);
        self.held = Some(own);
        if self.is_stepping_down {
            self.step_down().await;
        }
        self.follow().await
    }

    /// Retries a role change: the certificate may have arrived, or disk space been freed.
    pub(crate) async fn tick(&mut self) -> Result<(), NodeError> {
        let is_worker = self.parts.key_store.credentials().identity().role == Role::Worker;
        if self.is_stepping_down && is_worker && !self.keeps_backups {
            self.is_stepping_down = false;
            self.step_down().await;
        }
        if self.fault.is_some()
            && let Some(raft_id) = self.parts.remotes.settings().raft_id
        {
            self.try_to_manage(raft_id).await?;
        }
        self.follow().await
    }

    /// Waits until a manager component fails, and returns the cause.
    pub(crate) async fn wait_for_failure(&mut self) -> String {
        match &mut self.manager {
            Some(manager) => manager.wait_for_failure().await,
            None => std::future::pending().await,
        }
    }

    /// Stops the manager and keeps its Raft log.
    pub(crate) async fn stop(&mut self) {
        self.stores.send_replace(None);
        if let Some(manager) = self.manager.take() {
            manager.stop().await;
        }
    }

    /// Whether a node record has arrived.
    pub(crate) fn is_known(&self) -> bool {
        self.held.is_some()
    }

    /// Starts the manager with this Raft id, unless it is running.
    pub(crate) async fn manage(&mut self, raft_id: u64) -> Result<&Manager, NodeError> {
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

    /// Whether the node was demoted and promoted while it was down, which makes its log obsolete. Raft ids only grow,
    /// so a lower one is a stale message.
    fn was_another(&self, raft_id: u64) -> bool {
        self.parts.remotes.settings().raft_id.is_some_and(|former| former < raft_id)
    }

    /// As [`LocalRole::manage`], but records a storage fault and lets the rest of the node run.
    ///
    /// # Errors
    ///
    /// On any other failure.
    pub(crate) async fn try_to_manage(&mut self, raft_id: u64) -> Result<(), NodeError> {
        let is_one = self.manager.is_some() || !self.fault.as_ref().is_none_or(StorageFault::is_due);
        if is_one && !self.was_another(raft_id) {
            return Ok(());
        }
        match self.manage(raft_id).await.map(drop) {
            Ok(()) => self.fault = None,
            Err(error) if error.is_permanent() => {
                let now = StorageFault::of(&error);
                if self.fault.as_ref().is_none_or(|fault| fault.why != now.why) {
                    tracing::error!(why = now.why, "failed to start the manager; the node's tasks keep running");
                }
                self.fault = Some(now);
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Stops the manager and removes its data, also that of a demotion which was interrupted, or of an earlier membership.
    async fn step_down(&mut self) {
        let identity = self.parts.key_store.credentials().identity();
        let fault = self.fault.take();
        let was_manager = self.manager.is_some() || fault.is_some() || self.parts.remotes.settings().raft_id.is_some();
        // A node that joins as a manager is a worker at first, and keeps its backups.
        let has_backups = identity.role == Role::Worker && backups::exist(&self.paths.backups(), identity.cluster);
        if !was_manager && !has_backups && !self.paths.log().exists() && !self.parts.key_store.is_sealed() {
            return;
        }
        self.stop().await;
        self.parts.remotes.update(|settings| settings.raft_id = None);
        // A worker must not store the swarm's secrets. The managers have their own backups.
        if !self.keeps_backups
            && let Err(error) = backups::remove(&self.paths.backups(), identity.cluster)
        {
            tracing::warn!(%error, "failed to remove backups after demotion");
        }
        if let Err(error) = raft::remove_log(&self.paths.log()) {
            tracing::warn!(%error, "failed to remove the Raft log after demotion");
        }
        // Last, because the data key opens the log.
        let key_store = Arc::clone(&self.parts.key_store);
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || key_store.lock(None)).await {
            // The next start would wait for an unlock key, which workers do not use.
            tracing::error!(error = &error as &dyn std::error::Error, "failed to unlock the keys after demotion");
        }
    }

    /// Starts the manager once the certificate has that role, and requests renewal until the roles match: the manager
    /// that signed last may not have known of the change.
    async fn follow(&mut self) -> Result<(), NodeError> {
        let Some(held) = &self.held else { return Ok(()) };
        if held.role != self.parts.key_store.credentials().identity().role {
            self.renewal.renew_now();
            return Ok(());
        }
        match (held.role, held.raft_id) {
            (Role::Manager, Some(raft_id)) => self.try_to_manage(raft_id).await,
            // A worker, or in transition: wait for the next node record.
            (Role::Manager, None) | (Role::Worker, _) => Ok(()),
        }
    }
}
