//! Migrates the pinned maps of another ABI version.
//!
//! Those maps have another pin path and may have other layouts. Members are copied by their names in BTF; new members
//! are zero. A member whose meaning changes must get a new name.
//!
//! Conntrack is shared instead. The programs of both versions run together for a moment, and a copy would lack the connections that the
//! old ones open after it. So are the maps of the gate, because one version's program may see the probe of the other's. A new layout of
//! one of those needs a new name.

mod btf;
mod elements;

use std::io;
use std::path::Path;

use aya::maps::{Array, Map, MapData, MapType};
use mesh_base::report::chain;
use mesh_common::flow::FlowSet;
use tracing::{info, warn};

use self::btf::Shape;
use self::elements::Pinned;
use super::loader::{self, LoadError};
use super::maps::{self, CAPTURED, EVENTS, FLOWS, GATE, GENERATION, PROBE, VERDICTS, WATCH};
use super::sizes::{self, Sizes};
use super::tables::Extents;
use super::{Pins, sys};

/// Maps that are not copied: transient state, and those that are shared.
const NOT_COPIED: [&str; 8] = [GENERATION, WATCH, EVENTS, CAPTURED, FLOWS, GATE, VERDICTS, PROBE];

/// A map could not be copied.
#[derive(Debug, thiserror::Error)]
pub enum LegacyError {
    /// A system call failed.
    #[error("{attempt}")]
    Call {
        /// What was tried.
        attempt: &'static str,
        /// The cause.
        source: io::Error,
    },
    /// The map's BTF cannot be parsed.
    #[error("the map's BTF is invalid")]
    Description,
    /// The map type differs between the versions.
    #[error("the map type has changed")]
    Kind,
}

/// Makes the conntrack table of the newest other version this one's too. Comes before the maps are loaded. If it fails, that is logged,
/// and the table starts empty.
pub(super) fn share_flows(pins: &Pins) {
    let Some(version) = pins.other_versions().pop().filter(|_| !pins.map(FLOWS).exists()) else { return };
    let share = || -> Result<(), Box<dyn std::error::Error>> {
        let flows = Array::<_, FlowSet>::try_from(Map::Array(MapData::from_pin(pins.map_of(version, FLOWS))?))?;
        pins.create()?;
        Ok(flows.pin(pins.map(FLOWS))?)
    };
    if let Err(error) = share() {
        warn!(error = chain(&*error), "failed to adopt the flows of another ABI version");
    }
}

/// Likewise for the maps of the gate, if that version has them.
pub(super) fn share_gate(pins: &Pins) {
    let Some(version) = pins.other_versions().pop() else { return };
    let share = |name: &str| -> Result<(), Box<dyn std::error::Error>> {
        pins.create()?;
        Ok(MapData::from_pin(pins.map_of(version, name))?.pin(pins.map(name))?)
    };
    for name in [GATE, VERDICTS, PROBE] {
        if pins.map_of(version, name).exists()
            && !pins.map(name).exists()
            && let Err(error) = share(name)
        {
            warn!(map = name, error = chain(&*error), "failed to adopt a map of another ABI version");
        }
    }
}

/// Creates the other maps, with room for those of the newest other version, and copies these. Does nothing if there is none. A map that
/// fails is logged and starts empty.
pub(super) fn migrate(pins: &Pins, sizes: &Sizes) -> Result<(), LoadError> {
    // With this version in use, the other was stopped while it took over, and its maps must not replace those that programs read.
    let Some(version) = pins.other_versions().pop().filter(|_| !pins.in_use().exists()) else { return Ok(()) };
    info!(from = version, "migrating the maps of another ABI version");
    let mut extents = Extents::new();
    for (name, _) in sizes::growing() {
        // An interrupted migration may have left a smaller one.
        let _absent = std::fs::remove_file(pins.map(name));
        extents.insert(name, extent(&pins.map_of(version, name)).unwrap_or(0));
    }
    drop(loader::load(pins, &sizes.grown_for(&extents).adopted(pins))?);
    let names = maps::pinned().filter(|name| !NOT_COPIED.contains(name) && pins.map_of(version, name).exists());
    for name in names {
        if let Err(error) = copy(&pins.map_of(version, name), &pins.map(name)) {
            warn!(map = name, error = chain(&error), "failed to migrate a map");
        }
    }
    Ok(())
}

/// The capacity that the content of a pinned map needs.
fn extent(path: &Path) -> Result<u32, LegacyError> {
    let (map, mut extent) = (Pinned::open(path)?, 0);
    map.each(|key, _| {
        extent = sys::read::<u32>(key).filter(|_| map.kind == MapType::Array).unwrap_or(extent) + 1;
        Ok(())
    })?;
    Ok(extent)
}

/// Copies the elements of one pinned map into another.
pub(super) fn copy(from: &Path, to: &Path) -> Result<(), LegacyError> {
    let (old, new) = (Pinned::open(from)?, Pinned::open(to)?);
    if old.kind != new.kind {
        return Err(LegacyError::Kind);
    }
    let ([old_key_shape, from], [key_shape, to]) = (old.shapes()?, new.shapes()?);
    let is_array = matches!(new.kind, MapType::Array | MapType::PerCpuArray);
    old.each(|key, value| {
        let mut new_key = vec![0; new.key_size];
        btf::convert(&old_key_shape, key, &key_shape, &mut new_key);
        // The index is beyond the new, shorter array.
        if is_array && sys::read(&new_key).is_none_or(|index: u32| index >= new.capacity) {
            return Ok(());
        }
        let mut new_value = vec![0; new.value_buffer_len()];
        let (old_each, new_each) = (value.len() / old.copies, new_value.len() / new.copies);
        for (old, new) in value.chunks(old_each).zip(new_value.chunks_mut(new_each)) {
            btf::convert(&from, old, &to, new);
        }
        new.put(&new_key, &new_value)
    })
}

impl Pinned {
    /// What its keys and values look like.
    fn shapes(&self) -> Result<[Shape; 2], LegacyError> {
        let described = self.btf()?;
        let types = btf::Types::parse(&described).ok_or(LegacyError::Description)?;
        let shape = |number| types.shape(number).ok_or(LegacyError::Description);
        Ok([shape(self.key_type)?, shape(self.value_type)?])
    }
}
