//! Handles to the maps of `trace` and `capture`.

use aya::Ebpf;
use aya::maps::{Array, Map, MapData, PerfEventArray};
use mesh_common::event::{EventConfig, consumer};

use super::Pins;
use super::maps::{CAPTURED, EVENTS, MapsError, WATCH, open, typed};

/// The maps of one event consumer.
pub struct EventMaps {
    /// The settings of all consumers.
    pub config: Array<MapData, EventConfig>,
    /// This consumer's perf buffers.
    pub buffers: PerfEventArray<MapData>,
}

impl EventMaps {
    /// Opens the pinned maps for one of [`consumer`].
    ///
    /// # Errors
    /// One is not there or of another type.
    pub fn open(pins: &Pins, number: u32) -> Result<Self, MapsError> {
        Self::build(number, |name| open(pins, name))
    }

    /// Takes them out of freshly loaded programs.
    ///
    /// # Errors
    /// One is missing or of another type.
    pub fn take(ebpf: &mut Ebpf, number: u32) -> Result<Self, MapsError> {
        Self::build(number, |name| ebpf.take_map(name).ok_or(MapsError::Missing(name)))
    }

    fn build(number: u32, mut take: impl FnMut(&'static str) -> Result<Map, MapsError>) -> Result<Self, MapsError> {
        let buffers = if number == consumer::TRACE { EVENTS } else { CAPTURED };
        Ok(Self { config: typed(take(WATCH)?, WATCH)?, buffers: typed(take(buffers)?, buffers)? })
    }
}
