//! Lists all containers. Clients poll that, and most containers run and have not changed since the last time.

use std::collections::HashSet;

use jiff::Timestamp;

use super::Inner;
use super::file_cache::FileCache;
use super::state_dir::{Record, Running, StateDir};
use crate::{RuntimeError, State, Status};

/// The files that the last listings have read.
#[derive(Default)]
pub(super) struct ListedFiles {
    records: FileCache<Record>,
    runs: FileCache<Running>,
}

impl Inner {
    /// Oldest first.
    pub(super) fn list(&self) -> Result<Vec<Status>, RuntimeError> {
        let (directories, now) = (self.directories()?, (self.clock)());
        let status =
            |directory: &StateDir| self.status_if_running(directory, now).or_else(|| self.read_status(directory));
        let mut all = Vec::from_iter(directories.iter().filter_map(status));
        let present = HashSet::from_iter(all.iter().map(|status| &status.id));
        self.listed.records.retain(&present);
        self.listed.runs.retain(&present);
        all.sort_by_cached_key(|status| status.created);
        Ok(all)
    }

    /// The status of a container that has a shim and sound files. The shim's lock is probed each time, so an exit shows at once.
    fn status_if_running(&self, directory: &StateDir, now: Timestamp) -> Option<Status> {
        if !directory.has_shim().ok()? {
            return None;
        }
        let id = directory.id();
        let Running { pid, since } = self.listed.runs.read(&id, &directory.running(), now).ok()??;
        let record = self.listed.records.read(&id, &directory.record(), now).ok()??;
        Some(self.status_in(State::Running { pid, since }, directory, record))
    }
}
