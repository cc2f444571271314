//! Migrates the pinned maps of another ABI version.
//!
//! Those maps have another pin path and may have other layouts. Members are copied by their names in BTF; new members
//! are zero. A member whose meaning changes must get a new name. A pure rename belongs in [`mesh_common::aliases`].

mod btf;
mod elements;

use std::io;

use aya::maps::MapType;
use mesh_common::flow::{Flow, FlowSet};
use tracing::{info, warn};

use self::btf::Shape;
use self::elements::Pinned;
use super::maps::{self, CAPTURED, EVENTS, FLOWS, GENERATION, WATCH};
use super::{Pins, sys};
use crate::report::chain;

/// Maps that are not copied: transient state, and the flows, which are rehashed instead.
const NOT_COPIED: [&str; 5] = [GENERATION, WATCH, EVENTS, CAPTURED, FLOWS];

/// A map could not be migrated.
#[derive(Debug, thiserror::Error)]
pub(super) enum LegacyError {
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

/// The maps that another version left.
pub(super) struct Legacy {
    flows: Option<Conversion>,
}

/// A map of another version, and how its elements become those of this one.
struct Conversion {
    old: Pinned,
    value: [Shape; 2],
}

impl Legacy {
    /// Migrates all maps but the flows from the newest other version, if any. A map that fails is logged and starts
    /// empty.
    pub(super) fn take_over(pins: &Pins) -> Option<Self> {
        let version = pins.other_versions().pop()?;
        info!(from = version, "migrating the maps of another ABI version");
        // The other version was then stopped while it took over, and its maps must not replace those that programs read.
        let is_in_use = pins.in_use().exists();
        for name in maps::pinned().filter(|name| !is_in_use && !NOT_COPIED.contains(name)) {
            let copied = open(pins, version, name).and_then(|(conversion, new, key)| match conversion {
                Some(conversion) => copy(&conversion, &new, &key),
                None => Ok(()),
            });
            if let Err(error) = copied {
                warn!(map = name, error = chain(&error), "failed to migrate a map");
            }
        }
        let flows = open(pins, version, FLOWS).map(|(conversion, ..)| conversion);
        let flows = flows.inspect_err(|error| warn!(error = chain(error), "failed to migrate flows"));
        Some(Self { flows: flows.ok().flatten() })
    }

    /// The flows that the other version's programs know now.
    pub(super) fn flows(&self) -> Result<Vec<Flow>, LegacyError> {
        let Some(Conversion { old, value: [from, to] }) = &self.flows else { return Ok(Vec::new()) };
        let mut flows = Vec::new();
        old.each(|_, value| {
            let mut set = vec![0; size_of::<FlowSet>()];
            btf::convert(from, value, to, &mut set);
            let set: FlowSet = sys::read(&set).ok_or(LegacyError::Description)?;
            flows.extend(set.flows.into_iter().filter(|flow| flow.proto != 0));
            Ok(())
        })?;
        Ok(flows)
    }
}

/// A map of both versions: how values become new ones, the new map, and the shapes of keys. No conversion, if the other
/// version had no such map.
fn open(pins: &Pins, version: u32, name: &str) -> Result<(Option<Conversion>, Pinned, [Shape; 2]), LegacyError> {
    let new = Pinned::open(&pins.map(name))?;
    let [key, value] = new.shapes()?;
    let path = pins.map_of(version, name);
    if !path.exists() {
        return Ok((None, new, [key.clone(), key]));
    }
    let old = Pinned::open(&path)?;
    if old.kind != new.kind {
        return Err(LegacyError::Kind);
    }
    let [old_key, old_value] = old.shapes()?;
    Ok((Some(Conversion { old, value: [old_value, value] }), new, [old_key, key]))
}

fn copy(conversion: &Conversion, new: &Pinned, keys: &[Shape; 2]) -> Result<(), LegacyError> {
    let Conversion { old, value: [from, to] } = conversion;
    let is_array = matches!(new.kind, MapType::Array | MapType::PerCpuArray);
    old.each(|key, value| {
        let mut new_key = vec![0; new.key_size];
        btf::convert(&keys[0], key, &keys[1], &mut new_key);
        // The index is beyond the new, shorter array.
        if is_array && sys::read(&new_key).is_none_or(|index: u32| index >= new.capacity) {
            return Ok(());
        }
        let mut new_value = vec![0; new.value_buffer_len()];
        let (old_each, new_each) = (value.len() / old.copies, new_value.len() / new.copies);
        for (old, new) in value.chunks(old_each).zip(new_value.chunks_mut(new_each)) {
            btf::convert(from, old, to, new);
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
