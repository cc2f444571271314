//! How large the maps are: the configuration maps by what they hold, conntrack and the flow cache by the host's memory.
//!
//! The maps in which the programs count have a fixed size, because a copy would lose what they count meanwhile.

use std::collections::BTreeMap;

use aya::maps::MapData;
use mesh_common::flow::{FlowSet, WAYS};
use mesh_common::{cache, limits};

use super::Pins;
use super::maps::{FLOWS, LOST_PORTS, PATH_MTUS, RESPONSES, VERDICTS};
use super::tables::{Extents, GROWING};

/// A map starts at this fraction of its limit.
const START_DIVISOR: u32 = 64;
/// Below this, a smaller map saves nothing.
const MIN_START: u32 = 1024;
/// When one map is full, all get room for this many times what they hold, so that growth is rare.
const HEADROOM: u32 = 4;

/// Conntrack takes this fraction of the memory, but at least [`limits::FLOW_SETS`].
const FLOWS_DIVISOR: u64 = 512;
/// 1,835,008 entries in 128 MiB. A drain reads the whole table.
const MAX_DEFAULT_FLOW_SETS: u32 = 1 << 18;
/// The most that `--conntrack-max` takes: 1 GiB. Further bits of a flow's hash select its way.
pub const MAX_CONNTRACK: u32 = WAYS as u32 * (1 << 21);

/// A host with this much memory has the whole flow cache, and a smaller one its share.
const WHOLE_CACHE_MEMORY: u64 = 16 << 30;
const MIN_CACHE_MEMORY: u64 = 2 << 30;

/// The capacities of the maps of one load of the programs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// Of each map in [`GROWING`].
    tables: BTreeMap<&'static str, u32>,
    /// Of `FLOWS`; a power of two.
    pub flow_sets: u32,
    /// Of `FLOW_CACHE4`; a power of two.
    pub(super) cache_sets: u32,
}

impl Sizes {
    /// Those that a new data path on this host starts with.
    pub fn of_host(conntrack_max: Option<u32>) -> Self {
        let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:")?.split_whitespace().next());
        Self::for_memory(total.and_then(|kib| kib.parse::<u64>().ok()).unwrap_or(0) << 10, conntrack_max)
    }

    /// The same for a host with so many bytes of memory.
    pub fn for_memory(memory: u64, conntrack_max: Option<u32>) -> Self {
        // The kernel keeps some, so a host of 64 GiB reports less.
        let memory = 1 << (memory + memory / 8).max(MIN_CACHE_MEMORY).ilog2();
        let by_memory = (memory / FLOWS_DIVISOR / size_of::<FlowSet>() as u64).min(MAX_DEFAULT_FLOW_SETS.into()) as u32;
        let flow_sets = conntrack_max.map_or(by_memory, |max| max.div_ceil(WAYS as u32).next_power_of_two());
        let start = |limit: u32| (limit / START_DIVISOR).max(MIN_START).min(limit);
        Self {
            tables: growing().map(|(name, limit)| (name, start(limit))).collect(),
            flow_sets: flow_sets.max(limits::FLOW_SETS),
            cache_sets: limits::FLOW_CACHE4 / cache::WAYS / (WHOLE_CACHE_MEMORY / memory).max(1) as u32,
        }
    }

    /// With every configuration map at its limit.
    #[must_use]
    pub fn at_limits(self) -> Self {
        Self { tables: growing().collect(), ..self }
    }

    /// Whether the maps have room for these extents, or are at their limits.
    pub(super) fn hold(&self, extents: &Extents) -> bool {
        growing().all(|(name, limit)| self.of(name) >= extents.get(name).map_or(0, |extent| limit.min(*extent)))
    }

    /// Sizes with room to spare for these extents. No map shrinks.
    #[must_use]
    pub(super) fn grown_for(&self, extents: &Extents) -> Self {
        let size = |(name, limit): (&'static str, u32)| {
            let wanted = extents.get(name).map_or(0, |extent| (limit.min(*extent) * HEADROOM).next_power_of_two());
            (name, wanted.min(limit).max(self.of(name)))
        };
        Self { tables: growing().map(size).collect(), ..*self }
    }

    /// With the sizes of the maps that are pinned, which the programs in force use.
    #[must_use]
    pub(super) fn adopted(mut self, pins: &Pins) -> Self {
        let capacity = |name| Some(MapData::from_pin(pins.map(name)).ok()?.info().ok()?.max_entries());
        self.tables.iter_mut().for_each(|(name, size)| *size = capacity(name).unwrap_or(*size));
        self.flow_sets = capacity(FLOWS).unwrap_or(self.flow_sets);
        self
    }

    /// The configuration maps that are larger here than in `before`.
    pub(super) fn larger_than(&self, before: &Self) -> Vec<&'static str> {
        self.tables.keys().copied().filter(|name| self.of(name) > before.of(name)).collect()
    }

    /// The capacity of each map that differs from its declaration, by its name in the object.
    pub(super) fn by_map(&self) -> impl Iterator<Item = (&'static str, u32)> {
        let cache = |limit: u32| limit / (limits::FLOW_CACHE4 / cache::WAYS / self.cache_sets);
        self.tables.iter().map(|(name, size)| (*name, *size)).chain([
            (LOST_PORTS, self.of("SERVICES")),
            (PATH_MTUS, self.of("NODES")),
            (FLOWS, self.flow_sets),
            ("FLOW_CACHE4", self.cache_sets),
            ("FLOW_CACHE6", cache(limits::FLOW_CACHE6 / cache::WAYS)),
            ("FLOW_ACTIONS", cache(limits::FLOW_ACTIONS)),
            (RESPONSES, cache(limits::RESPONSES)),
            (VERDICTS, cache(limits::VERDICTS)),
        ])
    }

    fn of(&self, name: &str) -> u32 {
        self.tables.get(name).copied().unwrap_or(0)
    }
}

/// Name and limit of each map that grows.
pub(super) fn growing() -> impl Iterator<Item = (&'static str, u32)> {
    GROWING.iter().flatten().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conntrack_and_the_flow_cache_follow_the_memory_or_the_setting() {
        for (mib, setting, entries, cache_sets) in [
            (0, None, 229_376, 8192),
            (1950, None, 229_376, 8192),
            (7800, None, 229_376, 32_768),
            (15_700, None, 458_752, 65_536),
            (62_000, None, 1_835_008, 65_536),
            (1_000_000, None, 1_835_008, 65_536),
            (1950, Some(1_000_000), 1_835_008, 8192),
            (62_000, Some(1), 229_376, 65_536),
            (1950, Some(MAX_CONNTRACK), MAX_CONNTRACK, 8192),
        ] {
            let sizes = Sizes::for_memory(mib << 20, setting);
            assert_eq!((sizes.flow_sets * WAYS as u32, sizes.cache_sets), (entries, cache_sets), "{mib} {setting:?}");
        }
    }

    #[test]
    fn every_map_reaches_its_limit_in_a_few_steps_and_never_shrinks() {
        let start = Sizes::for_memory(0, None);
        for (name, limit) in growing() {
            let (mut sizes, mut steps) = (start.clone(), 0);
            while sizes.of(name) < limit {
                let extents = Extents::from([(name, sizes.of(name) + 1)]);
                let grown = sizes.grown_for(&extents);
                assert!(!sizes.hold(&extents) && grown.hold(&extents) && grown.larger_than(&sizes) == [name]);
                (sizes, steps) = (grown, steps + 1);
            }
            assert!(steps <= 3 && sizes.of(name) == limit && sizes.hold(&[(name, 2 * limit)].into()), "{name}");
            assert_eq!(sizes.grown_for(&Extents::new()), sizes);
        }
    }
}
