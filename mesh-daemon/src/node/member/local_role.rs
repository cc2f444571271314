//! The local manager, and the steps of a [plan](crate::node::membership::plan) that concern it. `manager::leader::roles` is the leader's
//! side of a role change, and has the rules of both.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::storage_fault::StorageFault;
use crate::cluster::ca::UnlockKey;
use crate::cluster::rpc::ManagerAddr;
use crate::cluster::trust::{KeyStore, KeyStoreError, Renewal};
use crate::model::assignment::NodeRecord;
use crate::model::node::Role;
use crate::node::error::{NodeError, blocking};
use crate::node::manager::{Manager, ManagerConfig, ManagerEvent, backups, divergence, pushed_images};
use crate::node::membership::plan::{Autolock, ManagerState, MemberFacts, Resignation, RoleStep, Session};
use crate::node::paths::Paths;
use crate::report::chain;
use crate::store::{Store, View};

/// A node's role, and its manager while it is one.
pub(crate) struct LocalRole {
    pub(crate) manager: Option<Manager>,
    pub(crate) fault: Option<StorageFault>,
    /// Role and Raft id of the latest node record from the leader.
    pub(crate) record: Option<(Role, Option<u64>)>,
    pub(crate) resignation: Resignation,
    /// Also obtains the certificate for a new role. The owner of this struct runs it.
    pub(crate) renewal: Arc<Renewal>,
    /// The swarm as the manager has last confirmed it, until seal and backups follow it.
    view: Option<View>,
    /// The state of a manager that differs from the leader's, until it is saved.
    diverged: Option<View>,
    /// The backup that is being written. Steps that remove backups wait for it.
    backup: JoinSet<()>,
    parts: ManagerConfig,
    paths: Paths,
    /// Publishes the store to the API.
    stores: watch::Sender<Option<Store>>,
    seal_after: watch::Receiver<Instant>,
}

impl LocalRole {
    /// Starts as a worker.
    pub(crate) fn new(
        parts: ManagerConfig,
        paths: Paths,
        stores: watch::Sender<Option<Store>>,
        seal_after: watch::Receiver<Instant>,
    ) -> Self {
        let ManagerConfig { key_store, peers, remotes, clock, .. } = parts.clone();
        let managers = move || {
            remotes
                .manager_addrs()
                .into_iter()
                .map(|it| ManagerAddr { address: remotes.dial_addr(&it.address), ..it })
                .collect()
        };
        let renewal = Arc::new(Renewal::new(key_store, peers, clock, managers, rand::random::<f64>));
        let (resignation, backup) = (Resignation::Due, JoinSet::new());
        Self {
            manager: None,
            fault: None,
            record: None,
            resignation,
            renewal,
            view: None,
            diverged: None,
            backup,
            parts,
            paths,
            stores,
            seal_after,
        }
    }

    /// All that a plan needs but the agent's part.
    pub(crate) fn facts(&self) -> MemberFacts {
        let key_store = &self.parts.key_store;
        let identity = key_store.credentials().identity();
        let autolock = self.view.as_ref().map(|_| match self.unlock_key() {
            key if key_store.is_sealed_with(key.as_ref()) => Autolock::Applied,
            Some(_) => Autolock::NewKey,
            None => Autolock::Disabled,
        });
        let autolock = autolock.filter(|it| *it != Autolock::NewKey || *self.seal_after.borrow() <= Instant::now());
        MemberFacts {
            certificate: identity.role,
            record: self.record,
            session: Session::None,
            is_dismissed: false,
            raft_id: self.parts.remotes.settings().raft_id,
            manager: match (&self.manager, &self.fault) {
                (Some(_), _) => ManagerState::Running,
                (None, Some(fault)) if !fault.is_due() => ManagerState::Faulty,
                (None, _) => ManagerState::Stopped,
            },
            resignation: self.resignation,
            has_backups: backups::exist(&self.paths.backups(), identity.cluster),
            is_sealed: key_store.is_sealed(),
            has_old_keys: key_store.has_old_keys(),
            autolock,
        }
    }

    fn unlock_key(&self) -> Option<UnlockKey> {
        UnlockKey::from_slice(&self.view.as_ref()?.cluster()?.unlock_key.0)
    }

    /// Takes a node record from the leader.
    pub(crate) fn set_record(&mut self, own: &NodeRecord) {
        self.record = Some((own.role, own.raft_id));
        self.renew_for_role();
    }

    /// Called every second.
    pub(crate) fn tick(&mut self) {
        if self.resignation == Resignation::Failed {
            self.resignation = Resignation::Due;
        }
        self.renew_for_role();
    }

    /// Requests renewal until the roles match: the manager that signed last may not have known of the change.
    fn renew_for_role(&self) {
        if self.record.is_some_and(|(role, _)| role != self.parts.key_store.credentials().identity().role) {
            self.renewal.renew_now();
        }
    }

    /// Waits until the manager has changed the facts. Cancel-safe.
    ///
    /// # Errors
    ///
    /// If one of its components has ended.
    pub(crate) async fn changed(&mut self) -> Result<(), NodeError> {
        let Some(manager) = &mut self.manager else { return std::future::pending().await };
        let event = tokio::select! {
            event = manager.next() => event?,
            Ok(()) = self.seal_after.changed() => return Ok(()),
        };
        match event {
            ManagerEvent::Confirmed(view) => self.view = Some(view),
            ManagerEvent::Diverged(view) => self.diverged = Some(view),
            ManagerEvent::Resigned(Ok(())) => self.resignation = Resignation::Done,
            ManagerEvent::Resigned(Err(error)) => {
                tracing::warn!(
                    error = chain(&error),
                    "failed to demote this manager before leaving; it may remain a Raft voter"
                );
                self.resignation = Resignation::Failed;
            }
        }
        Ok(())
    }

    /// Stops a manager that has diverged. It stays faulty until the node is demoted.
    pub(crate) async fn retire_if_diverged(&mut self) {
        let Some((view, manager)) = self.diverged.take().zip(self.manager.as_ref()) else { return };
        self.stores.send_replace(None);
        let own = self.parts.key_store.credentials().identity().node;
        let fault = StorageFault::of(
            &divergence::retire(manager, view, own, self.paths.backups(), self.parts.clock.now()).await,
        );
        tracing::error!("{}", fault.why);
        self.stop().await;
        self.fault = Some(fault);
    }

    pub(crate) async fn apply(&mut self, step: RoleStep) -> Result<(), NodeError> {
        let (own, folder) = (self.parts.key_store.credentials().identity(), self.paths.backups());
        if matches!(step, RoleStep::RemoveBackups | RoleStep::RemoveUnencryptedBackups) {
            self.backup.join_next().await;
        }
        match (step, &mut self.manager) {
            (RoleStep::StartManager(raft_id), _) => self.start(raft_id).await?,
            (RoleStep::StopManager, _) => self.stop().await,
            (RoleStep::SaveRaftId(raft_id), _) => self.parts.remotes.save_raft_id(raft_id)?,
            (RoleStep::RemoveBackups, _) => {
                pushed_images::retain(&self.parts.blobs, BTreeSet::new(), Duration::ZERO).await;
                blocking(move || backups::remove(&folder, own.cluster)).await?;
            }
            (RoleStep::RemoveUnencryptedBackups, _) => {
                blocking(move || backups::remove_unencrypted(&folder, own.cluster)).await?;
            }
            (RoleStep::BackUp, _) => {
                self.backup.try_join_next();
                // With a disk so slow that the last one is still being written, this one is skipped.
                if let Some(view) = self.view.take().filter(|_| self.backup.is_empty()) {
                    let now = self.parts.clock.now();
                    self.backup.spawn_blocking(move || backups::back_up(&view, &folder, now));
                }
            }
            (RoleStep::Seal, _) => {
                let key = self.unlock_key();
                self.change_keys(move |keys| keys.lock(key)).await?;
            }
            (RoleStep::Unseal, _) => self.change_keys(|keys| keys.lock(None)).await?,
            (RoleStep::DropOldKeys, _) => self.change_keys(KeyStore::forget_old).await?,
            (RoleStep::Reencrypt, Some(manager)) => manager.disk.rotate_key().await.map_err(NodeError::Seal)?,
            (RoleStep::Resign, Some(manager)) => {
                manager.resign(own.node);
                self.resignation = Resignation::Running;
            }
            (RoleStep::Reencrypt | RoleStep::Resign, None) => return Err(NodeError::NotManager),
        }
        Ok(())
    }

    async fn change_keys(
        &self,
        change: impl FnOnce(&KeyStore) -> Result<(), KeyStoreError> + Send + 'static,
    ) -> Result<(), NodeError> {
        let key_store = Arc::clone(&self.parts.key_store);
        blocking(move || Ok(change(&key_store)?)).await
    }

    /// Records a storage fault, and lets the rest of the node run.
    async fn start(&mut self, raft_id: u64) -> Result<(), NodeError> {
        match Manager::start(self.parts.clone(), &self.paths, raft_id).await {
            Ok(manager) => {
                self.stores.send_replace(Some(manager.store.clone()));
                (self.manager, self.fault) = (Some(manager), None);
            }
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

    /// Stops the manager and keeps its files.
    pub(crate) async fn stop(&mut self) {
        self.stores.send_replace(None);
        (self.fault, self.view) = (None, None);
        if let Some(manager) = self.manager.take() {
            manager.stop().await;
        }
    }
}
