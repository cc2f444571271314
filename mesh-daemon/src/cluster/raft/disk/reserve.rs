//! Keeps disk blocks allocated beyond the end of the log's file.
//!
//! Images, volumes and logs of containers share its file system, and one global service can fill that of every manager. A file
//! of ballast would not do: whoever fills the disk takes its room the moment that it is removed.

use std::fs::OpenOptions;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, fallocate, fstatvfs};

/// Some hundred thousand changes of tasks.
const RESERVE_BYTES: u64 = 128 << 20;
/// Of a small file system it is this part.
const SHARE: u64 = 8;
/// A reserve that could not be had is asked for again after this.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The reserve of one file.
pub(super) struct Reserve {
    path: PathBuf,
    /// How long the file was at the last attempt.
    length: u64,
    /// When that failed.
    failed: Option<Instant>,
}

impl Reserve {
    pub(super) fn new(path: &Path) -> Self {
        Self { path: path.to_owned(), length: 0, failed: None }
    }

    /// Called after each write: a file that grows uses its reserve up, and one that shrinks loses it.
    pub(super) fn keep(&mut self) {
        let Ok(length) = self.path.metadata().map(|file| file.len()) else { return };
        if length == self.length && self.failed.is_none_or(|at| at.elapsed() < RETRY_INTERVAL) {
            return;
        }
        let allocated = allocate(&self.path, length);
        if let (Err(error), None) = (&allocated, self.failed) {
            tracing::warn!(path = %self.path.display(), %error, "cannot reserve disk space for the Raft log");
        }
        (self.length, self.failed) = (length, allocated.is_err().then(Instant::now));
    }
}

fn allocate(path: &Path, length: u64) -> io::Result<()> {
    let file = OpenOptions::new().write(true).open(path)?;
    let disk = fstatvfs(&file)?;
    let reserve = RESERVE_BYTES.min(disk.f_blocks.saturating_mul(disk.f_frsize) / SHARE);
    // From its start: redb leaves holes.
    Ok(fallocate(&file, FallocateFlags::KEEP_SIZE, 0, length + reserve)?)
}
