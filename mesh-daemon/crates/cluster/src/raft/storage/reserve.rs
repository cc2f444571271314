//! Reserves disk space for the Raft log in a ballast file, which shrinks when the disk is full.
//!
//! Images, volumes and container logs share the file system, and one global service can fill it on every manager. The
//! ballast releases only enough for one write at a time, or the process that fills the disk would take the rest.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::Bound;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mesh_base::report::chain;
use parking_lot::Mutex;
use redb::backends::FileBackend;
use redb::{BackendError, DatabaseError, StorageBackend};
use rustix::fs::{FallocateFlags, fallocate, fstatvfs};

use super::is_full;

/// Enough for some ten thousand task updates.
const RESERVE_BYTES: u64 = 64 << 20;
/// The reserve takes at most 1/`MAX_SHARE_DIVISOR` of the file system.
const MAX_SHARE_DIVISOR: u64 = 8;
/// File system overhead of a write.
const SLACK_BYTES: u64 = 16 << 10;
/// Interval between attempts to refill the ballast.
const REFILL_INTERVAL: Duration = Duration::from_secs(10);

/// Removes a manager's log, and its reserve.
///
/// # Errors
///
/// If either file exists and cannot be removed.
pub fn remove_log(path: &Path) -> io::Result<()> {
    [path, &ballast(path)].into_iter().try_for_each(|file| match fs::remove_file(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    })
}

fn ballast(log: &Path) -> PathBuf {
    log.with_extension("reserve")
}

fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create(true).truncate(false).mode(0o600).open(path)
}

/// A redb backend that draws on the ballast when the disk is full.
#[derive(Debug)]
pub(super) struct Reserved {
    file: FileBackend,
    log: PathBuf,
    ballast: PathBuf,
    refill_at: Mutex<Instant>,
}

impl Reserved {
    pub(super) fn open(path: &Path) -> Result<Self, DatabaseError> {
        Ok(Self {
            file: FileBackend::new(open(path)?)?,
            log: path.to_owned(),
            ballast: ballast(path),
            refill_at: Mutex::new(Instant::now()),
        })
    }

    /// Shrinks the ballast by `bytes`; false if it was empty.
    fn release(&self, bytes: u64) -> io::Result<bool> {
        let ballast = open(&self.ballast)?;
        let left = ballast.metadata()?.len();
        ballast.set_len(left.saturating_sub(bytes))?;
        Ok(left > 0)
    }

    /// Refills only if as much space stays free, so that the ballast does not take the first space that an operator frees.
    fn refill(&self) -> io::Result<()> {
        // The database may close, and sync, after `remove_log`.
        fs::metadata(&self.log)?;
        let ballast = open(&self.ballast)?;
        let storage = fstatvfs(&ballast)?;
        let wanted = RESERVE_BYTES.min(storage.f_blocks.saturating_mul(storage.f_frsize) / MAX_SHARE_DIVISOR);
        if ballast.metadata()?.len() < wanted && storage.f_bfree.saturating_mul(storage.f_frsize) >= 2 * wanted {
            fallocate(&ballast, FallocateFlags::empty(), 0, wanted)?;
        }
        Ok(())
    }
}

/// Delegates locking to the file backend.
macro_rules! locks {
    ($($name:ident -> $answer:ty;)*) => { $(
        fn $name(&self, start: Bound<u64>, end: Bound<u64>) -> Result<$answer, BackendError> {
            self.file.$name(start, end)
        }
    )* };
}

impl StorageBackend for Reserved {
    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut bytes = data.len() as u64 + SLACK_BYTES;
        loop {
            match self.file.write(offset, data) {
                Err(error) if is_full(&error) && self.release(bytes).unwrap_or(false) => bytes *= 2,
                written => return written,
            }
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()?;
        let mut refill_at = self.refill_at.lock();
        if *refill_at <= Instant::now() {
            *refill_at = Instant::now() + REFILL_INTERVAL;
            if let Err(error) = self.refill() {
                tracing::debug!(path = %self.ballast.display(), error = chain(&error), "cannot reserve disk space for the Raft log");
            }
        }
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read(offset, out)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn close(&self) -> io::Result<()> {
        self.file.close()
    }

    locks! {
        try_lock_range -> bool;
        try_lock_shared_range -> bool;
        query_lock_range -> bool;
        lock_range -> ();
        lock_shared_range -> ();
        unlock_range -> ();
    }
}

#[cfg(test)]
mod tests {
    use redb::StorageBackend as _;

    use super::{Reserved, remove_log};

    #[test]
    fn a_log_that_closes_after_its_removal_leaves_no_reserve() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("raft.redb");
        let backend = Reserved::open(&path).unwrap();
        remove_log(&path).unwrap();
        backend.sync_data().unwrap();
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0);
    }
}
