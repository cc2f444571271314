//! Nodes: spec, description and status.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;

use jiff::Timestamp;
use mesh_base::cidr::Cidr;
use serde::{Deserialize, Serialize};

use super::endpoint::Protocol;
use super::format_number;
use super::id::NodeId;
use super::meta::{Annotations, Labels, Meta, Version};
use super::resources::{Platform, Resources};

/// The user's settings for a node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeSpec {
    /// Name (usually empty, so that the host name is shown) and labels.
    pub annotations: Annotations,
    /// The desired role.
    pub role: Role,
    /// Whether it takes tasks.
    pub availability: Availability,
    /// The spec as the Docker API client sent it, so that unknown fields round-trip.
    /// Only `api` reads it.
    pub docker: Option<serde_json::Value>,
}

/// A node's role.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Runs tasks.
    #[default]
    Worker,
    /// Keeps the cluster's state too.
    Manager,
}

/// Whether a node takes tasks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Availability {
    /// Accepts new tasks.
    #[default]
    Active,
    /// Keeps its tasks but gets no new ones.
    Pause,
    /// Its tasks are moved to other nodes.
    Drain,
}

/// The properties that a node reports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeDescription {
    /// Host name.
    pub hostname: String,
    /// Architecture and operating system.
    pub platform: Platform,
    /// Its total resources.
    pub resources: Resources,
    /// Its runtime.
    pub engine: Engine,
    /// Its trusted roots and certificate issuer.
    pub tls: TlsDescription,
    /// The newest [format](crate::format) of the cluster that it reads.
    #[serde(default = "format_number::first")]
    pub format: u32,
    /// The host is shutting down: the node is drained until its daemon restarts.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub leaving: bool,
    /// Self-reported problems, one per kind.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<Problem>,
    /// Why it cannot encrypt; empty if it can, or its daemon does not say.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cannot_encrypt: String,
    /// Listening ports of host processes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub listeners: Vec<Listener>,
    /// The names of the services that are cut off on this node: they call one that works only on nodes that it does not reach.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub cut_off: BTreeSet<String>,
}

impl Default for NodeDescription {
    fn default() -> Self {
        Self {
            hostname: String::new(),
            platform: Platform::default(),
            resources: Resources::default(),
            engine: Engine::default(),
            tls: TlsDescription::default(),
            format: format_number::FORMAT,
            leaving: false,
            problems: Vec::new(),
            cannot_encrypt: String::new(),
            listeners: Vec::new(),
            cut_off: BTreeSet::new(),
        }
    }
}

/// A node's runtime.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Engine {
    /// Its version.
    pub version: String,
    /// Labels of the engine.
    pub labels: Labels,
    /// Its plugins, as kind and name: (`Network`, `overlay`).
    pub plugins: Vec<Plugin>,
}

/// An engine plugin.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Plugin {
    /// `Volume`, `Network`, `Log`, ...
    pub kind: String,
    /// Its name.
    pub name: String,
}

/// A node's trusted roots and certificate issuer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TlsDescription {
    /// The root certificates it trusts, PEM.
    pub trust_root: String,
    /// The issuer's subject, DER in base64.
    pub cert_issuer_subject: String,
    /// The issuer's public key, DER in base64.
    pub cert_issuer_public_key: String,
}

/// The observed status of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeStatus {
    /// Its liveness.
    pub state: NodeState,
    /// The reason.
    pub message: String,
    /// Whether a second host claims to be this node.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_duplicate: bool,
    /// Its advertised address.
    pub addr: String,
    /// When the state changed last.
    pub since: Option<Timestamp>,
    /// See [`Self::stage`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_unreachable: bool,
    /// See [`Self::stage`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keeps_homes: bool,
    /// When the node will be down, if that is held back because other nodes fell silent with it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub brake_until: Option<Timestamp>,
}

/// A node's liveness.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    /// It has not registered yet, or not with the new leader.
    #[default]
    Unknown,
    /// It has failed.
    Down,
    /// It is up.
    Ready,
    /// It does not answer, but its tasks may well be running.
    Disconnected,
}

/// The Raft status of a manager.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManagerStatus {
    /// Its Raft id; never reused.
    pub raft_id: u64,
    /// Its management address.
    pub addr: SocketAddr,
    /// Whether it leads.
    #[serde(default)]
    pub leader: bool,
    /// Whether the leader reaches it.
    #[serde(default)]
    pub reachability: Reachability,
    /// Why it is unreachable or could not become leader.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
}

/// Whether the leader reaches a manager.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Reachability {
    /// Not known yet.
    #[default]
    Unknown,
    /// It does not respond.
    Unreachable,
    /// It responds.
    Reachable,
}

/// A node's certificate, as the cluster's CA sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Certificate {
    /// The role that it certifies.
    pub role: Role,
    /// The request, PEM. Empty: none yet.
    pub csr: String,
    /// The issuance state.
    pub state: CertificateState,
    /// Why it failed.
    pub err: String,
    /// The certificate and its chain, PEM.
    pub certificate: String,
    /// Its serial number, hexadecimal.
    pub serial: String,
    /// Its expiry.
    pub not_after: Option<Timestamp>,
}

/// The issuance state of a certificate.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CertificateState {
    /// Not requested.
    #[default]
    Unknown,
    /// Waits to be signed.
    Pending,
    /// Signed.
    Issued,
    /// To be renewed because the root has changed.
    Rotate,
    /// Could not be signed.
    Failed,
}

/// A node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Node {
    /// Its id.
    pub id: NodeId,
    /// Version and timestamps.
    #[serde(default)]
    pub meta: Meta,
    /// The user's spec.
    pub spec: NodeSpec,
    /// The last version that had the previous spec; zero if there was none.
    #[serde(default)]
    pub former_spec: Version,
    /// The current role, which follows `spec.role`.
    #[serde(default)]
    pub role: Role,
    /// Its description; None until it has registered.
    #[serde(default)]
    pub description: Option<NodeDescription>,
    /// The observed status.
    #[serde(default)]
    pub status: NodeStatus,
    /// Its Raft status, if it is a manager.
    #[serde(default)]
    pub manager: Option<ManagerStatus>,
    /// Its certificate.
    #[serde(default)]
    pub certificate: Certificate,
    /// Its tunnel endpoints, one per underlay address family.
    #[serde(default)]
    pub vteps: Vec<IpAddr>,
    /// Addresses at which published ports answer.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
    /// Subnets that it has routes to, which the allocator avoids.
    #[serde(default)]
    pub subnets: Vec<Cidr>,
    /// Its gossip address.
    #[serde(default)]
    pub gossip_addr: Option<SocketAddr>,
    /// Its management address, used if it becomes a manager.
    #[serde(default)]
    pub listens: Option<SocketAddr>,
    /// Its salt for IPsec key derivation. None if it cannot encrypt.
    #[serde(default)]
    pub salt: Option<NonZeroU32>,
    /// Its X25519 public key for IPsec key derivation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_key: Option<super::payload::Payload>,
    /// Whether it has never had clear traffic that it should encrypt: it has joined a swarm of this version, and not for an import.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub encrypts_at_once: bool,
    /// The manager of the recovered swarm for which it was drained, until the user ends the drain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced_by: Option<SocketAddr>,
    /// Earlier names of its host that services still use. Constraints match them as they do the present one.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub former_hostnames: BTreeSet<String>,
}

impl Node {
    /// Takes the description that the node has announced. The leader forgets a former name as soon as no service uses it.
    pub fn describe(&mut self, description: NodeDescription) {
        self.former_hostnames.extend(self.description.take().map(|before| before.hostname));
        self.former_hostnames.retain(|name| !name.is_empty() && !name.eq_ignore_ascii_case(&description.hostname));
        self.description = Some(description);
    }

    /// Whether the node has got a certificate and nothing else, as after a join that crashed.
    #[must_use]
    pub const fn is_unregistered(&self) -> bool {
        self.description.is_none() && self.manager.is_none()
    }

    /// A new node without a description.
    #[must_use]
    pub fn new(id: NodeId, role: Role) -> Self {
        Self {
            id,
            meta: Meta::default(),
            spec: NodeSpec { role, ..NodeSpec::default() },
            former_spec: Version::default(),
            role,
            description: None,
            status: NodeStatus::default(),
            manager: None,
            certificate: Certificate::default(),
            vteps: Vec::new(),
            addresses: Vec::new(),
            subnets: Vec::new(),
            gossip_addr: None,
            listens: None,
            salt: None,
            public_key: None,
            encrypts_at_once: false,
            replaced_by: None,
            former_hostnames: BTreeSet::new(),
        }
    }

    /// Checks that a node's VTEPs share an address family with the others. A packet is forwarded in the family in which
    /// it arrived, so a swarm must use a single one.
    ///
    /// # Errors
    ///
    /// If other nodes have VTEPs, but none of the same family, or only one side is on a loopback address.
    /// Down and drained nodes are ignored.
    pub fn check_tunnels<'a>(vteps: &[IpAddr], others: impl Iterator<Item = &'a Self>) -> Result<(), String> {
        let others = others.filter(|node| node.status.state != NodeState::Down);
        let others = others.filter(|node| node.spec.availability != Availability::Drain);
        let mut theirs = others.flat_map(|node| &node.vteps).peekable();
        let Some(first) = theirs.peek().copied() else { return Ok(()) };
        if !vteps.is_empty() && vteps.iter().all(|own| own.is_loopback() != first.is_loopback()) {
            return Err(if first.is_loopback() {
                format!(
                    "this swarm was created on {first}, which no other node can reach: run `docker swarm init --force-new-cluster --advertise-addr ADDRESS` on its manager"
                )
            } else {
                "other nodes cannot reach a loopback address: set another with --advertise-addr".to_owned()
            });
        }
        if theirs.any(|theirs| vteps.iter().any(|own| own.is_ipv4() == theirs.is_ipv4())) {
            return Ok(());
        }
        let family = if first.is_ipv4() { "IPv4" } else { "IPv6" };
        let own: Vec<_> = vteps.iter().map(IpAddr::to_string).collect();
        let own = if own.is_empty() { "nowhere".to_owned() } else { format!("at {}", own.join(" and ")) };
        Err(format!(
            "the tunnels of this swarm end at {family} addresses, and those of this node would end {own}: give it an {family} address with --data-path-addr, and advertise one too"
        ))
    }

    /// The display name: its name, else its host name, else empty.
    #[must_use]
    pub fn name(&self) -> &str {
        let hostname = self.description.as_ref().map_or("", |description| &description.hostname);
        if self.spec.annotations.name.is_empty() { hostname } else { &self.spec.annotations.name }
    }

    /// The display name, or else the id: a node that has never connected has no name.
    #[must_use]
    pub fn name_or_id(&self) -> String {
        if self.name().is_empty() { self.id.to_string() } else { self.name().to_owned() }
    }

    /// The newest format of the cluster that it reads.
    #[must_use]
    pub fn format(&self) -> u32 {
        self.description.as_ref().map_or_else(format_number::first, |description| description.format)
    }

    /// The effective availability: that of the spec, or `Drain` while the host shuts down.
    #[must_use]
    pub fn availability(&self) -> Availability {
        let is_leaving = self.description.as_ref().is_some_and(|description| description.leaving);
        if is_leaving { Availability::Drain } else { self.spec.availability }
    }

    /// Whether it can be given tasks.
    #[must_use]
    pub fn takes_tasks(&self) -> bool {
        self.status.state == NodeState::Ready && self.availability() == Availability::Active
    }
}

/// A listening socket on a node's non-loopback address.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Listener {
    /// TCP or UDP.
    pub protocol: Protocol,
    /// Its port.
    pub port: u16,
    /// The owning process, for display.
    pub program: String,
    /// Its addresses; none if it listens on all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
    /// The interfaces that have those.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub interfaces: Vec<String>,
}

/// A problem of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Problem {
    /// One of this module's constants. A string, so that managers pass on kinds that only newer nodes know.
    pub kind: String,
    /// The message for users.
    pub message: String,
}
