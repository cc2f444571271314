//! How a change of the configuration reaches the flow cache. A cached action names what it was derived from, and the daemon raises the
//! version of whatever it changes. Things that share a version only invalidate each other's actions too early.

use crate::addr::Mac;
use crate::maglev::finish;
use crate::service::ServiceKey;

/// Ticks for which the entry of a TCP connection outlasts the tick that made it. Entries of UDP flows do not: conntrack evicts those
/// after few idle ticks, so it must see them in each.
pub const MAX_AGE: u32 = 3;

/// Entries per set of the flow cache.
pub const WAYS: u32 = 4;

/// New flows that a CPU caches in each tick before it begins to sample.
pub const ADMITTED_PER_TICK: u32 = 64;
/// It then caches the flow of one missing packet in two to the power of this.
pub const SAMPLE_BITS: u32 = 5;
/// The hits that save about what an entry costs, and so pay for one.
pub const HITS_PER_ENTRY: u32 = 2;
/// The hits that a CPU can save up.
pub const MAX_HITS: u32 = 1 << 16;

const VERSIONS: usize = 8192;

/// The one element of `CACHE_VERSIONS`, by [`Dependency::index`].
#[derive(Clone, Copy)]
#[repr(C)]
pub struct CacheVersions(pub [u16; VERSIONS]);

#[cfg(feature = "user")]
#[expect(unsafe_code, reason = "a promise about layout")]
// SAFETY: integers without padding.
unsafe impl aya::Pod for CacheVersions {}

impl CacheVersions {
    /// Those of new programs.
    pub const ZERO: Self = Self([0; VERSIONS]);

    /// Invalidates the actions that depend on this.
    pub fn raise(&mut self, dependency: Dependency) {
        let at = dependency.index();
        let raised = if dependency == Dependency::NODE { &mut self.0[..] } else { &mut self.0[at..=at] };
        raised.iter_mut().for_each(|version| *version = version.wrapping_add(1));
    }
}

/// A part of the configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(transparent)]
pub struct Dependency(u16);

impl Dependency {
    /// The node's settings, addresses and ACLs. Every action depends on them, whether it says so or not.
    pub const NODE: Self = Self(0);
    /// `ROUTES`, `SCOPED_ROUTES` and `GATEWAYS`.
    pub const ROUTES: Self = Self(1);

    /// Consecutive slots that have versions of their own.
    pub const SLOTS: u32 = 4096;

    /// The two dependencies in the low half of a word.
    #[inline(always)]
    pub const fn unpack(word: u64) -> [Self; 2] {
        [Self(word as u16), Self((word >> 16) as u16)]
    }

    /// The index of its version.
    #[inline(always)]
    pub const fn index(self) -> usize {
        self.0 as usize % VERSIONS
    }

    /// An element of `NETWORKS`.
    #[inline(always)]
    pub const fn network(vni: u32) -> Self {
        Self::among(128, vni)
    }

    /// An element of `LINKS`.
    #[inline(always)]
    pub const fn link(ifindex: u32) -> Self {
        Self::among(256, ifindex)
    }

    /// The current backend of an element of `SLOTS`, and the services that use it.
    #[inline(always)]
    pub const fn slot(index: u32) -> Self {
        Self::among(Self::SLOTS, index)
    }

    /// An element of `SERVICES`, or its absence.
    #[inline(always)]
    pub const fn service(key: &ServiceKey) -> Self {
        Self::among(1024, finish(key.addr.halves[1] ^ u16::from_ne_bytes(key.port) as u64) >> 22)
    }

    /// A task in `ENDPOINTS` and `BACKENDS`.
    #[inline(always)]
    pub const fn task(mac: Mac) -> Self {
        let [_, _, low @ ..] = mac.bytes;
        Self::among(2048, finish(u32::from_ne_bytes(low) as u64) >> 21)
    }

    /// A kind with `count` versions has those from `count` on.
    #[inline(always)]
    const fn among(count: u32, number: u32) -> Self {
        Self((count + number % count) as u16)
    }
}
