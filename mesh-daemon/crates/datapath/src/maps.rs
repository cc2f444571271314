//! Typed handles to the kernel's maps: the only place that opens one.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use aya::maps::lpm_trie::LpmTrie;
use aya::maps::{Array, HashMap, IterableMap as _, Map, MapData, MapError, PerCpuArray, PerCpuHashMap, PerCpuValues};
use aya::{Ebpf, Pod};
use mesh_common::abi::{Record, Value};
use mesh_common::access::{CallKey, PairKey, PortKey, PortOwner, RuleKey};
use mesh_common::addr::Addr;
use mesh_common::cache::{CacheVersions, Dependency};
use mesh_common::counter::Counter;
use mesh_common::drop::DropReason;
use mesh_common::endpoint::{Endpoint, EndpointKey, Link, Neighbour, NeighbourKey};
use mesh_common::esp::SenderKey;
use mesh_common::flow::{Flow, FlowSet, SERVICE_ENTRY, WAYS, is_closed};
use mesh_common::header::proto;
use mesh_common::node::{Network, Node, NodeConfig, VtepKey};
use mesh_common::route::{Prefix, Route};
use mesh_common::service::{
    AclKey, Backend, MIN_SLOT_RANGE, SchedulerState, Service, ServiceKey, Slot, SlotRange, SourceKey, TargetKey,
};
use mesh_common::stats::{StatsLabel, TrafficStats};

use super::map_types::{LpmKey, MapValue, SlotRanges, Table, Visit};
use super::tables::{Change, Edit, Tables, for_each_table};
use super::traffic_stats::LabelledStats;
use super::{Pins, flow_cache, sys};

/// Event counters.
pub const COUNTERS: &str = "COUNTERS";
/// The conntrack table.
pub const FLOWS: &str = "FLOWS";
/// Open connections per backend.
pub const CONNECTIONS: &str = "CONNECTIONS";
/// Round-robin positions and new-flow counts.
pub const LB_STATE: &str = "LB_STATE";
/// Drop counters.
pub const DROPS: &str = "DROPS";
/// Traffic statistics per service and task.
pub const STATS: &str = "STATS";
/// Counts by source, destination, port and outcome.
pub const PAIRS: &str = "PAIRS";
/// The addresses that tasks have just called.
pub const CALLS: &str = "CALLS";
/// UDP and ICMP flows between tasks.
pub const DATAGRAMS: &str = "DATAGRAMS";
/// From when the host's firewall is asked.
pub const GATE: &str = "GATE";
/// Its verdicts.
pub const VERDICTS: &str = "VERDICTS";
/// The probe that it is judging on each CPU.
pub const PROBE: &str = "PROBE";
/// The nodes whose tunnel probes have come back.
pub const ECHOES: &str = "ECHOES";
/// When each task was last dialled at its own address.
pub const DIALLED: &str = "DIALLED";
/// How tasks answer their clients.
pub const RESPONSES: &str = "RESPONSES";
/// The connections that wait for an answer.
pub const UNANSWERED: &str = "UNANSWERED";
/// The contexts of tunnel TSO, by direction.
pub const TSO_CONTEXTS: [&str; 2] = ["TSO_SENDERS", "TSO_RECEIVERS"];
/// How the last trial of tunnel TSO with each node has ended.
pub const TSO_TRIALS: &str = "TSO_TRIALS";
/// Settings of `trace` and `capture`.
pub const WATCH: &str = "WATCH";
/// Perf buffers of `trace`.
pub const EVENTS: &str = "EVENTS";
/// Perf buffers of `capture`.
pub const CAPTURED: &str = "CAPTURED";
/// The generation of the configuration maps; odd during a write.
pub const GENERATION: &str = "GENERATION";
/// Path MTUs from ICMP errors. Not pinned: only the daemon that loaded the programs reads it.
pub const PATH_MTUS: &str = "PATH_MTUS";
/// Packets to sleeping services. Not pinned, like [`PATH_MTUS`].
pub const HELD: &str = "HELD";
/// The socket that drops the segments which the kernel would reset. Not pinned: the socket ends with the daemon.
pub const SINK: &str = "SINK";
/// The frontends of addresses that the node has just lost. Not pinned, like [`SINK`].
pub const LOST_PORTS: &str = "LOST_PORTS";
/// Versions of what cached actions depend on. Like the flow cache it is new with each load, and replaces the former pin.
pub const CACHE_VERSIONS: &str = "CACHE_VERSIONS";
/// Its name in the object.
pub const CACHE_VERSIONS_SECTION: &str = ".data.versions";
/// The rate of new flows per CPU. Not pinned.
pub const NEW_FLOW_RATE: &str = "NEW_FLOW_RATE";
/// Pinned maps that cannot be dumped.
const NOT_DUMPED: [&str; 14] = [
    GENERATION, WATCH, EVENTS, CAPTURED, CALLS, DATAGRAMS, GATE, VERDICTS, PROBE, ECHOES, DIALLED, RESPONSES,
    UNANSWERED, TSO_TRIALS,
];

/// A map that could not be used.
#[derive(Debug, thiserror::Error)]
pub enum MapsError {
    /// The eBPF object has no such map.
    #[error("the eBPF object has no map {0}")]
    Missing(&'static str),
    /// It is not pinned.
    #[error("failed to open the pinned map {}; is meshd running with this pin directory? A node has maps once it is in a swarm", path.display())]
    Open {
        /// The pin.
        path: PathBuf,
        /// The cause.
        #[source]
        source: MapError,
    },
    /// Its type or element size is unexpected.
    #[error("map {name} has an unexpected type or size")]
    Type {
        /// The map.
        name: &'static str,
        /// The cause.
        #[source]
        source: MapError,
    },
    /// It cannot be read.
    #[error("failed to read map {name}")]
    Read {
        /// The map.
        name: &'static str,
        /// The cause.
        #[source]
        source: MapError,
    },
    /// It cannot be written.
    #[error("failed to write to map {name}{}", full(source, *capacity))]
    Write {
        /// The map.
        name: &'static str,
        /// Its capacity.
        capacity: u32,
        /// The cause.
        #[source]
        source: MapError,
    },
    /// There is no such map.
    #[error("there is no map {name:?}; the maps are {}", NAMES.join(", "))]
    Unknown {
        /// The requested name.
        name: String,
    },
}

fn full(source: &MapError, capacity: u32) -> String {
    let MapError::SyscallError(error) = source else { return String::new() };
    // E2BIG: the hash map is full.
    if error.io_error.kind() == std::io::ErrorKind::ArgumentListTooLong {
        format!(": it is full with {capacity} elements")
    } else {
        String::new()
    }
}

/// The handle type for a kind of table.
macro_rules! handle {
    (Array<$key:ty, $value:ty>) => { Array<MapData, $value> };
    (SlotRanges<$key:ty, $value:ty>) => { SlotRanges };
    (Hash<$key:ty, $value:ty>) => { HashMap<MapData, $key, $value> };
    (Trie<$key:ty, $value:ty>) => { LpmTrie<MapData, <$key as LpmKey>::Data, $value> };
}

macro_rules! define {
    ($( ($variant:ident, $field:ident, $kind:ident<$key:ty, $value:ty>, $name:literal, $capacity:expr) ),* $(,)?) => {
        /// Handles to the configuration, conntrack and counter maps.
        pub struct Maps {
            $( $field: handle!($kind<$key, $value>), )*
            generation: Array<MapData, u64>,
            /// Only the process that loaded the programs writes the configuration.
            cache_versions: Option<Array<MapData, CacheVersions>>,
            flows: Array<MapData, FlowSet>,
            live: Array<MapData, u64>,
            pace: Array<MapData, SchedulerState>,
            counters: PerCpuArray<MapData, u64>,
            drops: PerCpuArray<MapData, u64>,
            pub(super) traffic_stats: PerCpuArray<MapData, TrafficStats>,
            pub(super) pairs: PerCpuHashMap<MapData, PairKey, u64>,
            pub(super) calls: HashMap<MapData, CallKey, u8>,
        }

        /// The names of all maps that can be printed.
        pub const NAMES: &[&str] = &[ $( $name, )* FLOWS, CONNECTIONS, LB_STATE, COUNTERS, DROPS, STATS, PAIRS ];

        /// Name and capacity of the configuration maps.
        pub const CAPACITIES: &[(&str, u32)] = &[ $( ($name, $capacity) ),* ];

        impl Maps {
            fn build(mut take: impl FnMut(&'static str) -> Result<Map, MapsError>) -> Result<Self, MapsError> {
                Ok(Self {
                    $( $field: typed(take($name)?, $name)?, )*
                    generation: typed(take(GENERATION)?, GENERATION)?,
                    cache_versions: None,
                    flows: typed(take(FLOWS)?, FLOWS)?,
                    live: typed(take(CONNECTIONS)?, CONNECTIONS)?,
                    pace: typed(take(LB_STATE)?, LB_STATE)?,
                    counters: typed(take(COUNTERS)?, COUNTERS)?,
                    drops: typed(take(DROPS)?, DROPS)?,
                    traffic_stats: typed(take(STATS)?, STATS)?,
                    pairs: typed(take(PAIRS)?, PAIRS)?,
                    calls: typed(take(CALLS)?, CALLS)?,
                })
            }

            /// Reads the configuration maps.
            ///
            /// # Errors
            /// One of them cannot be read.
            pub fn tables(&self) -> Result<Tables, MapsError> {
                let mut tables = Tables {
                    $( $field: Table::read(&self.$field).map_err(|source| MapsError::Read { name: $name, source })?, )*
                };
                // Thousands of ports may share one slot range.
                let runs: BTreeSet<_> = tables
                    .services
                    .values()
                    .flat_map(|service| [service.cluster_slots(), service.ingress_slots()])
                    .map(|run| (run.at, run.len))
                    .collect();
                // A service without slots has an empty range.
                for run in runs.into_iter().filter(|(_, len)| *len != 0).map(|(at, len)| SlotRange { at, len }) {
                    let slots = self.slots.run(run).map_err(|source| MapsError::Read { name: "SLOTS", source })?;
                    tables.slots.insert(run.at, slots);
                }
                Ok(tables)
            }

            /// Makes one change.
            ///
            /// # Errors
            /// The kernel refused it; the map is as it was.
            fn apply(&mut self, change: Change) -> Result<(), MapsError> {
                if let Change::Labels(Edit::Put(number, _)) = &change {
                    self.clear_stats(*number)?; // left by the number's previous owner
                }
                match change {
                    $(
                        Change::$variant(Edit::Put(key, value)) => Table::put(&mut self.$field, key, value)
                            .map_err(|source| MapsError::Write { name: $name, capacity: $capacity, source }),
                        Change::$variant(Edit::Remove(key)) => Table::remove(&mut self.$field, key)
                            .map_err(|source| MapsError::Write { name: $name, capacity: $capacity, source }),
                    )*
                }
            }

            /// Calls `visit` with key and value of each element of a map.
            ///
            /// # Errors
            /// There is no such map, or it cannot be read.
            pub fn dump(&self, name: &str, visit: Visit<'_>) -> Result<(), MapsError> {
                match name {
                    FLOWS => self.dump_flows(visit)?,
                    STATS => for row in self.traffic_stats()? {
                        visit(&MapValue("number", &row.number), &row);
                    },
                    PAIRS => for (pair, count) in self.pairs()? {
                        visit(&pair, &MapValue("count", &count));
                    },
                    CONNECTIONS => self.dump_live(visit)?,
                    LB_STATE => Table::dump(&self.pace, visit).map_err(|source| MapsError::Read { name: LB_STATE, source })?,
                    $(
                        $name => Table::<$key, $value>::dump(&self.$field, visit).map_err(|source| MapsError::Read { name: $name, source })?,
                    )*
                    COUNTERS => for (counter, count) in self.counters()? {
                        visit(&Named(counter.name()), &Count { count, meaning: counter.describe() });
                    },
                    DROPS => for (reason, count) in self.drops()? {
                        visit(&Named(reason.name()), &Count { count, meaning: reason.describe() });
                    },
                    _ => return Err(MapsError::Unknown { name: name.to_owned() }),
                }
                Ok(())
            }
        }
    };
}
for_each_table!(define);

impl Maps {
    /// Takes the maps out of freshly loaded programs.
    ///
    /// # Errors
    /// One is missing or of another type.
    pub fn take(ebpf: &mut Ebpf) -> Result<Self, MapsError> {
        let mut take = |name| ebpf.take_map(name).ok_or(MapsError::Missing(name));
        let versions = typed(take(CACHE_VERSIONS_SECTION)?, CACHE_VERSIONS)?;
        Ok(Self { cache_versions: Some(versions), ..Self::build(take)? })
    }

    /// Opens the maps that a daemon pinned.
    ///
    /// # Errors
    /// One is not there or of another type.
    pub fn open(pins: &Pins) -> Result<Self, MapsError> {
        Self::build(|name| open(pins, name))
    }

    /// Applies changes in order, to the maps and to `tables`. Meanwhile the programs cache nothing; afterwards the cached actions that
    /// the changes affect are invalid.
    ///
    /// # Errors
    /// The kernel refused a change; `tables` still matches the maps.
    pub fn write(&mut self, changes: Vec<Change>, tables: &mut Tables) -> Result<(), MapsError> {
        let generation = self.generation.get(&0, 0).map_err(|source| MapsError::Read { name: GENERATION, source })?;
        // An odd generation means that the previous writer was interrupted.
        if changes.is_empty() && generation & 1 == 0 {
            return Ok(());
        }
        let writing = generation | 1;
        self.set_generation(writing)?;
        let mut outdated = flow_cache::Outdated::default();
        let outcome = changes.into_iter().try_for_each(|change| {
            outdated.add(&change, tables);
            self.apply(change.clone())?;
            tables.apply(change);
            Ok(())
        });
        if let Some(versions) = &mut self.cache_versions {
            flow_cache::raise(versions, outdated.into_dependencies()).map_err(versions_error)?;
        }
        self.set_generation(writing.wrapping_add(1))?;
        outcome
    }

    fn set_generation(&mut self, generation: u64) -> Result<(), MapsError> {
        let write = |source| MapsError::Write { name: GENERATION, capacity: 1, source };
        self.generation.set(0, generation, 0).map_err(write)
    }

    fn dump_flows(&self, visit: Visit<'_>) -> Result<(), MapsError> {
        self.each_flow(|place, flow| visit(&MapValue("index", &place), flow))
    }

    /// Copies conntrack, and the scheduler state and connection counts of the services and backends in `tables`.
    ///
    /// # Errors
    /// A map cannot be read or written.
    pub fn copy_state(&mut self, from: &Self, tables: &Tables) -> Result<(), MapsError> {
        let paces: BTreeSet<_> = tables.slots.keys().map(|at| at / MIN_SLOT_RANGE).collect();
        copy(&from.pace, &mut self.pace, LB_STATE, paces)?;
        copy(&from.live, &mut self.live, CONNECTIONS, tables.backends.keys().copied())?;
        let sets = self.flows.len();
        copy(&from.flows, &mut self.flows, FLOWS, 0..sets)
    }

    /// Dumps the load of each backend: its local flows, and the connections that this ingress node sent to it.
    fn dump_live(&self, visit: Visit<'_>) -> Result<(), MapsError> {
        let mut load = BTreeMap::<u32, BackendLoad>::new();
        for (backend, sent) in
            Table::read(&self.live).map_err(|source| MapsError::Read { name: CONNECTIONS, source })?
        {
            load.entry(backend).or_default().sent = sent;
        }
        self.each_flow(|_, flow| {
            if flow.ifindex & SERVICE_ENTRY == 0 {
                let of_backend = load.entry(if flow.is_to_backend() { flow.backend } else { 0 }).or_default();
                of_backend.flows += 1;
                of_backend.connections += u64::from(is_live(flow));
            }
        })?;
        for (backend, load) in &load {
            visit(&MapValue("backend", backend), load);
        }
        Ok(())
    }

    /// The node's settings; zero until the daemon has written them.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn config(&self) -> Result<NodeConfig, MapsError> {
        self.config.get(&0, 0).map_err(|source| MapsError::Read { name: "NODE", source })
    }

    /// Sets how many connections this node sends to a backend.
    ///
    /// # Errors
    /// The map cannot be written.
    pub fn set_live(&mut self, backend: u32, sent: u64) -> Result<(), MapsError> {
        let capacity = self.live.len();
        self.live.set(backend, sent, 0).map_err(|source| MapsError::Write { name: CONNECTIONS, capacity, source })
    }

    /// The number of sets of flows.
    pub fn flow_sets(&self) -> u32 {
        self.flows.len()
    }

    /// Calls `visit` with the index of each conntrack entry, and the entry. There may be millions.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn each_flow(&self, mut visit: impl FnMut(u32, &Flow)) -> Result<(), MapsError> {
        let read = sys::each_of_array(self.flows.map(), |index, set| {
            let Some(set) = sys::read::<FlowSet>(set).filter(|_| index < self.flows.len()) else { return };
            let places = (index * set.flows.len() as u32..).zip(&set.flows);
            places.filter(|(_, flow)| flow.proto != 0).for_each(|(place, flow)| visit(place, flow));
        });
        read.map_err(|error| MapsError::Read { name: FLOWS, source: error.into() })
    }

    /// Name, usage and capacity of conntrack.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn flow_usage(&self) -> Result<(&'static str, usize, u32), MapsError> {
        let mut used = 0;
        self.each_flow(|_, _| used += 1)?;
        Ok((FLOWS, used, self.flows.len() * WAYS as u32))
    }

    /// The task behind a host-side interface.
    pub fn link(&self, ifindex: u32) -> Option<Link> {
        self.links.get(&ifindex, 0).ok()
    }

    fn clear_stats(&mut self, number: u32) -> Result<(), MapsError> {
        let write = |source| MapsError::Write { name: STATS, capacity: self.traffic_stats.len(), source };
        let cpus = aya::util::nr_cpus().map_err(|(_, error)| write(error.into()))?;
        let values = PerCpuValues::try_from(vec![TrafficStats::ZERO; cpus]).map_err(|error| write(error.into()))?;
        let capacity = self.traffic_stats.len();
        self.traffic_stats.set(number, values, 0).map_err(|source| MapsError::Write { name: STATS, capacity, source })
    }

    /// Statistics per service and local task, summed over all CPUs. Those beyond the limit share number 0.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn traffic_stats(&self) -> Result<Vec<LabelledStats>, MapsError> {
        let labels = Table::read(&self.labels).map_err(|source| MapsError::Read { name: "STATS_LABELS", source })?;
        let rest = [(0, StatsLabel::ZERO)];
        let rows = rest.into_iter().chain(labels).map(|(number, label)| {
            let values =
                self.traffic_stats.get(&number, 0).map_err(|source| MapsError::Read { name: STATS, source })?;
            Ok(LabelledStats::sum(number, label, values.iter()))
        });
        rows.collect()
    }

    /// The counts of all pairs, summed over all CPUs.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn pairs(&self) -> Result<BTreeMap<PairKey, u64>, MapsError> {
        let sums = self.pairs.iter().map(|row| row.map(|(pair, counts)| (pair, counts.iter().sum())));
        sums.collect::<Result<_, _>>().map_err(|source| MapsError::Read { name: PAIRS, source })
    }

    /// The event counters, summed over all CPUs.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn counters(&self) -> Result<Vec<(Counter, u64)>, MapsError> {
        Counter::ALL.iter().map(|counter| Ok((*counter, sum(&self.counters, COUNTERS, *counter as u32)?))).collect()
    }

    /// The drop counters, summed over all CPUs.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn drops(&self) -> Result<Vec<(DropReason, u64)>, MapsError> {
        DropReason::ALL.iter().map(|reason| Ok((*reason, sum(&self.drops, DROPS, *reason as u32)?))).collect()
    }
}

/// Invalidates all cached actions of the running programs.
///
/// # Errors
/// The map cannot be opened or written.
pub fn invalidate_cache(pins: &Pins) -> Result<(), MapsError> {
    flow_cache::raise(&mut typed(open(pins, CACHE_VERSIONS)?, CACHE_VERSIONS)?, [Dependency::NODE])
        .map_err(versions_error)
}

fn versions_error(source: MapError) -> MapsError {
    MapsError::Write { name: CACHE_VERSIONS, capacity: 1, source }
}

/// Copies the non-zero elements at `indices`.
fn copy<V: Pod + Default + PartialEq>(
    from: &Array<MapData, V>,
    to: &mut Array<MapData, V>,
    name: &'static str,
    indices: impl IntoIterator<Item = u32>,
) -> Result<(), MapsError> {
    for index in indices {
        let value = from.get(&index, 0).map_err(|source| MapsError::Read { name, source })?;
        if value != V::default() {
            let capacity = to.len();
            to.set(index, value, 0).map_err(|source| MapsError::Write { name, capacity, source })?;
        }
    }
    Ok(())
}

/// Drains `PATH_MTUS`.
pub(super) fn take_path_mtus(ebpf: &mut Ebpf) -> Result<BTreeMap<Addr, u32>, MapsError> {
    let map = ebpf.map_mut(PATH_MTUS).ok_or(MapsError::Missing(PATH_MTUS))?;
    let taken = HashMap::<_, Addr, u32>::try_from(map).and_then(|mut map| {
        let report: BTreeMap<_, _> = map.iter().collect::<Result<_, _>>()?;
        report.keys().try_for_each(|vtep| map.remove(vtep)).map(|()| report)
    });
    taken.map_err(|source| MapsError::Read { name: PATH_MTUS, source })
}

/// Every map that is pinned.
pub fn pinned() -> impl Iterator<Item = &'static str> {
    NAMES.iter().copied().chain(NOT_DUMPED).chain(TSO_CONTEXTS)
}

pub(super) fn open(pins: &Pins, name: &'static str) -> Result<Map, MapsError> {
    let path = pins.map(name);
    let refused = |source| MapsError::Open { path: path.clone(), source };
    Map::from_map_data(MapData::from_pin(&path).map_err(refused)?).map_err(refused)
}

/// The map of this name, ignoring case.
///
/// # Errors
/// There is none; the error lists the names.
pub fn find(name: &str) -> Result<&'static str, MapsError> {
    let found = NAMES.iter().find(|known| known.eq_ignore_ascii_case(name));
    found.copied().ok_or_else(|| MapsError::Unknown { name: name.to_owned() })
}

fn sum(map: &PerCpuArray<MapData, u64>, name: &'static str, index: u32) -> Result<u64, MapsError> {
    let values = map.get(&index, 0).map_err(|source| MapsError::Read { name, source })?;
    Ok(values.iter().sum())
}

pub(super) fn typed<T: TryFrom<Map, Error = MapError>>(map: Map, name: &'static str) -> Result<T, MapsError> {
    T::try_from(map).map_err(|source| MapsError::Type { name, source })
}

/// Whether the flow is an open TCP connection.
pub fn is_live(flow: &Flow) -> bool {
    flow.proto == proto::TCP && !is_closed(flow.state)
}

/// The load of a backend.
#[derive(Default)]
struct BackendLoad {
    connections: u64,
    flows: u64,
    sent: u64,
}

impl Record for BackendLoad {
    fn visit<'a>(&'a self, visit: &mut dyn FnMut(&'static str, Value<'a>)) {
        visit("connections", Value::Number(self.connections));
        visit("flows", Value::Number(self.flows));
        visit("sent", Value::Number(self.sent));
    }
}

struct Named(&'static str);

impl Record for Named {
    fn visit<'a>(&'a self, visit: &mut dyn FnMut(&'static str, Value<'a>)) {
        visit("name", Value::Text(self.0));
    }
}

struct Count {
    count: u64,
    meaning: &'static str,
}

impl Record for Count {
    fn visit<'a>(&'a self, visit: &mut dyn FnMut(&'static str, Value<'a>)) {
        visit("count", Value::Number(self.count));
        visit("meaning", Value::Text(self.meaning));
    }
}
