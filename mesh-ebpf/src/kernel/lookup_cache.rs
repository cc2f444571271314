//! Per-CPU cache of hash map lookups, which cost about ten times as much as an array lookup.
//!
//! Entries are valid for one generation of the tables. While the daemon writes, `GENERATION` is odd and no entry is valid.
//!
//! So all writes to configuration maps must go through `Maps::write`. Invalidating by key would make the daemon write to memory
//! that each CPU is reading, and arrays in place of the hash maps would cost their full capacity on an idle node.

use mesh_common::addr::{Addr, Mac};
use mesh_common::endpoint::{Endpoint, EndpointKey, Link};
use mesh_common::node::Network;
use mesh_common::service::{Service, ServiceKey};

use super::bpf::opaque;
use super::maps;

/// Direct-mapped entries per map, 15 KiB in all. A power of two.
const CACHE_SIZE: usize = 64;

/// One cached element.
struct CacheLine<const WORDS: usize, V> {
    generation: u64,
    key: [u64; WORDS],
    value: V,
}

type CacheLines<const WORDS: usize, V> = [CacheLine<WORDS, V>; CACHE_SIZE];

/// The cached elements of one CPU.
pub(crate) struct LookupCache {
    /// The generation that new entries get; 0 while the daemon writes.
    generation: u64,
    /// The generation that a hit must have; `u64::MAX` while the daemon writes.
    valid_generation: u64,
    links: CacheLines<1, Link>,
    services: CacheLines<3, Service>,
    endpoints: CacheLines<2, Endpoint>,
    vteps: CacheLines<2, u32>,
    networks: CacheLines<1, Network>,
}

impl LookupCache {
    /// Reads the generation for a new packet.
    #[inline(always)]
    pub(crate) fn refresh(&mut self) {
        let generation = maps::generation();
        let is_settled = generation & 1 == 0 && generation != 0;
        (self.generation, self.valid_generation) = if is_settled { (generation, generation) } else { (0, u64::MAX) };
    }

    /// The generation when the packet arrived; one that never occurs if the daemon was writing.
    #[inline(always)]
    pub(crate) fn valid_generation(&self) -> u64 {
        self.valid_generation
    }

    /// The task behind a host-side interface.
    #[inline(always)]
    pub(crate) fn link(&mut self, ifindex: u32) -> Option<&Link> {
        let Self { generation, valid_generation, links, .. } = self;
        lookup_or_insert(links, *generation, *valid_generation, [u64::from(ifindex)], || maps::link(ifindex))
    }

    /// The service of a frontend.
    #[inline(always)]
    pub(crate) fn service(&mut self, key: &ServiceKey) -> Option<&Service> {
        let Self { generation, valid_generation, services, .. } = self;
        lookup_or_insert(services, *generation, *valid_generation, key.words(), || maps::service(key))
    }

    /// The endpoint with this MAC in a network.
    #[inline(always)]
    pub(crate) fn endpoint(&mut self, vni: u32, mac: Mac) -> Option<&Endpoint> {
        let Self { generation, valid_generation, endpoints, .. } = self;
        lookup_or_insert(
            endpoints,
            *generation,
            *valid_generation,
            EndpointKey::new(vni, mac).words(),
            #[inline(always)]
            || maps::endpoint(vni, mac),
        )
    }

    /// The number of the node with this address.
    #[inline(always)]
    pub(crate) fn vtep(&mut self, addr: Addr) -> Option<u32> {
        let Self { generation, valid_generation, vteps, .. } = self;
        lookup_or_insert(vteps, *generation, *valid_generation, addr.halves, || maps::vtep(addr)).copied()
    }

    /// The flags of a network that is present on this node.
    #[inline(always)]
    pub(crate) fn network_flags(&mut self, vni: u32) -> Option<u32> {
        let Self { generation, valid_generation, networks, .. } = self;
        let network =
            lookup_or_insert(networks, *generation, *valid_generation, [u64::from(vni)], || maps::network(vni));
        network.map(|network| network.flags)
    }
}

/// The cached value of a key. A miss calls `find`; absence is not cached.
#[inline(always)]
fn lookup_or_insert<const WORDS: usize, V: Copy + 'static>(
    entries: &mut CacheLines<WORDS, V>,
    generation: u64,
    valid_generation: u64,
    key: [u64; WORDS],
    find: impl FnOnce() -> Option<&'static V>,
) -> Option<&V> {
    let mut hash = 0;
    for word in key {
        hash = (hash ^ word).wrapping_mul(0x9fb2_1c65_1e98_df25);
    }
    // The highest bits depend on all others.
    let index = hash >> (u64::BITS - CACHE_SIZE.trailing_zeros());
    let entry = &mut entries[opaque(index as usize) & (CACHE_SIZE - 1)]; // a bound for the verifier
    let mut differs = entry.generation ^ valid_generation;
    for (old, new) in entry.key.iter().zip(&key) {
        differs |= old ^ new;
    }
    if differs != 0 {
        let value = find()?;
        entry.value = *value;
        entry.key = key;
        entry.generation = generation;
    }
    Some(&entry.value)
}
