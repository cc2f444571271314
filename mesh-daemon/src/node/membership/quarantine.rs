//! Undoes a restore in which an earlier version was interrupted. That moved the damaged files aside before it wrote new ones.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::{atomic_file, tree};

/// The quarantine directories. Which of them exists records the progress.
pub(super) struct Quarantine {
    folder: PathBuf,
    /// Files are moving in or out; no restored file exists.
    moving: PathBuf,
    /// All files are quarantined; the swarm directory holds a possibly partial restore.
    kept: PathBuf,
    /// The restore is committed.
    replaced: PathBuf,
}

impl Quarantine {
    pub(super) fn of(folder: PathBuf) -> Self {
        let beside = |name| folder.join(name);
        Self { moving: beside("moving"), kept: beside("broken"), replaced: beside("replaced"), folder }
    }

    pub(super) fn exists(&self) -> bool {
        [&self.kept, &self.moving, &self.replaced].into_iter().any(|folder| folder.exists())
    }

    /// Brings the quarantined files back, unless the restore had completed.
    pub(super) fn roll_back(&self) -> io::Result<()> {
        if self.kept.exists() {
            files(&self.folder)?.into_iter().try_for_each(|(path, _)| fs::remove_file(path))?;
            atomic_file::put(&self.kept, &self.moving)?;
        }
        if self.moving.exists() {
            // One by one, because the directory may be a mount point.
            files(&self.moving)?
                .into_iter()
                .try_for_each(|(path, name)| atomic_file::put(&path, &self.folder.join(name)))?;
            fs::remove_dir(&self.moving)?;
        }
        tree::remove(&self.replaced)
    }

    /// Deletes all quarantine directories.
    pub(super) fn remove(&self) -> io::Result<()> {
        [&self.kept, &self.moving, &self.replaced].into_iter().try_for_each(|folder| tree::remove(folder))
    }
}

fn files(folder: &Path) -> io::Result<Vec<(PathBuf, OsString)>> {
    let entries = fs::read_dir(folder)?.collect::<io::Result<Vec<_>>>()?;
    let files = entries.into_iter().filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_file()));
    Ok(files.map(|entry| (entry.path(), entry.file_name())).collect())
}
