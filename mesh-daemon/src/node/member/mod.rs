//! Runs a swarm member: certificates, agent, gossip and, depending on its role, the manager.

pub(crate) mod encryption;
pub(crate) mod expired_cert;
mod gossip_port;
pub(crate) mod host;
pub(crate) mod invitation;
mod leader_watch;
pub(crate) mod local_role;
pub(crate) mod storage_fault;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

pub(crate) use self::gossip_port::bind_gossip;
use self::gossip_port::{gossip_port, ring};
use self::leader_watch::LeaderWatch;
use self::local_role::LocalRole;
use super::address::listen_addr;
use super::address::remotes::Remotes;
use super::address::settings::Settings;
use super::context::NodeContext;
use super::doctor;
use super::error::NodeError;
use super::manager::ManagerConfig;
use super::startup::port_holder::{self, PortHolder};
use crate::agent::{self, Agent, AgentEvent, Managers as _};
use crate::cluster::ca;
use crate::cluster::gossip::{self, Endpoint, NodeKey};
use crate::cluster::rpc::{ManagerAddr, Peers};
use crate::cluster::trust::KeyStore;
use crate::dns::SocketStore;
use crate::model::assignment::Announcement;
use crate::model::cluster::{DATA_PATH_PORT, SharedKey};
use crate::model::firewall::RuleSets;
use crate::model::notifications::Receiver;
use crate::model::problem::Problem;
use crate::model::service::Protocol;
use crate::report::chain;

/// Maximum number of concurrent streams to managers.
const MAX_STREAMS: usize = 256;
/// Interval for checking the certificate.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before renewing again: the signing manager may not have known of the root rotation yet.
const RENEW_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Time for a graceful shutdown: the kernel may still be loading the data path.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// An event for the member to handle.
pub(crate) enum Event {
    /// An event from the agent.
    Agent(AgentEvent),
    /// The manager has changed what the next plan depends on.
    Role,
    /// Periodic maintenance is due.
    Tick,
}

/// A node in a swarm.
pub(crate) struct RunningMember {
    pub(crate) key_store: Arc<KeyStore>,
    pub(crate) remotes: Arc<Remotes>,
    pub(crate) role: LocalRole,
    /// The next renewal attempt, while the managers request one.
    renew_again: Option<tokio::time::Instant>,
    /// The next check for an expired manager certificate.
    signs_at: tokio::time::Instant,
    context: Arc<NodeContext>,
    gossip: gossip::Handle,
    gossip_keys: Vec<SharedKey>,
    holder: Option<PortHolder>,
    agent_events: mpsc::Receiver<AgentEvent>,
    /// The node description sent to the managers.
    announcement: watch::Sender<Announcement>,
    /// Where this node reports the loss of its managers.
    receiver: watch::Sender<Option<Receiver>>,
    stop: CancellationToken,
    tasks: JoinSet<Result<(), NodeError>>,
    streams: JoinSet<()>,
    tick: tokio::time::Interval,
}

/// The management and gossip ports.
fn reserved_ports(context: &NodeContext, settings: &Settings) -> Vec<(Protocol, u16)> {
    let gossip = gossip_port(context, settings);
    vec![(Protocol::Tcp, settings.listen.port()), (Protocol::Tcp, gossip), (Protocol::Udp, gossip)]
}

/// The first problem of each kind.
fn problems(context: &NodeContext) -> Vec<Problem> {
    let mut problems = context.problems();
    problems.dedup_by(|one, other| one.kind == other.kind);
    problems
}

/// Builds the node's addresses and announcement, and spawns the tasks that keep them current.
async fn local_node(
    context: &NodeContext,
    key_store: &Arc<KeyStore>,
    remotes: &Arc<Remotes>,
    tasks: &mut JoinSet<Result<(), NodeError>>,
    stop: &CancellationToken,
) -> Result<(agent::NodeAddresses, watch::Sender<Announcement>), NodeError> {
    let settings = remotes.settings();
    let uplink = listen_addr::interface_of(settings.data_path)?.ok_or(NodeError::Moved(settings.data_path))?;
    let machine = host::read(&settings, context.published_at, &listen_addr::all_addresses()?, &uplink).await;
    let (reserved, known) = (reserved_ports(context, &settings), Arc::clone(remotes));
    let reserved =
        move || [&reserved[..], &[(Protocol::Udp, known.settings().data_path_port.unwrap_or(DATA_PATH_PORT))]].concat();
    // Subscribe before building the announcement, so that no change is missed.
    let changes = key_store.credentials().changes();
    let (mut scanner, mut announced) =
        (host::Scanner::default(), announcement(context, key_store, &settings, &machine));
    let esp = encryption::announce(context, &settings, &mut announced).await;
    // An update that waits for free space would go on if the first announcement named no problem.
    announced.description.problems = problems(context);
    announced.description.listeners = scanner.scan(reserved()).await;
    let (announced, (machine, host)) = (watch::Sender::new(announced), watch::channel(machine));
    tasks.spawn(until(
        stop.clone(),
        host::follow(Arc::clone(remotes), context.published_at, machine, announced.clone()),
    ));
    tasks.spawn(until(stop.clone(), scanner.follow(reserved, announced.clone())));
    tasks.spawn(until(stop.clone(), async {
        NodeError::Broken(crate::report::chain(&crate::datapath::facts::carrier::follow().await))
    }));
    tasks.spawn(announce_trust(Arc::clone(key_store), changes, announced.clone(), stop.clone()));
    tasks.spawn(announce_leaving(context.leaving.subscribe(), announced.clone(), stop.clone()));
    let node_addresses = agent::NodeAddresses {
        node: key_store.credentials().identity().node,
        vtep: settings.data_path,
        host,
        firewall: context.firewall.merged.subscribe(),
        port: settings.data_path_port,
        reserved_ports: reserved_ports(context, &settings),
        masquerade_ports: context.datapath.masquerade_ports,
        esp,
    };
    Ok((node_addresses, announced))
}

async fn until(stop: CancellationToken, part: impl Future<Output = NodeError>) -> Result<(), NodeError> {
    stop.run_until_cancelled(part).await.map_or(Ok(()), Err)
}

/// Builds the initial announcement.
fn announcement(context: &NodeContext, key_store: &KeyStore, settings: &Settings, here: &agent::Host) -> Announcement {
    let mut description = context.description.clone();
    description.hostname = listen_addr::hostname();
    description.tls = ca::issuer_of(&key_store.chain(), &key_store.credentials().roots()).unwrap_or_default();
    Announcement {
        description,
        addr: settings.advertise.ip().to_string(),
        vteps: vec![settings.vtep()],
        addresses: here.addresses.clone(),
        subnets: listen_addr::subnets(),
        gossip: Some(std::net::SocketAddr::new(settings.advertise.ip(), gossip_port(context, settings))),
        listens: Some(settings.advertise),
        boot_id: settings.boot_id,
        recovery: settings.recovery.clone(),
        ..Announcement::default()
    }
}

/// The stored settings with this host's present addresses and a new boot id.
fn settings_for_boot(context: &NodeContext, before: &Settings) -> Result<Settings, NodeError> {
    let mut settings = before.clone().relocated(&listen_addr::all_addresses()?);
    let Settings { advertise, data_path, .. } = settings;
    if (advertise, data_path) != (before.advertise, before.data_path) {
        tracing::warn!(%advertise, %data_path, "this node's address has changed; using the new one");
    }
    // Peers treat a boot id that does not increase as a replay.
    let now = context.clock.now().as_millisecond();
    settings.boot_id = u64::try_from(now).unwrap_or(0).max(settings.boot_id + 1);
    Ok(settings)
}

impl RunningMember {
    /// Starts everything except the manager.
    pub(crate) async fn start(
        context: Arc<NodeContext>,
        key_store: Arc<KeyStore>,
        before: Settings,
    ) -> Result<Self, NodeError> {
        let settings = settings_for_boot(&context, &before)?;
        let own = key_store.credentials().identity();
        let peers = Arc::new(Peers::new(key_store.credentials()));
        let remotes = Arc::new(Remotes::new(Arc::clone(&peers), context.paths.settings(), settings.clone()));
        context.remotes.send_replace(Some(Arc::clone(&remotes)));
        let endpoint = bind_gossip(&context, &settings, own.node.to_u128()).await?;
        let gossip = endpoint.handle();
        let (holder, resolvers) = start_port_holder(&context, &endpoint).await;
        let (stop, mut tasks) = (CancellationToken::new(), JoinSet::new());
        let (here, announcement) = local_node(&context, &key_store, &remotes, &mut tasks, &stop).await?;
        let (agent, agent_events) = Agent::new(agent::AgentConfig {
            node_addresses: here,
            runtime: Arc::clone(&context.runtime),
            clock: context.clock.clone(),
            managers: Arc::clone(&remotes) as _,
            announcement: announcement.subscribe(),
            gossip: gossip.clone(),
            draining: context.draining.subscribe(),
            floating: context.floating.clone(),
            datapath: context.datapath.clone(),
            state: context.paths.assignments(),
            restarts: context.paths.restarts(),
            ledger: context.paths.ledger(),
            namespaces: context.paths.namespaces(),
            resolvers,
            snapshot: context.snapshot.clone(),
            supervisor: context.supervisor.clone(),
        });
        let parts = ManagerConfig {
            key_store: Arc::clone(&key_store),
            peers,
            remotes: Arc::clone(&remotes),
            members: gossip.members(),
            blobs: Arc::clone(&context.blobs),
            answers: Arc::clone(&context) as _,
            clock: context.clock.clone(),
            supervisor: context.supervisor.clone(),
        };
        context.doctor.send_replace(Some(Arc::new(doctor(&context, parts.clone()))));
        let role = LocalRole::new(parts, context.paths.clone(), context.stores.clone(), context.seal_after.subscribe());
        let (renewing, stopping) = (Arc::clone(&role.renewal), stop.clone());
        tasks.spawn(async move { renewing.run(stopping).await }.map(Ok));
        let (receiver, watching) = LeaderWatch::start(own.node, &context, &remotes, gossip.members());
        tasks.spawn(until(stop.clone(), watching));
        let stopping = stop.clone();
        tasks.spawn(async move { Ok(endpoint.run(stopping).await?) });
        let stopping = stop.clone();
        tasks.spawn(async move { Ok(agent.run(stopping).await?) });
        Ok(Self {
            key_store,
            remotes,
            role,
            renew_again: None,
            signs_at: tokio::time::Instant::now(),
            context,
            gossip,
            gossip_keys: settings.gossip_keys,
            holder,
            agent_events,
            announcement,
            stop,
            receiver,
            tasks,
            streams: JoinSet::new(),
            tick: tokio::time::interval(TICK_INTERVAL),
        })
    }

    /// Waits for the next event. Cancel-safe.
    ///
    /// # Errors
    ///
    /// If a required component has stopped.
    pub(crate) async fn next(&mut self) -> Result<Event, NodeError> {
        loop {
            tokio::select! {
                event = self.agent_events.recv() => return match event {
                    Some(event) => Ok(Event::Agent(event)),
                    None => self.ended().await,
                },
                Some(ended) = self.tasks.join_next() => {
                    return match ended {
                        Ok(Ok(())) => Err(NodeError::Stopping),
                        Ok(Err(error)) => Err(error),
                        Err(error) => Err(NodeError::Broken(error.to_string())),
                    };
                }
                changed = self.role.changed() => return changed.map(|()| Event::Role),
                Some(_) = self.streams.join_next() => {}
                _ = self.tick.tick() => return Ok(Event::Tick),
            }
        }
    }

    pub(crate) async fn handle_event(&mut self, event: Event) {
        match event {
            Event::Agent(event) => self.handle_agent_event(event).await,
            Event::Role => self.role.retire_if_diverged().await,
            Event::Tick => {
                self.keep_gossip_keys();
                self.find_moved_managers();
                self.announce_problems();
                self.announce_cut_off();
                self.announce_hostname();
                let now = tokio::time::Instant::now();
                if self.renew_again.is_some_and(|at| at <= now) {
                    self.renew_again = Some(now + RENEW_RETRY_DELAY);
                    self.role.renewal.renew_now();
                }
                self.renew_expired(now).await;
                if let Some(holder) = &mut self.holder {
                    holder.ensure_running();
                }
                self.role.tick();
            }
        }
    }

    async fn renew_expired(&mut self, now: tokio::time::Instant) {
        let Some(manager) = self.role.manager.as_ref().filter(|_| self.signs_at <= now) else { return };
        match expired_cert::renew(&self.key_store, &manager.store, &self.context.clock).await {
            // A regular renewal records the certificate in the store.
            Ok(true) => self.role.renewal.renew_now(),
            Ok(false) => {}
            Err(error) => {
                self.signs_at = now + RENEW_RETRY_DELAY;
                tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    "failed to renew this manager's expired certificate"
                );
            }
        }
    }

    /// Announces only when the kinds of problem or the broken tunnels change: other messages may change every second, and each announcement is a store write.
    fn announce_problems(&self) {
        let problems = problems(&self.context);
        self.announcement.send_if_modified(|announced| {
            let announced = &mut announced.description.problems;
            let gist = |it: &Problem| {
                if it.kind == crate::model::problem::TUNNEL { it.message.clone() } else { it.kind.clone() }
            };
            let is_new = !announced.iter().map(gist).eq(problems.iter().map(gist));
            if is_new {
                *announced = problems;
            }
            is_new
        });
    }

    fn announce_hostname(&self) {
        let name = listen_addr::hostname();
        if !name.is_empty() && name != self.announcement.borrow().description.hostname {
            tracing::info!(name, "the host has been renamed");
            self.announcement.send_modify(|announced| announced.description.hostname = name);
        }
    }

    fn announce_cut_off(&self) {
        let services = self.context.snapshot.cut_off_services();
        if self.announcement.borrow().description.cut_off == services {
            return;
        }
        if services.is_empty() {
            tracing::info!("no service is cut off on this node any more");
        } else {
            tracing::warn!(?services, "services are cut off on this node: it does not reach the nodes that they call");
        }
        self.announcement.send_modify(|announced| announced.description.cut_off = services);
    }

    /// Learns new manager addresses from gossip: a sole manager that moved has no session in which to send its address.
    fn find_moved_managers(&self) {
        let members = Arc::clone(&self.gossip.members().borrow());
        let moved = self.remotes.manager_addrs().into_iter().filter_map(|reach| {
            let member =
                members.get(&NodeKey(reach.node.to_u128())).filter(|it| it.liveness == gossip::Liveness::Alive)?;
            let known: std::net::SocketAddr = reach.address.parse().ok()?;
            let now = std::net::SocketAddr::new(member.address.ip(), known.port());
            (now != known).then(|| ManagerAddr { address: now.to_string(), ..reach })
        });
        self.remotes.add_candidates(moved.collect());
    }

    async fn ended(&mut self) -> Result<Event, NodeError> {
        match self.tasks.join_next().await {
            Some(Ok(Err(error))) => Err(error),
            Some(Err(error)) => Err(NodeError::Broken(error.to_string())),
            Some(Ok(Ok(()))) | None => Err(NodeError::Stopping),
        }
    }

    async fn handle_agent_event(&mut self, event: AgentEvent) {
        match event {
            AgentEvent::NodeRecord(own) => {
                let rules = RuleSets { ingress: own.firewall.clone(), egress: own.egress_firewall.clone() };
                self.context.firewall.follow(rules).await;
                self.remotes.update(|settings| {
                    // The first record after joining.
                    if settings.data_path_port.replace(own.data_path_port).is_none() {
                        settings.published_at = own.first_published_at;
                    }
                    settings.swarm_published_at = own.published_at;
                    settings.recovery.clone_from(&own.recovery);
                });
                self.announcement
                    .send_if_modified(|it| std::mem::replace(&mut it.recovery, own.recovery.clone()) != own.recovery);
                self.role.set_record(&own);
                self.receiver.send_replace(own.receiver);
            }
            AgentEvent::Keys(keys) => self.rotate(&keys),
            AgentEvent::Renew(roots, now) => self.trust(roots, now).await,
            AgentEvent::Invitation(number, request, link) if self.streams.len() < MAX_STREAMS => {
                self.streams.spawn(invitation::accept(Arc::clone(&self.context), number, request, *link));
            }
            AgentEvent::Invitation(..) => {
                tracing::warn!("refusing a stream to a manager: limit of {MAX_STREAMS} reached")
            }
            AgentEvent::KeysFlushed => self.announcement.send_modify(|announced| announced.salt = Some(rand::random())),
        }
    }

    fn rotate(&mut self, keys: &[SharedKey]) {
        let keys: Vec<_> = keys.iter().filter(|key| key.subsystem == SharedKey::GOSSIP).cloned().collect();
        let Some(ring) = ring(&keys) else { return tracing::warn!("no usable gossip key") };
        self.gossip.rotate(ring);
        self.gossip_keys = keys;
        self.keep_gossip_keys();
    }

    /// Saves the keys, except on a sealed manager, which takes them from its log after an unlock.
    fn keep_gossip_keys(&mut self) {
        let view = self.role.manager.as_ref().filter(|_| self.gossip_keys.is_empty()).map(|it| it.store.view());
        if let Some(cluster) = view.as_ref().and_then(|view| view.cluster()) {
            return self.rotate(&cluster.shared_keys);
        }
        let keys = if self.key_store.is_sealed() { Vec::new() } else { self.gossip_keys.clone() };
        // This also retries a failed save of the other settings.
        self.remotes.update(|settings| settings.gossip_keys = keys);
    }

    async fn trust(&mut self, roots: Bytes, now: bool) {
        if let Ok(roots) = String::from_utf8(roots.to_vec()) {
            let key_store = Arc::clone(&self.key_store);
            let trusted = tokio::task::spawn_blocking(move || key_store.trust(&roots)).await;
            if let Ok(Err(error)) = trusted {
                tracing::warn!(
                    error = &error as &dyn std::error::Error,
                    "failed to update the trusted root certificates"
                );
            }
        }
        self.renew_again = now.then(|| tokio::time::Instant::now() + RENEW_RETRY_DELAY);
        if now {
            self.role.renewal.renew_now();
        }
    }

    /// Stops for a restart. Containers, the data path and the port holder keep running.
    pub(crate) async fn stop(mut self) {
        self.end().await;
    }

    /// Leaves the swarm, so that peers do not wait for a restart.
    pub(crate) async fn leave(mut self) {
        if let Some(holder) = self.holder.take() {
            holder.end();
        }
        self.gossip.leave();
        self.end().await;
        let _cancelled = tokio::task::spawn_blocking(crate::datapath::floating::release_all).await;
    }

    async fn end(&mut self) {
        self.context.doctor.send_replace(None);
        self.context.remotes.send_replace(None);
        self.role.stop().await;
        self.stop.cancel();
        // Let the components send their last messages.
        let ended = async { while self.tasks.join_next().await.is_some() {} };
        let _in_time = tokio::time::timeout(SHUTDOWN_TIMEOUT, ended).await;
        self.tasks.shutdown().await;
        self.context.snapshot.end();
    }
}

/// Keeps the TLS information in the announcement up to date.
async fn announce_trust(
    key_store: Arc<KeyStore>,
    mut changes: watch::Receiver<u64>,
    announcement: watch::Sender<Announcement>,
    stop: CancellationToken,
) -> Result<(), NodeError> {
    let credentials = key_store.credentials();
    while let Some(Ok(())) = stop.run_until_cancelled(changes.changed()).await {
        let tls = ca::issuer_of(&key_store.chain(), &credentials.roots()).unwrap_or_default();
        announcement.send_if_modified(|announced| {
            let is_other = announced.description.tls != tls;
            announced.description.tls = tls;
            is_other
        });
    }
    Ok(())
}

/// Keeps the `leaving` flag in the announcement up to date.
async fn announce_leaving(
    mut leaving: watch::Receiver<bool>,
    announcement: watch::Sender<Announcement>,
    stop: CancellationToken,
) -> Result<(), NodeError> {
    loop {
        let is_leaving = *leaving.borrow_and_update();
        announcement.send_if_modified(|announced| {
            std::mem::replace(&mut announced.description.leaving, is_leaving) != is_leaving
        });
        let Some(Ok(())) = stop.run_until_cancelled(leaving.changed()).await else { return Ok(()) };
    }
}

/// Builds the state for `meshctl doctor`.
fn doctor(context: &NodeContext, parts: ManagerConfig) -> doctor::Doctor {
    doctor::Doctor {
        pins: context.datapath.pins.clone(),
        oci_runtime: context.oci_runtime.clone(),
        xdp: context.datapath.attach.xdp.clone(),
        key_store: parts.key_store,
        remotes: parts.remotes,
        peers: parts.peers,
        members: parts.members,
        clock: parts.clock,
        assignments: context.paths.assignments(),
        supervisor: context.supervisor.clone(),
        snapshot: context.snapshot.clone(),
        published_at: context.published_at,
        draining: context.draining.subscribe(),
        has_address_hook: context.floating.hook.is_some(),
        socket_mounts: context.socket_mounts.clone(),
    }
}

/// Takes the DNS sockets from the previous port holder and starts a new one.
async fn start_port_holder(context: &NodeContext, endpoint: &Endpoint) -> (Option<PortHolder>, SocketStore) {
    let socket = context.paths.port_holder();
    let earlier = socket.clone();
    let taken = tokio::task::spawn_blocking(move || port_holder::take_over(&earlier)).await;
    let resolvers = SocketStore::new(taken.unwrap_or_default());
    if context.restart_grace.is_zero() {
        return (None, resolvers);
    }
    let holder = match endpoint.clone_listener() {
        Ok(listener) => Some(PortHolder::start(
            listener,
            resolvers.clone(),
            socket,
            &context.paths.assignments(),
            context.restart_grace,
        )),
        Err(error) => {
            tracing::warn!(
                error = chain(&error),
                "no port holder: other nodes will treat a daemon restart as a node failure"
            );
            None
        }
    };
    (holder, resolvers)
}
