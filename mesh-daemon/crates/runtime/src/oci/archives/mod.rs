//! Takes instants of volumes, for tar archives and for standby copies. docs/design/volumes.md says what makes an instant.

mod export;
mod import;
mod instant;
mod pace;
mod scratch;
mod standby_source;
mod standby_target;

use std::path::PathBuf;
use std::sync::Arc;

use mesh_model::standby::StandbyRequest;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::state_dir::{Phase, StateDir};
use super::{Inner, blocking, details, freezer};
use crate::{ArchiveError, ContainerId, RuntimeError, StandbyLink, State};

/// The exports and imports of a node at a time. Each has a thread, and may have a copy of its volumes.
const MAX_JOBS: usize = 8;
/// The standby copies that a node sends or keeps. Each has a thread.
const MAX_STANDBYS: usize = 64;

/// What the exports and imports of a node have in common.
pub(super) struct Shared {
    jobs: Arc<Semaphore>,
    standbys: Arc<Semaphore>,
    /// A container may write to the volumes of two exports, and the end of one pause would end the other.
    pausing: parking_lot::Mutex<()>,
}

impl Default for Shared {
    fn default() -> Self {
        let [jobs, standbys] = [MAX_JOBS, MAX_STANDBYS].map(|count| Arc::new(Semaphore::new(count)));
        Self { jobs, standbys, pausing: parking_lot::Mutex::default() }
    }
}

/// A container that runs with a volume, or is about to.
struct User {
    id: ContainerId,
    name: String,
    is_starting: bool,
    /// Whether it can write to that volume.
    writes: bool,
    /// All named volumes to which it can write.
    written: Vec<String>,
}

impl Inner {
    /// Undoes what an earlier daemon has left in the middle of an export or import. Nothing else freezes a container.
    pub(super) fn clean_up_archives(self: &Arc<Self>) -> Result<(), RuntimeError> {
        let groups = self.directories()?.into_iter().filter_map(|directory| self.freezer_of(&directory.id()));
        groups.for_each(|group| freezer::thaw(&group));
        self.remove_old_scratch();
        self.finish_rounds();
        Ok(())
    }

    pub(super) async fn serve_standby(
        self: &Arc<Self>,
        request: StandbyRequest,
        mut link: Box<dyn StandbyLink>,
    ) -> Result<(), RuntimeError> {
        let permit = Arc::clone(&self.archives.standbys).try_acquire_owned();
        let permit = permit.map_err(|_| ArchiveError::TooManyStandbys(MAX_STANDBYS))?;
        let (inner, tokio) = (Arc::clone(self), Handle::current());
        blocking(move || {
            let _permit = permit;
            match request {
                StandbyRequest::Send(set) => {
                    standby_source::serve(instant::Volumes::find(inner, tokio, set.volumes)?, &mut *link)
                }
                StandbyRequest::Keep(set, bytes) => inner.keep_standby(&set, bytes, &mut *link, &tokio),
            }
        })
        .await
    }

    fn freezer_of(&self, id: &ContainerId) -> Option<PathBuf> {
        self.hierarchies.directory("freezer", &self.group(id))
    }

    fn begin_archive(&self) -> Result<OwnedSemaphorePermit, ArchiveError> {
        Arc::clone(&self.archives.jobs).try_acquire_owned().map_err(|_| ArchiveError::Busy(MAX_JOBS))
    }

    /// The data directory of a volume, if that exists.
    fn plain_volume(&self, name: &str) -> Result<Option<PathBuf>, RuntimeError> {
        match self.volumes.find(name)? {
            Some((_, spec)) if !spec.options.is_empty() => Err(ArchiveError::Elsewhere(name.to_owned()).into()),
            found => Ok(found.map(|(data, _)| data)),
        }
    }

    /// A container appears once for each of the volumes that it has.
    fn users_of(&self, names: &[String]) -> Result<Vec<User>, RuntimeError> {
        let volumes = self.volumes.list(&self.directories()?)?.into_iter().filter(|it| names.contains(&it.name));
        let mut users = Vec::new();
        for volume in volumes {
            for id in &volume.containers {
                users.extend(self.user(&self.directory(id), &volume.name)?);
            }
        }
        Ok(users)
    }

    fn user(&self, directory: &StateDir, volume: &str) -> Result<Option<User>, RuntimeError> {
        let is_starting = match directory.phase()? {
            Phase::Is(State::Created) if directory.shim().exists() => true,
            Phase::Is(State::Running { .. }) | Phase::Lost => false,
            Phase::Is(State::Created | State::Exited(_)) => return Ok(None),
        };
        let (id, spec) = (directory.id(), details::spec(directory));
        let own = Vec::from_iter(spec.mounts.iter().filter(|mount| mount.source == volume));
        let written = spec.shared_writable_mounts().filter(|mount| mount.is_passed_on());
        Ok(Some(User {
            name: self.record(&id).map_or_else(|_| id.to_string(), |(_, record)| record.name),
            is_starting,
            // The spec does not name an anonymous volume, nor one that it reaches by a bind mount.
            writes: own.is_empty() || own.iter().any(|mount| !mount.read_only),
            written: written.map(|mount| mount.source.clone()).collect(),
            id,
        }))
    }
}
