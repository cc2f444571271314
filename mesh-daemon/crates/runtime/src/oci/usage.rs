//! The disk usage of containers and volumes, and the last user of each volume.
//!
//! While a container exists, its own files say whether and when it ran. Its removal copies that to its volumes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use mesh_base::report::chain;
use mesh_model::id::TaskId;
use parking_lot::Mutex;

use super::mounting::DATA;
use super::state_dir::{self, Phase, Record, StateDir};
use super::tree_size::last_write;
use super::{Inner, blocking};
use crate::{ContainerId, Exit, RuntimeError, State, VolumeUsage, VolumeUser};

/// The file beside a volume's data with the last of its removed users.
const LAST_USER: &str = "last-user.json";
/// The same for each slot.
const LAST_TASKS: &str = "last-tasks.json";
/// The slots that a volume remembers; the earliest is forgotten.
const MAX_SLOTS: usize = 16;
/// The time in which a request looks for the last writes of all lost containers. Without one, their start counts.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(500);

/// Serialises the changes of these files: containers that share a volume may be removed together.
static SAVING: Mutex<()> = Mutex::new(());

/// A use of volumes that a full disk has not taken. Dropping it tries again, after the removal has freed space.
pub(super) struct UnsavedUse {
    user: VolumeUser,
    files: Vec<PathBuf>,
}

impl Inner {
    /// The bytes in each container's writable layer and logs.
    pub(super) async fn container_sizes(&self, ids: &[ContainerId]) -> Result<Vec<u64>, RuntimeError> {
        let trees = ids.iter().map(|id| self.directory(id)).flat_map(|one| [one.upper(), one.logs()]);
        let sizes = self.tree_sizes.measure(trees.collect()).await?;
        Ok(sizes.chunks(2).map(|both| both.iter().flatten().map(|size| size.bytes).sum()).collect())
    }

    pub(super) async fn volume_usage(self: &Arc<Self>) -> Result<Vec<VolumeUsage>, RuntimeError> {
        let inner = Arc::clone(self);
        let mut all = blocking(move || inner.volumes_with_users()).await?;
        let sizes = self.tree_sizes.measure(all.iter().map(|one| one.volume.path.clone()).collect()).await?;
        for (one, size) in all.iter_mut().zip(sizes) {
            // The data of a volume with options is on its device, whether that is mounted or not.
            one.size = size.filter(|_| one.volume.spec.options.is_empty());
        }
        Ok(all)
    }

    fn volumes_with_users(&self) -> Result<Vec<VolumeUsage>, RuntimeError> {
        let containers = self.directories()?;
        let deadline = Instant::now() + SEARCH_TIMEOUT;
        let users: BTreeMap<_, _> = containers
            .iter()
            .filter_map(|it| self.as_user(it, deadline))
            .map(|(user, _)| (user.id.clone(), user))
            .collect();
        let usage = self.volumes.list(&containers)?.into_iter().map(|volume| {
            let present = volume.containers.iter().filter_map(|id| users.get(id).cloned());
            let removed = state_dir::read_if_valid(&self.last_user_file(&volume.name));
            let users: Vec<_> = present.chain(removed).collect();
            let last_tasks = last_tasks(&self.last_user_file(&volume.name), &users);
            VolumeUsage { last_user: users.into_iter().max_by_key(end), last_tasks, size: None, volume }
        });
        Ok(usage.collect())
    }

    /// Records a container that is being removed as a user of its volumes. Keep the result until its files are gone.
    pub(super) fn save_volume_use(&self, directory: &StateDir) -> Option<UnsavedUse> {
        let (user, volumes) = self.as_user(directory, Instant::now() + SEARCH_TIMEOUT)?;
        let mut files: Vec<_> = volumes.iter().map(|name| self.last_user_file(name)).collect();
        files.retain(|file| save(file, &user).is_err());
        Some(UnsavedUse { user, files })
    }

    /// A container and the names of its volumes, if it has run.
    fn as_user(&self, directory: &StateDir, deadline: Instant) -> Option<(VolumeUser, Vec<String>)> {
        let record: Record = state_dir::read_if_valid(&directory.record())?;
        let until = match directory.phase().ok()? {
            Phase::Is(State::Running { .. }) | Phase::Lost => None,
            // Its exit has the time of the next boot. By that, a stale copy would look later than the one that replaced it.
            Phase::Is(State::Exited(exit)) if exit.error.as_deref() == Some(Exit::LOST) => {
                let started = directory.running().metadata().ok()?.modified().ok()?.try_into().ok()?;
                let trees = record.mounted.iter().map(|name| self.volumes.root.join(name).join(DATA));
                Some(trees.filter_map(|tree| last_write(&tree, exit.at, deadline)).fold(started, Timestamp::max))
            }
            Phase::Is(State::Exited(exit)) if directory.running().exists() => Some(exit.at),
            Phase::Is(State::Created | State::Exited(_)) => return None,
        };
        Some((VolumeUser { id: record.id, name: record.name, created: Some(record.created), until }, record.mounted))
    }

    fn last_user_file(&self, volume: &str) -> PathBuf {
        self.options.root.join("volumes").join(volume).join(LAST_USER)
    }
}

impl Drop for UnsavedUse {
    fn drop(&mut self) {
        for error in self.files.iter().filter_map(|file| save(file, &self.user).err()) {
            tracing::warn!(error = chain(&error), "failed to record the last user of a volume");
        }
    }
}

fn end(user: &VolumeUser) -> Timestamp {
    user.until.unwrap_or(Timestamp::MAX)
}

/// The last task of each slot, among `users` and those that are saved beside `file`. The latest comes first.
fn last_tasks(file: &Path, users: &[VolumeUser]) -> Vec<VolumeUser> {
    let mut tasks: Vec<VolumeUser> = state_dir::read_if_valid(&file.with_file_name(LAST_TASKS)).unwrap_or_default();
    tasks.extend_from_slice(users);
    tasks.sort_by_key(|task| Reverse(end(task)));
    let mut slots = BTreeSet::new();
    tasks.retain(|task| TaskId::split_name(&task.name).is_some_and(|(slot, _)| slots.insert(slot.to_owned())));
    tasks.truncate(MAX_SLOTS);
    tasks
}

/// Writes a user, unless the files have later ones.
fn save(file: &Path, user: &VolumeUser) -> Result<(), RuntimeError> {
    let _alone = SAVING.lock();
    if user.until.is_none() {
        return Ok(());
    }
    let tasks = last_tasks(file, std::slice::from_ref(user));
    let mut saved =
        if tasks.contains(user) { state_dir::write(&file.with_file_name(LAST_TASKS), &tasks) } else { Ok(()) };
    if state_dir::read_if_valid(file).is_none_or(|saved| end(&saved) < end(user)) {
        saved = saved.and_then(|()| state_dir::write(file, user));
    }
    match saved {
        // An anonymous volume has gone with its container.
        Err(RuntimeError::File { source, .. }) if source.kind() == ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
