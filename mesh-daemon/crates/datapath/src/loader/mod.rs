//! Loads the embedded eBPF object, and pins its maps or adopts pinned ones.

use aya::{Ebpf, EbpfLoader};
use mesh_common::aliases;

use super::{Pins, features, maps};

/// The eBPF object, compiled by the build script.
pub static OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/mesh-ebpf"));

/// The programs could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The pin directories cannot be created.
    #[error("failed to create the pin directory {}", pins.root().display())]
    Pins {
        /// Their location.
        pins: Pins,
        /// The cause.
        source: std::io::Error,
    },
    /// The object or one of its maps was refused.
    #[error("failed to load the eBPF object")]
    Object(#[source] Box<aya::EbpfError>),
    /// `CACHE_VERSIONS` cannot be pinned.
    #[error("failed to pin the versions of the flow cache")]
    Pin(#[source] aya::pin::PinError),
}

/// Loads the object. Maps that are pinned already are used as they are.
///
/// # Errors
/// The pin directory cannot be made, or the kernel refuses the maps.
pub fn load(pins: &Pins) -> Result<Ebpf, LoadError> {
    pins.create().map_err(|source| LoadError::Pins { pins: pins.clone(), source })?;
    let ebpf = load_with(pins, maps::pinned())?;
    let path = pins.map(maps::CACHE_VERSIONS);
    let _absent = std::fs::remove_file(&path);
    ebpf.map(maps::CACHE_VERSIONS_SECTION).map(|map| map.pin(&path)).transpose().map_err(LoadError::Pin)?;
    Ok(ebpf)
}

/// Loads a second instance that shares the pinned configuration maps, but has its own conntrack, cache and counters.
///
/// # Errors
/// The kernel refuses the maps.
pub fn load_sandbox(pins: &Pins) -> Result<Ebpf, LoadError> {
    load_with(pins, maps::CAPACITIES.iter().map(|(name, _)| *name))
}

fn load_with(pins: &Pins, pinned: impl Iterator<Item = &'static str>) -> Result<Ebpf, LoadError> {
    let helpers = features::helpers();
    let mut loader = EbpfLoader::new();
    loader.override_global("HELPERS", &helpers, true);
    for name in pinned {
        loader.map_pin_path(aliases::in_object(name), pins.map(name));
    }
    loader.load(OBJECT).map_err(|source| LoadError::Object(Box::new(source)))
}

#[cfg(test)]
mod tests;
