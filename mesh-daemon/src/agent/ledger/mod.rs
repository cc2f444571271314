//! Remembers which volumes and directories of this node have files, so that no task starts on one that has lost them.
//!
//! The managers know where a slot has run. Only the node can see whether the data is still there: a volume may have been
//! removed or emptied, or its disk may not be mounted. The ledger is kept outside the volumes, because a database refuses to
//! initialise a directory that has any file. What a task deletes itself is no loss.

mod directory;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fmt, fs, io};

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use self::directory::{Directory, Inode, Lack};
use crate::atomic_file;
use crate::model::container::{Mount, MountKind};
use crate::model::home::bound_directory;
use crate::model::id::ServiceId;
use crate::runtime::Runtime;
use crate::runtime::images::Digest;

/// The pause between two looks at the directories of a running task doubles from the first of these to the second.
const MIN_INTERVAL: Duration = Duration::from_millis(250);
const MAX_INTERVAL: Duration = Duration::from_mins(1);
/// A task that runs for this long on an emptied directory does not need the files. PostgreSQL notices within a minute.
const EMPTY_DELAY: Duration = Duration::from_mins(2);
/// Files that are new and go with their task within this time were those of a failed initialisation.
const INIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum wait for a look at a directory, which hangs while a share's server is away.
const LOOK_TIMEOUT: Duration = Duration::from_secs(5);
/// Above this the oldest entries that no task uses are forgotten.
const MAX_ENTRIES: usize = 16_384;

/// The ledger of a node: one file for each service and each of its volumes or directories that has files.
pub(super) struct Ledger {
    folder: PathBuf,
    runtime: Arc<dyn Runtime>,
    /// The number of running tasks, by the file of an entry.
    users: Mutex<BTreeMap<PathBuf, usize>>,
    /// Serialises changes, because tasks may share a volume.
    saving: tokio::sync::Mutex<()>,
}

/// The mounts of a task that may have data.
pub(super) struct DataMounts {
    pub(super) service: ServiceId,
    /// Entries outlast their service, for a new one with this name.
    pub(super) service_name: String,
    pub(super) mounts: Vec<Mount>,
}

/// A file of the ledger.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    service: ServiceId,
    /// Where the file system with the files was mounted.
    mount_point: PathBuf,
}

/// A volume or directory without the files that it had.
pub(super) struct Loss {
    /// The service that had them.
    pub(super) service: ServiceId,
    /// Such as `volume data`.
    what: String,
    how: Lack,
}

impl Loss {
    /// Whether a file system is not mounted.
    pub(super) const fn is_of_disk(&self) -> bool {
        matches!(self.how, Lack::Disk(_))
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.how {
            Lack::Directory => write!(f, "{} is gone", self.what),
            Lack::Files => write!(f, "{} is empty", self.what),
            Lack::Disk(at) => write!(f, "{} lacks the disk that was mounted at {}", self.what, at.display()),
        }
    }
}

/// The entries of a running task.
pub(super) struct Watch<'a> {
    ledger: &'a Ledger,
    service: ServiceId,
    watched: Vec<Watched>,
    /// When it began, if there was no entry then.
    new_since: Option<Instant>,
}

struct Watched {
    file: PathBuf,
    /// None once a look has timed out, so that no more threads hang.
    path: Option<PathBuf>,
    /// The directory that the task has mounted. The host may put another at its path.
    inode: Option<Inode>,
    empty_since: Option<Instant>,
}

/// What it means if a task ends with no files left in any of its mounts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Emptied {
    /// It has cleaned up.
    ByTask,
    /// Somebody else may have deleted them.
    Lost,
}

impl Ledger {
    pub(super) fn new(folder: PathBuf, runtime: Arc<dyn Runtime>) -> Self {
        Self { folder, runtime, users: Mutex::default(), saving: tokio::sync::Mutex::default() }
    }

    /// The mounts that have lost their files since a task last ran with them.
    pub(super) async fn losses(&self, of: &DataMounts) -> Vec<Loss> {
        let mut losses = Vec::new();
        for mount in &of.mounts {
            let file = self.file(of, mount);
            let is_used = self.users().contains_key(&file);
            let Some(Entry { service, mount_point }) = read(file).await else { continue };
            let found = match self.locate(mount).await {
                Some(Location::Path(path)) => look(path).await,
                Some(Location::Missing) => Some(Directory::Missing),
                None => None,
            };
            let kind = if mount.kind == MountKind::Bind { "directory" } else { "volume" };
            let mut lack = found.and_then(|found| found.lack(&mount_point));
            if matches!(lack, Some(Lack::Directory)) {
                // It may be on a disk that is missing.
                let above = look(mount_point.clone()).await.and_then(|above| above.lack(&mount_point));
                lack = above.filter(|it| matches!(it, Lack::Disk(_))).or(lack);
            }
            // A running task may have emptied it. It keeps a disk that the host has unmounted, which its successor would lack.
            let lack = lack.filter(|it| !is_used || !matches!(it, Lack::Files));
            losses.extend(lack.map(|how| Loss { service, what: format!("{kind} {}", mount.source), how }));
        }
        losses
    }

    /// Begins to follow the mounts of a task that has started.
    pub(super) async fn watch(&self, of: &DataMounts) -> Watch<'_> {
        let mut watch =
            Watch { ledger: self, service: of.service, watched: Vec::new(), new_since: Some(Instant::now()) };
        for mount in &of.mounts {
            let Some(Location::Path(path)) = self.locate(mount).await else { continue };
            let file = self.file(of, mount);
            if read(file.clone()).await.is_some() {
                watch.new_since = None;
            }
            *self.users().entry(file.clone()).or_default() += 1;
            watch.watched.push(Watched { file, path: Some(path), inode: None, empty_since: None });
        }
        watch.sample().await;
        watch
    }

    /// Forgets the files of these mounts, for a task that starts without them.
    pub(super) async fn accept(&self, of: &DataMounts) {
        for mount in &of.mounts {
            self.save(&self.file(of, mount), None).await;
        }
    }

    /// None if the files are visible only while a container has them mounted.
    async fn locate(&self, mount: &Mount) -> Option<Location> {
        if mount.kind == MountKind::Bind {
            return Some(Location::Path(mount.source.clone().into()));
        }
        let options = mount.volume.clone().unwrap_or_default();
        let (path, driver_options) = if options.driver_options.is_empty() {
            let Some((path, spec)) = self.runtime.find_volume(&mount.source).await.ok()? else {
                return Some(Location::Missing);
            };
            (path, spec.options)
        } else {
            (PathBuf::new(), options.driver_options)
        };
        let bound = bound_directory(&driver_options).map(PathBuf::from);
        let root = if driver_options.is_empty() { path } else { bound? };
        Some(Location::Path(root.join(options.subpath)))
    }

    fn file(&self, of: &DataMounts, mount: &Mount) -> PathBuf {
        let [source, device, subpath] = mount.location();
        let name = format!("{}\0{}\0{device}\0{subpath}", of.service_name, source.trim_end_matches('/'));
        self.folder.join(Digest::of(name.as_bytes()).hex())
    }

    /// Writes or removes an entry. After a failure, as on a full disk, the next look tries again.
    async fn save(&self, file: &Path, entry: Option<Entry>) {
        let _alone = self.saving.lock().await;
        if read(file.to_owned()).await == entry {
            return;
        }
        let (folder, path, used) = (self.folder.clone(), file.to_owned(), self.users().keys().cloned().collect());
        let saved = tokio::task::spawn_blocking(move || {
            let Some(entry) = entry else { return fs::remove_file(path) };
            atomic_file::private_folder(&folder)?;
            atomic_file::write(&path, &serde_json::to_vec(&entry)?, 0o600)?;
            forget_oldest(&folder, &used, MAX_ENTRIES)
        });
        if let Ok(Err(error)) = saved.await {
            tracing::warn!(file = %file.display(), %error, "failed to record whether a volume has files");
        }
    }

    fn users(&self) -> MutexGuard<'_, BTreeMap<PathBuf, usize>> {
        self.users.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Where a mount's files are on the host.
enum Location {
    Path(PathBuf),
    /// The volume does not exist.
    Missing,
}

impl Watch<'_> {
    /// Keeps the entries up to date, so that they hold after a power loss.
    pub(super) async fn follow(&mut self) -> Infallible {
        let mut interval = MIN_INTERVAL;
        while !self.watched.is_empty() {
            tokio::time::sleep(interval).await;
            interval = MAX_INTERVAL.min(2 * interval);
            self.sample().await;
            self.forget_emptied(EMPTY_DELAY).await;
        }
        std::future::pending().await
    }

    /// Records what the task has left. It may empty a directory as it stops, such as that of its socket.
    pub(super) async fn finish(mut self, emptied: Emptied) {
        self.sample().await;
        let is_new = self.new_since.is_some_and(|since| since.elapsed() < INIT_TIMEOUT);
        if emptied == Emptied::ByTask || is_new || self.watched.iter().any(|it| it.empty_since.is_none()) {
            self.forget_emptied(Duration::ZERO).await;
        }
    }

    async fn sample(&mut self) {
        for watched in &mut self.watched {
            let Some(path) = watched.path.clone() else { continue };
            let found = look(path).await;
            watched.path.take_if(|_| found.is_none());
            let since = watched.empty_since.take();
            let Some(Directory::Present { inode, mount_point, has_files, .. }) = found else { continue };
            if *watched.inode.get_or_insert(inode) != inode {
                continue;
            }
            if has_files {
                self.ledger.save(&watched.file, Some(Entry { service: self.service, mount_point })).await;
            } else {
                watched.empty_since = since.or_else(|| Some(Instant::now()));
            }
        }
    }

    async fn forget_emptied(&self, delay: Duration) {
        for watched in self.watched.iter().filter(|it| it.empty_since.is_some_and(|since| since.elapsed() >= delay)) {
            self.ledger.save(&watched.file, None).await;
        }
    }
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        let mut users = self.ledger.users();
        for Watched { file, .. } in &self.watched {
            if let Some(count) = users.remove(file).filter(|count| *count > 1) {
                users.insert(file.clone(), count - 1);
            }
        }
    }
}

/// A damaged entry counts as none.
async fn read(file: PathBuf) -> Option<Entry> {
    tokio::task::spawn_blocking(move || atomic_file::read_json(&file).ok().flatten()).await.ok().flatten()
}

async fn look(path: PathBuf) -> Option<Directory> {
    let found = tokio::task::spawn_blocking(move || Directory::at(&path));
    tokio::time::timeout(LOOK_TIMEOUT, found).await.ok()?.ok()
}

fn forget_oldest(folder: &Path, used: &BTreeSet<PathBuf>, limit: usize) -> io::Result<()> {
    let mut files: Vec<_> = fs::read_dir(folder)?.flatten().map(|file| file.path()).collect();
    let surplus = files.len().saturating_sub(limit);
    files.retain(|file| surplus > 0 && !used.contains(file));
    files.sort_by_cached_key(|file| fs::metadata(file).and_then(|it| it.modified()).ok());
    files.into_iter().take(surplus).try_for_each(fs::remove_file)
}
