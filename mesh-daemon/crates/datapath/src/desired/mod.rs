//! The desired state of one node, as plain data. It is validated before use: the file driver calls [`Desired::check`],
//! which fails on an error; the agent calls [`Desired::remove_invalid`], which drops invalid entries and keeps the rest.

pub mod access;
pub mod balancing;
pub(crate) mod egress;
pub(crate) mod esp_config;
pub mod port;
mod port_range;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::num::NonZeroU32;

use mesh_common::addr::Mac;
use mesh_common::limits;
use serde::Deserialize;

use self::esp_config::{EspConfig, PublicKey, Secret};
use super::maglev;

pub use self::balancing::Balancing;
pub use self::egress::{EgressRules, SourcePorts};
pub use self::esp_config::PairEncryption;
pub use self::port::{Bind, Port, Protocol};
pub use self::port_range::PortRange;
pub use super::subnet::Subnet;
pub use super::subnet::addr;

/// The desired state of a node's data path.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Desired {
    /// Chosen by the caller, and reported back once the state is applied: see [`super::status`].
    #[serde(default)]
    pub version: u64,
    /// The node this is for.
    pub node: LocalNode,
    /// The other member nodes.
    #[serde(default)]
    pub nodes: Vec<Member>,
    /// The networks present on this node.
    #[serde(default)]
    pub networks: Vec<Network>,
    /// The services of those networks.
    #[serde(default)]
    pub services: Vec<Service>,
    /// The tasks in those networks, wherever they run.
    #[serde(default)]
    pub endpoints: Vec<Endpoint>,
    /// Their names and rules.
    #[serde(skip)]
    pub access: access::Access,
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
    /// ([`maglev::size`]): then no flow is lost. Left out, it follows the number of tasks, and a service that loses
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

/// A validation error and its location in the desired state.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{section}{}.{field}: {problem}", index.map(|i| format!("[{i}]")).unwrap_or_default())]
pub struct InvalidDesired {
    /// The list, or `node`.
    pub section: &'static str,
    /// Position in the list.
    pub index: Option<usize>,
    /// The field.
    pub field: &'static str,
    /// What is wrong with it.
    pub problem: String,
}

impl Desired {
    /// Is it consistent and within the limits?
    ///
    /// # Errors
    /// The first thing wrong, with its place.
    pub fn check(&self) -> Result<(), InvalidDesired> {
        self.check_nodes()?;
        self.check_networks()?;
        self.check_services()?;
        self.check_endpoints()
    }

    /// Removes entries with dangling references, so that they do not block the rest. Returns an error for each.
    pub fn remove_invalid(&mut self) -> Vec<InvalidDesired> {
        let Self { node, nodes, networks, services, endpoints, .. } = self;
        let mut gone = Vec::new();
        let mut stays = |section, checked: Result<(), (&'static str, String)>| match checked {
            Ok(()) => true,
            Err((field, problem)) => {
                gone.push(InvalidDesired { section, index: None, field, problem });
                false
            }
        };
        let known = DeclaredNames::of(node, nodes, networks, &[]);
        services.retain(|service| stays("services", known.check_network(&service.network)));
        let known = DeclaredNames::of(node, nodes, networks, services);
        endpoints.retain(|endpoint| stays("endpoints", known.check(endpoint)));
        gone
    }

    fn check_nodes(&self) -> Result<(), InvalidDesired> {
        let node =
            |field, problem: &str| InvalidDesired { section: "node", index: None, field, problem: problem.to_owned() };
        if self.node.uplinks.is_empty() {
            return Err(node("uplinks", "names no interface"));
        }
        if self.node.vxlan_port == 0 {
            return Err(node("vxlan_port", "must not be 0"));
        }
        self.node.ingress_vni.map_or(Ok(()), check_vni).map_err(|problem| node("ingress_vni", &problem))?;
        if self.node.secrets.iter().any(Secret::is_short) {
            return Err(node("secrets", "has a secret shorter than 32 characters"));
        }
        self.node.esp.check(&self.node).map_err(|problem| node("esp", problem))?;
        if self.node.masquerade_ports.is_some_and(|PortRange { first, last }| first == 0 || first > last) {
            return Err(node("masquerade_ports", "first must not be 0, nor above last"));
        }
        // One number is this node's.
        limit("nodes", self.nodes.len() + 1, limits::NODES)?;
        let mut names = BTreeSet::from([self.node.name.as_str()]);
        let mut vteps = BTreeSet::from([self.node.vtep]);
        for (index, member) in self.nodes.iter().enumerate() {
            let wrong = |field, problem| InvalidDesired { section: "nodes", index: Some(index), field, problem };
            if !names.insert(&member.name) {
                return Err(wrong("name", format!("{:?} is the name of another node too", member.name)));
            }
            if !vteps.insert(member.vtep) {
                return Err(wrong("vtep", format!("{} is the address of another node too", member.vtep)));
            }
            if member.vtep.is_ipv4() != self.node.vtep.is_ipv4() {
                return Err(wrong(
                    "vtep",
                    format!("{} is not of the family of this node's {}", member.vtep, self.node.vtep),
                ));
            }
        }
        Ok(())
    }

    fn check_networks(&self) -> Result<(), InvalidDesired> {
        limit("networks", self.networks.len(), limits::NETWORKS)?;
        let (mut names, mut vnis) = (BTreeSet::new(), BTreeSet::new());
        for (index, network) in self.networks.iter().enumerate() {
            let wrong = |field, problem| InvalidDesired { section: "networks", index: Some(index), field, problem };
            if !names.insert(&network.name) {
                return Err(wrong("name", format!("{:?} is the name of another network too", network.name)));
            }
            check_vni(network.vni).map_err(|problem| wrong("vni", problem))?;
            if !vnis.insert(network.vni) {
                return Err(wrong("vni", format!("{} is the identifier of another network too", network.vni)));
            }
            // RFC 8200 section 5: every IPv6 link carries 1280 bytes.
            if !(1280..=65_535).contains(&network.mtu) {
                return Err(wrong("mtu", format!("{} is not in 1280..65535", network.mtu)));
            }
        }
        Ok(())
    }

    fn check_services(&self) -> Result<(), InvalidDesired> {
        let known = DeclaredNames::of(&self.node, &self.nodes, &self.networks, &[]);
        let (mut names, mut vips, mut ports) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        for (index, service) in self.services.iter().enumerate() {
            let wrong = |field, problem| InvalidDesired { section: "services", index: Some(index), field, problem };
            if !names.insert(&service.name) {
                return Err(wrong("name", format!("{:?} is the name of another service too", service.name)));
            }
            known.check_network(&service.network).map_err(|(field, problem)| wrong(field, problem))?;
            balancing::check_service(service).map_err(|(field, problem)| wrong(field, problem))?;
            for vip in &service.vips {
                if !vips.insert((service.network.as_str(), *vip)) {
                    return Err(wrong("vips", format!("{vip} is a VIP of another service too")));
                }
            }
            Self::check_ports(&service.ports, &mut ports).map_err(|problem| wrong("ports", problem))?;
            if !service.ports.is_empty() && self.node.ingress_vni.is_none() {
                return Err(wrong("ports", "published ports need node.ingress_vni".to_owned()));
            }
        }
        for (index, endpoint) in self.endpoints.iter().enumerate() {
            let wrong = |problem| InvalidDesired { section: "endpoints", index: Some(index), field: "ports", problem };
            if !endpoint.ports.is_empty() && endpoint.node != self.node.name {
                return Err(wrong("only tasks of this node can have host ports".to_owned()));
            }
            Self::check_ports(&endpoint.ports, &mut ports).map_err(wrong)?;
        }
        let all = self.services.iter().flat_map(|service| &service.ports);
        let all = all.chain(self.endpoints.iter().flat_map(|endpoint| &endpoint.ports));
        // The old and the new ACL coexist during an update.
        let egress: usize = self.node.egress.iter().map(EgressRules::acl_entries).sum();
        let firewall = self.node.ban.len() + self.node.admit.len() + egress;
        limit("services", firewall + all.map(Port::acl_entries).sum::<usize>(), limits::ACL / 2)?;
        let keys = vips.len() + ports.len() * (self.node.published_on().len() + self.node.floating.len() + 2);
        limit("services", keys, limits::SERVICES)
    }

    /// Adds the ports to `taken`; fails on a duplicate.
    fn check_ports(ports: &[Port], taken: &mut BTreeSet<(Protocol, u16)>) -> Result<(), String> {
        for port in ports {
            port.check()?;
            if !taken.insert((port.protocol, port.published)) {
                return Err(format!("{} is published by another service too", port.published));
            }
        }
        Ok(())
    }

    fn check_endpoints(&self) -> Result<(), InvalidDesired> {
        limit("endpoints", self.endpoints.len(), limits::ENDPOINTS)?;
        let known = DeclaredNames::of(&self.node, &self.nodes, &self.networks, &self.services);
        let (mut published, mut of_service) = (BTreeSet::new(), BTreeMap::new());
        let (mut macs, mut addresses, mut links) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        for (index, endpoint) in self.endpoints.iter().enumerate() {
            let wrong = |field, problem| InvalidDesired { section: "endpoints", index: Some(index), field, problem };
            known.check(endpoint).map_err(|(field, problem)| wrong(field, problem))?;
            let (network, is_here) = (endpoint.network.as_str(), endpoint.node == self.node.name);
            match (&endpoint.link, is_here) {
                (None, true) => return Err(wrong("link", "a task of this node needs its interface".to_owned())),
                (Some(_), false) => return Err(wrong("link", "only tasks of this node have one".to_owned())),
                (Some(link), true) if !links.insert(link) => {
                    return Err(wrong("link", format!("{link:?} is the link of another task too")));
                }
                _ => {}
            }
            if endpoint.mac.is_group() || endpoint.mac == Mac::ZERO || endpoint.mac == Mac::ROUTER {
                return Err(wrong("mac", "must be a unicast address, and not the router's".to_owned()));
            }
            if let Some((name, service)) =
                endpoint.service.as_ref().and_then(|name| known.services.get_key_value(&**name))
            {
                let tasks = of_service.entry(*name).or_insert(0);
                *tasks += 1;
                limit("endpoints of a service", *tasks, service.slots.unwrap_or(maglev::MAX_TABLE_SIZE))?;
                if service.is_published() && !published.insert(endpoint.mac) {
                    return Err(wrong("mac", "is that of another task with published ports too".to_owned()));
                }
            }
            if !macs.insert((network, endpoint.mac)) {
                return Err(wrong("mac", "is the address of another task of the network too".to_owned()));
            }
            balancing::check_endpoint(endpoint).map_err(|(field, problem)| wrong(field, problem))?;
            check_addresses(endpoint, &mut addresses).map_err(|problem| wrong("addresses", problem))?;
        }
        // A task with a published port has a second endpoint, in the ingress network.
        limit("endpoints", self.endpoints.len() + published.len(), limits::ENDPOINTS)?;
        limit("endpoints with a link", links.len(), limits::LINKS)
    }
}

/// The names that services and endpoints may refer to.
struct DeclaredNames<'a> {
    nodes: BTreeSet<&'a str>,
    networks: BTreeSet<&'a str>,
    services: BTreeMap<&'a str, &'a Service>,
}

impl<'a> DeclaredNames<'a> {
    fn of(node: &'a LocalNode, nodes: &'a [Member], networks: &'a [Network], services: &'a [Service]) -> Self {
        Self {
            nodes: nodes.iter().map(|member| member.name.as_str()).chain([node.name.as_str()]).collect(),
            networks: networks.iter().map(|network| network.name.as_str()).collect(),
            services: services.iter().map(|service| (service.name.as_str(), service)).collect(),
        }
    }

    fn check_network(&self, name: &str) -> Result<(), (&'static str, String)> {
        if self.networks.contains(name) { Ok(()) } else { Err(("network", format!("there is no network {name:?}"))) }
    }

    /// Checks the references; the error is the field and its problem.
    fn check(&self, endpoint: &Endpoint) -> Result<(), (&'static str, String)> {
        self.check_network(&endpoint.network)?;
        if !self.nodes.contains(endpoint.node.as_str()) {
            return Err(("node", format!("there is no node {:?}", endpoint.node)));
        }
        let Some(name) = &endpoint.service else { return Ok(()) };
        match self.services.get(name.as_str()) {
            None => Err(("service", format!("there is no service {name:?}"))),
            Some(service) if service.network != endpoint.network => {
                Err(("service", format!("{name:?} is in network {:?}", service.network)))
            }
            Some(_) => Ok(()),
        }
    }
}

fn check_vni(vni: u32) -> Result<(), String> {
    if (1..1 << 24).contains(&vni) { Ok(()) } else { Err(format!("{vni} is not in 1..16777215")) }
}

fn check_addresses<'a>(endpoint: &'a Endpoint, seen: &mut BTreeSet<(&'a str, IpAddr)>) -> Result<(), String> {
    for family in [IpAddr::is_ipv4, IpAddr::is_ipv6] {
        if endpoint.addresses.iter().filter(|addr| family(addr)).count() > 1 {
            return Err("more than one address of a family".to_owned());
        }
    }
    if endpoint.addresses.is_empty() {
        return Err("a task needs one".to_owned());
    }
    for addr in &endpoint.addresses {
        if addr.is_multicast() || addr.is_unspecified() || addr.is_loopback() {
            return Err(format!("{addr} is not a host address"));
        }
        if !seen.insert((endpoint.network.as_str(), *addr)) {
            return Err(format!("{addr} is the address of another task of the network too"));
        }
    }
    Ok(())
}

fn limit(section: &'static str, count: usize, limit: u32) -> Result<(), InvalidDesired> {
    if count <= limit as usize {
        return Ok(());
    }
    Err(InvalidDesired {
        section,
        index: None,
        field: "length",
        problem: format!("{count} are more than the limit of {limit}"),
    })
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
