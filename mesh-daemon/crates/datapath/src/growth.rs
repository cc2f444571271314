//! Replaces full configuration maps by larger copies. A BPF map cannot be resized, so the programs are loaded again.
//!
//! The copies hold what the old maps do, and all other pinned maps are shared. Old and new programs therefore decide alike, and a
//! daemon that stops at any point leaves pins that the next one can adopt.

use aya::Ebpf;
use aya::maps::{MapData, RingBuf};
use tokio::io::unix::AsyncFd;
use tokio::task::JoinHandle;
use tracing::info;

use super::attach::{self, AttachError};
use super::maps::Maps;
use super::program_log::{self, ProgramLog};
use super::reconcile::DatapathError;
use super::sizes::Sizes;
use super::{Pins, legacy, loader, sleep};

/// Verified programs that are attached nowhere yet, and the handles to their maps.
pub(super) struct Grown {
    pub(super) ebpf: Ebpf,
    pub(super) maps: Maps,
    pub(super) log: ProgramLog,
    pub(super) held: AsyncFd<RingBuf<MapData>>,
}

/// Loads programs with maps of these `sizes`, and pins the larger maps in place of those of `before`.
pub(super) async fn grow(pins: &Pins, before: &Sizes, sizes: &Sizes) -> Result<Grown, DatapathError> {
    let larger = sizes.larger_than(before);
    info!(maps = larger.join(","), "enlarging maps");
    let mut ebpf = loader::load_staged(pins, sizes, &larger)?;
    let (maps, log, held) = (Maps::take(&mut ebpf)?, program_log::take(&mut ebpf)?, sleep::take_ring(&mut ebpf)?);
    let verified = verify(ebpf, pins);
    for name in &larger {
        legacy::copy(&pins.map(name), &pins.staged().join(name))
            .map_err(|source| DatapathError::Copy { name, source })?;
    }
    let ebpf = verified.await.map_err(DatapathError::Verifier)??;
    for name in larger {
        std::fs::rename(pins.staged().join(name), pins.map(name)).map_err(DatapathError::Pins)?;
    }
    Ok(Grown { ebpf, maps, log, held })
}

/// Loads the programs that will replace those in force, on another thread.
pub(super) fn verify(mut ebpf: Ebpf, pins: &Pins) -> JoinHandle<Result<Ebpf, AttachError>> {
    let has_xdp = pins.attached().unwrap_or_default().iter().any(|(program, _)| program == attach::UNDERLAY);
    let load = if has_xdp { attach::load } else { attach::load_tc };
    tokio::task::spawn_blocking(move || load(&mut ebpf).map(|()| ebpf))
}
