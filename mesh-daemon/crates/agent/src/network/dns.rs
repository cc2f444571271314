//! Service discovery for local tasks: keeps the DNS zone in sync with the assignments, and runs a resolver in the
//! network namespace of each attached task.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use mesh_base::cidr::Cidr;
use mesh_base::report::chain;
use mesh_base::supervisor::Supervisor;
use mesh_datapath::{self as datapath, Pins};
use mesh_dns::{
    self as dns, Forwarder, Host, NetworkKey, Owner, Resolver, Service, SocketStore, Sockets, TaskServers, View, Zone,
};
use mesh_model::assignment::{Assignments, Backend};
use mesh_model::id::{NetworkId, TaskId};
use mesh_model::network::HOST_ID;
use mesh_model::service::{EndpointMode, STACK_LABEL};
use mesh_model::task::{NetworkAttachment, Task};
use mesh_runtime::netns;
use rand::SeedableRng as _;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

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

/// The DNS record of a service or task in one network.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Record {
    Service(Service),
    Host(Host),
}

type Records = BTreeMap<(NetworkKey, u128), Record>;
type Networks = BTreeMap<NetworkKey, (String, Vec<Cidr>)>;

/// What the rest of the node can ask the resolvers.
#[derive(Clone, Default)]
pub(crate) struct DnsStatus {
    pub(crate) resolver: Weak<Resolver>,
    /// The resolvers of local tasks, by the name that flows have for them.
    pub(crate) views: BTreeMap<String, Vec<Arc<View>>>,
}

/// The DNS zone and the resolvers of local tasks.
pub(crate) struct TaskDns {
    zone: Arc<Zone>,
    resolver: Arc<Resolver>,
    records: Records,
    networks: Networks,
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
            zone,
            resolver,
            records: Records::new(),
            networks: Networks::new(),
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
        self.follow_networks(assignments);
        let now = records(assignments, gossip_state);
        let is_first = self.records.is_empty();
        self.follow_records(if is_applied || is_first { now } else { without_additions(now, &self.records) });
        self.socket_store.retain(|task| assignments.tasks.contains_key(&TaskId::from_u128(task)));
        let awaited = Vec::from_iter(assignments.backends.values().filter(|backend| backend.awaits_ports));
        for (task, linked) in links {
            let Some(assigned) = assignments.tasks.get(task) else { continue };
            let networks = assigned.task.networks.iter().map(|attachment| key(attachment.network_id)).collect();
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

    fn follow_networks(&mut self, assignments: &Assignments) {
        let mut now = Networks::new();
        for network in assignments.networks.values() {
            let subnets = network.subnets.iter().map(|subnet| subnet.subnet);
            now.insert(key(network.id), (network.spec.annotations.name.clone(), subnets.collect()));
        }
        for gone in self.networks.keys().filter(|network| !now.contains_key(network)) {
            self.zone.remove_network(*gone);
        }
        for (network, (name, subnets)) in &now {
            if self.networks.get(network) != now.get(network) {
                self.zone.put_network(*network, name, subnets.clone());
            }
        }
        self.networks = now;
    }

    fn follow_records(&mut self, now: Records) {
        for (network, owner) in self.records.keys().filter(|key| !now.contains_key(key)) {
            self.zone.remove(*network, Owner(*owner));
        }
        for ((network, owner), record) in &now {
            if self.records.get(&(*network, *owner)) == Some(record) {
                continue;
            }
            let put = match record {
                Record::Service(service) => self.zone.put_service(*network, Owner(*owner), service),
                Record::Host(host) => self.zone.put_host(*network, Owner(*owner), host),
            };
            if let Err(error) = put {
                tracing::warn!(error = chain(&error), "dns: failed to add a record");
            }
        }
        self.records = now;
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
    for attachment in &task.networks {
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

fn key(network: NetworkId) -> NetworkKey {
    NetworkKey(network.to_u128())
}

/// Restricts `now` to known records: removals take effect at once, additions later.
fn without_additions(now: Records, known: &Records) -> Records {
    let still = |(key, record)| {
        let record = match (record, known.get(&key)?) {
            (Record::Service(mut service), Record::Service(before)) => {
                let tasks: Vec<_> = service.tasks.iter().copied().filter(|task| before.tasks.contains(task)).collect();
                if !tasks.is_empty() {
                    service.tasks = tasks;
                }
                service.vips.clone_from(&before.vips);
                Record::Service(service)
            }
            (record, _) => record,
        };
        Some((key, record))
    };
    now.into_iter().filter_map(still).collect()
}

fn host(backend: &Backend, attachment: &NetworkAttachment) -> Record {
    // Aliases of a service's task belong to the service and resolve to its VIP.
    let aliases = attachment.aliases.iter().filter(|_| backend.service.is_none());
    let names = [&backend.name].into_iter().chain(&backend.host_names).chain(aliases).cloned().collect();
    Record::Host(Host { names, addresses: attachment.addresses.iter().map(|cidr| cidr.address).collect() })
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

/// The records of all networks. Draining, unstarted and removed tasks have none, nor have those of dead nodes if others serve.
fn records(assignments: &Assignments, gossip_state: &GossipState) -> Records {
    let mut records = Records::new();
    let mut of_service: BTreeMap<_, Vec<IpAddr>> = BTreeMap::new();
    let mut called: BTreeMap<_, BTreeSet<&String>> = BTreeMap::new();
    let serving = || {
        let backends = assignments.backends.values().filter(|backend| !backend.draining && !backend.is_non_serving);
        backends.filter(|backend| !gossip_state.stopped.contains(&backend.id))
    };
    let is_dead = |backend: &Backend| gossip_state.dead.contains(&backend.node);
    let living: BTreeSet<_> =
        serving().filter(|backend| !is_dead(backend)).filter_map(|backend| backend.service).collect();
    // A client outlasts a short outage, but not a name that does not exist.
    for backend in serving()
        .filter(|backend| !is_dead(backend) || backend.service.is_none_or(|service| !living.contains(&service)))
    {
        // Tasks in the `host` network use the host's DNS.
        for attachment in backend.networks.iter().filter(|attachment| attachment.network_id != HOST_ID) {
            if let Some(service) = backend.service {
                let addresses = attachment.addresses.iter().map(|cidr| cidr.address);
                of_service.entry((service, attachment.network_id)).or_default().extend(addresses);
                called.entry((service, attachment.network_id)).or_default().extend(&attachment.aliases);
            }
            records.insert((key(attachment.network_id), backend.id.to_u128()), host(backend, attachment));
        }
    }
    for backend in assignments.backends.values().filter(|backend| backend.awaits_ports) {
        for attachment in backend.networks.iter().filter(|attachment| attachment.network_id != HOST_ID) {
            records.insert((key(attachment.network_id), backend.id.to_u128()), host(backend, attachment));
        }
    }
    let placed: BTreeSet<_> = of_service.keys().map(|(service, _)| *service).collect();
    for service in assignments.services.values() {
        let own = service.networks.iter().map(|network| network.network_id).filter(|network| *network != HOST_ID);
        let own: BTreeSet<_> = own.collect();
        for network in own {
            let attachments = service.networks.iter().filter(|attachment| attachment.network_id == network);
            let aliases = attachments.flat_map(|attachment| &attachment.aliases);
            let mut names = vec![service.name.clone()];
            names.extend(aliases.filter(|alias| **alias != service.name).cloned());
            let vips = match service.mode {
                EndpointMode::Vip => {
                    let vips = service.endpoint.vips.iter().filter(|vip| vip.network_id == network);
                    vips.map(|vip| vip.address.address).collect()
                }
                EndpointMode::Dnsrr => Vec::new(),
            };
            let tasks = of_service.remove(&(service.id, network)).unwrap_or_default();
            // The network was just added and has no tasks yet: let clients resolve the service in another shared network.
            if tasks.is_empty() && placed.contains(&service.id) {
                continue;
            }
            records.insert((key(network), service.id.to_u128()), Record::Service(Service { names, vips, tasks }));
        }
    }
    // While an update moves tasks between networks, the service still resolves in the old one.
    for ((id, network), tasks) in of_service {
        let is_ingress = assignments.networks.get(&network).is_some_and(|network| network.spec.ingress);
        let Some(service) = assignments.services.get(&id).filter(|_| !is_ingress) else { continue };
        let aliases = called.remove(&(id, network)).unwrap_or_default();
        let mut names = vec![service.name.clone()];
        names.extend(aliases.into_iter().filter(|alias| **alias != service.name).cloned());
        let vips = service.endpoint.vips.iter().filter(|vip| vip.network_id == network);
        let former = Record::Service(Service { names, vips: vips.map(|vip| vip.address.address).collect(), tasks });
        records.entry((key(network), id.to_u128())).or_insert(former);
    }
    records
}

#[cfg(test)]
mod tests {
    use super::*;
    use mesh_model::assignment::{Backend, ServiceEndpoint};
    use mesh_model::id::{NodeId, ServiceId};
    use mesh_model::service::{Endpoint, Vip};
    use mesh_model::task::NetworkAttachmentSpec;

    /// In a stack, services know each other by aliases.
    #[test]
    fn an_alias_of_a_service_leads_to_its_vip_alone() {
        let (service, network_id, aliases) = (ServiceId::from_u128(1), NetworkId::from_u128(2), vec!["web".to_owned()]);
        let (id, node) = (TaskId::from_u128(3), NodeId::from_u128(4));
        let attachment = |service| {
            let address = "10.0.1.3/24".parse().unwrap();
            let attachment = NetworkAttachment {
                network_id,
                link: None,
                addresses: vec![address],
                aliases: aliases.clone(),
                driver_options: BTreeMap::new(),
            };
            let (name, networks, host_names) = ("shop_web.1".to_owned(), vec![attachment], vec!["web-1".to_owned()]);
            Backend { name, networks, host_names, ..Backend::new(id, service, node) }
        };
        let vip = Vip { network_id, address: "10.0.1.2/24".parse().unwrap() };
        let reachable = ServiceEndpoint {
            is_imported: false,
            id: service,
            name: "shop_web".to_owned(),
            labels: BTreeMap::new(),
            mode: EndpointMode::Vip,
            endpoint: Endpoint { vips: vec![vip], ..Endpoint::default() },
            networks: vec![NetworkAttachmentSpec {
                network_id,
                aliases: aliases.clone(),
                driver_options: BTreeMap::new(),
                addresses: Vec::new(),
            }],
        };
        let called = |assignments: &Assignments| {
            let records = records(assignments, &GossipState::default()).into_values();
            let names = records.map(|record| match record {
                Record::Service(service) if service.vips.is_empty() => (service.names, service.tasks),
                Record::Service(service) => (service.names, service.vips),
                Record::Host(host) => (host.names, host.addresses),
            });
            let named = names.filter(|(names, _)| names.contains(&"web".to_owned()));
            named.flat_map(|(_, addresses)| addresses).map(|address| address.to_string()).collect::<Vec<_>>()
        };
        let services = [(service, reachable)].into();
        let assignments =
            Assignments { services, backends: [(id, attachment(Some(service)))].into(), ..Assignments::default() };
        assert_eq!(called(&assignments), ["10.0.1.2"]);
        let is_task = |record| matches!(record, Record::Host(host) if host.names == ["shop_web.1", "web-1"]);
        assert!(records(&assignments, &GossipState::default()).into_values().any(is_task));
        let mut wider = assignments.clone();
        let reachable = wider.services.get_mut(&service).unwrap();
        let other = NetworkId::from_u128(9);
        reachable.networks.push(NetworkAttachmentSpec { network_id: other, ..reachable.networks[0].clone() });
        reachable.endpoint.vips.push(Vip { network_id: other, address: "10.0.9.2/24".parse().unwrap() });
        assert_eq!(called(&wider), ["10.0.1.2"], "nobody is in the other network yet");
        wider.backends.clear();
        assert_eq!(called(&wider), ["10.0.1.2", "10.0.9.2"]);
        let mut moving = assignments.clone();
        let reachable = moving.services.get_mut(&service).unwrap();
        reachable.networks[0].network_id = other;
        reachable.endpoint.vips = vec![Vip { network_id: other, address: "10.0.9.2/24".parse().unwrap() }];
        assert_eq!(called(&moving), ["10.0.1.3"], "its tasks are still in the former network");
        moving.services.get_mut(&service).unwrap().endpoint.vips.push(vip);
        assert_eq!(called(&moving), ["10.0.1.2"], "and have their address there");
        // What is new has no name yet, what has gone has none any more: of both, only the service in its first network stays.
        let [with_task, with_network] =
            [&assignments, &wider].map(|assignments| records(assignments, &GossipState::default()));
        for (now, known) in [(&with_task, &with_network), (&with_network, &with_task)] {
            let still = without_additions(now.clone(), known);
            assert_eq!(still.into_keys().collect::<Vec<_>>(), [(key(network_id), service.to_u128())]);
        }
        let alone = Assignments { backends: [(id, attachment(None))].into(), ..Assignments::default() };
        assert_eq!(called(&alone), ["10.0.1.3"], "a container of no service has no other");
    }
}
