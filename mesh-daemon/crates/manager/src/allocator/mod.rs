//! The allocator: subnets, VNIs, published ports, VIPs and task addresses.
//!
//! A new leader rebuilds the [`Allocator`] from the store and notifies it of deletions. Each `allocate_*` is all or
//! nothing and never revokes what an object has. The caller stores the result. If that write fails, the allocation is
//! still released when the object is deleted or allocated again.

mod address;
mod port;
mod subnet;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use mesh_base::cidr::Cidr;
use mesh_model::cluster::Cluster;
use mesh_model::https::PROXY_NETWORK_ID;
use mesh_model::id::{NetworkId, ServiceId, TaskId};
use mesh_model::network::{IpamConfig, Network, Subnet, VNI_OPTION, Vni};
use mesh_model::service::{Endpoint, EndpointMode, Protocol, Service, ServiceMode, Vip};
use mesh_model::standalone::Bridge;
use mesh_model::state::TaskState;
use mesh_model::task::{NetworkAttachment, NetworkAttachmentSpec, Task};

use self::address::{Addresses, first_usable};
use self::port::Ports;
use self::subnet::Subnets;

pub use self::port::{DYNAMIC, PortError};

/// The driver of cluster-wide networks; other drivers are node-local.
const OVERLAY: &str = "overlay";

/// Why an allocation failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AllocateError {
    /// The address pools are exhausted.
    #[error("could not find an available, non-overlapping address pool among the defaults to assign to the network")]
    PoolsExhausted,
    /// The subnet overlaps another.
    #[error("invalid pool request: Pool overlaps with other one on this address space: {0}")]
    Overlap(Cidr),
    /// The gateway is outside the subnet.
    #[error("gateway {gateway} is not in subnet {subnet}")]
    Gateway {
        /// The requested gateway.
        gateway: std::net::IpAddr,
        /// The subnet.
        subnet: Cidr,
    },
    /// The requested VNI is unavailable.
    #[error("VXLAN network identifier {wanted} is in use, or outside {}..{}, the range for this kind of network", among.0.0, among.1.0)]
    Vni {
        /// The requested VNI.
        wanted: String,
        /// The valid range, which depends on whether the network is encrypted.
        among: (Vni, Vni),
    },
    /// All VNIs are in use.
    #[error("all VXLAN network identifiers are in use")]
    VnisExhausted,
    /// A port is unavailable.
    #[error(transparent)]
    Port(#[from] PortError),
    /// A network has no address left.
    #[error("could not find an available IP address in network {0}")]
    AddressesExhausted(String),
    /// The requested address is unavailable.
    #[error("address {address} is not available in network {network}")]
    Address {
        /// The requested address.
        address: std::net::IpAddr,
        /// The network's name.
        network: String,
    },
    /// The network is missing or not allocated yet.
    #[error("network {0} is not ready")]
    NetworkNotReady(NetworkId),
}

/// The allocation state of one network.
#[derive(Debug, Clone)]
struct Allocated {
    name: String,
    vni: Option<Vni>,
    internal: bool,
    subnets: Vec<Addresses>,
}

/// The owner of addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AddressOwner {
    Service(ServiceId),
    Task(TaskId),
}

/// The allocation state of the cluster.
#[derive(Debug, Clone)]
pub struct Allocator {
    networks: BTreeMap<NetworkId, Allocated>,
    ingress: Option<NetworkId>,
    subnets: Subnets,
    vnis: BTreeSet<Vni>,
    /// The VNIs of removed networks that still have tasks.
    retired: BTreeSet<Vni>,
    ports: Ports,
    addresses: BTreeMap<AddressOwner, Vec<(NetworkId, Cidr)>>,
}

impl Allocator {
    /// Rebuilds the state from stored objects.
    pub fn load<'a>(
        cluster: &Cluster,
        networks: impl IntoIterator<Item = &'a Network>,
        services: impl IntoIterator<Item = &'a Service>,
        tasks: impl IntoIterator<Item = &'a Task>,
    ) -> Self {
        let pools = cluster.default_address_pools.clone();
        let mut allocator = Self {
            networks: BTreeMap::new(),
            ingress: None,
            subnets: Subnets::new(cluster.id, pools, cluster.subnet_size),
            vnis: BTreeSet::new(),
            retired: BTreeSet::new(),
            ports: Ports::new(),
            addresses: BTreeMap::new(),
        };
        networks.into_iter().filter(|network| !needs_network(network)).for_each(|network| allocator.mark(network));
        let (live, mut ended): (Vec<_>, Vec<_>) = tasks.into_iter().partition(|task| holds_addresses(task));
        ended.sort_by_key(|task| task.meta.version);
        // The addresses of removed and ended tasks are held back, unless somebody has them by now.
        let services = Vec::from_iter(services);
        for service in &services {
            allocator.hold(AddressOwner::Service(service.id), service.former_addresses.iter().copied());
            allocator.release(AddressOwner::Service(service.id), &[]);
        }
        for task in ended {
            allocator.hold(AddressOwner::Task(task.id), addresses(&task.networks));
            allocator.release(AddressOwner::Task(task.id), &[]);
        }
        for service in services {
            let Some(endpoint) = &service.endpoint else { continue };
            allocator.ports.mark(service.id, &endpoint.ports);
            allocator
                .hold(AddressOwner::Service(service.id), endpoint.vips.iter().map(|vip| (vip.network_id, vip.address)));
        }
        for task in live {
            allocator.hold(AddressOwner::Task(task.id), addresses(&task.networks));
        }
        allocator
    }

    /// Sets the nodes' routed subnets, which automatic subnets avoid.
    pub fn avoid(&mut self, nodes: impl Iterator<Item = Cidr>) {
        let foreign: BTreeSet<_> = nodes.collect();
        self.subnets.avoid(foreign.into_iter().collect());
    }

    /// Sets the removed networks whose VNIs are still in use. Their subnets are free, because VNIs keep networks apart.
    pub fn reserve<'a>(&mut self, retired: impl Iterator<Item = &'a Network>) {
        self.retired = retired.filter_map(|network| network.vni).collect();
    }

    fn mark(&mut self, network: &Network) {
        network.subnets.iter().for_each(|subnet| self.subnets.mark(subnet.subnet));
        self.vnis.extend(network.vni);
        self.open(network);
    }

    fn open(&mut self, network: &Network) {
        if network.spec.ingress {
            self.ingress = Some(network.id);
        }
        let subnets = network.subnets.iter().map(Addresses::new).collect();
        let name = network.spec.annotations.name.clone();
        self.networks
            .insert(network.id, Allocated { name, vni: network.vni, internal: network.spec.internal, subnets });
    }

    /// Records exactly these addresses for `holder`.
    fn hold(&mut self, holder: AddressOwner, addresses: impl IntoIterator<Item = (NetworkId, Cidr)>) {
        let addresses: Vec<_> = addresses.into_iter().collect();
        for (network, cidr) in &addresses {
            self.subnets_with(*network, *cidr).for_each(|subnet| subnet.mark(cidr.address));
        }
        if addresses.is_empty() {
            self.addresses.remove(&holder);
        } else {
            self.addresses.insert(holder, addresses);
        }
    }

    /// Releases the addresses of `holder`, except those in `stays`.
    fn release(&mut self, holder: AddressOwner, stays: &[(NetworkId, Cidr)]) {
        let has = self.addresses.remove(&holder).unwrap_or_default();
        let (stay, go): (Vec<_>, Vec<_>) = has.into_iter().partition(|address| stays.contains(address));
        self.free(&go);
        self.hold(holder, stay);
    }

    fn free(&mut self, addresses: &[(NetworkId, Cidr)]) {
        for (network, cidr) in addresses {
            self.subnets_with(*network, *cidr).for_each(|subnet| subnet.release(cidr.address));
        }
    }

    fn subnets_with(&mut self, network: NetworkId, cidr: Cidr) -> impl Iterator<Item = &mut Addresses> {
        let subnets = self.networks.get_mut(&network).into_iter().flat_map(|given| &mut given.subnets);
        subnets.filter(move |subnet| subnet.contains(cidr.address))
    }

    /// Allocates subnets and a VNI. Returns the updated network, or None if nothing changes.
    pub fn allocate_network(&mut self, network: &Network) -> Result<Option<Network>, AllocateError> {
        if !needs_network(network) {
            if !self.networks.contains_key(&network.id) {
                self.open(network);
            }
            return Ok(None);
        }
        self.free_network(network.id);
        let mut subnets = self.subnets.clone();
        let mut changed = network.clone();
        // Networks get the numbers that they have in Swarm.
        let skipped = subnets.first_v4().filter(|_| self.ingress.is_some());
        changed.subnets = allocate_subnets(&mut subnets, network, skipped)?;
        let vni = self.choose_vni(network)?;
        changed.vni = Some(vni);
        changed.driver_options.clone_from(&network.spec.options);
        changed.driver_options.insert(VNI_OPTION.to_owned(), vni.0.to_string());
        changed.allocation_error.clear();
        self.subnets = subnets;
        self.vnis.insert(vni);
        self.open(&changed);
        Ok(Some(changed))
    }

    fn choose_vni(&self, network: &Network) -> Result<Vni, AllocateError> {
        let Some(wanted) = network.spec.options.get(VNI_OPTION) else { return self.free_vni(network) };
        let among = numbers(network);
        let vni = wanted.trim().parse().ok().map(Vni).filter(|vni| among.contains(vni) && self.is_free(*vni));
        vni.ok_or_else(|| AllocateError::Vni { wanted: wanted.clone(), among: among.into_inner() })
    }

    fn free_vni(&self, network: &Network) -> Result<Vni, AllocateError> {
        let (lowest, last) = numbers(network).into_inner();
        (lowest.max(Vni::FIRST).0..=last.0).map(Vni).find(|vni| self.is_free(*vni)).ok_or(AllocateError::VnisExhausted)
    }

    fn is_free(&self, vni: Vni) -> bool {
        vni != Vni::ENCRYPTED_INGRESS && !self.vnis.contains(&vni) && !self.retired.contains(&vni)
    }

    /// Names the ports on which programs of the hosts listen. A dynamic port would take their clients.
    pub fn avoid_ports(&mut self, ports: BTreeSet<(Protocol, u16)>) {
        self.ports.avoided = ports;
    }

    /// Allocates ports and VIPs. Returns the endpoint, or None if nothing changes. A service keeps its VIP in a network
    /// that it leaves while it `has_tasks` there.
    pub fn allocate_service(
        &mut self,
        service: &Service,
        has_tasks: impl Fn(NetworkId) -> bool,
    ) -> Result<Option<Endpoint>, AllocateError> {
        let mut wanted = self.networks_with_vip(service);
        let has = service.endpoint.as_ref();
        if service.spec.endpoint.mode == EndpointMode::Vip {
            let networks = has.into_iter().flat_map(|endpoint| &endpoint.vips).map(|vip| vip.network_id);
            let former: BTreeSet<_> = networks.filter(|network| !wanted.contains(network)).collect();
            wanted.extend(former.into_iter().filter(|network| Some(*network) != self.ingress && has_tasks(*network)));
        }
        let vips_fit = has.is_some_and(|endpoint| {
            let networks: BTreeSet<_> = endpoint.vips.iter().map(|vip| vip.network_id).collect();
            networks == wanted.iter().copied().collect()
        });
        let tasks = match service.spec.mode {
            // Growing the table would move the flows of UDP.
            ServiceMode::Replicated { replicas } => service.spec.autoscale().map_or(replicas, |policy| policy.max),
            // The controller counts the tasks of global services, and jobs are short-lived.
            ServiceMode::Global | ServiceMode::ReplicatedJob { .. } | ServiceMode::GlobalJob => 0,
        };
        let fits = |endpoint: &Endpoint| endpoint.spec == service.spec.endpoint && endpoint.most_tasks >= tasks;
        if has.is_some_and(fits) && vips_fit {
            return Ok(None);
        }
        let old = has.cloned().unwrap_or_default();
        let most_tasks = old.most_tasks.max(tasks);
        let mut vips: Vec<_> = old.vips.iter().copied().filter(|vip| wanted.contains(&vip.network_id)).collect();
        let holder = AddressOwner::Service(service.id);
        let stays: Vec<_> = old.vips.iter().map(|vip| (vip.network_id, vip.address)).collect();
        self.release(holder, &stays);
        let missing: Vec<_> =
            wanted.iter().filter(|network| !vips.iter().any(|vip| vip.network_id == **network)).copied().collect();
        let mut given = Vec::new();
        for network_id in missing {
            match self.allocate_addresses(network_id, &[]) {
                Ok(addresses) => given.extend(addresses.into_iter().map(|address| (network_id, address))),
                Err(error) => {
                    self.free(&given);
                    return Err(error);
                }
            }
        }
        let ports = match self.ports.allocate(service.id, &service.spec.endpoint.ports, &old.ports) {
            Ok(ports) => ports,
            Err(error) => {
                self.free(&given);
                return Err(error.into());
            }
        };
        vips.extend(given.into_iter().map(|(network_id, address)| Vip { network_id, address }));
        let has: Vec<_> = vips.iter().map(|vip| (vip.network_id, vip.address)).collect();
        self.release(holder, &has);
        self.hold(holder, has);
        Ok(Some(Endpoint { spec: service.spec.endpoint.clone(), ports, vips, most_tasks, ..Endpoint::default() }))
    }

    /// The networks in which the service needs a VIP: its own, ingress if it publishes ports, and that of the proxies if it has sites.
    fn networks_with_vip(&self, service: &Service) -> Vec<NetworkId> {
        if service.spec.endpoint.mode == EndpointMode::Dnsrr {
            return Vec::new();
        }
        let own = service.spec.networks().iter().map(|network| network.network_id);
        let has_addresses = |network: &NetworkId| self.networks.get(network).is_some_and(|of| !of.subnets.is_empty());
        let mut networks: Vec<_> = own.filter(has_addresses).collect();
        networks.extend(self.ingress.filter(|_| service.publishes()));
        networks.extend(Some(PROXY_NETWORK_ID).filter(has_addresses).filter(|_| service.spec.has_sites()));
        networks.dedup();
        networks
    }

    /// Allocates a task's addresses in the networks of its spec, plus ingress if its service publishes ports and no
    /// other network has egress. That of the proxies comes last, and leads nowhere else: a task without other networks gets ingress with it.
    pub fn allocate_task(
        &mut self,
        task: &Task,
        service: Option<&Service>,
    ) -> Result<Vec<NetworkAttachment>, AllocateError> {
        if task.options.bridge != Bridge::Fallback {
            return self.reallocate_task(task);
        }
        let mut wanted: Vec<NetworkAttachmentSpec> = if task.spec.networks.is_empty() {
            let service = service.filter(|_| task.endpoint.is_none());
            service.map(|service| service.spec.networks().to_vec()).unwrap_or_default()
        } else {
            task.spec.networks.clone()
        };
        let is_internal = |id: &NetworkId| self.networks.get(id).is_some_and(|given| given.internal);
        let is_proxied = service.is_some_and(Service::needs_proxy_network);
        let needs_ingress = is_proxied && wanted.is_empty()
            || service.is_some_and(Service::publishes) && wanted.iter().all(|network| is_internal(&network.network_id));
        let implied = self.ingress.filter(|_| needs_ingress).into_iter().chain(is_proxied.then_some(PROXY_NETWORK_ID));
        wanted.extend(implied.map(|network_id| NetworkAttachmentSpec {
            network_id,
            aliases: Vec::new(),
            driver_options: BTreeMap::new(),
            addresses: Vec::new(),
        }));
        self.release(AddressOwner::Task(task.id), &[]);
        let mut attachments: Vec<NetworkAttachment> = Vec::new();
        for spec in wanted {
            match self.allocate_addresses(spec.network_id, &spec.addresses) {
                Ok(addresses) => attachments.push(NetworkAttachment {
                    network_id: spec.network_id,
                    link: None,
                    addresses,
                    aliases: spec.aliases,
                    driver_options: spec.driver_options,
                }),
                Err(error) => {
                    self.free(&addresses(&attachments));
                    return Err(error);
                }
            }
        }
        self.hold(AddressOwner::Task(task.id), addresses(&attachments));
        Ok(attachments)
    }

    /// Follows the spec of a standalone container whose networks change. Its remaining attachments stay as they are.
    pub fn reallocate_task(&mut self, task: &Task) -> Result<Vec<NetworkAttachment>, AllocateError> {
        let (holder, stored) = (AddressOwner::Task(task.id), addresses(&task.networks));
        self.release(holder, &stored);
        let (mut changed, mut given) = (task.clone(), Vec::new());
        changed.networks.retain(|has| task.spec.networks.iter().any(|spec| spec.network_id == has.network_id));
        for spec in &task.spec.networks {
            let network_id = spec.network_id;
            if task.networks.iter().any(|has| has.network_id == network_id) {
                continue;
            }
            let addresses = self.allocate_addresses(network_id, &spec.addresses).inspect_err(|_| self.free(&given))?;
            given.extend(addresses.iter().map(|cidr| (network_id, *cidr)));
            let (aliases, driver_options) = (spec.aliases.clone(), spec.driver_options.clone());
            let link = Some(changed.free_link());
            changed.networks.push(NetworkAttachment { network_id, addresses, link, aliases, driver_options });
        }
        self.hold(holder, stored.into_iter().chain(given));
        Ok(changed.networks)
    }

    /// Reserves the addresses that a task runs with. False, and no change, unless all are free and none is missing.
    pub fn claim(&mut self, task: &Task) -> bool {
        let mut given = Vec::new();
        for NetworkAttachment { network_id, addresses, .. } in &task.networks {
            let asked: Vec<_> = addresses.iter().map(|cidr| cidr.address).collect();
            let allocated = self.allocate_addresses(*network_id, &asked).unwrap_or_default();
            given.extend(allocated.into_iter().map(|cidr| (*network_id, cidr)));
        }
        let is_whole = given == addresses(&task.networks);
        if is_whole {
            self.hold(AddressOwner::Task(task.id), given)
        } else {
            self.free(&given)
        }
        is_whole
    }

    /// Allocates the requested addresses, and one for each remaining address family.
    fn allocate_addresses(
        &mut self,
        network: NetworkId,
        asked: &[std::net::IpAddr],
    ) -> Result<Vec<Cidr>, AllocateError> {
        let Some(given) = self.networks.get_mut(&network) else {
            return Err(AllocateError::NetworkNotReady(network));
        };
        let mut addresses: Vec<Cidr> = Vec::new();
        let result = given.allocate(asked, &mut addresses);
        if result.is_err() {
            for cidr in &addresses {
                given.subnets.iter_mut().filter(|subnet| subnet.contains(cidr.address)).for_each(|subnet| {
                    subnet.release(cidr.address);
                });
            }
        }
        result.map(|()| addresses)
    }

    /// Releases the addresses of a terminal or deleted task.
    pub fn free_task(&mut self, task: TaskId) {
        self.release(AddressOwner::Task(task), &[]);
    }

    /// Releases the ports and VIPs of a deleted service.
    pub fn free_service(&mut self, service: ServiceId) {
        self.ports.release(service);
        self.release(AddressOwner::Service(service), &[]);
    }

    /// Releases the subnets and VNI of a deleted network.
    pub fn free_network(&mut self, network: NetworkId) {
        if let Some(given) = self.networks.remove(&network) {
            given.subnets.iter().for_each(|subnet| self.subnets.release(subnet.subnet()));
            if let Some(vni) = given.vni {
                self.vnis.remove(&vni);
            }
        }
        if self.ingress == Some(network) {
            self.ingress = None;
        }
    }
}

impl Allocated {
    fn allocate(&mut self, asked: &[std::net::IpAddr], addresses: &mut Vec<Cidr>) -> Result<(), AllocateError> {
        for address in asked {
            let subnet = self.subnets.iter_mut().find(|subnet| subnet.contains(*address));
            let prefix = subnet.and_then(|subnet| subnet.allocate_exact(*address).then(|| subnet.prefix()));
            let Some(prefix) = prefix else {
                return Err(AllocateError::Address { address: *address, network: self.name.clone() });
            };
            addresses.push(Cidr { address: *address, prefix });
        }
        for is_v4 in [true, false] {
            let mut family = self.subnets.iter_mut().filter(|subnet| subnet.is_v4() == is_v4).peekable();
            if family.peek().is_none() || addresses.iter().any(|cidr| cidr.address.is_ipv4() == is_v4) {
                continue;
            }
            match family.find_map(Addresses::allocate) {
                Some(cidr) => addresses.push(cidr),
                None => return Err(AllocateError::AddressesExhausted(self.name.clone())),
            }
        }
        Ok(())
    }
}

pub(super) fn addresses(networks: &[NetworkAttachment]) -> Vec<(NetworkId, Cidr)> {
    let of = |network: &NetworkAttachment| {
        let id = network.network_id;
        network.addresses.iter().map(move |cidr| (id, *cidr)).collect::<Vec<_>>()
    };
    networks.iter().flat_map(of).collect()
}

/// Whether the network still needs allocation.
fn needs_network(network: &Network) -> bool {
    network.spec.driver == OVERLAY && network.vni.is_none()
}

/// The valid VNI range for a network.
fn numbers(network: &Network) -> RangeInclusive<Vni> {
    match network.spec.is_encrypted() {
        true => Vni::FIRST_ENCRYPTED..=Vni::LAST,
        false => Vni(1)..=Vni(Vni::FIRST_ENCRYPTED.0 - 1),
    }
}

/// A task keeps its addresses until it is known to have ended.
fn holds_addresses(task: &Task) -> bool {
    task.status.state <= TaskState::Running
}

/// Allocates the requested subnets, and one from the pools for each enabled family that has none.
fn allocate_subnets(
    subnets: &mut Subnets,
    network: &Network,
    skipped: Option<Cidr>,
) -> Result<Vec<Subnet>, AllocateError> {
    let mut given = Vec::new();
    for config in &network.spec.ipam {
        if let Some(wanted) = config.subnet {
            if !subnets.allocate_exact(wanted) {
                return Err(AllocateError::Overlap(wanted.network()));
            }
            given.push(subnet(wanted.network(), Some(config))?);
        }
    }
    let has = |is_v4: bool| given.iter().any(|subnet: &Subnet| subnet.subnet.address.is_ipv4() == is_v4);
    let (v4, v6) = (network.spec.ipv4 && !has(true), network.spec.ipv6 && !has(false));
    if v4 {
        let is_shared = network.spec.ingress || network.id == PROXY_NETWORK_ID;
        let found = if is_shared { subnets.allocate_ingress() } else { subnets.allocate_v4(skipped) };
        given.push(subnet(found.ok_or(AllocateError::PoolsExhausted)?, None)?);
    }
    if v6 {
        given.push(subnet(subnets.allocate_v6().ok_or(AllocateError::PoolsExhausted)?, None)?);
    }
    Ok(given)
}

fn subnet(subnet: Cidr, config: Option<&IpamConfig>) -> Result<Subnet, AllocateError> {
    let gateway = config.and_then(|config| config.gateway).unwrap_or_else(|| first_usable(subnet));
    if !subnet.contains(gateway) {
        return Err(AllocateError::Gateway { gateway, subnet });
    }
    Ok(Subnet {
        subnet,
        range: config.and_then(|config| config.range),
        gateway,
        reserved: config.map(|config| config.reserved.clone()).unwrap_or_default(),
    })
}
