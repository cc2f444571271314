//! Loads the embedded eBPF object, and pins its maps or adopts pinned ones.

use std::path::PathBuf;

use aya::{Ebpf, EbpfLoader};
use nix::time::{ClockId, clock_getres};

use super::sizes::Sizes;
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

/// Loads the object. Maps that are pinned already are used as they are, and `sizes` must have theirs.
///
/// # Errors
/// The pin directory cannot be made, or the kernel refuses the maps.
pub fn load(pins: &Pins, sizes: &Sizes) -> Result<Ebpf, LoadError> {
    load_staged(pins, sizes, &[])
}

/// The same, but the maps of these names are new, and pinned in [`Pins::staged`].
pub(super) fn load_staged(pins: &Pins, sizes: &Sizes, staged: &[&str]) -> Result<Ebpf, LoadError> {
    pins.create().map_err(|source| LoadError::Pins { pins: pins.clone(), source })?;
    let pin = |name| (name, if staged.contains(&name) { pins.staged().join(name) } else { pins.map(name) });
    let ebpf = load_with(sizes, maps::pinned().map(pin))?;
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
    let shared = maps::CAPACITIES.iter().map(|(name, _)| (*name, pins.map(name)));
    load_with(&Sizes::for_memory(0, None).adopted(pins), shared)
}

fn load_with(sizes: &Sizes, pinned: impl Iterator<Item = (&'static str, PathBuf)>) -> Result<Ebpf, LoadError> {
    let constants = [
        ("HELPERS", features::helpers()),
        ("HZ", hz()),
        ("FLOW_MASK", sizes.flow_sets - 1),
        ("CACHE_MASK", sizes.cache_sets - 1),
    ];
    let mut loader = EbpfLoader::new();
    for (name, value) in &constants {
        loader.override_global(name, value, true);
    }
    for (name, size) in sizes.by_map() {
        loader.map_max_entries(name, size);
    }
    for (name, path) in pinned {
        loader.map_pin_path(name, path);
    }
    loader.load(OBJECT).map_err(|source| LoadError::Object(Box::new(source)))
}

/// The kernel's jiffies per second. Its coarse clock advances with them.
pub fn hz() -> u32 {
    // With the highest usual value no timeout ends early.
    let jiffy = clock_getres(ClockId::CLOCK_MONOTONIC_COARSE).map_or(1_000_000, |time| time.tv_nsec()).max(1);
    ((1_000_000_000 + jiffy / 2) / jiffy) as u32
}

#[cfg(test)]
mod tests;
