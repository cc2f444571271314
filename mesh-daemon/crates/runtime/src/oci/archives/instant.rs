//! The two steps to an instant: passes beside the writers, and then one while those stand still.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_transfer::{Summary, Writers};
use tokio::runtime::Handle;

use super::super::Inner;
use super::super::freezer::Pause;
use super::super::gates::{Closure, Subject};
use super::User;
use super::pace::{self, Lap, Next};
use super::scratch::Scratch;
use crate::{ArchiveError, RuntimeError};

/// The time for a writer that is starting.
const START_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Is told of the bytes that a pass has gone through. Its error ends the pass.
pub(super) type Progress<'a> = &'a mut dyn FnMut(u64) -> io::Result<()>;

/// The volumes of an instant. All methods may block.
pub(super) struct Volumes {
    pub(super) inner: Arc<Inner>,
    tokio: Handle,
    pub(super) names: Vec<String>,
    /// Their data directories.
    pub(super) roots: Vec<PathBuf>,
    /// When the last pass beside the writers began.
    last_pass: Cell<Option<Instant>>,
}

impl Volumes {
    pub(super) fn find(inner: Arc<Inner>, tokio: Handle, names: Vec<String>) -> Result<Self, RuntimeError> {
        let find =
            |name: &String| inner.plain_volume(name)?.ok_or_else(|| RuntimeError::NoVolume { name: name.clone() });
        let roots = names.iter().map(find).collect::<Result<_, _>>()?;
        Ok(Self { inner, tokio, names, roots, last_pass: Cell::default() })
    }

    /// Keeps containers from starting with them.
    pub(super) fn close(&self) -> Closure {
        self.tokio.block_on(self.inner.gates.close(self.names.iter().cloned().map(Subject::Volume)))
    }

    /// The bytes that a copy takes.
    pub(super) fn measure(&self) -> Result<u64, RuntimeError> {
        let bytes =
            |root: &PathBuf| Ok(mesh_transfer::measure(root).map_err(RuntimeError::file("measure", root))?.bytes);
        self.roots.iter().map(bytes).sum()
    }

    pub(super) fn writers(&self) -> Result<Vec<User>, RuntimeError> {
        Ok(self.inner.users_of(&self.names)?.into_iter().filter(|user| user.writes).collect())
    }

    /// Waits until no writer is in the way, and returns them all. `is_late` is told how long it has waited.
    pub(super) fn writers_once(
        &self,
        is_in_the_way: fn(&User) -> bool,
        is_late: impl Fn(Duration) -> bool,
    ) -> Result<Vec<User>, RuntimeError> {
        let begun = Instant::now();
        loop {
            let writers = self.writers()?;
            match writers.iter().find(|writer| is_in_the_way(writer)) {
                None => return Ok(writers),
                Some(writer) if is_late(begun.elapsed()) => {
                    return Err(ArchiveError::Restless(writer.name.clone()).into());
                }
                Some(_) => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }

    /// Makes passes beside the writers, each with what is known of those for each volume. Returns whether a pause is worth trying.
    pub(super) fn catch_up(
        &self,
        mut pass: impl FnMut(&[Writers]) -> Result<Summary, ArchiveError>,
    ) -> Result<bool, RuntimeError> {
        let settle = |root: &PathBuf| mesh_transfer::settle(root).map_err(RuntimeError::file("sync", root));
        let mut laps = Vec::new();
        loop {
            match pace::next(&laps, u32::try_from(mesh_transfer::threads()).unwrap_or(1)) {
                Next::Pass => {}
                end => return Ok(end == Next::Pause),
            }
            let writers = self.roots.iter().map(settle).collect::<Result<Vec<_>, _>>()?;
            let begun = Instant::now();
            let covers = self.last_pass.replace(Some(begun)).map(|before| begun - before);
            let lap = Lap { summary: pass(&writers)?, took: begun.elapsed(), covers };
            tracing::debug!(volumes = ?self.names, ?lap, "made a pass beside the writers");
            laps.push(lap);
        }
    }

    /// The writers of each volume, for a last pass.
    pub(super) fn still(&self) -> Vec<Writers> {
        vec![Writers::Still; self.roots.len()]
    }

    /// Makes a pass while no container writes. Returns the length of the pause, or None if that was not enough for the pass.
    pub(super) fn paused(
        &self,
        scratch: &Scratch,
        pass: impl FnOnce(Progress<'_>) -> Result<(), ArchiveError>,
    ) -> Result<Option<Duration>, RuntimeError> {
        let _volumes = self.close();
        let writers = self.writers_once(|writer| writer.is_starting, |waited| waited > START_TIMEOUT)?;
        let ids = BTreeSet::from_iter(writers.into_iter().map(|writer| writer.id));
        let groups = ids.iter().map(|id| self.inner.freezer_of(id)).collect::<Option<Vec<_>>>();
        let groups = groups.ok_or_else(|| ArchiveError::NoPause("the host has no cgroup freezer".to_owned()))?;
        let _alone = self.inner.archives.pausing.lock();
        let _containers = self.tokio.block_on(self.inner.gates.close(ids.into_iter().map(Subject::Container)));

        let pause = Pause::begin(&self.inner.options.shim, groups);
        let Some(pause) = pause.map_err(|error| ArchiveError::NoPause(error.to_string()))? else { return Ok(None) };
        let mut guard = scratch.guard();
        let passed =
            pass(&mut |bytes| if pause.is_over() { Err(io::ErrorKind::TimedOut.into()) } else { guard(bytes) });
        match (passed, pause.end()) {
            (Ok(()), length) => Ok(length),
            (Err(ArchiveError::Files(error)), _) if error.kind() == io::ErrorKind::TimedOut => Ok(None),
            (Err(error), _) => Err(error.into()),
        }
    }
}
