//! A pool of loaded programs and maps, because verification takes longer than most tests. Maps are reset between tests.

use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::{Context as _, Result};
use aya::maps::{Array, HashMap, Map, MapData, PerCpuArray, PerCpuHashMap, PerCpuValues, RingBuf};
use aya::{Ebpf, Pod};
use mesh_common::access::{DatagramKey, PairKey};
use mesh_common::flow::{FlowSet, NewFlowRate};
use mesh_common::response::{Responses, TaskPort};
use mesh_common::service::{MIN_SLOT_RANGE, SchedulerState};
use mesh_common::stats::TrafficStats;
use mesh_common::tso;
use mesh_daemon::datapath::maps::{self, Maps};
use mesh_daemon::datapath::sizes::Sizes;
use mesh_daemon::datapath::tables::{Change, Tables, plan};
use mesh_daemon::datapath::{Pins, attach, loader};

/// All instances of this process. One is not reused if a failed test poisoned it, or a test leaked it with [`std::mem::forget`].
static LOADED: Mutex<Vec<&'static Mutex<Loaded>>> = Mutex::new(Vec::new());

/// The programs and maps of one node.
pub(crate) struct Loaded {
    pub(crate) ebpf: Ebpf,
    pub(crate) maps: Maps,
    pub(crate) tables: Tables,
    /// High-water marks of `CONNECTIONS` and `LB_STATE`: the elements to clear.
    used: (u32, u32),
}

impl Loaded {
    /// An unused instance with empty, pinned maps.
    pub(crate) fn borrow(pins: &Pins) -> Result<MutexGuard<'static, Self>> {
        let idle =
            LOADED.lock().unwrap_or_else(PoisonError::into_inner).iter().find_map(|loaded| loaded.try_lock().ok());
        if let Some(mut loaded) = idle {
            loaded.renew(pins).context("emptying the maps of another test")?;
            return Ok(loaded);
        }
        let loaded: &'static _ = Box::leak(Box::new(Mutex::new(Self::new(pins)?)));
        let lent = loaded.lock().unwrap_or_else(PoisonError::into_inner);
        LOADED.lock().unwrap_or_else(PoisonError::into_inner).push(loaded);
        Ok(lent)
    }

    fn new(pins: &Pins) -> Result<Self> {
        // The whole flow cache, and the smallest conntrack table on every machine.
        let sizes = Sizes::for_memory(16 << 30, Some(1)).at_limits();
        let mut ebpf = loader::load(pins, &sizes).context("loading the object")?;
        attach::load(&mut ebpf).context("loading the programs")?;
        mesh_daemon::datapath::reset_guard::load(&mut ebpf).context("loading the guard against resets")?;
        mesh_daemon::datapath::gate::load(&mut ebpf).context("loading the lookup of probes")?;
        let maps = Maps::take(&mut ebpf).context("taking the maps")?;
        // New maps are empty.
        let loaded = Self { ebpf, maps, tables: Tables::default(), used: (0, 0) };
        loaded.pin(pins)?;
        Ok(loaded)
    }

    pub(crate) fn write(&mut self, changes: Vec<Change>) -> Result<()> {
        let written = self.maps.write(changes, &mut self.tables);
        let backends = self.tables.backends.keys().next_back().map_or(0, |number| number + 1);
        let paces = self.tables.slots.keys().next_back().map_or(0, |at| at / MIN_SLOT_RANGE + 1);
        self.used = (self.used.0.max(backends), self.used.1.max(paces));
        Ok(written?)
    }

    /// Pins all maps, the private ones too.
    fn pin(&self, pins: &Pins) -> Result<()> {
        pins.create()?;
        for (_, program) in self.ebpf.programs() {
            for id in program.info()?.map_ids()?.context("the kernel does not tell the maps of a program")? {
                let map = MapData::from_id(id)?;
                let info = map.info()?;
                let name = info.name_as_str().context("a map without a name")?;
                let path = pins.map(if name == maps::CACHE_VERSIONS_SECTION { maps::CACHE_VERSIONS } else { name });
                // bpffs refuses names with a dot, such as `.rodata`.
                if !path.exists() && !path.to_string_lossy().contains("/.") {
                    map.pin(path)?;
                }
            }
        }
        Ok(())
    }

    /// Resets and pins the maps.
    fn renew(&mut self, pins: &Pins) -> Result<()> {
        self.write(plan(&self.tables, &Tables::default()))?;
        self.pin(pins)?;
        let (backends, paces) = self.used;
        forget(pins)?;
        let mut pairs: PerCpuHashMap<MapData, PairKey, u64> = opened(pins, maps::PAIRS)?.try_into()?;
        self.maps.pairs()?.keys().try_for_each(|pair| pairs.remove(pair))?;
        self.maps.take_calls()?;
        let mut datagrams: HashMap<MapData, DatagramKey, u32> = opened(pins, maps::DATAGRAMS)?.try_into()?;
        datagrams.keys().collect::<Result<Vec<_>, _>>()?.iter().try_for_each(|flow| datagrams.remove(flow))?;
        maps::TSO_CONTEXTS.iter().try_for_each(|name| clear::<tso::Context>(pins, name, u32::MAX))?;
        let mut responses: HashMap<MapData, TaskPort, Responses> = opened(pins, maps::RESPONSES)?.try_into()?;
        responses.keys().collect::<Result<Vec<_>, _>>()?.iter().try_for_each(|port| responses.remove(port))?;
        clear::<u64>(pins, maps::CONNECTIONS, backends)?;
        clear::<SchedulerState>(pins, maps::LB_STATE, paces)?;
        set_per_cpu(pins, "ERRORS", 0_u64)?;
        set_per_cpu(pins, "ADMISSIONS", [0_u32; 3])?;
        set_per_cpu(pins, maps::NEW_FLOW_RATE, NewFlowRate::ZERO)?;
        // The others are cleared when their numbers are allocated.
        set_per_cpu(pins, maps::STATS, TrafficStats::ZERO)
    }
}

/// Writes the first element of a per-CPU array.
pub(crate) fn set_per_cpu<V: Pod>(pins: &Pins, name: &str, value: V) -> Result<()> {
    let mut array: PerCpuArray<MapData, V> = opened(pins, name)?.try_into()?;
    let cpus = aya::util::nr_cpus().map_err(|(_, error)| error)?;
    Ok(array.set(0, PerCpuValues::try_from(vec![value; cpus])?, 0)?)
}

/// Flushes conntrack.
pub(crate) fn forget(pins: &Pins) -> Result<()> {
    clear::<FlowSet>(pins, maps::FLOWS, u32::MAX)
}

/// Makes a node forget the flows that it receives by tunnel TSO.
pub fn forget_tso_contexts(pin_dir: &std::path::Path) -> Result<()> {
    clear::<tso::Context>(&Pins::new(pin_dir.to_owned()), maps::TSO_CONTEXTS[1], u32::MAX)
}

/// Empties the ring buffer of held packets and resets its rate limits. Returns how many it had.
pub(crate) fn take_held(pins: &Pins) -> Result<usize> {
    clear::<u64>(pins, "HELD_RATE", u32::MAX)?;
    let mut ring: RingBuf<MapData> = opened(pins, maps::HELD)?.try_into()?;
    Ok(std::iter::from_fn(|| ring.next().map(drop)).count())
}

/// Dates all flows back.
pub(crate) fn age_flows(pins: &Pins, ticks: u32) -> Result<()> {
    let mut sets: Array<MapData, FlowSet> = opened(pins, maps::FLOWS)?.try_into()?;
    for index in 0..sets.len() {
        let mut set = sets.get(&index, 0)?;
        if set.tags != 0 {
            let times = set.flows.iter_mut().map(|flow| &mut flow.last_seen).chain(&mut set.eviction_rank);
            times.for_each(|time| *time = time.wrapping_sub(ticks));
            sets.set(index, set, 0)?;
        }
    }
    Ok(())
}

/// Clears the first elements of an array.
fn clear<V: Pod + Default>(pins: &Pins, name: &str, count: u32) -> Result<()> {
    let mut array: Array<MapData, V> = opened(pins, name)?.try_into()?;
    (0..array.len().min(count)).try_for_each(|index| Ok(array.set(index, V::default(), 0)?))
}

fn opened(pins: &Pins, name: &str) -> Result<Map> {
    Ok(Map::from_map_data(MapData::from_pin(pins.map(name))?)?)
}
