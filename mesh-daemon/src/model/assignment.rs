//! What a node is told: the tasks it is to run, and of the others what its packet path and its names
//! need.
//!
//! A node holds a [`Assignments`]; managers send [`Batch`]es that change it. What is in it of the tasks of
//! other nodes is only how to reach them.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::cidr::Cidr;
use super::cluster::PublishedAt;
use super::firewall::Rules;
use super::id::{NetworkId, NodeId, ServiceId, TaskId};
use super::meta::Labels;
use super::network::Network;
use super::node::{NodeDescription, Role};
use super::payload::{Config, Secret};
use super::service::{Endpoint, EndpointMode};
use super::task::{NetworkAttachment, NetworkAttachmentSpec, Progress, Task, TaskStatus};

/// A task that the node is to run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AssignedTask {
    /// The task.
    pub task: Task,
    /// The secrets that its spec names; only for nodes that do not fetch payloads.
    #[serde(default)]
    pub secrets: Vec<Secret>,
    /// The configs that its spec names; likewise.
    #[serde(default)]
    pub configs: Vec<Config>,
    /// Of a task that is to stop: no node sends new connections to it any more.
    pub drained: bool,
}

impl AssignedTask {
    /// What a node is told that has the task already.
    #[must_use]
    pub fn progress(&self) -> Item {
        Item::Progress { id: self.task.id, progress: Box::new(self.task.progress()), drained: self.drained }
    }
}

/// A node as others reach it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerNode {
    /// The node.
    pub id: NodeId,
    /// Its host name.
    pub hostname: String,
    /// Where its tunnels end: one address a family.
    pub vteps: Vec<IpAddr>,
    /// Addresses at which published ports answer.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
    /// Where its membership agent is.
    pub gossip: Option<SocketAddr>,
    /// What it adds to the keys of encrypted networks; None: it cannot encrypt.
    #[serde(default)]
    pub salt: Option<NonZeroU32>,
}

/// A service as it is reached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceEndpoint {
    /// The service.
    pub id: ServiceId,
    /// Its name.
    pub name: String,
    /// Its labels: some say how its connections are balanced.
    pub labels: Labels,
    /// What its name leads to.
    pub mode: EndpointMode,
    /// Its ports and virtual addresses.
    pub endpoint: Endpoint,
    /// Its networks, with the names it has there.
    pub networks: Vec<NetworkAttachmentSpec>,
}

/// A task as it is reached, from the moment that it has a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backend {
    /// The task.
    pub id: TaskId,
    /// As people call it.
    pub name: String,
    /// Its service.
    pub service: Option<ServiceId>,
    /// Where it runs.
    pub node: NodeId,
    /// Its addresses.
    pub networks: Vec<NetworkAttachment>,
    /// Whether it only finishes what it has begun.
    pub draining: bool,
    /// Whether it serves nobody: it starts, or its node is down. It may speak all the same, and is answered by those who know where it is.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub only_speaks: bool,
}

/// What a node says of itself when its session begins, and when it changes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Announcement {
    /// Host, resources, engine.
    pub description: NodeDescription,
    /// Where it is reached, without a port.
    pub addr: String,
    /// Where its tunnels end.
    pub vteps: Vec<IpAddr>,
    /// Addresses at which published ports answer.
    pub addresses: Vec<IpAddr>,
    /// Subnets to which it has a way of its own.
    pub subnets: Vec<Cidr>,
    /// Where its membership agent is.
    pub gossip: Option<SocketAddr>,
    /// Where it listens for other managers, should it be one.
    pub listens: Option<SocketAddr>,
    /// What it adds to the keys of encrypted networks; None: it cannot encrypt.
    pub salt: Option<NonZeroU32>,
}

/// What became of tasks.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// The newest of each.
    pub statuses: Vec<(TaskId, TaskStatus)>,
}

/// What the managers hold of a node itself.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeRecord {
    /// What it should be.
    pub role: Role,
    /// The UDP port of tunnels.
    pub data_path_port: u16,
    /// Its number among managers, once it is to be one.
    pub raft_id: Option<u64>,
    /// Where ports answer, if a user has said it for the swarm.
    pub published_at: Option<PublishedAt>,
    /// Else, on a node that joins.
    pub first_published_at: PublishedAt,
    /// Who is kept from the published ports of all nodes.
    pub firewall: Rules,
}

/// Names an item of a picture.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ItemKey {
    /// A network.
    Network(NetworkId),
    /// A node.
    Member(NodeId),
    /// A service.
    Service(ServiceId),
    /// A task of any node, as it is reached.
    Backend(TaskId),
    /// A task of this node.
    Task(TaskId),
}

/// An item of a picture.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Item {
    /// A network.
    Network(Box<Network>),
    /// A node.
    Member(PeerNode),
    /// A service.
    Service(Box<ServiceEndpoint>),
    /// A task of any node, as it is reached.
    Backend(Backend),
    /// A task of this node.
    Task(Box<AssignedTask>),
    /// A task that this node has already has moved on.
    Progress {
        /// Which.
        id: TaskId,
        /// How far.
        progress: Box<Progress>,
        /// As [`AssignedTask::drained`].
        drained: bool,
    },
}

impl Item {
    /// Its name.
    #[must_use]
    pub fn key(&self) -> ItemKey {
        match self {
            Self::Network(network) => ItemKey::Network(network.id),
            Self::Member(member) => ItemKey::Member(member.id),
            Self::Service(service) => ItemKey::Service(service.id),
            Self::Backend(backend) => ItemKey::Backend(backend.id),
            Self::Task(assigned) => ItemKey::Task(assigned.task.id),
            Self::Progress { id, .. } => ItemKey::Task(*id),
        }
    }
}

/// A change of a picture.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Batch {
    /// Items that are new or other than before.
    pub set: Vec<Item>,
    /// Items that are gone.
    pub gone: Vec<ItemKey>,
    /// Whether another piece follows: nothing is done before the last.
    pub more: bool,
}

/// An item that a node cannot read: managers of a newer version have said it.
#[derive(Debug)]
pub struct UnknownItem {
    /// Its name, if at least that can be read.
    pub key: Option<ItemKey>,
    /// What is not known.
    pub error: serde_json::Error,
}

/// A [`Batch`] whose items are still text.
#[derive(Default, Deserialize)]
#[serde(default)]
struct RawBatch<'a> {
    #[serde(borrow)]
    set: Vec<&'a RawValue>,
    #[serde(borrow)]
    gone: Vec<&'a RawValue>,
    more: bool,
}

impl Batch {
    /// Reads a change item by item: one that this version does not know costs nothing but itself.
    ///
    /// # Errors
    ///
    /// If it is no change at all.
    pub fn read(json: &[u8]) -> Result<(Self, Vec<UnknownItem>), serde_json::Error> {
        let RawBatch { set, gone, more } = serde_json::from_slice(json)?;
        let (mut batch, mut unread) = (Self { more, ..Self::default() }, Vec::new());
        for item in set {
            match serde_json::from_str(item.get()) {
                Ok(item) => batch.set.push(item),
                Err(error) => unread.push(UnknownItem { key: key_of(item), error }),
            }
        }
        for key in gone {
            match serde_json::from_str(key.get()) {
                Ok(key) => batch.gone.push(key),
                // What is not known need not be forgotten.
                Err(error) => unread.push(UnknownItem { key: None, error }),
            }
        }
        Ok((batch, unread))
    }
}

/// The name of an item of which the rest cannot be read.
fn key_of(item: &RawValue) -> Option<ItemKey> {
    #[derive(Deserialize)]
    struct Named<Id> {
        id: Id,
    }
    #[derive(Deserialize)]
    struct Task {
        task: Named<TaskId>,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "lowercase")]
    enum Kind {
        Network(Named<NetworkId>),
        Member(Named<NodeId>),
        Service(Named<ServiceId>),
        Backend(Named<TaskId>),
        Task(Task),
    }
    match serde_json::from_str(item.get()).ok()? {
        Kind::Network(network) => Some(ItemKey::Network(network.id)),
        Kind::Member(member) => Some(ItemKey::Member(member.id)),
        Kind::Service(service) => Some(ItemKey::Service(service.id)),
        Kind::Backend(backend) => Some(ItemKey::Backend(backend.id)),
        Kind::Task(assigned) => Some(ItemKey::Task(assigned.task.id)),
    }
}

/// What a node knows.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Assignments {
    /// Networks.
    pub networks: BTreeMap<NetworkId, Network>,
    /// Nodes.
    pub members: BTreeMap<NodeId, PeerNode>,
    /// Services that are published, or in a network of this node's tasks.
    pub services: BTreeMap<ServiceId, ServiceEndpoint>,
    /// Their tasks, and what else runs in these networks.
    pub backends: BTreeMap<TaskId, Backend>,
    /// The tasks of this node.
    pub tasks: BTreeMap<TaskId, AssignedTask>,
}

impl Assignments {
    /// The same with nobody else in it: what is left is reached at this node alone.
    #[must_use]
    pub fn local_only(&self) -> Self {
        Self { networks: self.networks.clone(), tasks: self.tasks.clone(), ..Self::default() }
    }

    /// Takes a change in.
    pub fn apply(&mut self, batch: Batch) {
        for key in batch.gone {
            match key {
                ItemKey::Network(id) => drop(self.networks.remove(&id)),
                ItemKey::Member(id) => drop(self.members.remove(&id)),
                ItemKey::Service(id) => drop(self.services.remove(&id)),
                ItemKey::Backend(id) => drop(self.backends.remove(&id)),
                ItemKey::Task(id) => drop(self.tasks.remove(&id)),
            }
        }
        for item in batch.set {
            match item {
                Item::Network(network) => drop(self.networks.insert(network.id, *network)),
                Item::Member(member) => drop(self.members.insert(member.id, member)),
                Item::Service(service) => drop(self.services.insert(service.id, *service)),
                Item::Backend(backend) => drop(self.backends.insert(backend.id, backend)),
                Item::Task(assigned) => drop(self.tasks.insert(assigned.task.id, *assigned)),
                Item::Progress { id, progress, drained } => {
                    if let Some(assigned) = self.tasks.get_mut(&id) {
                        (assigned.task, assigned.drained) = (assigned.task.with_progress(*progress), drained);
                    }
                }
            }
        }
    }

    /// Has of this item what was known before.
    pub fn keep_previous(&mut self, before: &Self, key: ItemKey) {
        fn copy<Id: Ord + Copy, T: Clone>(from: &BTreeMap<Id, T>, to: &mut BTreeMap<Id, T>, id: Id) {
            if let Some(item) = from.get(&id) {
                to.insert(id, item.clone());
            }
        }
        match key {
            ItemKey::Network(id) => copy(&before.networks, &mut self.networks, id),
            ItemKey::Member(id) => copy(&before.members, &mut self.members, id),
            ItemKey::Service(id) => copy(&before.services, &mut self.services, id),
            ItemKey::Backend(id) => copy(&before.backends, &mut self.backends, id),
            ItemKey::Task(id) => copy(&before.tasks, &mut self.tasks, id),
        }
    }
}
