//! What the API needs from the node, as one trait for each concern, and the values that they exchange.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use jiff::Timestamp;
use mesh_base::cidr::Cidr;
use mesh_base::finding::Finding;
use mesh_images::{BlobStore, Credentials};
use mesh_model::assignment::PeerNode;
use mesh_model::cluster::ClusterSpec;
use mesh_model::firewall::{Direction, RuleChange, Rules};
use mesh_model::id::{NetworkId, NodeId, TaskId};
use mesh_model::local_network::LocalNetworks;
use mesh_model::node::Availability;
use mesh_model::payload::Payload;
use mesh_model::standalone::{ContainerRequest, Restarts, RunCommand, RunReply};
use mesh_model::task::{Task, TaskStatus};
use mesh_model::volume::Protections;
use mesh_requests::logs::{LogLine, LogOptions};
use mesh_requests::{Connection, Nodes};
use mesh_runtime::{Runtime, RuntimeEvent};
use mesh_store::Store;
use tokio::sync::{broadcast, watch};

use crate::http::error::Error;
use crate::types;

/// The boxed future of a fallible API operation.
pub type ApiFuture<'a, T> = BoxFuture<'a, Result<T, Error>>;

/// The backend of the API: all that it needs from the node besides the store.
pub trait Cluster:
    LocalState + Membership + Containers + LocalTasks + Peers + Firewall + Ingress + PushedImages + Diagnostics
{
}

impl<T: LocalState + Membership + Containers + LocalTasks + Peers + Firewall + Ingress + PushedImages + Diagnostics>
    Cluster for T
{
}

/// What every part of the API needs of the node.
pub trait LocalState: Send + Sync + 'static {
    /// The current time.
    fn now(&self) -> Timestamp;

    /// Returns 128 cryptographically random bits, for ids, keys and tokens.
    fn random(&self) -> u128;

    /// This node's swarm membership.
    fn local(&self) -> LocalNode;

    /// The store, while this node is a manager and unlocked.
    fn stores(&self) -> watch::Receiver<Option<Store>>;

    /// Whether the node is a Raft voter.
    fn has_vote(&self, node: NodeId) -> bool;
}

/// Changes this node's place in a swarm.
pub trait Membership: Send + Sync + 'static {
    /// Creates a swarm or, with `force_new_cluster`, makes this node the only manager of its current one. On return,
    /// [`LocalState::stores`] and [`LocalState::local`] reflect the change.
    fn init(&self, init: Init) -> ApiFuture<'_, NodeId>;

    /// Joins a swarm. When this returns, the node is a member.
    fn join(&self, join: Join) -> ApiFuture<'_, ()>;

    /// Leaves the swarm, and keeps the node's backups. A manager first tries to give up its vote. The caller has already checked
    /// membership and whether this is the last manager.
    fn leave(&self) -> ApiFuture<'_, ()>;

    /// Restores a swarm from a backup, with this node as its only manager. On return, [`LocalState::stores`] and
    /// [`LocalState::local`] reflect the change.
    fn restore(&self, restore: Restore) -> ApiFuture<'_, NodeId>;

    /// Fails if demoting the node would lose the quorum, or a pushed image.
    fn check_demotion(&self, node: NodeId) -> ApiFuture<'_, ()>;

    /// Unlocks the state of a manager that has restarted: `key` as `SWMKEY-1-..`.
    fn unlock(&self, key: String) -> ApiFuture<'_, ()>;

    /// Says that the unlock key is about to change. The manager does not seal its keys with it until [`Self::unlock_key_shown`],
    /// or for a few seconds: a client fetches the key in a second request, and a crash before that would lock everybody out.
    fn unlock_key_changes(&self) {}

    /// Says that a client has the unlock key.
    fn unlock_key_shown(&self) {}

    /// Drains this node before a host shutdown, and returns the tasks that remain after its timeout. None
    /// cancels the drain.
    fn drain(&self, request: Option<DrainRequest>) -> ApiFuture<'_, Vec<String>>;
}

/// The container runtime and registries.
pub trait Containers: Send + Sync + 'static {
    /// Describes the container runtime.
    fn runtime(&self) -> RuntimeFacts;

    /// Resolves an image in its registry. The error has the status 404 or 403 only if that is the registry's answer.
    fn image(&self, reference: String, credentials: Credentials) -> ApiFuture<'_, types::Distribution>;

    /// The container runtime.
    fn containers(&self) -> Arc<Runtime>;

    /// Subscribes to container and image events.
    fn runtime_events(&self) -> broadcast::Receiver<RuntimeEvent>;

    /// The socket of the Docker Engine that runs this node's tasks, if any. Requests for containers, images and volumes are
    /// proxied to it.
    fn engine(&self) -> Option<PathBuf>;

    /// The socket of this host's Docker Engine, whatever runs the tasks.
    fn docker_socket(&self) -> PathBuf;
}

/// The tasks and networks of this node, as its agent has them.
pub trait LocalTasks: Send + Sync + 'static {
    /// Sends the managers a request about a local standalone container, and returns its task status.
    fn standalone(&self, container_request: ContainerRequest) -> ApiFuture<'_, TaskStatus>;

    /// Asks the managers which of these volumes of this node it must keep.
    fn protections<'a>(&'a self, volumes: &'a [String]) -> ApiFuture<'a, Protections>;

    /// Sends this node's agent a command about a standalone container. None if no agent drives the container.
    fn command(&self, _: TaskId, _: RunCommand) -> BoxFuture<'_, Option<RunReply>> {
        Box::pin(std::future::ready(None))
    }

    /// What the restart policy of a local standalone container has done.
    fn restarts(&self, _: TaskId) -> Restarts {
        Restarts::default()
    }

    /// Resolves at the next change of the agent's status, counted from this call.
    fn changed(&self) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }

    /// Looks up a task in this node's assignments.
    fn local_task(&self, task: TaskId) -> Option<Task>;

    /// The name of a network in this node's assignments.
    fn network_name(&self, network: NetworkId) -> Option<String>;

    /// The networks and task links that exist on this node.
    fn local_networks(&self) -> LocalNetworks {
        LocalNetworks::default()
    }

    /// The names behind the numbers in this node's maps.
    fn names(&self) -> types::Names {
        types::Names::default()
    }

    /// The nodes that take part in one of this node's networks.
    fn network_peers(&self, _: NetworkId) -> Vec<PeerNode> {
        Vec::new()
    }
}

/// Other nodes, as a manager reaches them.
pub trait Peers: Send + Sync + 'static {
    /// Streams a task's logs from its node.
    fn logs(&self, node: NodeId, task: TaskId, options: LogOptions) -> ApiFuture<'_, BoxStream<'static, LogLine>>;

    /// Connects to another node's Docker API, served there by [`crate::Api::serve_manager`]. Works only on managers.
    fn reach(&self, node: NodeId) -> ApiFuture<'_, Box<dyn Connection>>;

    /// The way to ask the nodes.
    fn nodes(&self) -> Nodes;
}

/// This node's firewall rules.
pub trait Firewall: Send + Sync + 'static {
    /// This node's firewall rules, and the swarm-wide rules that it last received.
    fn firewall(&self, direction: Direction) -> [Rules; 2];

    /// Changes this node's firewall rules. They are in effect on return.
    fn change_firewall(&self, change: RuleChange) -> ApiFuture<'_, ()>;
}

/// How clients reach the swarm.
pub trait Ingress: Send + Sync + 'static {
    /// The floating addresses with their holders, as this node knows them from gossip.
    fn addresses(&self) -> Vec<types::FloatingAddress>;

    /// Why a load balancer should send this node no clients.
    fn unfit_for_clients(&self) -> Option<&'static str>;
}

/// The blobs of the images that the managers keep.
pub trait PushedImages: Send + Sync + 'static {
    /// This node's copies.
    fn blobs(&self) -> Arc<BlobStore>;

    /// Waits until a majority of the managers has these blobs, which this one has.
    fn replicate(&self, digests: Vec<String>) -> ApiFuture<'_, ()>;
}

/// What is wrong with the node, and its counters.
pub trait Diagnostics: Send + Sync + 'static {
    /// Runs diagnostics: of all nodes on a manager, otherwise of this node.
    fn doctor(&self) -> ApiFuture<'_, Vec<Finding>>;

    /// This node's current warnings, one line each.
    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }

    /// This node's data path counters; empty if no data path is loaded.
    fn counts(&self) -> ApiFuture<'_, crate::metrics::Counts>;

    /// The running tasks of services on this node, as the agent and the data path know them.
    fn replicas(&self) -> ApiFuture<'_, Vec<Replica>> {
        Box::pin(async { Ok(Vec::new()) })
    }
}

/// A running task of a service on this node.
#[derive(Clone, Debug)]
pub struct Replica {
    /// Its id.
    pub id: mesh_model::id::TaskId,
    /// The name of its service.
    pub service: String,
    /// Its own name.
    pub name: String,
    /// Its clients, and what ails it.
    pub load: types::Load,
}

/// This node's swarm membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalNode {
    /// The membership state.
    pub node_state: LocalNodeState,
    /// Why the node cannot participate; empty if it can.
    pub error: String,
    /// Whether the error may clear by itself.
    pub is_transient: bool,
    /// Whether the node was removed from its swarm.
    pub is_removed: bool,
    /// The node id, once assigned.
    pub node_id: Option<NodeId>,
    /// Expiry of the node certificate.
    pub certificate_end: Option<Timestamp>,
    /// The advertised address, without a port.
    pub addr: String,
    /// The managers it knows: id, address and port.
    pub managers: Vec<(NodeId, String)>,
}

impl LocalNode {
    /// The response to swarm requests while [`LocalNode::error`] is set.
    pub fn rpc_error(self) -> Error {
        match self.is_transient {
            _ if self.is_removed => Error::unavailable(self.error),
            true => Error::Waiting(self.error),
            false => Error::Broken(self.error),
        }
    }
}

/// A node's membership state, like Docker's `LocalNodeState`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LocalNodeState {
    /// Not in a swarm.
    #[default]
    Outside,
    /// A manager whose state is locked.
    Locked,
    /// A member that cannot participate because of its state on disk; see [`LocalNode::error`]. Other managers may still
    /// assign it tasks.
    Error,
    /// A worker.
    Worker,
    /// A manager.
    Manager,
}

/// Parameters of `swarm init`.
#[derive(Clone, Debug, PartialEq)]
pub struct Init {
    /// Listen address and port.
    pub listen_addr: String,
    /// Advertised address or interface, with an optional port. Detected if empty.
    pub advertise_addr: String,
    /// Address of the VXLAN tunnel endpoint. Defaults to the advertised address.
    pub data_path_addr: String,
    /// The VXLAN UDP port.
    pub data_path_port: u16,
    /// Whether to create a single-manager swarm from this manager's state.
    pub force_new_cluster: bool,
    /// The swarm's settings.
    pub spec: ClusterSpec,
    /// The unlock key of a new swarm; empty without autolock.
    pub unlock_key: Payload,
    /// The initial availability of this node.
    pub availability: Availability,
    /// Address pools for network subnets. Defaults to 10.0.0.0/8.
    pub default_address_pools: Vec<Cidr>,
    /// Prefix length of the subnets allocated from the pools.
    pub subnet_size: u8,
}

/// Parameters of `swarm restore`.
#[derive(Clone, Debug, PartialEq)]
pub struct Restore {
    /// Content of the backup file.
    pub backup: Bytes,
    /// Whether the result is a copy, even if the original does not answer.
    pub is_rehearsal: bool,
    /// The key of an encrypted backup: `SWMKEY-1-..`.
    pub unlock_key: Option<String>,
    /// Listen address and port.
    pub listen_addr: String,
    /// Advertised address or interface, with an optional port. Detected if empty.
    pub advertise_addr: String,
    /// Address of the VXLAN tunnel endpoint. Defaults to the advertised address.
    pub data_path_addr: String,
}

/// Parameters of `swarm join`.
#[derive(Clone, Debug, PartialEq)]
pub struct Join {
    /// Listen address and port.
    pub listen_addr: String,
    /// Advertised address or interface, with an optional port. Detected if empty.
    pub advertise_addr: String,
    /// Address of the VXLAN tunnel endpoint. Defaults to the advertised address.
    pub data_path_addr: String,
    /// Manager addresses, each with an optional port.
    pub remotes: Vec<String>,
    /// A well-formed join token: `SWMTKN-1-..`.
    pub token: String,
    /// The initial availability of this node.
    pub availability: Availability,
}

/// Details of the container runtime, for `docker info` and `docker version`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuntimeFacts {
    /// `docker` or the OCI runtime's name.
    pub name: String,
    /// The runtime's version.
    pub version: String,
    /// The storage driver of root file systems.
    pub storage_driver: String,
    /// The data directory of images and containers.
    pub root: String,
    /// `cgroupfs` or `systemd`.
    pub cgroup_driver: String,
    /// `1` or `2`.
    pub cgroup_version: String,
    /// The default log driver.
    pub log_driver: String,
    /// What confines containers, such as `name=apparmor`.
    pub security_options: Vec<String>,
    /// What the runtime cannot do on this host.
    pub warnings: Vec<String>,
}

/// A user's drain of this node.
#[derive(Debug, Clone, Copy)]
pub struct DrainRequest {
    /// How long to wait for the tasks to stop.
    pub timeout: Duration,
    /// Whether the tasks leave even if a floating address stays.
    pub is_forced: bool,
}
