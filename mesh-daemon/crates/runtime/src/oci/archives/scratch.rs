//! The directories in which exports and imports collect files, and the room that they leave to the tasks.

use std::path::PathBuf;
use std::{fs, io};

use mesh_base::report::chain;
use mesh_base::tree;

use super::super::volumes::SCRATCH;
use super::super::{Inner, blocking};
use crate::RuntimeError;

/// A twentieth of the disk stays free, or this much.
const MAX_RESERVE_BYTES: u64 = 1 << 30;
/// The free room is read again after so many bytes.
const CHECK_BYTES: u64 = 4 << 20;

/// A directory that is removed when this is dropped.
pub(super) struct Scratch {
    pub(super) path: PathBuf,
}

impl Inner {
    pub(super) fn scratch(&self) -> Result<Scratch, RuntimeError> {
        let number = self.execs.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let path = self.volumes.root.join(SCRATCH).join(format!("{}-{number}", (self.clock)().as_nanosecond()));
        fs::create_dir_all(&path).map_err(RuntimeError::file("create", &path))?;
        Ok(Scratch { path })
    }

    pub(super) fn remove_old_scratch(&self) {
        let entries = fs::read_dir(self.volumes.root.join(SCRATCH)).into_iter().flatten().flatten();
        let old = Vec::from_iter(entries.map(|entry| Scratch { path: entry.path() }));
        self.spawn(async move {
            let remove = move || {
                drop(old);
                Ok(())
            };
            let _logged = blocking(remove).await;
        });
    }
}

impl Scratch {
    pub(super) fn has_room(&self, bytes: u64) -> Result<bool, RuntimeError> {
        Ok(bytes <= self.room().map_err(RuntimeError::file("measure", &self.path))?)
    }

    /// The bytes that may still be written.
    fn room(&self) -> io::Result<u64> {
        let disk = rustix::fs::statvfs(&self.path)?;
        let reserve = MAX_RESERVE_BYTES.min(disk.f_blocks.saturating_mul(disk.f_frsize) / 20);
        Ok(disk.f_bavail.saturating_mul(disk.f_frsize).saturating_sub(reserve))
    }

    /// A function that is told of written bytes, and fails before the disk is full.
    pub(super) fn guard(&self) -> impl FnMut(u64) -> io::Result<()> {
        let mut unchecked = 0;
        move |bytes| {
            unchecked += bytes;
            if unchecked >= CHECK_BYTES {
                unchecked = 0;
                if self.room()? == 0 {
                    return Err(io::Error::new(io::ErrorKind::StorageFull, "the disk has too little room"));
                }
            }
            Ok(())
        }
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = tree::remove(&self.path) {
            tracing::warn!(path = %self.path.display(), error = chain(&error), "failed to remove a temporary copy");
        }
    }
}
