//! Service discovery for local tasks: keeps the DNS zone in sync with the assignments, and runs a resolver in the
//! network namespace of each attached task.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use mesh_base::report::chain;
use mesh_base::supervisor::Supervisor;
use mesh_datapath::{self as datapath, Pins};
use mesh_dns::{self as dns, Forwarder, Resolver, SocketStore, Sockets, TaskServers, View, Zone};
use mesh_model::assignment::{Assignments, Backend};
use mesh_model::id::TaskId;
use mesh_model::service::STACK_LABEL;
use mesh_model::task::Task;
use mesh_runtime::netns;
use rand::SeedableRng as _;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::records::{SwarmZone, key};
use super::task_network::TaskNetwork;
use crate::AgentConfig;
use crate::container::custom_nameservers;
use crate::desired::{GossipState, flow_name};

/// Poll interval while the data path loads.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The ended tasks whose failed names are kept. A program often ends because of one.
const MAX_ENDED: usize = 64;

/// Why a task's resolver has no sockets.
#[derive(Debug, thiserror::Error)]
enum BindError {
    #[error(transparent)]
    Namespace(#[from] mesh_runtime::RuntimeError),
    #[error("bind the port")]
    Port(#[source] std::io::Error),
}

/// What the rest of the node can ask the resolvers.
#[derive(Clone, Default)]
pub(crate) struct DnsStatus {
    pub(crate) resolver: Weak<Resolver>,
    /// The resolvers of local tasks, by the name that flows have for them.
    pub(crate) views: BTreeMap<String, Vec<Arc<View>>>,
}

/// The DNS zone and the resolvers of local tasks.
pub(crate) struct TaskDns {
    zone: SwarmZone,
    resolver: Arc<Resolver>,
    served: BTreeMap<TaskId, TaskResolver>,
    /// The failed names of ended tasks, by service or container, the latest first.
    ended: VecDeque<(String, Arc<View>)>,
    servers: JoinSet<()>,
    socket_store: SocketStore,
    pins: Pins,
    supervisor: Supervisor,
    status: watch::Sender<DnsStatus>,
}

/// The running resolver of a local task.
struct TaskResolver {
    stop: CancellationToken,
    view: Arc<View>,
}

impl TaskDns {
    pub(crate) fn new(config: &AgentConfig, status: watch::Sender<DnsStatus>) -> Self {
        let zone = Arc::new(Zone::default());
        let rng = rand::rngs::StdRng::from_rng(&mut rand::rng());
        let resolver = Arc::new(Resolver::new(Arc::clone(&zone), Forwarder::following(dns::RESOLV_CONF.into()), rng));
        status.send_modify(|status| status.resolver = Arc::downgrade(&resolver));
        Self {
            zone: SwarmZone::new(zone),
            resolver,
            served: BTreeMap::new(),
            ended: VecDeque::new(),
            servers: JoinSet::new(),
            socket_store: config.resolvers.clone(),
            pins: config.datapath.pins.clone(),
            supervisor: config.supervisor.clone(),
            status,
        }
    }

    /// Updates records and resolvers. New records are held back until the data path has applied them (`is_applied`).
    pub(crate) fn follow(
        &mut self,
        assignments: &Assignments,
        gossip_state: &GossipState,
        links: &BTreeMap<TaskId, TaskNetwork>,
        is_applied: bool,
    ) {
        // A container without a network must not reach upstream servers through a resolver.
        let links = links.iter().filter(|(_, linked)| !linked.names.is_empty());
        let links = &links.map(|(task, linked)| (*task, linked)).collect::<BTreeMap<_, _>>();
        self.zone.follow(assignments, gossip_state, is_applied);
        self.socket_store.retain(|task| assignments.tasks.contains_key(&TaskId::from_u128(task)));
        let awaited = Vec::from_iter(assignments.backends.values().filter(|backend| backend.awaits_ports));
        for (task, linked) in links {
            let Some(assigned) = assignments.tasks.get(task) else { continue };
            let networks = assigned.task.own_networks().iter().map(|attachment| key(attachment.network_id)).collect();
            if let Some(TaskResolver { view, .. }) = self.served.get(task) {
                view.set(networks);
                view.set_starting(starting_siblings(&awaited, &assigned.task));
                // Only a standalone container changes its names and networks.
                if assigned.task.service_id.is_none() {
                    view.set_own(own_names(assignments, &assigned.task));
                }
            } else {
                let servers = task_servers(&assigned.task.spec.container, linked);
                let stack = assigned.task.service_labels.get(STACK_LABEL).map_or("", String::as_str);
                let view = View::new(networks).with_servers(servers).in_stack(stack);
                view.set_own(own_names(assignments, &assigned.task));
                self.serve(*task, linked, Arc::new(view));
            }
        }
        let gone: Vec<_> = self.served.keys().filter(|task| !links.contains_key(task)).copied().collect();
        for task in gone {
            if let Some(TaskResolver { stop, view }) = self.served.remove(&task) {
                stop.cancel();
                let client = assignments.tasks.get(&task).and_then(|assigned| flow_name(assignments, &assigned.task));
                if let Some((client, remains)) = client.zip(view.remains()) {
                    self.ended.retain(|(other, _)| *other != client);
                    self.ended.truncate(MAX_ENDED - 1);
                    self.ended.push_front((client, Arc::new(remains)));
                }
            }
            self.socket_store.forget(task.to_u128());
        }
        while self.servers.try_join_next().is_some() {}
        let views = self.views_by_client(assignments);
        self.status.send_modify(|status| status.views = views);
    }

    fn views_by_client(&self, assignments: &Assignments) -> BTreeMap<String, Vec<Arc<View>>> {
        let mut views = BTreeMap::<_, Vec<_>>::new();
        for (task, TaskResolver { view, .. }) in &self.served {
            let Some(client) = assignments.tasks.get(task).and_then(|assigned| flow_name(assignments, &assigned.task))
            else {
                continue;
            };
            views.entry(client).or_default().push(Arc::clone(view));
        }
        for (client, remains) in &self.ended {
            views.entry(client.clone()).or_default().push(Arc::clone(remains));
        }
        views
    }

    fn serve(&mut self, task: TaskId, linked: &TaskNetwork, view: Arc<View>) {
        let (socket_store, netns, pins) = (self.socket_store.clone(), linked.netns.clone(), self.pins.clone());
        let is_early = !self.socket_store.has(task.to_u128()) && !datapath::names::is_pinned(&pins);
        let open = {
            let pins = pins.clone();
            move || socket_store.open(task.to_u128(), || bind(&netns, &pins))
        };
        let mut first = None;
        if !is_early {
            match open() {
                Ok(sockets) => first = Some(sockets),
                Err(error) => {
                    return tracing::warn!(%task, error = chain(&error), "dns: failed to start the task's resolver");
                }
            }
        }
        let (stop, supervisor) = (CancellationToken::new(), self.supervisor.clone());
        let (until, resolver) = (stop.clone(), Arc::clone(&self.resolver));
        self.served.insert(task, TaskResolver { stop, view: Arc::clone(&view) });
        self.servers.spawn(async move {
            if is_early {
                until_datapath_ready(&pins).await;
            }
            let begin = || {
                let sockets = first.take().map_or_else(&open, Ok);
                let (resolver, view, until) = (Arc::clone(&resolver), Arc::clone(&view), until.clone());
                async move {
                    dns::serve(sockets.map_err(|error| chain(&error))?, resolver, view, until)
                        .await
                        .map_err(|error| chain(&error))
                }
            };
            supervisor.supervise(&format!("the resolver of task {task}"), &until, begin).await;
        });
    }
}

/// The path of a task's network namespace.
#[derive(Debug)]
struct TaskNamespace(PathBuf);

impl dns::Namespace for TaskNamespace {
    fn socket(&self, open: &(dyn Fn() -> std::io::Result<OwnedFd> + Sync)) -> std::io::Result<OwnedFd> {
        netns::enter(&self.0, open).map_err(|error| std::io::Error::other(chain(&error)))?
    }
}

/// A task's names with its addresses. Those of its service are left out if it gets them only once it is healthy.
fn own_names(assignments: &Assignments, task: &Task) -> Vec<(String, Vec<IpAddr>)> {
    let test = task.spec.container.healthcheck.as_ref().and_then(|check| check.test.first());
    let mut all = Vec::new();
    for attachment in task.own_networks() {
        let network = assignments.networks.get(&attachment.network_id).filter(|network| !network.spec.ingress);
        let Some(network) = network.map(|network| &network.spec.annotations.name) else { continue };
        let mut names = vec![task.name()];
        if task.service_id.is_none() {
            names.extend(attachment.aliases.iter().cloned());
        } else if test.is_none_or(|kind| kind == "NONE") {
            let shared = [&task.service_name].into_iter().chain(&attachment.aliases);
            names.extend(shared.flat_map(|name| [name.clone(), format!("tasks.{name}")]));
        }
        let addresses: Vec<_> = attachment.addresses.iter().map(|cidr| cidr.address).collect();
        let names = names.into_iter().flat_map(|name| [format!("{name}.{network}"), name]);
        all.extend(names.map(|name| (name, addresses.clone())));
    }
    all
}

fn task_servers(spec: &mesh_model::container::ContainerSpec, linked: &TaskNetwork) -> TaskServers {
    let changes_routes = |name: &String| ["ALL", "NET_ADMIN"].contains(&name.to_uppercase().trim_start_matches("CAP_"));
    // A task with an invalid label does not start.
    let mut extended = spec.clone();
    let _invalid = extended.extend();
    let servers = custom_nameservers(spec);
    TaskServers {
        addresses: servers.iter().map(|server| SocketAddr::new(*server, dns::ADDRESS.port())).collect(),
        local_subnets: linked.own.clone(),
        has_own_routes: extended.cap_add.iter().any(changes_routes),
        namespace: Arc::new(TaskNamespace(linked.netns.clone())),
    }
}

/// Waits for the data path to load. Without it no peer is reachable, and the resolver would occupy the task's port 53.
async fn until_datapath_ready(pins: &Pins) {
    while !datapath::names::is_pinned(pins) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Binds a resolver's sockets in the task's network namespace.
fn bind(netns: &Path, pins: &Pins) -> Result<Sockets, BindError> {
    let bound = netns::enter(netns, || -> std::io::Result<Sockets> {
        let port = match datapath::names::attach(pins) {
            Ok(()) => datapath::names::LISTEN_PORT,
            Err(error) => {
                tracing::info!(
                    error = chain(&error),
                    "dns: failed to redirect port 53; the resolver binds it, so the task cannot"
                );
                dns::ADDRESS.port()
            }
        };
        let address = SocketAddr::new(dns::ADDRESS.ip(), port);
        let udp = std::net::UdpSocket::bind(address)?;
        let tcp = std::net::TcpListener::bind(address)?;
        Ok(Sockets { udp, tcp })
    });
    bound?.map_err(BindError::Port)
}

/// The names by which a task finds those of its own service that have ports to open. Members of a cluster may look each other up first.
fn starting_siblings(awaited: &[&Backend], task: &Task) -> Vec<(String, Vec<IpAddr>)> {
    let siblings = awaited.iter().filter(|backend| backend.service == task.service_id);
    let first = siblings.flat_map(|backend| backend.networks.first());
    let addresses = Vec::from_iter(first.flat_map(|attachment| &attachment.addresses).map(|cidr| cidr.address));
    let names =
        [&task.service_name].into_iter().chain(task.networks.iter().take(1).flat_map(|attachment| &attachment.aliases));
    let names = names.filter(|_| !addresses.is_empty()).flat_map(|name| [name.clone(), format!("tasks.{name}")]);
    names.map(|name| (name, addresses.clone())).collect()
}
