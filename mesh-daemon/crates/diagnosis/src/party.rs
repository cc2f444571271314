//! One end of a flow: a service, or a standalone container in the shape of one.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use mesh_base::access_rule::{AccessRule, CONTAINER_PREFIX};
use mesh_control::{Error, find};
use mesh_model::host_names::host_names;
use mesh_model::id::{NetworkId, ServiceId};
use mesh_model::meta::Annotations;
use mesh_model::network::Network;
use mesh_model::node::NodeState;
use mesh_model::service::{EndpointMode, Port, STACK_LABEL, Service, ServiceSpec};
use mesh_model::state::TaskState;
use mesh_model::task::{Task, TaskSpec};
use mesh_store::{Key, Object, Table, Tables, template};

#[derive(Clone)]
pub(super) struct Party {
    pub(super) service: Arc<Service>,
    pub(super) tasks: Vec<Arc<Task>>,
    /// The spec of the oldest task that serves, or else that of the service.
    pub(super) spec: TaskSpec,
    pub(super) networks: Vec<Arc<Network>>,
    /// The number of tasks that run on a node that is not down.
    pub(super) running: usize,
    /// The host names of the spec and of the tasks, in lower case.
    host_names: BTreeSet<String>,
    /// The host names of the tasks that do not run, in lower case.
    idle_host_names: BTreeSet<String>,
}

impl Party {
    /// A service, one of its tasks as `web.1`, or a standalone container.
    pub(super) fn find(view: &Tables, name: &str) -> Result<Self, Error> {
        let containers = view.tasks().by_name(name.strip_prefix(CONTAINER_PREFIX).unwrap_or(name));
        let containers = containers.filter_map(|task| Self::of_container(view, task));
        let service = find::<Service>(view, name.split('.').next().unwrap_or(name));
        service
            .map(|service| Self::of_service(view, &service))
            .or_else(|error| containers.max_by_key(|container| container.running).ok_or(error))
    }

    /// The services, then the containers.
    pub(super) fn all(view: &Tables) -> impl Iterator<Item = Self> {
        let containers = view.tasks().iter().filter_map(|task| Self::of_container(view, task));
        view.services().iter().map(|service| Self::of_service(view, service)).chain(containers)
    }

    /// Those of [`Self::all`] that may be in one of these networks, in the same order.
    pub(super) fn in_networks(view: &Tables, networks: &[Arc<Network>]) -> Vec<Self> {
        let mut selection = Selection::default();
        networks.iter().for_each(|network| selection.add_members(view, network.id));
        selection.parties(view)
    }

    fn of_service(view: &Tables, service: &Arc<Service>) -> Self {
        Self::new(view, Arc::clone(service), view.tasks().by_key(Key::Service(service.id)).cloned().collect())
    }

    fn of_container(view: &Tables, task: &Arc<Task>) -> Option<Self> {
        task.service_id.is_none().then(|| {
            let annotations = Annotations::named(format!("{CONTAINER_PREFIX}{}", task.annotations.name));
            let mut spec = ServiceSpec { annotations, task: task.spec.clone(), ..ServiceSpec::default() };
            spec.endpoint.mode = EndpointMode::Dnsrr;
            let service = Service::new(ServiceId::from_u128(task.id.to_u128()), spec);
            Self::new(view, Arc::new(Service { endpoint: task.endpoint.clone(), ..service }), vec![Arc::clone(task)])
        })
    }

    fn new(view: &Tables, service: Arc<Service>, tasks: Vec<Arc<Task>>) -> Self {
        let is_down = |id| view.nodes().get(id).is_some_and(|node| node.status.state == NodeState::Down);
        let running =
            tasks.iter().filter(|task| task.status.state == TaskState::Running && !task.node_id.is_some_and(is_down));
        let oldest = running.clone().filter(|task| is_serving(task)).min_by_key(|task| task.meta.created_at);
        let spec = oldest.map_or_else(|| template(&service), |task| task.spec.clone());
        let networks =
            spec.networks.iter().filter_map(|attachment| view.networks().get(attachment.network_id).cloned()).collect();
        let node = |task: &Task| view.nodes().get(task.node_id?)?.description.as_ref();
        let own =
            running.clone().flat_map(|task| host_names(task, node(task))).chain([spec.container.hostname.clone()]);
        let ever = tasks.iter().flat_map(|task| host_names(task, node(task))).map(|name| name.to_ascii_lowercase());
        let host_names: BTreeSet<_> =
            own.filter(|name| !name.is_empty()).map(|name| name.to_ascii_lowercase()).collect();
        let idle_host_names = ever.filter(|name| !host_names.contains(name)).collect();
        Self { running: running.count(), host_names, idle_host_names, networks, spec, service, tasks }
    }

    pub(super) fn serving(&self) -> impl Iterator<Item = &Arc<Task>> {
        self.tasks.iter().filter(|task| is_serving(task))
    }

    /// The party's name, as flows and rules have it.
    pub(super) fn name(&self) -> &str {
        &self.service.spec.annotations.name
    }

    pub(super) fn is_container(&self) -> bool {
        self.name().starts_with(CONTAINER_PREFIX)
    }

    /// Whether its tasks use the network of their hosts.
    pub(super) fn is_in_host(&self) -> bool {
        self.networks.iter().any(|network| network.is_host())
    }

    /// The party's name in its Compose file, if it is in the host's network. Elsewhere that is an alias.
    fn key_in_host(&self) -> Option<&str> {
        let stack = self.service.spec.annotations.labels.get(STACK_LABEL).filter(|_| self.is_in_host())?;
        self.name().strip_prefix(stack.as_str())?.strip_prefix('_')
    }

    /// The party's name, aliases and host names, in lower case.
    pub(super) fn names(&self) -> BTreeSet<String> {
        let aliases = self.spec.networks.iter().flat_map(|attachment| &attachment.aliases).map(String::as_str);
        let own = [self.name(), self.name().trim_start_matches(CONTAINER_PREFIX)];
        aliases
            .chain(own)
            .chain(self.key_in_host())
            .map(str::to_ascii_lowercase)
            .chain(self.host_names.iter().cloned())
            .collect()
    }

    /// The party's rule in one network, or with all its networks that of its published ports.
    pub(super) fn rule_in(&self, networks: &[Arc<Network>]) -> Option<AccessRule> {
        AccessRule::at_ports(
            &self.service.spec.annotations.labels,
            networks.iter().map(|network| &network.spec.annotations.labels),
        )
    }

    /// The overlay networks of both, in the order in which this one resolves names.
    pub(super) fn shared_networks(&self, other: &Self) -> impl Iterator<Item = &Arc<Network>> {
        self.networks.iter().filter(|own| !own.is_host() && other.networks.iter().any(|theirs| theirs.id == own.id))
    }

    /// Whether a flow with this port has come by a published port, as far as the number tells.
    pub(super) fn is_only_published(&self, port: u16) -> bool {
        let published = self.published();
        published.iter().any(|config| config.published_port == port)
            && published.iter().all(|config| config.target_port != port)
    }

    /// Whether the party has no route out of its networks.
    pub(super) fn is_shut_in(&self) -> bool {
        !self.networks.is_empty()
            && self.networks.iter().all(|network| network.spec.internal)
            && self.published().is_empty()
            && self.tasks.iter().all(|task| task.networks.is_empty() || task.bridge_link().is_none())
    }

    /// Whether the party has a name or alias in a network.
    pub(super) fn is_called(&self, name: &str, network: NetworkId) -> bool {
        let name = name.strip_prefix("tasks.").filter(|_| !self.is_container()).unwrap_or(name);
        let attached = self.spec.networks.iter().filter(|attachment| attachment.network_id == network);
        let own = self.name().trim_start_matches(CONTAINER_PREFIX);
        let mut names = attached.flat_map(|attachment| {
            attachment.aliases.iter().map(String::as_str).chain([own]).chain(self.key_in_host())
        });
        names.any(|known| known.eq_ignore_ascii_case(name))
    }

    /// Whether a name resolves to it in a network, if no other has it. A host name is one of its tasks.
    pub(super) fn answers_to(&self, name: &str, network: NetworkId) -> bool {
        let is_host_name = self.host_names.contains(&name.to_ascii_lowercase());
        self.is_called(name, network) || is_host_name && self.networks.iter().any(|joined| joined.id == network)
    }

    /// Whether another has this name in one of its networks.
    pub(super) fn knows(&self, other: &Self, name: &str) -> bool {
        self.networks.iter().any(|network| other.answers_to(name, network.id))
    }

    /// Whether only a task that does not run has this host name.
    pub(super) fn has_idle_host(&self, name: &str) -> bool {
        self.idle_host_names.contains(&name.to_ascii_lowercase())
    }

    /// The network in which it has an address.
    pub(super) fn network_of(&self, address: IpAddr) -> Option<NetworkId> {
        self.addresses().find(|(_, own)| *own == address).map(|(network, _)| network)
    }

    /// The party's VIPs, and the addresses of its tasks that have not ended.
    pub(super) fn addresses(&self) -> impl Iterator<Item = (NetworkId, IpAddr)> {
        let vips =
            self.service.endpoint.iter().flat_map(|endpoint| &endpoint.vips).map(|vip| (vip.network_id, vip.address));
        let attached =
            self.tasks.iter().filter(|task| !task.status.state.is_terminal()).flat_map(|task| &task.networks);
        let own = attached
            .flat_map(|attachment| attachment.addresses.iter().map(|address| (attachment.network_id, *address)));
        vips.chain(own).map(|(network, cidr)| (network, cidr.address))
    }

    /// The published ports, with the numbers that nodes have chosen.
    pub(super) fn published(&self) -> Vec<&Port> {
        let running = self.tasks.iter().filter(|task| task.status.state == TaskState::Running);
        let all = self
            .service
            .endpoint
            .iter()
            .flat_map(|endpoint| &endpoint.ports)
            .chain(running.flat_map(|task| &task.status.ports));
        all.filter(|port| port.published_port != 0).collect()
    }
}

/// Some services and containers. Building a [`Party`] copies a spec, which is too dear to do for all of a large swarm.
#[derive(Default)]
pub(super) struct Selection {
    services: BTreeSet<ServiceId>,
    /// By name, because containers on different nodes may have one.
    containers: BTreeSet<String>,
}

impl Selection {
    /// The parties whose service, tasks or networks differ between two states of the store with the same nodes.
    pub(super) fn of_change(before: &Tables, after: &Tables) -> Self {
        let mut selection = Self::default();
        for (view, other) in [(before, after), (after, before)] {
            selection.services.extend(not_shared(view.services(), other.services()).map(|service| service.id));
            not_shared(view.tasks(), other.tasks()).for_each(|task| selection.add_owner(task));
            not_shared(view.networks(), other.networks()).for_each(|network| selection.add_members(view, network.id));
        }
        selection
    }

    /// The services, then the containers.
    pub(super) fn parties(&self, view: &Tables) -> Vec<Party> {
        let services = self.services.iter().filter_map(|id| view.services().get(*id));
        let mut tasks = Vec::from_iter(self.containers.iter().flat_map(|name| view.tasks().by_name(name)));
        tasks.sort_by_key(|task| task.id);
        // The index of names ignores case, so two names may lead to one task.
        tasks.dedup_by_key(|task| task.id);
        let containers = tasks.into_iter().filter_map(|task| Party::of_container(view, task));
        services.map(|service| Party::of_service(view, service)).chain(containers).collect()
    }

    /// Tasks count too, because an unfinished update leaves them in networks that their service has left.
    fn add_members(&mut self, view: &Tables, network: NetworkId) {
        self.services.extend(view.services().by_key(Key::Network(network)).map(|service| service.id));
        view.tasks().by_key(Key::Network(network)).for_each(|task| self.add_owner(task));
    }

    fn add_owner(&mut self, task: &Task) {
        match task.service_id {
            Some(service) => self.services.insert(service),
            None => self.containers.insert(task.annotations.name.clone()),
        };
    }
}

/// The objects of a table that the other lacks, or has in another version. A change never alters an object in place.
fn not_shared<'a, T: Object>(table: &'a Table<T>, other: &'a Table<T>) -> impl Iterator<Item = &'a Arc<T>> {
    table.iter().filter(|object| other.get(object.id()).is_none_or(|its| !Arc::ptr_eq(object, its)))
}

fn is_serving(task: &Task) -> bool {
    task.status.state == TaskState::Running && task.desired_state <= TaskState::Running
}
