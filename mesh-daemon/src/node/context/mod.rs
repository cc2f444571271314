//! The state that the components of a node share.

pub(crate) mod firewall;
pub(crate) mod problems;

use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use super::address::remotes;
use super::doctor;
use super::paths::Paths;
use super::startup::socket_mounts;
use crate::agent::{self, DatapathConfig};
use crate::api::Api;
use crate::images::BlobStore;
use crate::model::clock::Clock;
use crate::model::cluster::PublishedAt;
use crate::model::node::NodeDescription;
use crate::runtime::Runtime;
use crate::store::Store;
use crate::supervisor::Supervisor;

/// State shared by all components of a node.
pub(crate) struct NodeContext {
    pub(crate) paths: Paths,
    pub(crate) gossip_port: Option<u16>,
    pub(crate) firewall: firewall::Firewall,
    pub(crate) clock: Clock,
    pub(crate) datapath: DatapathConfig,
    pub(crate) restart_grace: Duration,
    pub(crate) published_at: Option<PublishedAt>,
    pub(crate) runtime: Arc<Runtime>,
    pub(crate) blobs: Arc<BlobStore>,
    pub(crate) engine: Option<PathBuf>,
    /// Where an import finds the Docker Engine.
    pub(crate) docker_socket: PathBuf,
    pub(crate) oci_runtime: Option<PathBuf>,
    pub(crate) socket_mounts: socket_mounts::SocketMounts,
    pub(crate) description: NodeDescription,
    pub(crate) stores: watch::Sender<Option<Store>>,
    pub(crate) floating: agent::FloatingConfig,
    pub(crate) drain_delay: Duration,
    /// Whether the machine is about to go down, and turns clients away.
    pub(crate) draining: watch::Sender<bool>,
    /// Whether it has done that, and asks the managers to move its tasks.
    pub(crate) leaving: watch::Sender<bool>,
    /// Until when a new unlock key seals nothing, because no client has fetched it.
    pub(crate) seal_after: watch::Sender<Instant>,
    pub(crate) doctor: watch::Sender<Option<Arc<doctor::Doctor>>>,
    /// The agent's state.
    pub(crate) snapshot: agent::AgentSnapshot,
    /// Restarts failed components.
    pub(crate) supervisor: Supervisor,
    /// The managers that this node knows, while it is in a swarm.
    pub(crate) remotes: watch::Sender<Option<Arc<remotes::Remotes>>>,
    /// The local API, for container requests relayed by managers. Weak, because the API owns this context.
    pub(crate) api: OnceLock<Weak<Api>>,
}
