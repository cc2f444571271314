//! Disaster recovery: `--force-new-cluster` and restore from a backup.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::{Node, State};
use crate::api::{Init, Restore};
use crate::cluster::backup::{self, BackupError};
use crate::cluster::ca::{self, UnlockKey};
use crate::cluster::raft::{RaftMember, RecoveredState, Storage, StorageError};
use crate::cluster::rpc::{Credentials, Peers};
use crate::cluster::trust::{self, Joined, KeyStore, KeyStoreError};
use crate::manager::leader::renewed_keys;
use crate::model::cluster::Cluster;
use crate::model::id::{ClusterId, NodeId};
use crate::model::node::{Certificate, ManagerStatus, Node as Object, Reachability, Role};
use crate::model::service::Service;
use crate::node::address::listen_addr;
use crate::node::address::settings::{KnownManager, Settings};
use crate::node::error::{NodeError, blocking};
use crate::node::manager::fencing::Original;
use crate::node::member::bind_gossip;
use crate::node::membership::files::Staging;
use crate::node::membership::plan::File;
use crate::store::{Local, Store, Tables, Tx, conversion};
use crate::volume::doubt_all;

/// Maximum wait for the old Raft log to be closed.
const LOG_RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay between attempts to open it.
const RETRY_DELAY: Duration = Duration::from_millis(100);

impl Node {
    /// Continues as the only manager with the local state, removing the other managers. On failure the node resumes as it was.
    pub(crate) async fn force_new_cluster(&mut self, init: &Init) -> Result<NodeId, NodeError> {
        let member = self.member().filter(|member| member.role.manager.is_some()).ok_or(NodeError::NotManager)?;
        let (key_store, mut settings) = (Arc::clone(&member.key_store), member.remotes.settings());
        let own = key_store.credentials().identity().node;
        settings.set_addresses(&init.listen_addr, &init.advertise_addr, &init.data_path_addr).await?;
        let managers = other_managers(&self.manager().ok_or(NodeError::NotManager)?.store.view(), own);
        let original = match managers.len() {
            0 => None,
            // Of two, the other one has no quorum without this one.
            1 => Some(Original::Lost(managers)),
            _ => Some(Original::find(managers, &Peers::new(key_store.credentials())).await),
        };
        self.state = State::Stopped(self.stop().await);
        let recovered = self.recover(key_store, settings, original).await;
        self.reconcile().await?;
        recovered?;
        self.until_it_leads().await;
        Ok(own)
    }

    /// Restores a backup with this node as the only manager. A host at the address of a manager in the backup takes its
    /// identity, so that workers find and trust it. Damaged files stay until the new ones are complete.
    pub(crate) async fn restore(&mut self, restore: Restore) -> Result<NodeId, NodeError> {
        match self.fault() {
            Some(_) => self.check_no_other_manager().await?,
            None => self.is_outside()?,
        }
        let clock = self.context.clock.clone();
        let advertise = listen_addr::advertise(&restore.advertise_addr, &restore.listen_addr, None)?;
        let key = restore.unlock_key.as_deref().map(str::parse::<UnlockKey>).transpose();
        let key = key.map_err(BackupError::from)?;
        let recovered = blocking(move || Ok(backup::read(&restore.backup, key.as_ref())?)).await?;
        let store = self.to_amend(&recovered);
        conversion::convert(&store, None).await?;
        let view = recovered.replica.view();
        let cluster = view.cluster().ok_or(BackupError::Foreign)?;
        let is_at = |node: &&Arc<Object>| node.manager.as_ref().is_some_and(|manager| manager.addr == advertise);
        let own = view.nodes().iter().find(is_at).map_or_else(|| NodeId::random(&mut rand::rng()), |node| node.id);
        let managers = other_managers(&view, own);
        let original = if restore.is_rehearsal {
            Original::Running(managers.first().copied().unwrap_or(advertise))
        } else {
            Original::find(managers, &self.peers_as_stranger(cluster)?).await
        };
        let id = match original {
            // Certificates name the swarm, so no node of the original accepts the copy, whatever its address.
            Original::Running(_) => ClusterId::random(&mut rand::rng()),
            Original::Lost(_) => cluster.id,
        };
        let joined = trust::bootstrap_existing(&cluster.root_ca, id, own, cluster.spec.ca.node_cert_expiry, &clock)?;
        let raft_id = cluster.last_raft_id + 1;
        let settings = Settings {
            data_path_port: Some(cluster.data_path_port),
            raft_id: Some(raft_id),
            published_at: cluster.first_published_at(),
            ..Settings::chosen(&restore.listen_addr, advertise, &restore.data_path_addr).await?
        };
        if self.member().is_none() {
            drop(bind_gossip(&self.context, &settings, 0).await?);
        }
        let staging = self.files.stage()?;
        let lock = UnlockKey::from_slice(&cluster.unlock_key.0);
        let key_store = Arc::new(KeyStore::adopt(staging.keys(), Joined { lock: lock.clone(), ..joined }, clock)?);
        let node = only_manager(own, raft_id, advertise, key_store.to_record());
        let now = self.context.clock.now();
        let edit = |tx: &mut Tx| {
            if id != cluster.id {
                tx.remove::<Cluster>(cluster.id)?;
                tx.create(Cluster { id, ..Cluster::clone(cluster) })?;
            }
            keep_only_self(tx, &node, Some(&original), now)?;
            replace_credentials(tx, now)
        };
        store.update(edit).await?;
        doubt(&store, now).await?;
        commit(staging, key_store, recovered, settings).await?;
        self.resume_with(lock.as_ref()).await?;
        self.until_it_leads().await;
        Ok(own)
    }

    /// Calls a swarm as a manager that it does not know. It may have removed the one whose identity a restore takes.
    fn peers_as_stranger(&self, cluster: &Cluster) -> Result<Peers, NodeError> {
        let (node, clock) = (NodeId::random(&mut rand::rng()), &self.context.clock);
        let joined =
            trust::bootstrap_existing(&cluster.root_ca, cluster.id, node, cluster.spec.ca.node_cert_expiry, clock)?;
        let credentials = Credentials::new(&joined.keys, &joined.roots, clock.clone()).map_err(KeyStoreError::from)?;
        Ok(Peers::new(Arc::new(credentials)))
    }

    /// Applies the plan for staged files, and unlocks their keys if `lock` has sealed them.
    pub(super) async fn resume_with(&mut self, lock: Option<&UnlockKey>) -> Result<(), NodeError> {
        self.reconcile().await?;
        if let (State::Locked(locked), Some(key)) = (&self.state, lock) {
            self.state = State::Stopped(Some(Arc::new(locked.unlock(key)?)));
            self.reconcile().await?;
        }
        Ok(())
    }

    /// A store that edits the state before Raft starts; otherwise the leader would try to reach the lost managers.
    pub(super) fn to_amend(&self, recovered: &RecoveredState) -> Store {
        let replica = recovered.replica.clone();
        Store::new(replica.clone(), Arc::new(Local::new(replica)), self.context.clock.clone())
    }

    async fn recover(
        &self,
        key_store: Arc<KeyStore>,
        settings: Settings,
        original: Option<Original>,
    ) -> Result<(), NodeError> {
        let own = key_store.credentials().identity().node;
        let raft_id = settings.raft_id.ok_or(NodeError::NotManager)?;
        let log = self.open_log(&key_store).await?;
        let recovered = blocking(move || Ok(RecoveredState::of_log(&log)?)).await?;
        let (node, now) =
            (only_manager(own, raft_id, settings.advertise, key_store.to_record()), self.context.clock.now());
        let store = self.to_amend(&recovered);
        conversion::convert(&store, None).await?;
        // Two other managers have had a quorum without this one, so its log may be as outdated as a backup.
        let may_lag = other_managers(&store.view(), own).len() > 1;
        store.update(|tx| keep_only_self(tx, &node, original.as_ref(), now)).await?;
        if may_lag {
            doubt(&store, now).await?;
        }
        commit(self.files.stage()?, key_store, recovered, settings).await
    }

    /// Opens the Raft log, waiting for its lock.
    async fn open_log(&self, key_store: &Arc<KeyStore>) -> Result<Storage, NodeError> {
        let deadline = tokio::time::Instant::now() + LOG_RELEASE_TIMEOUT;
        loop {
            let (path, key_store) = (self.context.paths.log(), Arc::clone(key_store));
            let open = move || -> Result<Storage, NodeError> { Ok(Storage::open(&path, key_store.cipher()?)?) };
            match blocking(open).await {
                Err(NodeError::Storage(StorageError::Locked { .. })) if tokio::time::Instant::now() < deadline => {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                opened => return opened,
            }
        }
    }

    /// Waits for leadership, so that the caller's next request succeeds.
    pub(super) async fn until_it_leads(&self) {
        if let Some(manager) = self.manager() {
            let leads = async { manager.raft.watch().until(|status| status.leads().is_some()).await };
            // After a timeout, that request reports the problem.
            let _late = tokio::time::timeout(LOG_RELEASE_TIMEOUT, leads).await;
        }
    }
}

/// Stages the log and the settings of a swarm whose only manager is this node, and commits all staged files.
pub(crate) async fn commit(
    staging: Staging,
    key_store: Arc<KeyStore>,
    state: RecoveredState,
    mut settings: Settings,
) -> Result<(), NodeError> {
    let member = RaftMember { node_id: key_store.credentials().identity().node, addr: settings.advertise };
    let raft_id = settings.raft_id.ok_or(NodeError::NotManager)?;
    settings.managers = vec![KnownManager::new(Some(member.node_id), member.addr.to_string(), true)];
    blocking(move || {
        let log = Storage::open(&staging.path(File::Log), key_store.cipher()?)?;
        state.begin(&log, raft_id, member, rand::random())?;
        drop(log);
        settings.save(&staging.path(File::Settings))?;
        staging.commit()
    })
    .await
}

/// Marks what a state that may be outdated says of data and of scheduled runs.
async fn doubt(store: &Store, now: jiff::Timestamp) -> Result<(), crate::store::Error> {
    doubt_all(store, now).await?;
    let jobs = Vec::from_iter(store.view().services().iter().filter(|it| it.schedule_status.is_some()).map(|it| it.id));
    let restore = |job: &mut Service| job.schedule_status.iter_mut().for_each(|status| status.restore(now));
    store.batch(None, &jobs, |tx, id| tx.modify::<Service>(*id, restore)).await.map_err(|(_, error)| error)
}

fn other_managers(view: &Tables, own: NodeId) -> Vec<SocketAddr> {
    view.nodes().iter().filter(|node| node.id != own).filter_map(|node| Some(node.manager.as_ref()?.addr)).collect()
}

/// The node object of a sole manager.
pub(crate) fn only_manager(id: NodeId, raft_id: u64, addr: SocketAddr, certificate: Certificate) -> Object {
    let reachability = Reachability::Reachable;
    let manager = ManagerStatus { raft_id, addr, leader: true, reachability, message: String::new() };
    Object { manager: Some(manager), certificate, ..Object::new(id, Role::Manager) }
}

/// Makes `own` the only manager, creating the node if needed. The other managers are removed, as by `docker node rm --force`.
fn keep_only_self(
    tx: &mut Tx,
    own: &Object,
    original: Option<&Original>,
    now: jiff::Timestamp,
) -> Result<(), crate::store::Error> {
    let others: Vec<_> =
        tx.nodes().iter().filter(|node| node.id != own.id && node.manager.is_some()).map(Arc::clone).collect();
    let Some(cluster) = tx.cluster().map(|cluster| cluster.id) else {
        let why = "this manager has not received the swarm's state yet: there is nothing to recover from";
        return Err(crate::store::Error::Refused(why.to_owned()));
    };
    let raft_id = own.manager.as_ref().map_or(0, |manager| manager.raft_id);
    tx.modify::<Cluster>(cluster, |cluster| {
        cluster.last_raft_id = cluster.last_raft_id.max(raft_id);
        original.into_iter().for_each(|original| original.record(cluster, now));
        others.iter().for_each(|node| cluster.remember_removed(node, now));
    })?;
    others.iter().try_for_each(|node| tx.remove::<Object>(node.id))?;
    // Tunnels are not authenticated, so the original's workers would serve the clients of its copy.
    if let Some(Original::Running(_)) = original {
        for worker in Vec::from_iter(tx.nodes().iter().map(|node| node.id).filter(|id| *id != own.id)) {
            tx.modify::<Object>(worker, |it| {
                (it.vteps, it.addresses, it.gossip_addr) = (Vec::new(), Vec::new(), None)
            })?;
        }
    }
    // A manager that just joined may not have replicated its own node yet.
    if tx.nodes().get(own.id).is_none() {
        return tx.create(own.clone());
    }
    tx.modify::<Object>(own.id, |there| {
        (there.role, there.spec.role) = (Role::Manager, Role::Manager);
        there.manager.clone_from(&own.manager);
        there.listens = own.manager.as_ref().map(|manager| manager.addr);
        there.certificate.clone_from(&own.certificate);
    })
}

/// Replaces the join tokens and the gossip and IPsec keys: those of a backup may have been revoked since. Nodes
/// authenticate by certificate, and receive the new keys in their session.
fn replace_credentials(tx: &mut Tx, now: jiff::Timestamp) -> Result<(), crate::store::Error> {
    let Some((id, mut root_ca)) = tx.cluster().map(|cluster| (cluster.id, cluster.root_ca.clone())) else {
        return Ok(());
    };
    for role in [Role::Worker, Role::Manager] {
        let rotated = ca::rotate_token(&mut root_ca, role);
        rotated.map_err(|error| crate::store::Error::Refused(crate::report::chain(&error)))?;
    }
    let keys = renewed_keys(&[], now).unwrap_or_default();
    tx.modify::<Cluster>(id, |cluster| (cluster.root_ca, cluster.shared_keys) = (root_ca, keys))
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;
    use crate::model::clock::Clock;

    #[tokio::test]
    async fn no_token_or_shared_key_of_a_backup_survives() {
        let (now, store) = (Timestamp::UNIX_EPOCH, Store::local(Clock::new(|| Timestamp::UNIX_EPOCH)));
        let mut before = Cluster::new(ClusterId::from_u128(1));
        ca::rotate_token(&mut before.root_ca, Role::Worker).unwrap();
        ca::rotate_token(&mut before.root_ca, Role::Manager).unwrap();
        before.shared_keys = renewed_keys(&renewed_keys(&[], now).unwrap(), now + Duration::from_hours(13)).unwrap();
        store.update(|tx| tx.create(before.clone())).await.unwrap();
        store.update(|tx| replace_credentials(tx, now)).await.unwrap();
        let after = Arc::clone(store.view().cluster().unwrap());
        let roles = |of: &Cluster| {
            let tokens = &of.root_ca.join_tokens;
            [&tokens.worker, &tokens.manager].map(|token| ca::role_of_token(&after.root_ca, &token.parse().unwrap()))
        };
        assert_eq!((roles(&before), roles(&after)), ([None, None], [Some(Role::Worker), Some(Role::Manager)]));
        assert_eq!(renewed_keys(&after.shared_keys, now), None, "every subsystem has a key");
        assert!(after.shared_keys.iter().all(|new| before.shared_keys.iter().all(|old| old.key != new.key)));
    }

    #[tokio::test]
    async fn a_manager_stands_alone_whether_it_has_received_its_own_record_or_not() {
        let (id, addr) = (NodeId::from_u128, SocketAddr::from(([192, 0, 2, 3], 2377)));
        let own = only_manager(id(3), 7, addr, Certificate::default());
        for as_what in [None, Some(Role::Worker), Some(Role::Manager)] {
            let store = Store::local(Clock::new(|| Timestamp::UNIX_EPOCH));
            let stand = async || store.update(|tx| keep_only_self(tx, &own, None, Timestamp::UNIX_EPOCH)).await;
            let refused = stand().await.unwrap_err().to_string();
            assert!(refused.contains("nothing to recover from"), "{refused}");
            let former = only_manager(id(1), 6, addr, Certificate::default());
            let made = store.update(|tx| {
                tx.create(Cluster::new(ClusterId::from_u128(1)))?;
                tx.create(former.clone())?;
                tx.create(Object::new(id(2), Role::Worker))?;
                as_what.map_or(Ok(()), |role| tx.create(Object::new(id(3), role)))
            });
            made.await.unwrap();
            stand().await.unwrap();
            let view = store.view();
            let nodes: Vec<_> = view.nodes().iter().map(|node| (node.id, node.role, node.manager.clone())).collect();
            assert_eq!(nodes, [(id(2), Role::Worker, None), (id(3), Role::Manager, own.manager.clone())]);
            let cluster = view.cluster().unwrap();
            assert_eq!((cluster.last_raft_id, cluster.removed_nodes.len()), (7, 1), "known as {as_what:?}");
        }
    }
}
