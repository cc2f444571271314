//! Allocates subnets from the address pools, and checks requested ones for overlap.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use mesh_base::cidr::Cidr;
use mesh_model::id::ClusterId;

use super::address::{address, bounds, number};

/// The length of the prefix of an IPv6 subnet.
const V6_PREFIX: u8 = 64;
/// That of the ingress network, which has an address for each published service, and for each of its tasks without another network.
const INGRESS_PREFIX: u8 = 18;
/// The ingress network takes no more than a sixteenth of a pool.
const INGRESS_SHARE_BITS: u8 = 4;
/// For an ingress network that the hosts' routes leave no room in the pools. No site routes it (RFC 2544).
const SPARE_POOL: Cidr = Cidr { address: IpAddr::V4(Ipv4Addr::new(198, 18, 0, 0)), prefix: 15 };

/// The allocated subnets.
#[derive(Debug, Clone)]
pub(super) struct Subnets {
    pools: Vec<Cidr>,
    size: u8,
    v6: Cidr,
    given: Vec<Cidr>,
    /// Subnets that nodes have routes to.
    foreign: Vec<Cidr>,
}

impl Subnets {
    pub(super) fn new(cluster: ClusterId, pools: Vec<Cidr>, size: u8) -> Self {
        Self { pools, size, v6: unique_local(cluster), given: Vec::new(), foreign: Vec::new() }
    }

    /// Sets the subnets to use only as a last resort.
    pub(super) fn avoid(&mut self, foreign: Vec<Cidr>) {
        self.foreign = foreign;
    }

    /// The first free subnet of the IPv4 pools. `skipped` is a last resort.
    pub(super) fn allocate_v4(&mut self, skipped: Option<Cidr>) -> Option<Cidr> {
        let pools: Vec<_> = self.pools.iter().copied().filter(|pool| pool.address.is_ipv4()).collect();
        pools.into_iter().find_map(|pool| self.allocate_from(pool, self.size.max(pool.prefix), skipped))
    }

    /// The last free large subnet of the IPv4 pools that no host has a route to. Users expect their networks at the beginning.
    pub(super) fn allocate_ingress(&mut self) -> Option<Cidr> {
        let pools = self.pools.iter().copied().filter(|pool| pool.address.is_ipv4());
        let sized = pools
            .map(|pool| (pool, INGRESS_PREFIX.max(pool.prefix + INGRESS_SHARE_BITS).min(self.size).max(pool.prefix)));
        let subnet = sized.chain([(SPARE_POOL, INGRESS_PREFIX)]).find_map(|(pool, prefix)| {
            let ((low, high), step) = (bounds(pool), 1_u128 << 32_u8.checked_sub(prefix)?);
            let mut all =
                (0..(high - low + 1) / step).rev().map(|nth| Cidr { address: address(low + nth * step, true), prefix });
            all.find(|subnet| !self.given.iter().chain(&self.foreign).any(|taken| taken.overlaps(*subnet)))
        });
        subnet.inspect(|subnet| self.mark(*subnet)).or_else(|| self.allocate_v4(None))
    }

    /// The first subnet of the pools, where Docker has its ingress network.
    pub(super) fn first_v4(&self) -> Option<Cidr> {
        let pool = self.pools.iter().find(|pool| pool.address.is_ipv4())?;
        Some(Cidr { prefix: self.size.max(pool.prefix), ..pool.network() })
    }

    /// The first free subnet of the IPv6 pools, or of the cluster's unique local prefix if there are none.
    pub(super) fn allocate_v6(&mut self) -> Option<Cidr> {
        let own = [self.v6];
        let pools: Vec<_> = self.pools.iter().copied().filter(|pool| pool.address.is_ipv6()).collect();
        let pools = if pools.is_empty() { own.to_vec() } else { pools };
        pools.into_iter().find_map(|pool| self.allocate_from(pool, V6_PREFIX.max(pool.prefix), None))
    }

    /// Allocates a specific subnet; false if it overlaps another.
    pub(super) fn allocate_exact(&mut self, wanted: Cidr) -> bool {
        let free = !self.given.iter().any(|given| given.overlaps(wanted));
        if free {
            self.mark(wanted);
        }
        free
    }

    pub(super) fn mark(&mut self, subnet: Cidr) {
        self.given.push(subnet.network());
    }

    pub(super) fn release(&mut self, subnet: Cidr) {
        if let Some(at) = self.given.iter().position(|given| *given == subnet.network()) {
            self.given.swap_remove(at);
        }
    }

    fn allocate_from(&mut self, pool: Cidr, prefix: u8, skipped: Option<Cidr>) -> Option<Cidr> {
        // A route that covers the whole pool, as a VPN's does, cannot be avoided.
        let foreign = self.foreign.iter().copied().filter(|foreign| foreign.prefix > pool.prefix);
        let taken: Vec<_> = self.given.iter().copied().chain(foreign).chain(skipped).collect();
        let subnet = free(pool, prefix, &taken).or_else(|| free(pool, prefix, &self.given))?;
        self.mark(subnet);
        Some(subnet)
    }
}

/// The first subnet of a pool that does not overlap `taken`.
fn free(pool: Cidr, prefix: u8, taken: &[Cidr]) -> Option<Cidr> {
    let (low, high) = bounds(pool);
    let is_v4 = pool.address.is_ipv4();
    let width = if is_v4 { 32 } else { 128 };
    let step = 1_u128.checked_shl(u32::from(width - prefix))?;
    let mut taken: Vec<_> =
        taken.iter().filter(|taken| taken.overlaps(pool)).map(|taken| bounds(taken.network())).collect();
    taken.sort_unstable();
    let mut start = low;
    for (from, to) in taken {
        if from >= start.checked_add(step)? {
            break;
        }
        // The next aligned start after the taken range.
        start = start.max(to.checked_add(1)?.checked_next_multiple_of(step)?);
    }
    if start.checked_add(step - 1)? > high {
        return None;
    }
    Some(Cidr { address: address(start, is_v4), prefix })
}

/// The cluster's unique local /48 (RFC 4193): fd and 40 bits of its id.
fn unique_local(cluster: ClusterId) -> Cidr {
    let global = cluster.to_u128() >> 88;
    let bits = number(IpAddr::V6(Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 0))) | global << 80;
    Cidr { address: address(bits, false), prefix: 48 }
}
