//! The desired state of one node, as plain data. It is validated before use: the file driver calls [`Desired::check`],
//! which fails on an error; the agent calls [`Desired::remove_invalid`], which drops invalid entries and keeps the rest.

pub mod access;
pub mod balancing;
mod check;
pub(crate) mod egress;
pub(crate) mod esp_config;
pub mod port;
mod port_range;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::sync::Arc;

use mesh_common::addr::Mac;
use serde::Deserialize;

use self::access::{Access, Sleeper};
use self::esp_config::{EspConfig, PublicKey, Secret};

pub use self::balancing::Balancing;
pub use self::check::InvalidDesired;
pub use self::egress::{EgressRules, SourcePorts};
pub use self::esp_config::PairEncryption;
pub use self::port::{Bind, Port, Protocol};
pub use self::port_range::PortRange;
pub use super::subnet::Subnet;
pub use super::subnet::addr;

/// The desired state of a node's data path. What it has in the same `Arc` as the last one costs next to nothing.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(from = "DesiredFile")]
pub struct Desired {
    /// Chosen by the caller, and reported back once the state is applied: see [`super::status`].
    pub version: u64,
    /// The node this is for.
    pub node: LocalNode,
    /// The other member nodes.
    pub nodes: Arc<Vec<Member>>,
    /// The floating addresses of all nodes.
    pub floating: Vec<IpAddr>,
    /// The networks present on this node.
    pub networks: Arc<Vec<Network>>,
    /// The services and tasks in those networks.
    pub groups: Groups,
}

/// Groups by a number that stays theirs.
pub type Groups = BTreeMap<u128, Arc<Group>>;

/// What is rendered together. It names the services and tasks of no other group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Group {
    /// Services, each in one network.
    pub services: Vec<Service>,
    /// Tasks, wherever they run.
    pub endpoints: Vec<Endpoint>,
    /// Their names and rules.
    pub access: Access,
}

impl Group {
    /// Its ports, with those in host mode.
    pub fn ports(&self) -> impl Iterator<Item = &Port> {
        let of_services = self.services.iter().flat_map(|service| &service.ports);
        of_services.chain(self.endpoints.iter().flat_map(|endpoint| &endpoint.ports))
    }

    /// The groups of a state that has only this one, as number 0.
    #[must_use]
    pub fn alone(self) -> Groups {
        Groups::from([(0, Arc::new(self))])
    }
}

impl Desired {
    /// The services of all groups.
    pub fn services(&self) -> impl Iterator<Item = &Service> {
        self.groups.values().flat_map(|group| &group.services)
    }

    /// The tasks of all groups.
    pub fn endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.groups.values().flat_map(|group| &group.endpoints)
    }

    /// The host sides of the links of local tasks.
    pub fn links(&self) -> impl Iterator<Item = &String> {
        self.endpoints().filter_map(|endpoint| endpoint.link.as_ref())
    }

    /// The services that may sleep.
    pub fn sleepers(&self) -> impl Iterator<Item = &Sleeper> {
        self.groups.values().flat_map(|group| &group.access.sleepers)
    }
}

/// A desired state as a file has it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DesiredFile {
    #[serde(default)]
    version: u64,
    node: LocalNode,
    #[serde(default)]
    nodes: Vec<Member>,
    #[serde(default)]
    networks: Vec<Network>,
    #[serde(default)]
    services: Vec<Service>,
    #[serde(default)]
    endpoints: Vec<Endpoint>,
}

impl From<DesiredFile> for Desired {
    fn from(DesiredFile { version, node, nodes, networks, services, endpoints }: DesiredFile) -> Self {
        let groups = Group { services, endpoints, access: Access::default() }.alone();
        Self { version, node, nodes: nodes.into(), floating: Vec::new(), networks: networks.into(), groups }
    }
}

/// The node the state is for.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LocalNode {
    /// Its name; endpoints refer to it.
    pub name: String,
    /// Interfaces that lead to other nodes and to clients.
    pub uplinks: Vec<String>,
    /// The address other nodes send VXLAN to.
    pub vtep: IpAddr,
    /// UDP port of VXLAN, the same on all nodes.
    #[serde(default = "default_vxlan_port")]
    pub vxlan_port: u16,
    /// Whether bulk TCP may travel as plain TCP to that port. All other members must run mesh, of any version.
    #[serde(default)]
    pub tunnel_tso: bool,
    /// Network that published ports travel on between nodes; the same on all nodes.
    pub ingress_vni: Option<u32>,
    /// Addresses that published ports answer on; the VTEP address if left out.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
    /// Further addresses that they answer on, whether the node has them or not.
    #[serde(skip)]
    pub floating: Vec<IpAddr>,
    /// Source NAT ports, for the egress of tasks and for host processes that connect to services. See [`crate::masquerade`].
    pub masquerade_ports: Option<PortRange>,
    /// Client addresses and subnets that are denied on all published ports.
    #[serde(default, deserialize_with = "port::subnets")]
    pub ban: Vec<Subnet>,
    /// Exceptions to `ban`. The longest matching prefix wins.
    #[serde(default, deserialize_with = "port::subnets")]
    pub admit: Vec<Subnet>,
    /// Where tasks may not send to.
    #[serde(default)]
    pub egress: Vec<EgressRules>,
    /// The tasks whose datagrams leave from published ports.
    #[serde(default)]
    pub source_ports: Vec<SourcePorts>,
    /// The node's input to key derivation: non-zero, and new after each boot. Without it the node cannot use encrypted
    /// networks.
    #[serde(default)]
    pub salt: Option<NonZeroU32>,
    /// Secrets that the keys are derived from, oldest first; the same on all nodes. The second newest encrypts.
    #[serde(default)]
    pub secrets: Vec<Secret>,
    /// Keys for each pair of nodes, and ESP in UDP.
    #[serde(default)]
    pub esp: EspConfig,
}

impl LocalNode {
    /// The source NAT address of a family.
    pub fn own_address(&self, v4: bool) -> Option<IpAddr> {
        self.published_on().iter().copied().find(|ip| ip.is_ipv4() == v4)
    }

    /// Addresses that published ports answer on.
    pub fn published_on(&self) -> &[IpAddr] {
        if self.addresses.is_empty() { std::slice::from_ref(&self.vtep) } else { &self.addresses }
    }
}

/// Another member node.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// Its name.
    pub name: String,
    /// The address it takes VXLAN at.
    pub vtep: IpAddr,
    /// The addresses of its published ports. A rejection of a packet to one of them returns through that node.
    #[serde(default)]
    pub addresses: Vec<IpAddr>,
    /// Its own salt, if it takes part in encrypted networks.
    #[serde(default)]
    pub salt: Option<NonZeroU32>,
    /// The counterpart of its [`EspConfig::private_key`].
    #[serde(default)]
    pub public_key: Option<PublicKey>,
    /// How far all traffic with it is encrypted.
    #[serde(default)]
    pub encryption: PairEncryption,
    /// Whether it gets no plain TCP, in spite of [`LocalNode::tunnel_tso`].
    #[serde(skip)]
    pub is_vxlan_only: bool,
}

/// An overlay network.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Network {
    /// Its name; endpoints refer to it.
    pub name: String,
    /// VXLAN network identifier; from [`super::esp::FIRST_VNI`] on the network is encrypted.
    pub vni: u32,
    /// Largest IP packet of its tasks, bytes.
    #[serde(default = "default_mtu")]
    pub mtu: u32,
    /// The default gateways of its tasks: at most one of each family.
    #[serde(default)]
    pub gateways: Vec<IpAddr>,
    /// Its subnets; its tasks' packets to them never leave as egress. If omitted, only the addresses in this state are
    /// covered.
    #[serde(default)]
    pub subnets: Vec<Subnet>,
    /// Whether egress is disabled.
    #[serde(default)]
    pub internal: bool,
    /// Which of its tasks reach each other.
    #[serde(default)]
    pub scope: Scope,
}

/// Which tasks of a network reach each other. Published ports and egress do not depend on it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Scope {
    /// All.
    #[default]
    Swarm,
    /// Those on one node: its VNI is not accepted from a tunnel.
    Local,
    /// None.
    Isolated,
}

/// A service: tasks behind one name, in one network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Service {
    /// Its name; endpoints refer to it.
    pub name: String,
    /// Name of the network its tasks are in.
    pub network: String,
    /// Its virtual addresses there: at most one of each family.
    #[serde(default)]
    pub vips: Vec<IpAddr>,
    /// Its published ports.
    #[serde(default)]
    pub ports: Vec<Port>,
    /// Accepts traffic of published ports even while `ports` is empty: other nodes may learn of a new port first.
    #[serde(default)]
    pub published: bool,
    /// With `published`: the service that has these ports, in another network of the same tasks. Any service if omitted.
    pub ports_of: Option<String>,
    /// Whether the traffic of its published ports is encrypted between nodes. Replies then return through the tunnel.
    #[serde(default)]
    pub encrypted: bool,
    /// How replies to clients outside leave.
    #[serde(default)]
    pub return_path: ReturnPath,
    /// The load balancing algorithm.
    #[serde(default)]
    pub balancing: Balancing,
    /// For how many seconds a silent client stays with its task, with `balancing = "client"`.
    pub affinity_seconds: Option<u32>,
    /// How many slots its table has: a power of two, the same on all nodes. The caller should only let it grow
    /// ([`crate::maglev::size`]): then no flow is lost. Left out, it follows the number of tasks, and a service that loses
    /// half of them may lose flows.
    pub slots: Option<u32>,
    /// Rate limit for new flows, on each node with a task; unlimited if omitted.
    pub new_flows_per_second: Option<u32>,
    /// Whether its tasks take the connections of proxies that other nodes lead away from a stale address.
    #[serde(skip)]
    pub substitutes: bool,
    /// The TCP ports of its tasks that take no new connections. The others take those of this node's proxies.
    #[serde(skip)]
    pub stale: Vec<std::net::SocketAddr>,
}

impl Service {
    /// Are its tasks reached by published ports?
    pub fn is_published(&self) -> bool {
        self.published || !self.ports.is_empty()
    }
}

/// How replies to clients outside leave.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReturnPath {
    /// Back through the ingress node.
    #[default]
    Tunnel,
    /// Direct server return: from the task's node, with the original destination as source.
    #[serde(alias = "dsr")]
    Direct,
}

/// A task's attachment to a network.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Endpoint {
    /// Name of the network.
    pub network: String,
    /// Name of the node it runs on.
    pub node: String,
    /// Host side of its link; only, and always, for a task of this node.
    pub link: Option<String>,
    /// Its link-layer address.
    #[serde(with = "mac")]
    pub mac: Mac,
    /// Its addresses: at most one of each family.
    pub addresses: Vec<IpAddr>,
    /// The service it is a task of.
    pub service: Option<String>,
    /// Ports of this node that lead to this task and no other (host mode); only of a task of this node.
    #[serde(default)]
    pub ports: Vec<Port>,
    /// Whether it is draining: it keeps its flows and gets no new ones.
    #[serde(default)]
    pub draining: bool,
    /// When its drain ends even if connections are left, in seconds since 1970: they are reset then.
    pub drain_until: Option<u64>,
    /// Whether its host does not answer. It keeps its connections, but gets no new ones even if no other task can.
    #[serde(skip)]
    pub is_silent: bool,
    /// Whether it is a task of this node that accepts no connections yet.
    #[serde(skip)]
    pub is_starting: bool,
    /// Its share of new flows, beside those of the service's other tasks.
    #[serde(default = "balancing::default_weight")]
    pub weight: u32,
}

/// IANA's port for VXLAN (RFC 7348 section 8).
fn default_vxlan_port() -> u16 {
    4789
}

/// Ethernet's 1500 bytes less 50 of VXLAN over IPv4.
fn default_mtu() -> u32 {
    1450
}

/// Link-layer addresses as `02:42:0a:00:00:02`.
pub mod mac {
    use mesh_common::addr::Mac;
    use serde::{Deserialize as _, Deserializer};

    /// Parses the text form.
    pub fn parse(text: &str) -> Option<Mac> {
        let mut bytes = [0; 6];
        let mut parts = text.split(':');
        for byte in &mut bytes {
            let part = parts.next().filter(|part| part.len() == 2)?;
            *byte = u8::from_str_radix(part, 16).ok()?;
        }
        parts.next().is_none().then_some(Mac { bytes })
    }

    /// Formats the address.
    pub fn format(mac: Mac) -> String {
        let b = mac.bytes;
        format!("{:02x}:{:02x}:{:02x}:{:02x}:{:02x}:{:02x}", b[0], b[1], b[2], b[3], b[4], b[5])
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Mac, D::Error> {
        let text = String::deserialize(deserializer)?;
        parse(&text)
            .ok_or_else(|| serde::de::Error::custom(format!("{text:?} is not a MAC address like 02:42:0a:00:00:02")))
    }
}
