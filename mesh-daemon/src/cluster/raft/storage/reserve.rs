//! The log's file, and a file of ballast beside it that gives way when the disk is full.
//!
//! Images, volumes and logs of containers share the file system, and one global service can fill that of every manager. The
//! ballast gives one write's worth at a time: whoever fills the disk would take the rest.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use redb::backends::FileBackend;
use redb::{BackendError, DatabaseError, StorageBackend};
use rustix::fs::{FallocateFlags, fallocate, fstatvfs};

use super::is_full;

/// Some ten thousand changes of tasks.
const RESERVE_BYTES: u64 = 64 << 20;
/// Of a small file system it is this part.
const SHARE: u64 = 8;
/// What a file system needs beside the bytes of a write.
const SLACK_BYTES: u64 = 16 << 10;
/// What was used of it is asked for again so often.
const REFILL_INTERVAL: Duration = Duration::from_secs(10);

/// Removes a manager's log, and its reserve.
///
/// # Errors
///
/// If one of them is there and stays.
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
    OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)
}

/// What redb writes to.
#[derive(Debug)]
pub(super) struct Reserved {
    file: FileBackend,
    ballast: PathBuf,
    refill_at: Mutex<Instant>,
}

impl Reserved {
    pub(super) fn open(path: &Path) -> Result<Self, DatabaseError> {
        Ok(Self { file: FileBackend::new(open(path)?)?, ballast: ballast(path), refill_at: Mutex::new(Instant::now()) })
    }

    /// Frees so many bytes; false if there are none left.
    fn release(&self, bytes: u64) -> io::Result<bool> {
        let ballast = open(&self.ballast)?;
        let left = ballast.metadata()?.len();
        ballast.set_len(left.saturating_sub(bytes))?;
        Ok(left > 0)
    }

    /// Only where as much stays free: the first room that an operator makes is for others.
    fn refill(&self) -> io::Result<()> {
        let ballast = open(&self.ballast)?;
        let storage = fstatvfs(&ballast)?;
        let wanted = RESERVE_BYTES.min(storage.f_blocks.saturating_mul(storage.f_frsize) / SHARE);
        if ballast.metadata()?.len() < wanted && storage.f_bfree.saturating_mul(storage.f_frsize) >= 2 * wanted {
            fallocate(&ballast, FallocateFlags::empty(), 0, wanted)?;
        }
        Ok(())
    }
}

/// Locks are the file's own affair.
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
        let mut refill_at = self.refill_at.lock().unwrap_or_else(PoisonError::into_inner);
        if *refill_at <= Instant::now() {
            *refill_at = Instant::now() + REFILL_INTERVAL;
            if let Err(error) = self.refill() {
                tracing::debug!(path = %self.ballast.display(), %error, "cannot reserve disk space for the Raft log");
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
