//! The cluster object: settings, CA and keys. A swarm has exactly one.

use std::fmt;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::time::Duration;

use jiff::Timestamp;
use mesh_base::cidr::Cidr;
use serde::{Deserialize, Serialize};

use super::encryption::Encrypt;
use super::firewall::Rules;
use super::floating::FloatingAddress;
use super::format_number::FORMAT;
use super::id::{ClusterId, NodeId};
use super::meta::{Annotations, Meta};
use super::network::Network;
use super::node::Node;
use super::notifications::{Notifications, Receiver};
use super::payload::Payload;
use super::task::LogDriver;

/// The default management port (TCP).
pub const MANAGEMENT_PORT: u16 = 2377;
/// The default gossip port (TCP and UDP).
pub const MEMBERSHIP_PORT: u16 = 7946;
/// The default VXLAN port (UDP).
pub const DATA_PATH_PORT: u16 = 4789;
/// The default prefix length of subnets from the address pools.
pub const SUBNET_SIZE: u8 = 24;

/// Cluster label that selects the addresses of ports without a `bind` label.
pub const PUBLISHED_AT_LABEL: &str = "mesh.published-at";

/// Cluster label with the UDP port that carries ESP (RFC 3948). Without it, or with 0, ESP is IP protocol 50.
pub const ESP_UDP_PORT_LABEL: &str = "mesh.esp-udp-port";

/// Cluster label that says whether bulk TCP between nodes may travel as plain TCP. Without it, that may between private addresses.
pub const TUNNEL_TSO_LABEL: &str = "mesh.tunnel-tso";

/// The label of a swarm that was recovered while its original ran. It has the address of a manager of that.
pub const COPY_OF_LABEL: &str = "mesh.copy-of";

/// Cluster label that keeps a copy from acting on its original's world while it is `true`.
pub const REHEARSAL_LABEL: &str = "mesh.rehearsal";

/// Marks the services of Docker's swarm that an import runs for a moment, and the swarm that an import creates or lets hosts join.
pub const IMPORT_LABEL: &str = "mesh.import";

/// Parses [`ESP_UDP_PORT_LABEL`].
///
/// # Errors
///
/// If its value is no port, or one that a swarm uses by default.
pub fn esp_udp_port(labels: &super::meta::Labels) -> Result<Option<NonZeroU16>, String> {
    let Some(text) = labels.get(ESP_UDP_PORT_LABEL) else { return Ok(None) };
    let port = text.parse().ok().filter(|port| ![MEMBERSHIP_PORT, DATA_PATH_PORT].contains(port));
    port.map(NonZeroU16::new).ok_or_else(|| {
        format!("label {ESP_UDP_PORT_LABEL} must be 0 or a port other than {DATA_PATH_PORT} and {MEMBERSHIP_PORT}, not {text:?}")
    })
}

/// Parses [`TUNNEL_TSO_LABEL`].
///
/// # Errors
///
/// If its value is neither true nor false.
pub fn tunnel_tso(labels: &super::meta::Labels) -> Result<Option<bool>, String> {
    let Some(text) = labels.get(TUNNEL_TSO_LABEL) else { return Ok(None) };
    let value = text.trim().to_lowercase().parse().map(Some);
    value.map_err(|_| format!("label {TUNNEL_TSO_LABEL} must be true or false, not {text:?}"))
}

/// Where published ports answer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum PublishedAt {
    /// Publish on the addresses of the data path interface.
    // Nodes that joined a swarm when there was nothing else have private ports on their other cards.
    #[default]
    DataPath,
    /// Publish on all addresses of the node.
    All,
}

impl PublishedAt {
    /// Parses the cluster label, if it is set.
    ///
    /// # Errors
    ///
    /// If its value is invalid.
    pub fn of(labels: &super::meta::Labels) -> Result<Option<Self>, String> {
        let read = |text: &String| {
            let at = <Self as clap::ValueEnum>::from_str(text, true);
            at.map_err(|_| format!("label {PUBLISHED_AT_LABEL} must be all or data-path, not {text:?}"))
        };
        labels.get(PUBLISHED_AT_LABEL).map(read).transpose()
    }
}

/// Cluster settings.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterSpec {
    /// The name is `default`.
    pub annotations: Annotations,
    /// Orchestration settings.
    pub orchestration: OrchestrationSpec,
    /// Raft settings.
    pub raft: RaftSpec,
    /// Dispatcher settings.
    pub dispatcher: DispatcherSpec,
    /// CA settings.
    pub ca: CaSpec,
    /// Encryption at rest.
    pub encryption: EncryptionSpec,
    /// Defaults for tasks.
    pub task_defaults: TaskDefaults,
    /// The spec as the Docker API client sent it, so that unknown fields round-trip.
    /// Only `api` reads it.
    pub docker: Option<serde_json::Value>,
}

impl Default for ClusterSpec {
    fn default() -> Self {
        Self {
            annotations: Annotations::named("default"),
            orchestration: OrchestrationSpec::default(),
            raft: RaftSpec::default(),
            dispatcher: DispatcherSpec::default(),
            ca: CaSpec::default(),
            encryption: EncryptionSpec::default(),
            task_defaults: TaskDefaults::default(),
            docker: None,
        }
    }
}

/// Settings of orchestrators.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OrchestrationSpec {
    /// Terminal tasks kept per slot or node. Negative: all.
    pub task_history_retention_limit: i64,
}

impl Default for OrchestrationSpec {
    fn default() -> Self {
        Self { task_history_retention_limit: 5 }
    }
}

/// Raft settings. The ticks exist for the Docker API only; Raft has its own timing (docs/design/control-plane.md).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RaftSpec {
    /// Log entries between snapshots.
    pub snapshot_interval: u64,
    /// How many snapshots are kept beside the newest.
    pub keep_old_snapshots: u64,
    /// How many entries are kept behind a snapshot, for managers that lag.
    pub log_entries_for_slow_followers: u64,
    /// Ticks without a leader until an election.
    pub election_tick: u32,
    /// Ticks between heartbeats.
    pub heartbeat_tick: u32,
}

impl Default for RaftSpec {
    fn default() -> Self {
        Self {
            snapshot_interval: 10_000,
            keep_old_snapshots: 0,
            log_entries_for_slow_followers: 500,
            election_tick: 10,
            heartbeat_tick: 1,
        }
    }
}

/// Dispatcher settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DispatcherSpec {
    /// The heartbeat period of nodes.
    pub heartbeat_period: Duration,
}

impl Default for DispatcherSpec {
    fn default() -> Self {
        Self { heartbeat_period: Duration::from_secs(5) }
    }
}

/// CA settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CaSpec {
    /// Validity period of node certificates.
    pub node_cert_expiry: Duration,
    /// External CAs that sign instead of the managers.
    pub external_cas: Vec<ExternalCa>,
    /// The desired root certificate, PEM. Empty: the cluster generates one.
    pub signing_ca_cert: String,
    /// Its key, PEM.
    pub signing_ca_key: Payload,
    /// A counter that forces a root rotation when raised.
    pub force_rotate: u64,
}

impl Default for CaSpec {
    fn default() -> Self {
        Self {
            node_cert_expiry: Duration::from_hours(90 * 24),
            external_cas: Vec::new(),
            signing_ca_cert: String::new(),
            signing_ca_key: Payload::default(),
            force_rotate: 0,
        }
    }
}

/// A CA outside the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExternalCa {
    /// `cfssl`.
    pub protocol: String,
    /// The signing endpoint.
    pub url: String,
    /// Options to the protocol.
    pub options: std::collections::BTreeMap<String, String>,
    /// Its root, PEM.
    pub ca_cert: String,
}

/// Settings for encryption at rest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EncryptionSpec {
    /// Whether a manager that restarts waits for the unlock key.
    pub auto_lock_managers: bool,
}

/// Defaults for tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskDefaults {
    /// The default log driver.
    pub log_driver: Option<LogDriver>,
}

/// The tokens for joining the swarm.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JoinTokens {
    /// As a worker.
    pub worker: String,
    /// As a manager.
    pub manager: String,
}

impl fmt::Debug for JoinTokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JoinTokens") // they are secret
    }
}

/// The cluster's root CA.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RootCa {
    /// The current root certificate, PEM.
    pub certificate: String,
    /// Its key, PEM. Empty: an external CA signs.
    pub key: Payload,
    /// SHA-256 of the certificate, as `sha256:<hex>`.
    pub digest: String,
    /// The join tokens.
    pub join_tokens: JoinTokens,
    /// The rotation in progress, if any.
    pub rotation: Option<RootRotation>,
    /// The `force_rotate` that was carried out last.
    pub last_forced_rotation: u64,
}

/// A root CA rotation in progress.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RootRotation {
    /// The new root, PEM.
    pub certificate: String,
    /// Its key, PEM.
    pub key: Payload,
    /// The new root cross-signed by the old one, PEM, for nodes that trust only the old one.
    pub cross_signed: String,
    /// When it began.
    pub started_at: Option<Timestamp>,
}

/// A key that the cluster's nodes share.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SharedKey {
    /// [`Self::GOSSIP`] or [`Self::ESP_PAIRS`].
    pub subsystem: String,
    /// Sequence number within the subsystem.
    pub generation: u64,
    /// The key.
    pub key: Payload,
    /// When it was made.
    pub created_at: Timestamp,
}

impl SharedKey {
    /// Gossip encryption. Senders use the second newest key, which a node also has if it has missed a rotation.
    pub const GOSSIP: &str = "gossip";
    /// Encrypted networks: it yields a key only with the private key of one of the two nodes that use it. Senders use the
    /// second newest, which all nodes have.
    pub const ESP_PAIRS: &str = "esp-pairs";
}

/// Maximum number of removed nodes to remember. A forgotten node is still rejected, as unknown.
const MAX_REMOVED: usize = 4096;

/// A removed node whose certificate has not expired yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedNode {
    /// The node.
    pub node_id: NodeId,
    /// Expiry of its certificate, after which the entry can be dropped.
    pub until: Timestamp,
    /// Whether `docker node rm` removed it. Only then does the node stop its tasks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_by_user: bool,
}

/// The cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Cluster {
    /// Its id.
    pub id: ClusterId,
    /// Version and timestamps.
    #[serde(default)]
    pub meta: Meta,
    /// The user's settings.
    pub spec: ClusterSpec,
    /// The root CA.
    #[serde(default)]
    pub root_ca: RootCa,
    /// The autolock key. Empty if `spec.encryption` does not ask for one.
    #[serde(default)]
    pub unlock_key: Payload,
    /// Gossip and IPsec keys.
    #[serde(default)]
    pub shared_keys: Vec<SharedKey>,
    /// Nodes whose certificates are revoked.
    #[serde(default)]
    pub removed_nodes: Vec<RemovedNode>,
    /// Address pools for network subnets.
    #[serde(default)]
    pub default_address_pools: Vec<Cidr>,
    /// Prefix length of subnets from the pools.
    #[serde(default)]
    pub subnet_size: u8,
    /// The VXLAN port.
    #[serde(default)]
    pub data_path_port: u16,
    /// The last Raft id allocated.
    #[serde(default)]
    pub last_raft_id: u64,
    /// The format that all nodes read: see [`super::format`].
    #[serde(default = "super::format_number::first")]
    pub format: u32,
    /// Whether the cluster was upgraded from format 1, which publishes ports on one interface only. Joining nodes keep
    /// that default.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub had_first_format: bool,
    /// The swarm-wide firewall rules.
    #[serde(default, skip_serializing_if = "Rules::is_empty")]
    pub firewall: Rules,
    /// Those for the destinations of tasks.
    #[serde(default, skip_serializing_if = "Rules::is_empty")]
    pub egress_firewall: Rules,
    /// The floating addresses, in the order of their addition.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub floating_addresses: Vec<FloatingAddress>,
    /// Removed networks in which tasks are still stopping. Nodes keep them, and their VNIs stay reserved.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub retired_networks: Vec<Network>,
    /// The last recovery from the loss of managers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery: Option<Recovery>,
    /// The import of a Docker swarm, until it is finished.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub import: Option<super::import::Import>,
    /// The time of the last recovery elsewhere for which this swarm has drained its nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fenced_for: Option<Timestamp>,
    /// The keys for the certificates of sites, from the first site on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub https_keys: Option<super::https::certificate::HttpsKeys>,
    /// The spec that the proxy had when the last site went, as the API shows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_proxy: Option<serde_json::Value>,
    /// Set by `meshctl swarm update --notify`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notifications: Option<Notifications>,
}

/// A restore, or a `--force-new-cluster`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recovery {
    /// Later than that of the recovered state, whatever the clocks say.
    pub at: Timestamp,
    /// The addresses of the managers that it has left out.
    pub former_managers: Vec<SocketAddr>,
    /// The addresses from which nodes have called that are newer than the recovered state.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub newer_nodes: Vec<std::net::IpAddr>,
}

/// What a node knows of the last [`Recovery`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryProof {
    /// Its time.
    pub at: Timestamp,
    /// Authenticates the time to managers.
    pub tag: Payload,
}

impl Cluster {
    /// None if the swarm posts nothing. A rehearsal must not pass for the swarm whose backup it has.
    #[must_use]
    pub fn receiver(&self) -> Option<Receiver> {
        let notifications = self.notifications.as_ref().filter(|_| !self.is_rehearsal())?;
        Some(Receiver::new(notifications.url.clone(), self.id))
    }

    /// A new cluster with Swarm's default pools and ports.
    #[must_use]
    pub fn new(id: ClusterId) -> Self {
        let pool = Cidr { address: std::net::Ipv4Addr::new(10, 0, 0, 0).into(), prefix: 8 };
        Self {
            id,
            meta: Meta::default(),
            spec: ClusterSpec::default(),
            root_ca: RootCa::default(),
            unlock_key: Payload::default(),
            shared_keys: Vec::new(),
            removed_nodes: Vec::new(),
            default_address_pools: vec![pool],
            subnet_size: SUBNET_SIZE,
            data_path_port: DATA_PATH_PORT,
            last_raft_id: 0,
            format: FORMAT,
            had_first_format: false,
            floating_addresses: Vec::new(),
            retired_networks: Vec::new(),
            recovery: None,
            import: None,
            fenced_for: None,
            https_keys: None,
            former_proxy: None,
            notifications: None,
            firewall: Rules::new(),
            egress_firewall: Rules::new(),
        }
    }

    /// Whether it has the [`REHEARSAL_LABEL`]. An invalid value lifts nothing.
    #[must_use]
    pub fn is_rehearsal(&self) -> bool {
        self.spec.annotations.labels.get(REHEARSAL_LABEL).is_some_and(|value| value != "false")
    }

    /// The pairs of nodes that encrypt. The API has refused an invalid label.
    #[must_use]
    pub fn encrypt(&self) -> Encrypt {
        Encrypt::of(&self.spec.annotations.labels).unwrap_or_default()
    }

    /// As [`Cluster::remember_removed`], for `docker node rm`.
    pub fn remember_removed_by_user(&mut self, node: &Node, now: Timestamp) {
        self.remember_removed(node, now);
        self.removed_nodes.iter_mut().filter(|it| it.node_id == node.id).for_each(|it| it.is_by_user = true);
    }

    /// Blocks a removed node's certificate until it expires.
    pub fn remember_removed(&mut self, node: &Node, now: Timestamp) {
        self.removed_nodes.retain(|removed| removed.until > now);
        // Without a recorded expiry, block it indefinitely.
        let until = node.certificate.not_after.unwrap_or(Timestamp::MAX);
        if until > now {
            self.removed_nodes.push(RemovedNode { node_id: node.id, until, is_by_user: false });
        }
        if self.removed_nodes.len() > MAX_REMOVED {
            self.removed_nodes.sort_by_key(|removed| std::cmp::Reverse(removed.until));
            self.removed_nodes.truncate(MAX_REMOVED);
        }
    }
}
