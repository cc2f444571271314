//! Programs and maps in the kernel, lent from test to test: the verifier takes longer to accept the programs than most
//! tests take to run them. Who borrows them finds the maps as new.

use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::{Context as _, Result};
use aya::maps::{Array, Map, MapData, PerCpuArray, PerCpuValues};
use aya::{Ebpf, Pod};
use mesh_common::flow::{FlowSet, NewFlowRate};
use mesh_common::service::{MIN_SLOT_RANGE, SchedulerState};
use mesh_common::stats::TrafficStats;
use mesh_daemon::datapath::maps::{self, Maps};
use mesh_daemon::datapath::tables::{Change, Tables, plan};
use mesh_daemon::datapath::{Pins, attach, loader};

/// All that this process has loaded. A test that fails poisons what it had, one that leaves a trace in it forgets its
/// nodes ([`std::mem::forget`]): nobody gets those again.
static LOADED: Mutex<Vec<&'static Mutex<Loaded>>> = Mutex::new(Vec::new());

/// The programs of one node, and what its maps hold.
pub(crate) struct Loaded {
    pub(crate) ebpf: Ebpf,
    pub(crate) maps: Maps,
    pub(crate) tables: Tables,
    /// One more than the highest numbers that backends and paces have had: the programs count in arrays of these.
    used: (u32, u32),
}

impl Loaded {
    /// Programs that nobody uses, with empty maps, which are pinned.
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
        let mut ebpf = loader::load(pins).context("loading the object")?;
        attach::load(&mut ebpf).context("loading the programs")?;
        let maps = Maps::take(&mut ebpf).context("taking the maps")?;
        // The pins are new, so nothing is in force.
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
                // A bpffs takes no name with a dot, as that of constants.
                if !path.exists() && !path.to_string_lossy().contains("/.") {
                    map.pin(path)?;
                }
            }
        }
        Ok(())
    }

    /// Makes the maps as new, and pins them.
    fn renew(&mut self, pins: &Pins) -> Result<()> {
        self.write(plan(&self.tables, &Tables::default()))?;
        self.pin(pins)?;
        let (backends, paces) = self.used;
        forget(pins)?;
        clear::<u64>(pins, maps::LIVE, backends)?;
        clear::<SchedulerState>(pins, maps::PACE, paces)?;
        set_per_cpu(pins, "ERRORS", 0_u64)?;
        set_per_cpu(pins, maps::NEW_FLOW_RATE, NewFlowRate::ZERO)?;
        // The others are cleared when their numbers are allocated.
        set_per_cpu(pins, maps::TALLIES, TrafficStats::ZERO)
    }
}

/// Writes the first element of a per-CPU array.
pub(crate) fn set_per_cpu<V: Pod>(pins: &Pins, name: &str, value: V) -> Result<()> {
    let mut array: PerCpuArray<MapData, V> = opened(pins, name)?.try_into()?;
    let cpus = aya::util::nr_cpus().map_err(|(_, error)| error)?;
    Ok(array.set(0, PerCpuValues::try_from(vec![value; cpus])?, 0)?)
}

/// Forgets all flows.
pub(crate) fn forget(pins: &Pins) -> Result<()> {
    clear::<FlowSet>(pins, maps::FLOWS, u32::MAX)
}

/// Clears the first elements of an array.
fn clear<V: Pod + Default>(pins: &Pins, name: &str, count: u32) -> Result<()> {
    let mut array: Array<MapData, V> = opened(pins, name)?.try_into()?;
    (0..array.len().min(count)).try_for_each(|index| Ok(array.set(index, V::default(), 0)?))
}

fn opened(pins: &Pins, name: &str) -> Result<Map> {
    Ok(Map::from_map_data(MapData::from_pin(pins.map(name))?)?)
}
