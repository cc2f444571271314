//! Swarm commands: init, join, unlock and leave.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use super::{Node, State, recovery, repair};
use crate::api::{Init, Join, LocalNodeState};
use crate::cluster::ca::UnlockKey;
use crate::cluster::raft::RecoveredState;
use crate::cluster::rpc;
use crate::cluster::trust::{self, KeyStore, KeyStoreError};
use crate::manager::leader::renewed_keys;
use crate::model::cluster::{Cluster, MANAGEMENT_PORT, RootCa};
use crate::model::format::FORMAT;
use crate::model::id::{ClusterId, NetworkId, NodeId};
use crate::model::meta::{Annotations, Labels};
use crate::model::network::{Network, NetworkSpec};
use crate::model::node::{Engine, Node as Object, NodeDescription, Plugin, Role};
use crate::model::resources::{Platform, Resources};
use crate::node::address::listen_addr;
use crate::node::address::remotes::with_port;
use crate::node::address::settings::{KnownManager, PublishedAt, Settings};
use crate::node::error::NodeError;
use crate::node::member::bind_gossip;
use crate::node::membership::intent::Intent;
use crate::node::membership::plan::{File, Resignation};
use crate::report::chain;
use crate::runtime::Runtime;
use crate::store::Tx;

/// Timeout for each of the two join calls.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for a joining manager to become a voter. The join fails if no other manager has reached it by then.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(20);
/// Raft id of the first manager.
const FIRST_RAFT_ID: u64 = 1;

impl Node {
    pub(crate) async fn init(&mut self, init: Init) -> Result<NodeId, NodeError> {
        if init.force_new_cluster && self.is_outside().is_err() {
            return self.force_new_cluster(&init).await;
        }
        self.is_outside()?;
        let context = Arc::clone(&self.context);
        let advertise = listen_addr::advertise(&init.advertise_addr, &init.listen_addr, None)?;
        let settings = Settings {
            data_path_port: Some(init.data_path_port),
            published_at: PublishedAt::All,
            ..Settings::chosen(&init.listen_addr, advertise, &init.data_path_addr).await?
        };
        drop(bind_gossip(&context, &settings, 0).await?);
        let (cluster_id, node_id) = (ClusterId::random(&mut rand::rng()), NodeId::random(&mut rand::rng()));
        let life = init.spec.ca.node_cert_expiry;
        let (root_ca, joined) = trust::bootstrap(cluster_id, node_id, life, &context.clock)?;
        let staging = self.files.stage()?;
        let lock = UnlockKey::from_slice(&init.unlock_key.0);
        let joined = trust::Joined { lock: lock.clone(), ..joined };
        let key_store = Arc::new(KeyStore::adopt(staging.keys(), joined, context.clock.clone())?);
        let mut cluster = Cluster::new(cluster_id);
        cluster.root_ca = RootCa { last_forced_rotation: init.spec.ca.force_rotate, ..root_ca };
        cluster.data_path_port = init.data_path_port;
        cluster.subnet_size = init.subnet_size;
        cluster.last_raft_id = FIRST_RAFT_ID;
        cluster.shared_keys = renewed_keys(&[], context.clock.now()).unwrap_or_default();
        if !init.default_address_pools.is_empty() {
            cluster.default_address_pools.clone_from(&init.default_address_pools);
        }
        (cluster.spec, cluster.unlock_key) = (init.spec, init.unlock_key);
        // The tasks of an imported swarm may depend on their machine's credentials.
        if cluster.spec.annotations.labels.remove(crate::model::cluster::IMPORT_LABEL).is_none() {
            cluster.egress_firewall = crate::model::firewall::metadata_bans();
        }
        let mut own = recovery::only_manager(node_id, FIRST_RAFT_ID, advertise, key_store.to_record());
        own.spec.availability = init.availability;
        // The ingress network is allocated before the node's first announcement.
        own.subnets = listen_addr::subnets();
        let state = RecoveredState::default();
        self.to_amend(&state).update(|tx| begin(tx, &cluster, &own)).await?;
        recovery::commit(staging, key_store, state, Settings { raft_id: Some(FIRST_RAFT_ID), ..settings }).await?;
        if let Err(error) = self.complete(lock.as_ref()).await {
            // The next attempt starts from scratch.
            return self.abandon().await.and(Err(error));
        }
        self.until_it_leads().await;
        self.run_until(Instant::now() + PROMOTION_TIMEOUT, Self::is_registered).await?;
        Ok(node_id)
    }

    /// Whether the leader has stored this node's description, so that commands find it by its name. True if it never will.
    fn is_registered(&self) -> bool {
        self.member().is_none_or(|member| member.role.record.is_some())
    }

    /// Applies the plan for a command's intent, and fails if the node ends up with a fault.
    async fn complete(&mut self, lock: Option<&UnlockKey>) -> Result<(), NodeError> {
        self.resume_with(lock).await?;
        self.fault().map_or(Ok(()), |fault| Err(NodeError::Fault(fault.why.clone())))
    }

    /// Checked again here: another command may have run since the API's check.
    pub(crate) fn is_outside(&self) -> Result<(), NodeError> {
        if matches!(self.state, State::Stopped(_)) { Ok(()) } else { Err(NodeError::InSwarm) }
    }

    pub(crate) async fn join(&mut self, join: Join) -> Result<(), NodeError> {
        self.is_outside()?;
        let context = Arc::clone(&self.context);
        let remotes: Vec<_> = join.remotes.iter().map(|remote| with_port(remote, MANAGEMENT_PORT)).collect();
        let found = if join.advertise_addr.is_empty() { listen_addr::towards(&remotes).await } else { None };
        let advertise = listen_addr::advertise(&join.advertise_addr, &join.listen_addr, found)?;
        let availability = match join.availability {
            crate::model::node::Availability::Active => "active",
            crate::model::node::Availability::Pause => "pause",
            crate::model::node::Availability::Drain => "drain",
        };
        // Validate before joining; otherwise an unusable node would stay in the node list.
        let mut settings = Settings::chosen(&join.listen_addr, advertise, &join.data_path_addr).await?;
        drop(bind_gossip(&context, &settings, 0).await?);
        let staging = self.files.stage()?;
        settings.save(&staging.path(File::Settings))?;
        let joined = trust::join(
            &rpc::tcp(),
            &remotes,
            &join.token,
            availability,
            Some(settings.vtep()),
            &context.clock,
            JOIN_TIMEOUT,
        )
        .await?;
        settings.managers = remotes.into_iter().map(|address| KnownManager::new(None, address, false)).collect();
        let lock = joined.lock.clone();
        let role = KeyStore::adopt(staging.keys(), joined, context.clock.clone())?.credentials().identity().role;
        settings.save(&staging.path(File::Settings))?;
        staging.commit()?;
        let admitted = self.until_admitted(role, lock.as_ref()).await;
        // Only a refusal that outlasts the wait counts: a reinstalled host is refused until its former session times out.
        let refusal = context.snapshot.refusal().filter(|_| self.member().is_some_and(|it| it.role.record.is_none()));
        match refusal.map_or(admitted, |why| Err(NodeError::Refused(why))) {
            Ok(()) => Ok(()),
            // The node may have tasks already: leave, so that peers neither wait for it nor send clients to it.
            Err(error) => self.abandon().await.and(Err(error)),
        }
    }

    /// Waits until a worker has registered with the leader, and so can get tasks, or a manager is a voter. A slow admission continues
    /// in the background.
    async fn until_admitted(&mut self, role: Role, lock: Option<&UnlockKey>) -> Result<(), NodeError> {
        self.complete(lock).await?;
        let deadline = Instant::now() + PROMOTION_TIMEOUT;
        let is_over = |node: &Self| match role {
            Role::Worker => node.is_registered(),
            Role::Manager => node.fault().is_some() || node.manager().is_some() && node.is_registered(),
        };
        if self.run_until(deadline, is_over).await? {
            self.complete(None).await?;
            let Some(raft) = self.manager().map(|manager| manager.raft.clone()) else { return Ok(()) };
            let mut status = raft.watch();
            // The events of these few seconds wait in the agent's queue.
            let gets_vote = status.until(|status| status.voters.contains_key(&raft.id()));
            if let Ok(Some(_)) = timeout_at(deadline, gets_vote).await {
                return Ok(());
            }
        }
        let settings = self.member().ok_or(NodeError::Stopping)?.remotes.settings();
        let (advertise, within) = (settings.advertise, PROMOTION_TIMEOUT);
        repair::other_manager(settings).await.ok_or(NodeError::NoManagerLeft { within })?;
        match self.manager() {
            Some(manager) if !manager.raft.was_contacted() => Err(NodeError::NotReached { advertise, within }),
            _ => Ok(()),
        }
    }

    /// Handles events while a command waits. Returns false at the deadline.
    async fn run_until(&mut self, deadline: Instant, is_over: impl Fn(&Self) -> bool) -> Result<bool, NodeError> {
        while !is_over(self) {
            let Ok(event) = timeout_at(deadline, self.next()).await else { return Ok(false) };
            self.handle_event(event?).await?;
        }
        Ok(true)
    }

    pub(crate) async fn unlock(&mut self, key: &str) -> Result<(), NodeError> {
        let State::Locked(locked) = &self.state else { return Err(KeyStoreError::NotLocked.into()) };
        let key = key.parse().map_err(|error| NodeError::KeyStore(KeyStoreError::Unlock(error)))?;
        self.state = State::Stopped(Some(Arc::new(locked.unlock(&key)?)));
        self.reconcile().await
    }

    /// Leaves the swarm, removing the node's tasks, data path and swarm state.
    ///
    /// A manager tries once to give up its vote, and leaves in any case. If the daemon is interrupted in that, the next one tries
    /// until it succeeds, because nobody is there to accept the loss of the quorum.
    pub(crate) async fn leave(&mut self) -> Result<(), NodeError> {
        if self.describe().node_state == LocalNodeState::Manager {
            self.files.store(Intent::Resigning)?;
            self.reconcile().await?;
            let is_over = |node: &Self| node.member().is_none_or(|it| it.role.resignation == Resignation::Failed);
            if let Err(error) = self.run_until(Instant::now() + PROMOTION_TIMEOUT, is_over).await {
                tracing::warn!(error = chain(&error), "failed to demote this manager before leaving");
            }
        }
        if self.is_outside().is_ok() { Ok(()) } else { self.abandon().await }
    }

    /// Leaves without asking the managers.
    async fn abandon(&mut self) -> Result<(), NodeError> {
        self.files.store(Intent::Leaving)?;
        self.complete(None).await
    }
}

/// Creates the initial objects of a swarm.
fn begin(tx: &mut Tx, cluster: &Cluster, own: &Object) -> Result<(), crate::store::Error> {
    tx.create(cluster.clone())?;
    tx.create(own.clone())?;
    let annotations = Annotations::named("ingress");
    let spec = NetworkSpec { annotations, ingress: true, ..NetworkSpec::default() };
    tx.create(Network::new(NetworkId::from_u128(own.id.to_u128().rotate_left(64)), spec))
}

/// Builds the node description.
pub(crate) fn description(runtime: &Runtime, config: &crate::node::Config) -> NodeDescription {
    let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let kibibytes = meminfo
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:")?.trim().strip_suffix(" kB")?.trim().parse::<i64>().ok());
    let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let plugin = |kind: &str, name: &str| Plugin { kind: kind.to_owned(), name: name.to_owned() };
    NodeDescription {
        hostname: listen_addr::hostname(),
        platform: Platform { architecture: std::env::consts::ARCH.to_owned(), os: "linux".to_owned() },
        resources: Resources {
            nano_cpus: i64::try_from(cpus).unwrap_or(1) * 1_000_000_000,
            memory_bytes: kibibytes.unwrap_or(0) * 1024,
            generic: config.generic_resources.clone(),
        },
        engine: Engine {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            labels: Labels::from_iter(
                config.permissions.labels().chain([("mesh.runtime".to_owned(), runtime.description().engine)]),
            ),
            plugins: vec![plugin("Log", "json-file"), plugin("Network", "overlay"), plugin("Volume", "local")],
        },
        format: FORMAT,
        ..NodeDescription::default()
    }
}
