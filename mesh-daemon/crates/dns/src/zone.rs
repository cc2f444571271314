//! The DNS records of this node's networks, shared by all tasks.
//!
//! An update touches only one owner's records. Readers hold the lock for one lookup.

use std::collections::HashMap;
use std::net::IpAddr;

use mesh_base::cidr::Cidr;
use mesh_base::kinship::Kinship;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

/// Maximum names per network: enough for ten thousand services with their aliases and tasks.
pub(super) const MAX_NAMES: usize = 1 << 20;
/// Maximum length of a name (RFC 1035 section 2.3.4).
const MAX_NAME: usize = 253;

/// The 128 bits of a network's id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NetworkKey(pub u128);

/// The ID of the service or task that owns a record. Several owners may share a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Owner(pub u128);

/// A service in a network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Service {
    /// The service name, then its aliases.
    pub names: Vec<String>,
    /// Virtual IPs; empty in `dnsrr` mode.
    pub vips: Vec<IpAddr>,
    /// The addresses of its healthy tasks.
    pub tasks: Vec<IpAddr>,
}

/// A task in a network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Host {
    /// The container name, then the hostname and aliases.
    pub names: Vec<String>,
    /// The task's addresses in this network.
    pub addresses: Vec<IpAddr>,
}

/// A rejected zone update.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ZoneError {
    /// The network was never added, or has been removed.
    #[error("dns: unknown network {key:?}")]
    UnknownNetwork {
        /// The network's ID.
        key: NetworkKey,
    },
    /// The name is empty or too long.
    #[error("dns: invalid name \"{name}\": must have 1 to {MAX_NAME} characters")]
    Name {
        /// The rejected name.
        name: String,
    },
    /// The network has too many names.
    #[error("dns: network \"{network}\" has reached the limit of {MAX_NAMES} names")]
    Full {
        /// The network.
        network: String,
    },
}

/// The kind of an address, which determines its TTL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Stable for the lifetime of the service.
    Vip,
    /// Valid for the lifetime of a task. Shuffled in each response.
    Task,
}

/// The kind of an owner, in order of precedence. Any node can name a container, but only a manager a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Service,
    Container,
}

/// One owner's addresses for a name.
#[derive(Debug, Clone)]
struct DnsEntry {
    owner: Owner,
    rank: Rank,
    kind: Kind,
    addresses: Box<[IpAddr]>,
}

/// The addresses that a name resolves to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LookupResult {
    pub(super) kind: Kind,
    pub(super) addresses: Vec<IpAddr>,
}

impl LookupResult {
    fn of(entries: &[&DnsEntry]) -> Self {
        let kind = if entries.iter().all(|entry| entry.kind == Kind::Vip) { Kind::Vip } else { Kind::Task };
        Self { kind, addresses: entries.iter().flat_map(|entry| entry.addresses.iter().copied()).collect() }
    }
}

#[derive(Debug, Default)]
struct Network {
    name: String,
    subnets: Vec<Cidr>,
    /// Keyed by lower-case name. A name rarely has more than one owner.
    names: HashMap<Box<str>, Vec<DnsEntry>>,
    owned: HashMap<Owner, Owned>,
    reverse: HashMap<IpAddr, (Owner, Box<str>)>,
}

/// Index of an owner's records, for their removal.
#[derive(Debug, Default)]
struct Owned {
    names: Vec<Box<str>>,
    addresses: Box<[IpAddr]>,
}

/// The names of all networks, behind a briefly held lock. Swapping them whole would copy them at every task start.
#[derive(Debug, Default)]
pub struct Zone {
    networks: RwLock<HashMap<NetworkKey, Network>>,
}

impl Zone {
    /// Adds a network, or updates its name and subnets and keeps its records.
    pub fn put_network(&self, key: NetworkKey, name: &str, subnets: Vec<Cidr>) {
        let mut networks = self.write();
        let network = networks.entry(key).or_default();
        name.to_ascii_lowercase().clone_into(&mut network.name);
        network.subnets = subnets;
    }

    /// Removes a network and its records.
    pub fn remove_network(&self, key: NetworkKey) {
        self.write().remove(&key);
    }

    /// Replaces the records of a service.
    ///
    /// # Errors
    ///
    /// A name is invalid, or the network is unknown or full. The zone is then unchanged.
    pub fn put_service(&self, key: NetworkKey, owner: Owner, service: &Service) -> Result<(), ZoneError> {
        let (kind, addresses) =
            if service.vips.is_empty() { (Kind::Task, &service.tasks) } else { (Kind::Vip, &service.vips) };
        let named = service.names.iter().map(|name| (name.clone(), kind, addresses));
        let tasks = service.names.iter().map(|name| (format!("tasks.{name}"), Kind::Task, &service.tasks));
        self.put(
            key,
            owner,
            Rank::Service,
            named.chain(tasks).collect(),
            service.names.first().map(|name| (name, &service.vips)),
        )
    }

    /// Replaces the records of a task.
    ///
    /// # Errors
    ///
    /// A name is invalid, or the network is unknown or full. The zone is then unchanged.
    pub fn put_host(&self, key: NetworkKey, owner: Owner, host: &Host) -> Result<(), ZoneError> {
        let named = host.names.iter().map(|name| (name.clone(), Kind::Task, &host.addresses));
        self.put(key, owner, Rank::Container, named.collect(), host.names.first().map(|name| (name, &host.addresses)))
    }

    /// Removes the records of an owner.
    pub fn remove(&self, key: NetworkKey, owner: Owner) {
        if let Some(network) = self.write().get_mut(&key) {
            network.remove(owner);
        }
    }

    fn put(
        &self,
        key: NetworkKey,
        owner: Owner,
        rank: Rank,
        named: Vec<(String, Kind, &Vec<IpAddr>)>,
        reverse: Option<(&String, &Vec<IpAddr>)>,
    ) -> Result<(), ZoneError> {
        let wrong = named.iter().find(|(name, ..)| name.is_empty() || name.len() > MAX_NAME);
        if let Some((name, ..)) = wrong {
            return Err(ZoneError::Name { name: name.clone() });
        }
        let mut networks = self.write();
        let network = networks.get_mut(&key).ok_or(ZoneError::UnknownNetwork { key })?;
        if network.names.len() + named.len() > MAX_NAMES {
            return Err(ZoneError::Full { network: network.name.clone() });
        }
        network.remove(owner);
        let mut owned = Owned::default();
        for (name, kind, addresses) in named {
            let name: Box<str> = name.to_ascii_lowercase().into();
            let entries = network.names.entry(name.clone()).or_default();
            if entries.iter().all(|entry| entry.owner != owner) {
                entries.push(DnsEntry { owner, rank, kind, addresses: addresses.as_slice().into() });
                entries.shrink_to_fit();
                owned.names.push(name);
            }
        }
        if let Some((name, addresses)) = reverse {
            owned.addresses = addresses.as_slice().into();
            for address in addresses {
                network.reverse.insert(*address, (owner, name.as_str().into()));
            }
        }
        network.owned.insert(owner, owned);
        Ok(())
    }

    /// Resolves a name (lower case, no trailing dot) in the first network of `view` that has it. If its owner has no
    /// address of the queried family there, uses the first network in which that owner has one. A service in
    /// any of the networks hides containers, and one of the asking task's `stack` hides other services.
    pub(super) fn find(
        &self,
        view: &[NetworkKey],
        stack: &str,
        name: &str,
        is_queried: impl Fn(&IpAddr) -> bool,
    ) -> Option<LookupResult> {
        let networks = self.read();
        let seen = || view.iter().filter_map(|key| networks.get(key));
        let plain = seen().filter_map(|network| network.entries(stack, name));
        let qualified = seen().filter_map(|network| network.entries(stack, network.unqualified(name)?));
        let mut known: Vec<_> = plain.chain(qualified).collect();
        known.sort_by_key(|(rank, _)| *rank);
        let (_, first) = known.first()?;
        let has_family = |entries: &&Vec<&DnsEntry>| {
            let is_same = entries.iter().all(|entry| first.iter().any(|other| other.owner == entry.owner));
            is_same && entries.iter().flat_map(|entry| &entry.addresses).any(&is_queried)
        };
        Some(LookupResult::of(known.iter().map(|(_, entries)| entries).find(has_family).unwrap_or(first)))
    }

    /// Reverse lookup: returns `NAME.NETWORK`.
    pub(super) fn find_reverse(&self, view: &[NetworkKey], address: IpAddr) -> Option<String> {
        let networks = self.read();
        let named = |network: &Network| {
            let (_, name) = network.reverse.get(&address)?;
            Some(format!("{name}.{}", network.name))
        };
        view.iter().filter_map(|key| networks.get(key)).find_map(named)
    }

    /// Whether an address is in a subnet of one of these networks.
    pub(super) fn has_address(&self, view: &[NetworkKey], address: IpAddr) -> bool {
        let networks = self.read();
        let mut subnets = view.iter().filter_map(|key| networks.get(key)).flat_map(|network| &network.subnets);
        subnets.any(|subnet| subnet.contains(address))
    }

    fn read(&self) -> RwLockReadGuard<'_, HashMap<NetworkKey, Network>> {
        self.networks.read()
    }

    fn write(&self) -> RwLockWriteGuard<'_, HashMap<NetworkKey, Network>> {
        self.networks.write()
    }
}

impl Network {
    /// The entries of the first rank, with that rank.
    fn entries(&self, stack: &str, name: &str) -> Option<((Rank, Kinship), Vec<&DnsEntry>)> {
        let rank = |entry: &DnsEntry| (entry.rank, self.kinship(entry, stack, name));
        let all = self.names.get(name)?;
        let first = all.iter().map(rank).min()?;
        Some((first, all.iter().filter(|entry| rank(entry) == first).collect()))
    }

    fn kinship(&self, entry: &DnsEntry, stack: &str, name: &str) -> Kinship {
        let is_service = entry.rank == Rank::Service && !stack.is_empty();
        let own_name = is_service.then(|| self.owned.get(&entry.owner)?.names.first()).flatten();
        own_name.map_or(Kinship::Foreign, |own| Kinship::of(own, stack, name))
    }

    fn unqualified<'a>(&self, name: &'a str) -> Option<&'a str> {
        name.strip_suffix(self.name.as_str())?.strip_suffix('.')
    }

    fn remove(&mut self, owner: Owner) {
        let Some(owned) = self.owned.remove(&owner) else {
            return;
        };
        for name in owned.names {
            if let Some(entries) = self.names.get_mut(&name) {
                entries.retain(|entry| entry.owner != owner);
                if entries.is_empty() {
                    self.names.remove(&name);
                }
            }
        }
        for address in &owned.addresses {
            if self.reverse.get(address).is_some_and(|(of, _)| *of == owner) {
                self.reverse.remove(address);
            }
        }
    }
}
