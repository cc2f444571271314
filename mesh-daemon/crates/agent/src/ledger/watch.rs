//! Keeps the entries of a running task up to date, and decides whether a mount that has become empty is a loss.

use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use mesh_model::container::Mount;
use mesh_runtime::mount_table;
use tokio::time::Instant;

use super::directory::{Directory, Inode, Lack};
use super::{DataMounts, Entry, Ledger, Location};

/// The pause between two looks at the directories of a running task doubles from the first of these to the second.
const MIN_INTERVAL: Duration = Duration::from_millis(250);
const MAX_INTERVAL: Duration = Duration::from_mins(1);
/// A task that runs for this long on an emptied directory does not need the files. PostgreSQL notices within a minute.
pub(super) const EMPTY_DELAY: Duration = Duration::from_mins(2);
/// Files that are new and go with their task within this time were those of a failed initialisation.
pub(super) const INIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Further mounts below a directory are not recorded.
const MAX_BELOW: usize = 32;

/// The entries of a running task.
pub(crate) struct Watch<'a> {
    ledger: &'a Ledger,
    of: &'a DataMounts,
    watched: Vec<Watched>,
    /// When it began, if there was no entry then.
    new_since: Option<Instant>,
}

struct Watched {
    file: PathBuf,
    path: PathBuf,
    /// What was mounted below it at the start.
    below: Vec<PathBuf>,
    target: String,
    /// The directory that the task has mounted. The host may put another at its path.
    inode: Option<Inode>,
    empty_since: Option<Instant>,
}

/// How a task has ended, which tells who has emptied a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ending {
    /// It may have cleaned up all its mounts.
    CleansUp,
    /// It has stopped on request and without an error, so it had the data that it keeps in some mount.
    Orderly,
    /// It may have ended because somebody deleted its files.
    Sudden,
}

impl<'a> Watch<'a> {
    /// Begins to follow the mounts of a task that has started.
    pub(crate) async fn new(ledger: &'a Ledger, of: &'a DataMounts) -> Self {
        let mut watch = Self { ledger, of, watched: Vec::new(), new_since: Some(Instant::now()) };
        for (mount, file) in ledger.files(of).await {
            let path = match ledger.locate(mount).await {
                Location::Path(path) if watch.watched.iter().all(|it| it.file != file) => path,
                Location::Unknown(error) => {
                    tracing::warn!(volume = mount.source, error, "failed to find a volume: its files are not recorded");
                    continue;
                }
                Location::Hidden => {
                    ledger.save(&file, Some(Entry::unseen(of.service, mount.target.clone()))).await;
                    continue;
                }
                Location::Path(_) | Location::Missing => continue,
            };
            if Entry::read(&file, of).await.is_some() {
                watch.new_since = None;
            }
            *ledger.users().entry(file.clone()).or_default() += 1;
            let (below, target) = (mounts_below(ledger, mount).await, mount.target.clone());
            watch.watched.push(Watched { file, path, below, target, inode: None, empty_since: None });
        }
        watch.sample().await;
        watch
    }

    /// Keeps the entries up to date, so that they hold after a power loss.
    pub(crate) async fn follow(&mut self) -> Infallible {
        let mut interval = MIN_INTERVAL;
        while !self.watched.is_empty() {
            tokio::time::sleep(interval).await;
            interval = MAX_INTERVAL.min(2 * interval);
            self.sample().await;
            // Redis and MySQL go on writing to deleted files.
            if self.has_files() {
                self.forget_emptied(EMPTY_DELAY).await;
            }
        }
        std::future::pending().await
    }

    /// Records what the task has left.
    pub(crate) async fn finish(mut self, ending: Ending) {
        self.sample().await;
        let is_own_work = match ending {
            Ending::CleansUp => true,
            Ending::Orderly => self.has_files(),
            Ending::Sudden => false,
        };
        if is_own_work || self.new_since.is_some_and(|since| since.elapsed() < INIT_TIMEOUT) {
            self.forget_emptied(Duration::ZERO).await;
        }
    }

    fn has_files(&self) -> bool {
        self.watched.iter().any(|it| it.empty_since.is_none())
    }

    async fn sample(&mut self) {
        for watched in &mut self.watched {
            let found = self.ledger.inspector.look(&watched.path).await;
            let since = watched.empty_since.take();
            // An adopted task may run on a disk that the host has unmounted.
            let known = Entry::read(&watched.file, self.of).await.filter(|it| it.service == self.of.service);
            if let Some(known) = known
                && (matches!(found.lack(&known.mount_point), Some(Lack::Disk(_)))
                    || self.ledger.inspector.missing_disk(&known.below).await.is_some())
            {
                continue;
            }
            let Directory::Present { inode, mount_point, has_files, .. } = found else { continue };
            if *watched.inode.get_or_insert(inode) != inode {
                continue;
            }
            if has_files {
                let (below, target) = (disks_with_files(self.ledger, &watched.below).await, watched.target.clone());
                let entry = Entry { service: self.of.service, mount_point, below, target, lost_at: None };
                self.ledger.save(&watched.file, Some(entry)).await;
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

/// The mount points below the directory that a mount names. None below one that has the node's own, which come and go.
async fn mounts_below(ledger: &Ledger, mount: &Mount) -> Vec<PathBuf> {
    let Some(top) = ledger.directory(mount).await.filter(|top| !ledger.folder.starts_with(top)) else {
        return Vec::new();
    };
    let table = tokio::task::spawn_blocking(|| mount_table::read(mount_table::OWN)).await;
    let points = table.into_iter().flatten().flatten().map(|mount| mount.point);
    points.filter(|point| point.starts_with(&top) && *point != top).take(MAX_BELOW).collect()
}

async fn disks_with_files(ledger: &Ledger, points: &[PathBuf]) -> Vec<PathBuf> {
    let mut disks = Vec::new();
    for point in points {
        if let Directory::Present { mount_point, has_files: true, .. } = ledger.inspector.look(point).await
            && mount_point == *point
        {
            disks.push(mount_point);
        }
    }
    disks
}
