//! Swarm commands: init, join, unlock and leave.

use std::time::Duration;

use super::{recovery, repair};
use crate::api::{Init, Join};
use crate::cluster::ca::NodeFiles;
use crate::cluster::raft::{Raft, Status, remove_log};
use crate::cluster::rpc;
use crate::cluster::trust::{self, KeyStore, KeyStoreError};
use crate::model::cluster::{Cluster, MANAGEMENT_PORT, RootCa};
use crate::model::format::FORMAT;
use crate::model::id::{ClusterId, NetworkId, NodeId};
use crate::model::meta::{Annotations, Labels};
use crate::model::network::{Network, NetworkSpec};
use crate::model::node::{Engine, Node as Object, NodeDescription, Plugin, Role};
use crate::model::resources::{GenericResource, Platform, Resources};
use crate::node::address::listen_addr;
use crate::node::address::remotes::with_port;
use crate::node::address::settings::{KnownManager, PublishedAt, Settings, SettingsError};
use crate::node::error::NodeError;
use crate::node::manager::renewed;
use crate::node::member::{Member, bind_gossip};
use crate::node::{Node, State, clean};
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
        if init.force_new_cluster && !matches!(self.state, State::Outside) {
            return self.force_new_cluster(&init).await;
        }
        self.is_outside()?;
        let context = std::sync::Arc::clone(&self.context);
        let advertise = listen_addr::advertise(&init.advertise_addr, &init.listen_addr, None)?;
        let settings = Settings {
            data_path_port: Some(init.data_path_port),
            published_at: PublishedAt::All,
            ..Settings::chosen(&init.listen_addr, advertise, &init.data_path_addr).await?
        };
        let (cluster_id, node_id) = (ClusterId::random(&mut rand::rng()), NodeId::random(&mut rand::rng()));
        let life = init.spec.ca.node_cert_expiry;
        let (root_ca, joined) = trust::bootstrap(cluster_id, node_id, life, &context.clock)?;
        let key_store = self.save_identity(&settings, joined).await?;
        let mut cluster = Cluster::new(cluster_id);
        cluster.root_ca = RootCa { last_forced_rotation: init.spec.ca.force_rotate, ..root_ca };
        cluster.data_path_port = init.data_path_port;
        cluster.subnet_size = init.subnet_size;
        cluster.last_raft_id = FIRST_RAFT_ID;
        cluster.shared_keys = renewed(&[], cluster.format, context.clock.now()).unwrap_or_default();
        if !init.default_address_pools.is_empty() {
            cluster.default_address_pools.clone_from(&init.default_address_pools);
        }
        cluster.spec = init.spec;
        let mut own = recovery::only_manager(node_id, FIRST_RAFT_ID, advertise, key_store.to_record());
        own.spec.availability = init.availability;
        // The ingress network is allocated before the node's first announcement.
        own.subnets = listen_addr::subnets();
        let made = self.bootstrap(key_store, settings, cluster, own).await;
        if made.is_err() {
            // Clean up, so that the next attempt starts from scratch.
            self.reset().await;
        }
        made.map(|()| node_id)
    }

    async fn bootstrap(
        &mut self,
        key_store: KeyStore,
        settings: Settings,
        cluster: Cluster,
        own: Object,
    ) -> Result<(), NodeError> {
        let advertise = settings.advertise;
        let node_id = own.id;
        let mut member =
            Member::start(std::sync::Arc::clone(&self.context), std::sync::Arc::new(key_store), settings).await?;
        let bootstrapped = async {
            let manager = member.role.manage(FIRST_RAFT_ID).await?;
            manager.bootstrap(node_id, advertise, rand::random()).await?;
            Ok::<_, NodeError>(manager.store.update(|tx| begin(tx, &cluster, &own)).await?)
        };
        if let Err(error) = bootstrapped.await {
            // Otherwise its tasks and its port holder would outlive the clean-up.
            member.leave().await;
            return Err(error);
        }
        member.remotes.update(|settings| {
            settings.managers = vec![KnownManager::new(Some(node_id), advertise.to_string(), true)];
        });
        self.state = State::Member(Box::new(member));
        Ok(())
    }

    /// Saves the settings and keys of a new member. A failure leaves neither behind.
    async fn save_identity(&mut self, settings: &Settings, joined: trust::Joined) -> Result<KeyStore, NodeError> {
        let (paths, clock) = (&self.context.paths, self.context.clock.clone());
        // Settings go first: keys without settings are an error state.
        let saved = settings.save(&paths.settings()).map_err(NodeError::from);
        let saved = saved.and_then(|()| Ok(KeyStore::adopt(NodeFiles::new(paths.swarm()), joined, clock)?));
        if saved.is_err() {
            self.reset().await;
        }
        saved
    }

    /// Checks that the gossip port is free and the state directory writable.
    async fn check_can_start(&mut self, settings: &Settings) -> Result<(), NodeError> {
        drop(bind_gossip(&self.context, settings, 0).await?);
        let path = self.context.paths.settings();
        settings.save(&path)?;
        Ok(std::fs::remove_file(&path).map_err(|source| SettingsError::Write { path, source })?)
    }

    /// Checked again here: another command may have run since the API's check.
    pub(crate) fn is_outside(&self) -> Result<(), NodeError> {
        if matches!(self.state, State::Outside) { Ok(()) } else { Err(NodeError::InSwarm) }
    }

    pub(crate) async fn join(&mut self, join: Join) -> Result<(), NodeError> {
        self.is_outside()?;
        let context = std::sync::Arc::clone(&self.context);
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
        self.check_can_start(&settings).await?;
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
        let key_store = self.save_identity(&settings, joined).await?;
        let role = key_store.credentials().identity().role;
        let started = async {
            let mut member =
                Member::start(std::sync::Arc::clone(&context), std::sync::Arc::new(key_store), settings).await?;
            let is_in = match role {
                Role::Manager => become_manager(&mut member, advertise).await,
                Role::Worker => until_registered(&mut member).await,
            };
            // Only a refusal that outlasts the wait counts: a reinstalled host is refused until its former session times out.
            let refusal = context.snapshot.refusal().filter(|_| !member.role.is_known());
            match refusal.map_or(is_in, |why| Err(NodeError::Refused(why))) {
                Ok(()) => Ok(member),
                // The node may have tasks already: leave, so that peers neither wait for it nor send clients to it.
                Err(error) => {
                    member.leave().await;
                    Err(error)
                }
            }
        };
        match started.await {
            Ok(member) => {
                self.state = State::Member(Box::new(member));
                Ok(())
            }
            Err(error) => {
                self.reset().await;
                Err(error)
            }
        }
    }

    pub(crate) async fn unlock(&mut self, key: &str) -> Result<(), NodeError> {
        let State::Locked(locked) = &self.state else { return Err(KeyStoreError::NotLocked.into()) };
        let key = key.parse().map_err(|error| NodeError::KeyStore(KeyStoreError::Unlock(error)))?;
        let key_store = locked.unlock(&key)?;
        self.enter(std::sync::Arc::new(key_store)).await.or_else(|error| self.enter_error_state(error))
    }

    /// Leaves the swarm, removing the node's tasks, data path and swarm state.
    pub(crate) async fn leave(&mut self) -> Result<(), NodeError> {
        if let State::Member(member) = std::mem::replace(&mut self.state, State::Outside) {
            member.leave().await;
        }
        self.reset().await;
        Ok(())
    }

    pub(crate) async fn reset(&mut self) {
        let context = &self.context;
        if let State::Member(member) = std::mem::replace(&mut self.state, State::Outside) {
            member.leave().await;
        }
        clean::machine(&context.paths, &context.runtime_with_events, &context.datapath.pins).await;
        context.firewall.follow(Default::default()).await;
        if let Err(error) = self.quarantine().remove() {
            tracing::warn!(%error, "failed to remove quarantined files");
        }
        if let Err(error) = remove_log(&context.paths.log()) {
            tracing::warn!(%error, "failed to remove the Raft log");
        }
        for path in [context.paths.settings(), context.paths.assignments()] {
            match std::fs::remove_file(&path) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    tracing::warn!(path = %path.display(), %error, "failed to remove a file");
                }
                _ => {}
            }
        }
        // Keys go last: without them a restart would assume no swarm and keep the leftover files.
        if let Err(error) = NodeFiles::new(context.paths.swarm()).remove() {
            tracing::warn!(error = &error as &dyn std::error::Error, "failed to remove the node's keys");
        }
    }
}

/// Waits until the node has registered with the leader, and so has a host name and can get tasks. A slow registration
/// continues in the background.
async fn until_registered(member: &mut Member) -> Result<(), NodeError> {
    let deadline = tokio::time::Instant::now() + PROMOTION_TIMEOUT;
    while !member.role.is_known() {
        match tokio::time::timeout_at(deadline, member.next()).await {
            Ok(event) => member.handle_event(event?).await?,
            Err(_) => return check_manager_reachable(member).await,
        }
    }
    Ok(())
}

/// Fails unless a known manager still accepts connections: the join could never complete.
async fn check_manager_reachable(member: &Member) -> Result<(), NodeError> {
    let answers = repair::other_manager(member.remotes.settings()).await.is_some();
    if answers { Ok(()) } else { Err(NodeError::NoManagerLeft { within: PROMOTION_TIMEOUT }) }
}

/// Waits until a joining manager is a voter. A slow promotion continues in the background.
async fn become_manager(member: &mut Member, advertise: std::net::SocketAddr) -> Result<(), NodeError> {
    let deadline = tokio::time::Instant::now() + PROMOTION_TIMEOUT;
    loop {
        let raft = member.role.manager.as_ref().map(|manager| manager.raft.clone());
        let event = tokio::select! {
            event = member.next() => event?,
            Some(_) = gets_vote(raft) => return Ok(()),
            () = tokio::time::sleep_until(deadline) => break,
        };
        member.handle_event(event).await?;
        if let Some(fault) = &member.role.fault {
            return Err(NodeError::Address(fault.why.clone().into()));
        }
    }
    check_manager_reachable(member).await?;
    match &member.role.manager {
        Some(manager) if !manager.raft.was_contacted() => {
            Err(NodeError::NotReached { advertise, within: PROMOTION_TIMEOUT })
        }
        _ => Ok(()),
    }
}

/// Waits until this manager is a voter.
async fn gets_vote(raft: Option<Raft>) -> Option<Status> {
    let raft = raft?;
    raft.watch().until(|status| status.voters.contains_key(&raft.id())).await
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
pub(crate) fn description(runtime: &dyn Runtime, generic: Vec<GenericResource>) -> NodeDescription {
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
            generic,
        },
        engine: Engine {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            labels: Labels::from([("mesh.runtime".to_owned(), runtime.description().engine)]),
            plugins: vec![plugin("Log", "json-file"), plugin("Network", "overlay"), plugin("Volume", "local")],
        },
        tls: Default::default(),
        format: FORMAT,
        leaving: false,
        problems: Vec::new(),
        cannot_encrypt: String::new(),
        listeners: Vec::new(),
    }
}
