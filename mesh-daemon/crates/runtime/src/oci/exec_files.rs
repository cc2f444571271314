//! The files through which the daemon and the OCI runtime talk about one exec. They are in the OCI runtime's state directory,
//! which is in memory on most hosts, so that execs and health checks work while the data disk is full.

use std::fs;
use std::path::{Path, PathBuf};

use mesh_base::atomic_file;

use crate::RuntimeError;

const PREFIX: &str = "exec-";

/// The directory of one exec. Dropping it removes the files.
pub(super) struct ExecFiles(PathBuf);

impl ExecFiles {
    /// `number` is unique among the execs of this daemon.
    pub(super) fn create(state: &Path, number: u64) -> Result<Self, RuntimeError> {
        let files = Self(state.join(format!("{PREFIX}{}-{number}", std::process::id())));
        make_private(&files.0)?;
        Ok(files)
    }

    /// Removes what an earlier daemon has left.
    pub(super) fn remove_all(state: &Path) {
        let entries = fs::read_dir(state).into_iter().flatten().flatten();
        let left = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(PREFIX));
        left.for_each(|entry| drop(Self(entry.path())));
    }

    /// The process spec.
    pub(super) fn process(&self) -> PathBuf {
        self.0.join("process.json")
    }

    /// Written by the OCI runtime once the process runs.
    pub(super) fn pid(&self) -> PathBuf {
        self.0.join("pid")
    }

    /// The OCI runtime's log.
    pub(super) fn log(&self) -> PathBuf {
        self.0.join("log")
    }
}

impl Drop for ExecFiles {
    fn drop(&mut self) {
        // The next daemon tries again.
        let _ = mesh_base::tree::remove(&self.0);
    }
}

/// Creates a directory that only root may enter, to keep container data private.
pub(super) fn make_private(path: &std::path::Path) -> Result<(), RuntimeError> {
    atomic_file::private_folder(path).map_err(RuntimeError::file("create", path))
}
