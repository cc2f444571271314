//! Derives versioned assignments from the store (SwarmKit's `assignmentSet`).
//!
//! One set serves all sessions, so an item is built and encoded once. Every node receives all nodes, all networks and
//! the services in the routing mesh. It receives other services and their tasks only if it runs a task of the service
//! or in one of its networks.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use mesh_base::access_rule::{ALLOW_LABEL, MODE_LABEL, is_label};
use mesh_model::assignment::{
    AssignedTask, Backend, Item, ItemKey, PeerNode, PortGuard, ServiceEndpoint, TunnelSettings,
};
use mesh_model::cluster::{Cluster, ESP_UDP_PORT_LABEL, esp_udp_port, tunnel_tso};
use mesh_model::host_names::host_names;
use mesh_model::https::certificate::{Certificate, ServedCertificate};
use mesh_model::https::{PROXY_ID, PROXY_NETWORK_ID};
use mesh_model::id::{NetworkId, NodeId, TaskId};
use mesh_model::meta::Labels;
use mesh_model::network::Network;
use mesh_model::node::{Availability, Node, NodeState};
use mesh_model::service::{Port, PublishMode, Service};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::{AnyObject, Event, Key, Tables};

use super::feed::{Feed, Topic};

/// A leader's versions start at its term shifted left by this many bits.
const TERM_SHIFT: u32 = 32;

/// The assignments of all nodes.
#[derive(Debug, Default)]
pub(super) struct AssignmentSet {
    feed: Feed,
    /// Draining tasks, with the version that marked them so.
    draining: HashMap<TaskId, u64>,
    /// The removed networks that nodes still have.
    retired: Vec<NetworkId>,
}

/// Whether `node` has taken over the VTEP of `down`. Among nodes that are down, the highest id wins.
fn follows(node: &Node, down: &Node) -> bool {
    let is_later = node.status.state != NodeState::Down || node.id > down.id;
    node.id != down.id && is_later && node.vteps.iter().any(|vtep| down.vteps.contains(vtep))
}

/// The topics of a service. The previous spec counts too, because its tasks run during an update.
fn service_topics(service: &Service) -> Vec<Topic> {
    let specs = || std::iter::once(&service.spec).chain(service.previous_spec.as_deref());
    if specs().flat_map(|spec| &spec.endpoint.ports).any(|port| port.publish_mode == PublishMode::Ingress) {
        return vec![Topic::All];
    }
    let networks = specs().flat_map(|spec| spec.networks()).map(|network| Topic::Network(network.network_id));
    let proxies = specs().any(|spec| spec.has_sites()).then_some(Topic::Network(PROXY_NETWORK_ID));
    distinct(networks.chain(proxies).chain([Topic::Service(service.id)]).collect())
}

/// The ports that a task has in host mode, if it has a rule. Every node then needs them, to refuse its own tasks there. `before` has the
/// labels that a removed service had last.
fn port_guard(view: &Tables, task: &Task, before: Option<&PortGuard>) -> Option<PortGuard> {
    let is_reached =
        |port: &&Port| port.publish_mode == PublishMode::Host && port.host_ip.is_none_or(|ip| !ip.is_loopback());
    let asked = &task.endpoint.as_ref()?.ports;
    // The node chooses the numbers that are missing, and reports all.
    let has_chosen = asked.iter().any(|port| port.published_port == 0) && !task.status.ports.is_empty();
    let ports: Vec<_> =
        if has_chosen { &task.status.ports } else { asked }.iter().filter(is_reached).cloned().collect();
    let service = task.service_id.and_then(|service| view.services().get(service));
    let labels =
        service.map(|it| &it.spec.annotations.labels).or(before.map(|it| &it.labels)).unwrap_or(&task.service_labels);
    let networks = task.networks.iter().filter_map(|it| view.networks().get(it.network_id));
    let has_rule =
        networks.map(|it| &it.spec.annotations.labels).chain([labels]).any(|it| it.contains_key(ALLOW_LABEL));
    let labels = labels.iter().filter(|(key, _)| is_label(key)).map(|(key, value)| (key.clone(), value.clone()));
    (has_rule && !ports.is_empty()).then(|| PortGuard { ports, labels: labels.collect() })
}

/// The topics of a backend. A node that knows a service must know all its tasks, so that Maglev tables are identical.
fn backend_topics(view: &Tables, task: &Task) -> Vec<Topic> {
    let service = task.acts_as().and_then(|service| view.services().get(service));
    // Connections to the ports of a removed service must drain on every node.
    let mut ports = task.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    let without = || Vec::from_iter(ports.any(|port| port.publish_mode == PublishMode::Ingress).then_some(Topic::All));
    let mut topics = service.map_or_else(without, |service| service_topics(service));
    if topics != [Topic::All] {
        topics.extend(task.networks.iter().map(|attachment| Topic::Network(attachment.network_id)));
    }
    distinct(topics)
}

fn distinct(mut topics: Vec<Topic>) -> Vec<Topic> {
    topics.sort_unstable();
    topics.dedup();
    topics
}

impl AssignmentSet {
    /// Rebuilds all items. Each node then gets a complete set.
    pub(super) fn rebuild(&mut self, view: &Tables) {
        let feed = Feed::starting_at(self.feed.version.max(view.version().0) + 1);
        *self = Self { feed, ..Self::default() };
        self.put_all(view);
    }

    /// Follows the store after missed transactions. Nodes get only the items that differ, because complete sets for all would make a
    /// leader that has fallen behind even slower.
    pub(super) fn catch_up(&mut self, view: &Tables) {
        self.feed.version = (self.feed.version + 1).max(view.version().0);
        let is_removed = |key: &ItemKey| match *key {
            ItemKey::Network(id) => view.networks().get(id).is_none(),
            ItemKey::Member(id) => view.nodes().get(id).is_none(),
            ItemKey::Service(id) => view.services().get(id).is_none(),
            ItemKey::Backend(id) | ItemKey::Task(id) => view.tasks().get(id).is_none(),
            ItemKey::Certificate(id) => view.certificates().get(id).is_none(),
            ItemKey::Encryption => view.cluster().is_none(),
        };
        for key in Vec::from_iter(self.feed.keys().filter(is_removed)) {
            self.feed.remove(key);
        }
        self.draining.retain(|task, _| view.tasks().get(*task).is_some());
        self.put_all(view);
    }

    fn put_all(&mut self, view: &Tables) {
        self.retired_networks(view);
        view.cluster().into_iter().for_each(|cluster| self.encryption(cluster));
        view.networks().iter().for_each(|network| self.network(network));
        view.nodes().iter().for_each(|node| self.node(view, node));
        view.services().iter().for_each(|service| self.service(view, service));
        view.tasks().iter().for_each(|task| self.task(view, task));
        view.certificates().iter().for_each(|certificate| self.certificate(certificate));
    }

    /// Raises the version above those of all previous leaders, so that an acknowledgement to one of them does not count here.
    pub(super) fn start_term(&mut self, term: u64) {
        let first = term << TERM_SHIFT;
        if self.feed.version < first {
            self.feed.version = first;
            self.draining.values_mut().for_each(|since| *since = first);
        }
    }

    /// Updates the items affected by a transaction.
    pub(super) fn handle_event(&mut self, view: &Tables, events: &[Event]) {
        self.feed.version = (self.feed.version + 1).max(view.version().0);
        for event in events {
            match (event, event.object()) {
                (Event::Removed(_), AnyObject::Network(network)) => self.feed.remove(ItemKey::Network(network.id)),
                (Event::Removed(_), AnyObject::Node(node)) => {
                    self.feed.remove(ItemKey::Member(node.id));
                    self.rivals(view, node);
                }
                (Event::Removed(_), AnyObject::Service(service)) => self.feed.remove(ItemKey::Service(service.id)),
                (Event::Removed(_), AnyObject::Task(task)) => {
                    self.feed.remove(ItemKey::Backend(task.id));
                    self.feed.remove(ItemKey::Task(task.id));
                    self.draining.remove(&task.id);
                }
                (Event::Removed(_), AnyObject::Certificate(gone)) => self.feed.remove(ItemKey::Certificate(gone.id)),
                (_, AnyObject::Certificate(certificate)) => self.certificate(certificate),
                (Event::Changed { .. }, AnyObject::Network(network)) => {
                    self.network(network);
                    // Its rule decides who must know them.
                    view.tasks().by_key(Key::Network(network.id)).for_each(|task| self.task(view, task));
                }
                (_, AnyObject::Network(network)) => self.network(network),
                (_, AnyObject::Node(node)) => {
                    self.node(view, node);
                    self.rivals(view, node);
                    if let Event::Changed { before: AnyObject::Node(before), .. } = event
                        && before.vteps != node.vteps
                    {
                        self.rivals(view, before);
                    }
                    // The node's state decides whether its tasks serve.
                    view.tasks().by_key(Key::Node(node.id)).for_each(|task| self.task(view, task));
                }
                (_, AnyObject::Service(service)) => self.service(view, service),
                (_, AnyObject::Task(task)) => self.task(view, task),
                (Event::Changed { before: AnyObject::Cluster(before), .. }, AnyObject::Cluster(cluster))
                    if before.floating_addresses != cluster.floating_addresses =>
                {
                    self.encryption(cluster);
                    view.nodes().iter().for_each(|node| self.node(view, node));
                }
                (_, AnyObject::Cluster(cluster)) => self.encryption(cluster),
                (
                    _,
                    AnyObject::Secret(_)
                    | AnyObject::Config(_)
                    | AnyObject::PushedImage(_)
                    | AnyObject::Revision(_)
                    | AnyObject::Deployment(_)
                    | AnyObject::ImportGroup(_)
                    | AnyObject::DeploymentPart(_)
                    | AnyObject::Volume(_)
                    | AnyObject::VolumeMove(_),
                ) => {}
            }
        }
        if events.iter().any(|event| matches!(event.object(), AnyObject::Cluster(_))) {
            self.retired_networks(view);
        }
    }

    /// Keeps a removed network on the nodes while tasks stop in it.
    fn retired_networks(&mut self, view: &Tables) {
        let now: Vec<_> = view.cluster().into_iter().flat_map(|it| &it.retired_networks).collect();
        let before = std::mem::replace(&mut self.retired, now.iter().map(|network| network.id).collect());
        for gone in before.into_iter().filter(|id| !self.retired.contains(id)) {
            self.feed.remove(ItemKey::Network(gone));
        }
        now.into_iter().for_each(|network| self.network(network));
    }

    fn encryption(&mut self, cluster: &Cluster) {
        let labels = &cluster.spec.annotations.labels;
        let settings = TunnelSettings {
            udp_port: esp_udp_port(labels).unwrap_or_default(),
            tunnel_tso: tunnel_tso(labels).unwrap_or_default(),
            encrypt: cluster.encrypt(),
            has_esp_transport: labels.contains_key(ESP_UDP_PORT_LABEL),
            is_rehearsal: cluster.is_rehearsal(),
        };
        self.feed.put(ItemKey::Encryption, &[Topic::All], Some(Item::Encryption(settings)));
    }

    /// Only the nodes of the proxy get keys.
    fn certificate(&mut self, Certificate { id, issued, .. }: &Certificate) {
        let served = issued.as_ref().map(|issued| ServedCertificate {
            id: *id,
            chain: issued.chain.clone(),
            key: issued.key.clone(),
        });
        self.feed.put(ItemKey::Certificate(*id), &[Topic::Service(PROXY_ID)], served.map(Item::Certificate));
    }

    fn network(&mut self, network: &Network) {
        let item = network.vni.is_some().then(|| Item::Network(Box::new(Network::clone(network))));
        self.feed.put(ItemKey::Network(network.id), &[Topic::All], item);
    }

    fn node(&mut self, view: &Tables, node: &Node) {
        let floating = view.cluster().into_iter().flat_map(|cluster| &cluster.floating_addresses);
        let member = PeerNode {
            id: node.id,
            hostname: node.description.as_ref().map(|it| it.hostname.clone()).unwrap_or_default(),
            vteps: node.vteps.clone(),
            addresses: node.addresses.clone(),
            gossip: node.gossip_addr,
            salt: node.salt,
            public_key: node.public_key.clone(),
            floating: floating.filter(|it| it.admits(node)).map(|it| it.address).collect(),
            is_drained: node.spec.availability == Availability::Drain,
            sends_reports: true,
            onset: node.onset(),
            cut_off: node.cut_off_services().cloned().collect(),
        };
        // A down node's data path may still forward clients, so peers keep accepting its traffic, unless its host has
        // rejoined as another node.
        let is_there = node.status.state != NodeState::Down || !view.nodes().iter().any(|other| follows(other, node));
        let item = is_there.then_some(Item::Member(member));
        self.feed.put(ItemKey::Member(node.id), &[Topic::All], item);
    }

    /// Updates the other nodes that have a VTEP of this one.
    fn rivals(&mut self, view: &Tables, node: &Node) {
        let is_rival = |other: &&Arc<Node>| other.id != node.id && other.vteps.iter().any(|it| node.vteps.contains(it));
        view.nodes().iter().filter(is_rival).for_each(|other| self.node(view, other));
    }

    fn service(&mut self, view: &Tables, service: &Service) {
        let item = service.endpoint.as_ref().map(|endpoint| {
            Item::Service(Box::new(ServiceEndpoint {
                id: service.id,
                name: service.spec.annotations.name.clone(),
                labels: service.spec.annotations.labels.clone(),
                mode: service.spec.endpoint.mode,
                endpoint: endpoint.clone(),
                networks: service.spec.networks().to_vec(),
                is_imported: service.imported.is_some(),
            }))
        });
        let (key, topics) = (ItemKey::Service(service.id), service_topics(service));
        let before = self.feed.topics(key);
        let has_moved = !before.is_empty() && before != topics;
        let rule = |labels: &Labels| [ALLOW_LABEL, MODE_LABEL].map(|label| labels.get(label).cloned());
        let has_new_rule = matches!(self.feed.item(key), Some(Item::Service(before)) if rule(&before.labels) != rule(&service.spec.annotations.labels));
        self.feed.put(key, &topics, item);
        if has_moved || has_new_rule {
            view.tasks().by_key(Key::Service(service.id)).for_each(|task| self.task(view, task));
        }
    }

    fn task(&mut self, view: &Tables, task: &Task) {
        let wanted = task.desired_state <= TaskState::Complete || task.is_spared();
        let before = match self.feed.item(ItemKey::Backend(task.id)) {
            Some(Item::Backend(before)) => before.guard.as_ref(),
            _ => None,
        };
        let guard = port_guard(view, task, before);
        let is_attached = (TaskState::Assigned..=TaskState::Running).contains(&task.status.state)
            && (!task.networks.is_empty() || guard.is_some());
        let node = task.node_id.and_then(|node| view.nodes().get(node)).filter(|_| is_attached);
        // The task may still be running if only the daemon is gone.
        let is_lost = node.is_some_and(|node| node.status.state == NodeState::Down);
        let is_non_serving = is_lost || task.status.state < TaskState::Running || task.one_off.is_some();
        let topics = if guard.is_some() { vec![Topic::All] } else { backend_topics(view, task) };
        let container = task.status.container.as_ref();
        let awaits_ports = wanted && !is_lost && is_non_serving && container.is_some_and(|it| it.awaits_ports);
        let backend = node.map(|node| {
            Item::Backend(Backend {
                id: task.id,
                name: task.name(),
                service: task.acts_as(),
                node: node.id,
                networks: task.networks.clone(),
                draining: !wanted,
                is_non_serving,
                is_unverified: task.is_unverified && task.keeps_data(),
                host_names: if is_non_serving && !awaits_ports {
                    Vec::new()
                } else {
                    host_names(task, node.description.as_ref())
                },
                guard,
                listeners: container.map(|it| it.listeners.clone()).unwrap_or_default(),
                http_ports: container.map(|it| it.http_ports.clone()).unwrap_or_default(),
                awaits_ports,
            })
        });
        self.feed.put(ItemKey::Backend(task.id), &topics, backend);
        let on_node = (TaskState::Assigned..=TaskState::Running).contains(&task.status.state);
        let drained = match (on_node, wanted) {
            (true, false) => self.drained(task),
            _ => {
                // A task that the managers gave up gets no traffic, so it needs no drain even if it still runs.
                self.draining.remove(&task.id);
                !wanted
            }
        };
        // A terminal task stays assigned until it is deleted, so that the node keeps its logs. So does a renewed one.
        let has_node = task.status.state >= TaskState::Assigned || task.status.run > 0;
        let assigned = task
            .node_id
            .filter(|_| has_node)
            .map(|_| Item::Task(Box::new(AssignedTask { task: task.clone(), drained })));
        self.feed.put(ItemKey::Task(task.id), task.node_id.map(Topic::Node).as_slice(), assigned);
    }

    /// Whether a stopping task is drained; starts its drain otherwise. A task that never served needs none.
    fn drained(&mut self, task: &Task) -> bool {
        let was = matches!(self.feed.item(ItemKey::Task(task.id)), Some(Item::Task(assigned)) if assigned.drained);
        if was || task.status.state < TaskState::Running || task.networks.is_empty() {
            return true;
        }
        self.draining.entry(task.id).or_insert(self.feed.version);
        false
    }

    /// Completes the drains up to a version that all ready nodes have applied. Returns whether there were any.
    pub(super) fn applied_everywhere(&mut self, version: u64) -> bool {
        let ready: Vec<_> =
            self.draining.iter().filter(|(_, since)| **since <= version).map(|(task, _)| *task).collect();
        for task in &ready {
            self.let_stop(*task);
        }
        !ready.is_empty()
    }

    /// The draining tasks, with the version at which each drain started.
    pub(super) fn draining(&self) -> impl Iterator<Item = (TaskId, u64)> + '_ {
        self.draining.iter().map(|(task, since)| (*task, *since))
    }

    /// Marks a task as drained, so that its node stops it.
    pub(super) fn let_stop(&mut self, task: TaskId) {
        self.draining.remove(&task);
        let key = ItemKey::Task(task);
        let Some(Item::Task(assigned)) = self.feed.item(key) else { return };
        let (node, stops) = (assigned.task.node_id, AssignedTask { drained: true, ..(**assigned).clone() });
        self.feed.version += 1;
        self.feed.put(key, node.map(Topic::Node).as_slice(), Some(Item::Task(Box::new(stops))));
    }

    /// Forgets removed items once all nodes have `applied` their removal.
    pub(super) fn compact(&mut self, applied: u64) {
        self.feed.compact(applied);
    }

    pub(super) fn feed(&self) -> &Feed {
        &self.feed
    }

    /// The nodes whose own tasks have changed since the last call.
    pub(super) fn take_touched(&mut self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.feed.touched)
    }

    #[cfg(test)]
    pub(super) fn version(&self) -> u64 {
        self.feed.version
    }

    #[cfg(test)]
    pub(super) fn changes_since(&self, node: NodeId, since: u64) -> super::feed::AssignmentChanges {
        self.feed.changes_since(node, since)
    }
}
