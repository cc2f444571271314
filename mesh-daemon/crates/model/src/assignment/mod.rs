//! Assignments: a node's own tasks, and the cluster state that its data path and DNS need.
//!
//! A node holds [`Assignments`], and the leader updates them with [`Batch`]es. For tasks of other nodes they contain
//! only addressing.

mod decoding;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::num::{NonZeroU16, NonZeroU32};

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use mesh_base::cidr::Cidr;
use serde::{Deserialize, Serialize};

pub use self::decoding::UnknownItem;
use super::cluster::{PublishedAt, RecoveryProof};
use super::encryption::{Encrypt, Onset, is_public};
use super::endpoint::{Endpoint, EndpointMode, Port};
use super::firewall::Rules;
use super::https::certificate::ServedCertificate;
use super::id::{CertificateId, NetworkId, NodeId, ServiceId, TaskId};
use super::meta::Labels;
use super::network::Network;
use super::node::{NodeDescription, Role};
use super::payload::Payload;
use super::task::{NetworkAttachment, NetworkAttachmentSpec, Progress, Task, TaskStatus};

/// A task that the node is to run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AssignedTask {
    /// The task.
    pub task: Task,
    /// For a stopping task: whether all nodes have stopped sending it new connections.
    pub drained: bool,
}

impl AssignedTask {
    /// The incremental item for a node that already has the task.
    #[must_use]
    pub fn progress(&self) -> Item {
        Item::Progress { id: self.task.id, progress: Box::new(self.task.progress()), drained: self.drained }
    }
}

/// The addresses of a cluster node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerNode {
    /// The node.
    pub id: NodeId,
    /// Its host name.
    pub hostname: String,
    /// Its tunnel endpoints, one per address family.
    pub vteps: Vec<IpAddr>,
    /// Addresses at which published ports answer.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
    /// Its gossip address.
    pub gossip: Option<SocketAddr>,
    /// Its salt for IPsec key derivation. None if it cannot encrypt.
    #[serde(default)]
    pub salt: Option<NonZeroU32>,
    /// Its X25519 public key for IPsec key derivation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_key: Option<Payload>,
    /// The floating addresses that it is eligible for.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub floating: Vec<Cidr>,
    /// Whether its availability is `drain`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_drained: bool,
    /// Always set. Without it, an agent of version 0.4 would not wait for the report that this node sends by gossip.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub sends_reports: bool,
    /// The services that are [cut off](super::node::NodeDescription::cut_off) on it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cut_off: Vec<String>,
    /// When it begins to encrypt all its traffic with a node.
    #[serde(default)]
    pub onset: Onset,
}

/// The swarm's settings of tunnels and of tasks' traffic.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TunnelSettings {
    /// The UDP port that carries ESP, if any.
    pub udp_port: Option<NonZeroU16>,
    /// The value of [`super::cluster::TUNNEL_TSO_LABEL`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tunnel_tso: Option<bool>,
    /// The pairs of nodes that encrypt.
    #[serde(skip_serializing_if = "Encrypt::is_auto")]
    pub encrypt: Encrypt,
    /// Whether the user has chosen how ESP travels. That then holds for those pairs too.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_esp_transport: bool,
    /// Whether the swarm [is a rehearsal](super::cluster::Cluster::is_rehearsal).
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_rehearsal: bool,
}

impl TunnelSettings {
    /// Whether bulk TCP between these tunnel endpoints may travel as plain TCP. On the internet, that could be taken for an attack.
    #[must_use]
    pub fn allows_plain(&self, ends: [IpAddr; 2]) -> bool {
        self.tunnel_tso.unwrap_or_else(|| !ends.into_iter().any(is_public))
    }
}

/// The parts of a service that load balancing and DNS need.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceEndpoint {
    /// The service.
    pub id: ServiceId,
    /// Its name.
    pub name: String,
    /// Its labels, some of which configure load balancing.
    pub labels: Labels,
    /// VIP or DNS round robin.
    pub mode: EndpointMode,
    /// Its ports and virtual addresses.
    pub endpoint: Endpoint,
    /// Its networks and aliases.
    pub networks: Vec<NetworkAttachmentSpec>,
    /// Whether it has come with an import that is not finished, so that Docker's rules still claim its ports.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_imported: bool,
}

/// The addresses of an assigned task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backend {
    /// The task.
    pub id: TaskId,
    /// Its name.
    pub name: String,
    /// Its service.
    pub service: Option<ServiceId>,
    /// Where it runs.
    pub node: NodeId,
    /// Its addresses.
    pub networks: Vec<NetworkAttachment>,
    /// Whether it keeps its connections but gets no new ones.
    pub draining: bool,
    /// Whether it is non-serving, because it is starting or its node is down. It can still open connections and receive replies.
    #[serde(default, rename = "only_speaks", skip_serializing_if = "std::ops::Not::not")]
    pub is_non_serving: bool,
    /// Whether it is [unverified](Task::is_unverified), and so may have outdated data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unverified: bool,
    /// Its host name and short container id, which resolve like its name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_names: Vec<String>,
    /// Its ports in host mode, if it has a [rule](mesh_base::access_rule).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guard: Option<PortGuard>,
    /// Its [listeners](super::task::ContainerStatus::listeners).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub listeners: Vec<u16>,
    /// Its [HTTP ports](super::task::ContainerStatus::http_ports).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub http_ports: Vec<u16>,
    /// Whether it is non-serving only because it [has ports to open](super::task::ContainerStatus::awaits_ports). It has its names.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_ports: bool,
}

impl Backend {
    /// One that serves, without a name or a network.
    #[must_use]
    pub const fn new(id: TaskId, service: Option<ServiceId>, node: NodeId) -> Self {
        Self {
            id,
            name: String::new(),
            service,
            node,
            networks: Vec::new(),
            draining: false,
            is_non_serving: false,
            is_unverified: false,
            host_names: Vec::new(),
            guard: None,
            listeners: Vec::new(),
            http_ports: Vec::new(),
            awaits_ports: false,
        }
    }

    /// Whether the managers give it new clients.
    #[must_use]
    pub const fn serves(&self) -> bool {
        !self.draining && !self.is_non_serving
    }

    /// Its addresses in all networks.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.networks.iter().flat_map(|attachment| &attachment.addresses).map(|cidr| cidr.address)
    }
}

/// What every node needs to refuse its own tasks at the ports of a task. Those may outlast their service's spec, or have no service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortGuard {
    /// The ports.
    pub ports: Vec<Port>,
    /// The labels of its service's rule.
    pub labels: Labels,
}

/// A node's description, sent at the start of a session and on every change.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Announcement {
    /// Host, resources, engine.
    pub description: NodeDescription,
    /// Its advertised address, without a port.
    pub addr: String,
    /// Its tunnel endpoints.
    pub vteps: Vec<IpAddr>,
    /// Addresses at which published ports answer.
    pub addresses: Vec<IpAddr>,
    /// Subnets that it has routes to.
    pub subnets: Vec<Cidr>,
    /// Its gossip address.
    pub gossip: Option<SocketAddr>,
    /// Its management address, used if it becomes a manager.
    pub listens: Option<SocketAddr>,
    /// Its salt for IPsec key derivation. None if it cannot encrypt.
    pub salt: Option<NonZeroU32>,
    /// Its X25519 public key for IPsec key derivation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public_key: Option<Payload>,
    /// Differs between runs of its daemon, and so between a node and a clone of it.
    pub boot_id: u64,
    /// Whether another host has had the node's session for a while. This one then stays refused, and tries only to keep the warning up.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_duplicate: bool,
    /// That of its last [`NodeRecord`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recovery: Option<RecoveryProof>,
}

/// A batch of task status updates.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The latest status of each task.
    pub statuses: Vec<(TaskId, TaskStatus)>,
}

/// What a node runs. The leader asks for it after a recovery.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Inventory {
    /// The tasks that have not ended on it.
    pub present: BTreeSet<TaskId>,
    /// Those of them that serve for a service, as its former managers have assigned them.
    pub tasks: Vec<Task>,
}

/// The managers' settings for one node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeRecord {
    /// Its role.
    pub role: Role,
    /// The VXLAN port.
    pub data_path_port: u16,
    /// Its Raft id, once it is promoted.
    pub raft_id: Option<u64>,
    /// Where ports are published, if set for the swarm.
    pub published_at: Option<PublishedAt>,
    /// The default for a joining node.
    pub first_published_at: PublishedAt,
    /// The swarm-wide firewall rules.
    pub firewall: Rules,
    /// Those for the destinations of tasks.
    #[serde(skip_serializing_if = "Rules::is_empty")]
    pub egress_firewall: Rules,
    /// The swarm's last recovery.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recovery: Option<RecoveryProof>,
    /// The manager whose recovery has drained the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaced_by: Option<SocketAddr>,
    /// Where the node reports that it has lost its managers. It keeps that in memory alone, as it does secrets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receiver: Option<super::notifications::Receiver>,
}

/// Identifies an assignment item.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ItemKey {
    /// A network.
    Network(NetworkId),
    /// A node.
    Member(NodeId),
    /// A service.
    Service(ServiceId),
    /// The addresses of a task on any node.
    Backend(TaskId),
    /// A task of this node.
    Task(TaskId),
    /// A certificate, if the node has a proxy.
    Certificate(CertificateId),
    /// The settings of tunnels, under the name that released versions know.
    Encryption,
}

/// An assignment item.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Item {
    /// A network.
    Network(Box<Network>),
    /// A node.
    Member(PeerNode),
    /// A service.
    Service(Box<ServiceEndpoint>),
    /// The addresses of a task on any node.
    Backend(Backend),
    /// A task of this node.
    Task(Box<AssignedTask>),
    /// A certificate, if the node has a proxy.
    Certificate(ServedCertificate),
    /// The settings of tunnels, under the name that released versions know.
    Encryption(TunnelSettings),
    /// An update of a task that this node already has.
    Progress {
        /// The task.
        id: TaskId,
        /// Its new state.
        progress: Box<Progress>,
        /// As [`AssignedTask::drained`].
        drained: bool,
    },
}

impl Item {
    /// The item's key.
    #[must_use]
    pub fn key(&self) -> ItemKey {
        match self {
            Self::Network(network) => ItemKey::Network(network.id),
            Self::Member(member) => ItemKey::Member(member.id),
            Self::Service(service) => ItemKey::Service(service.id),
            Self::Backend(backend) => ItemKey::Backend(backend.id),
            Self::Task(assigned) => ItemKey::Task(assigned.task.id),
            Self::Certificate(certificate) => ItemKey::Certificate(certificate.id),
            Self::Encryption(_) => ItemKey::Encryption,
            Self::Progress { id, .. } => ItemKey::Task(*id),
        }
    }
}

/// A change of assignments.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Batch {
    /// New and changed items.
    pub set: Vec<Item>,
    /// Removed items.
    pub gone: Vec<ItemKey>,
    /// Whether more chunks follow. The agent acts only after the last.
    pub more: bool,
    /// In the first chunk of a complete set: it has only the items of these buckets of the node's [offer](super::digest::Offer).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub differing: Option<Vec<u16>>,
}

/// A node's current assignments. A clone shares their memory, so it costs little, and so does a comparison with it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Assignments {
    /// Networks.
    pub networks: OrdMap<NetworkId, Network>,
    /// Nodes.
    pub members: OrdMap<NodeId, PeerNode>,
    /// Services that are published, or in a network of this node's tasks.
    pub services: OrdMap<ServiceId, ServiceEndpoint>,
    /// Their tasks, and all other tasks in these networks.
    pub backends: OrdMap<TaskId, Backend>,
    /// The tasks of this node.
    pub tasks: OrdMap<TaskId, AssignedTask>,
    /// The certificates of sites, if this node has a proxy.
    #[serde(skip_serializing_if = "OrdMap::is_empty")]
    pub certificates: OrdMap<CertificateId, ServedCertificate>,
    /// The settings of tunnels, under the name that released versions know.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encryption: Option<TunnelSettings>,
}

impl Assignments {
    /// The batch that turns `older` into these.
    #[must_use]
    pub fn changes_since(&self, older: &Self) -> Batch {
        let Self { networks, members, services, backends, tasks, certificates, encryption } = self;
        let keys = (changed_keys(&older.networks, networks).map(ItemKey::Network))
            .chain(changed_keys(&older.members, members).map(ItemKey::Member))
            .chain(changed_keys(&older.services, services).map(ItemKey::Service))
            .chain(changed_keys(&older.backends, backends).map(ItemKey::Backend))
            .chain(changed_keys(&older.tasks, tasks).map(ItemKey::Task))
            .chain(changed_keys(&older.certificates, certificates).map(ItemKey::Certificate))
            .chain((older.encryption != *encryption).then_some(ItemKey::Encryption));
        let mut batch = Batch::default();
        for key in keys {
            match self.item(key) {
                Some(item) => batch.set.push(item),
                None => batch.gone.push(key),
            }
        }
        batch
    }

    fn item(&self, key: ItemKey) -> Option<Item> {
        Some(match key {
            ItemKey::Network(id) => Item::Network(Box::new(self.networks.get(&id)?.clone())),
            ItemKey::Member(id) => Item::Member(self.members.get(&id)?.clone()),
            ItemKey::Service(id) => Item::Service(Box::new(self.services.get(&id)?.clone())),
            ItemKey::Backend(id) => Item::Backend(self.backends.get(&id)?.clone()),
            ItemKey::Task(id) => Item::Task(Box::new(self.tasks.get(&id)?.clone())),
            ItemKey::Certificate(id) => Item::Certificate(self.certificates.get(&id)?.clone()),
            ItemKey::Encryption => Item::Encryption(self.encryption?),
        })
    }

    /// A copy with only the networks, the local tasks and their services.
    #[must_use]
    pub fn local_only(&self) -> Self {
        let services = self.tasks.values().filter_map(|assigned| assigned.task.service_id);
        Self {
            members: OrdMap::new(),
            services: only(&self.services, services),
            backends: only(&self.backends, self.tasks.keys().copied()),
            ..self.clone()
        }
    }

    /// The other tasks of a task's service that get new clients.
    pub fn serving_beside(&self, task: &Task) -> impl Iterator<Item = &Backend> {
        let service = task.service_id.filter(|id| self.services.contains_key(id));
        self.backends
            .values()
            .filter(move |it| service.is_some() && it.service == service && it.id != task.id && it.serves())
    }

    /// The swarm's settings.
    #[must_use]
    pub fn settings(&self) -> TunnelSettings {
        self.encryption.unwrap_or_default()
    }

    /// The UDP port that carries ESP, if any.
    #[must_use]
    pub fn esp_udp_port(&self) -> Option<NonZeroU16> {
        self.encryption?.udp_port
    }

    /// Makes the unverified backends of a batch non-serving, unless they serve here already. A restore thus neither interrupts a
    /// database, nor leads its clients back to a task that they have left.
    pub fn withhold_unverified(&self, batch: &mut Batch) {
        for item in &mut batch.set {
            if let Item::Backend(new) = item
                && new.is_unverified
            {
                new.is_non_serving |= self.backends.get(&new.id).is_none_or(|old| old.is_non_serving || old.draining);
            }
        }
    }

    /// Applies a batch.
    pub fn apply(&mut self, batch: Batch) {
        for key in batch.gone {
            match key {
                ItemKey::Network(id) => drop(self.networks.remove(&id)),
                ItemKey::Member(id) => drop(self.members.remove(&id)),
                ItemKey::Service(id) => drop(self.services.remove(&id)),
                ItemKey::Backend(id) => drop(self.backends.remove(&id)),
                ItemKey::Task(id) => drop(self.tasks.remove(&id)),
                ItemKey::Certificate(id) => drop(self.certificates.remove(&id)),
                ItemKey::Encryption => self.encryption = None,
            }
        }
        for item in batch.set {
            match item {
                Item::Network(network) => drop(self.networks.insert(network.id, *network)),
                Item::Member(member) => drop(self.members.insert(member.id, member)),
                Item::Service(service) => drop(self.services.insert(service.id, *service)),
                Item::Backend(backend) => drop(self.backends.insert(backend.id, backend)),
                Item::Task(assigned) => drop(self.tasks.insert(assigned.task.id, *assigned)),
                Item::Certificate(certificate) => drop(self.certificates.insert(certificate.id, certificate)),
                Item::Encryption(encryption) => self.encryption = Some(encryption),
                Item::Progress { id, progress, drained } => {
                    if let Some(assigned) = self.tasks.get_mut(&id) {
                        (assigned.task, assigned.drained) = (assigned.task.with_progress(*progress), drained);
                    }
                }
            }
        }
    }

    /// Copies one item from the previous assignments.
    pub fn keep_previous(&mut self, before: &Self, key: ItemKey) {
        self.apply(Batch { set: Vec::from_iter(before.item(key)), ..Batch::default() });
    }
}

/// The keys that have another value in the two maps. What one has from a clone of the other is not looked at.
pub fn changed_keys<K: Ord + Copy, V: PartialEq>(
    older: &OrdMap<K, V>,
    newer: &OrdMap<K, V>,
) -> impl Iterator<Item = K> {
    older.diff(newer).map(|item| match item {
        DiffItem::Add(key, _) | DiffItem::Update { new: (key, _), .. } | DiffItem::Remove(key, _) => *key,
    })
}

/// The entries of a map that have these keys.
pub fn only<K: Ord + Copy, V: Clone>(map: &OrdMap<K, V>, keys: impl Iterator<Item = K>) -> OrdMap<K, V> {
    keys.filter_map(|key| Some((key, map.get(&key)?.clone()))).collect()
}

#[test]
fn a_large_map_and_its_changed_clone_differ_in_the_keys_that_a_walk_finds() {
    let mut draws = (0_u32..).map(|count| super::short_hash::of(&count.to_le_bytes()));
    let mut map = OrdMap::<u64, u64>::new();
    for round in 0..1500 {
        let before = map.clone();
        for draw in draws.by_ref().take(1 + round % 7) {
            let (key, value) = (draw % 800, draw >> 62);
            if value == 0 {
                map.remove(&key)
            } else {
                map.insert(key, value)
            };
        }
        let expected = (0..800).filter(|key| before.get(key) != map.get(key));
        assert_eq!(Vec::from_iter(changed_keys(&before, &map)), Vec::from_iter(expected), "round {round}");
    }
}
