//! Gives files another volume's name, by exchanging the data directories of two volumes. That is atomic, and works with both runtimes.
//! An exchange is its own inverse, so each step first finds out by the inode where the files are.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mesh_model::volume::Mark;
use mesh_model::volume_move::VolumeMove;
use mesh_runtime::{RuntimeError, VolumeSpec, volume_marks};
use nix::fcntl::{Flock, FlockArg};
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::{Job, MoveError, inode};

/// An earlier attempt has noticed the loss of its leader by then, and finished a sync.
const LOCK_TIMEOUT: Duration = Duration::from_mins(1);
const LOCK_INTERVAL: Duration = Duration::from_millis(20);

impl Job {
    /// The data directory of a volume, once no other request works on it.
    pub(super) fn lock(&self, name: &str) -> Result<Option<(PathBuf, Flock<File>)>, MoveError> {
        let Some(data) = self.find(name)? else { return Ok(None) };
        let (folder, begun) = (data.parent().unwrap_or(&data), Instant::now());
        loop {
            match Flock::lock(
                File::open(folder).map_err(MoveError::file("open", folder))?,
                FlockArg::LockExclusiveNonblock,
            ) {
                Ok(lock) => return Ok(Some((data, lock))),
                Err((_, error)) if begun.elapsed() > LOCK_TIMEOUT => {
                    return Err(MoveError::file("lock", folder)(error.into()));
                }
                Err(_) => std::thread::sleep(LOCK_INTERVAL),
            }
        }
    }

    /// The data directory of a volume, if that has this move's files and no task has started with them.
    fn installed(&self, name: &str) -> Result<Option<PathBuf>, MoveError> {
        let Some(data) = self.find(name)? else { return Ok(None) };
        let incoming = volume_marks::read(&data).incoming.filter(|it| it.id == self.request.id);
        Ok(incoming.is_some_and(|it| inode(&data).is_ok_and(|inode| inode == it.inode)).then_some(data))
    }

    pub(super) fn install(&self, name: &str) -> Result<(), MoveError> {
        let staging = VolumeMove::staging_name(self.request.id, name);
        let locked = self.lock(&staging)?;
        if self.installed(name)?.is_some() {
            return Ok(());
        }
        let is_whole = |(data, _): &(PathBuf, _)| {
            let incoming = volume_marks::read(data).incoming.filter(|it| it.attempt == self.request.attempt);
            incoming.is_some_and(|it| inode(data).is_ok_and(|inode| inode == it.inode))
        };
        let removed = || MoveError::Refused(format!("volume {staging} was removed"));
        let (staged, _lock) = locked.filter(is_whole).ok_or_else(removed)?;
        let (_, spec) = self.tokio.block_on(self.runtime.find_volume(&staging))?.ok_or_else(removed)?;
        let _no_prune = volume_marks::ARRIVING.blocking_lock();
        self.check_vacant(name)?;
        // An empty one would keep its labels. It stays if a stopped container has it.
        let _kept = self.remove(name);
        let data = self.make(name, spec)?;
        let mark = volume_marks::read(&staged);
        volume_marks::change(&data, |it| *it = mark).map_err(MoveError::file("mark", &data))?;
        exchange(&staged, &data)?;
        // A container may have got the empty directory since the check.
        let raced = || MoveError::Refused(format!("a container has begun to use its volume {name}"));
        let is_alone = self.check_unused(name).is_ok() && !volume_marks::has_files(&staged);
        if is_alone { Ok(()) } else { exchange(&staged, &data).and(Err(raced())) }
    }

    /// The mark of the move stays until a container starts, and keeps a prune away.
    pub(super) fn keep(&self, name: &str) -> Result<(), MoveError> {
        let staging = VolumeMove::staging_name(self.request.id, name);
        // Such files are of a container that has won the race above unseen.
        if self.find(&staging)?.is_some_and(|data| volume_marks::has_files(&data)) {
            Ok(())
        } else {
            self.remove(&staging)
        }
    }

    pub(super) fn discard(&self, name: &str) -> Result<(), MoveError> {
        let staging = VolumeMove::staging_name(self.request.id, name);
        let Some((staged, _lock)) = self.lock(&staging)? else { return Ok(()) };
        if let Some(data) = self.installed(name)? {
            self.check_unused(name)?;
            exchange(&staged, &data)?;
            volume_marks::change(&data, |mark| *mark = Mark::default()).map_err(MoveError::file("mark", &data))?;
            // It stays if a stopped container has it.
            let _kept = self.remove(name);
        }
        self.remove(&staging)
    }

    pub(super) fn retire(&self, name: &str, expected: u64) -> Result<(), MoveError> {
        let Some((data, _lock)) = self.lock(name)? else { return Ok(()) };
        if inode(&data)? == expected {
            self.check_unused(name)?;
            let retired = self.make(&VolumeMove::retired_name(self.request.id, name), VolumeSpec::default())?;
            exchange(&data, &retired)?;
        }
        if volume_marks::has_files(&data) {
            return Ok(());
        }
        let moved = Mark { moved_to: Some(self.request.target.clone().unwrap_or_default()), ..Mark::default() };
        volume_marks::change(&data, |mark| *mark = moved).map_err(MoveError::file("mark", &data))
    }

    fn make(&self, name: &str, spec: VolumeSpec) -> Result<PathBuf, MoveError> {
        self.tokio.block_on(self.runtime.make_volume(name, spec))?;
        self.find(name)?.ok_or_else(|| MoveError::Refused(format!("volume {name} was removed")))
    }

    fn remove(&self, name: &str) -> Result<(), MoveError> {
        match self.tokio.block_on(self.runtime.remove_volume(name)) {
            Ok(_) | Err(RuntimeError::NoVolume { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// An engine does not sync the directory of a new volume, so this goes up to the one with all volumes.
fn exchange(one: &Path, other: &Path) -> Result<(), MoveError> {
    renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE)
        .map_err(|error| MoveError::file("rename", one)(error.into()))?;
    let mut folders = one.ancestors().skip(1).take(2).chain(other.parent());
    folders.try_for_each(|it| File::open(it).and_then(|it| it.sync_all()).map_err(MoveError::file("sync", it)))
}
