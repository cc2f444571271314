//! Keeps the entries of a running task up to date, and decides whether a mount that has become empty is a loss.

use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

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

/// The entries of a running task.
pub(in crate::agent) struct Watch<'a> {
    ledger: &'a Ledger,
    of: &'a DataMounts,
    watched: Vec<Watched>,
    /// When it began, if there was no entry then.
    new_since: Option<Instant>,
}

struct Watched {
    file: PathBuf,
    path: PathBuf,
    target: String,
    /// The directory that the task has mounted. The host may put another at its path.
    inode: Option<Inode>,
    empty_since: Option<Instant>,
}

/// How a task has ended, which tells who has emptied a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::agent) enum Ending {
    /// It may have cleaned up all its mounts.
    CleansUp,
    /// It has stopped on request and without an error, so it had the data that it keeps in some mount.
    Orderly,
    /// It may have ended because somebody deleted its files.
    Sudden,
}

impl<'a> Watch<'a> {
    /// Begins to follow the mounts of a task that has started.
    pub(in crate::agent) async fn new(ledger: &'a Ledger, of: &'a DataMounts) -> Self {
        let mut watch = Self { ledger, of, watched: Vec::new(), new_since: Some(Instant::now()) };
        for mount in &of.mounts {
            let file = ledger.file(of, mount);
            let path = match ledger.locate(mount).await {
                Location::Path(path) if watch.watched.iter().all(|it| it.file != file) => path,
                Location::Unknown(error) => {
                    tracing::warn!(volume = mount.source, error, "failed to find a volume: its files are not recorded");
                    continue;
                }
                Location::Path(_) | Location::Missing | Location::Hidden => continue,
            };
            if Entry::read(&file, of).await.is_some() {
                watch.new_since = None;
            }
            *ledger.users().entry(file.clone()).or_default() += 1;
            watch.watched.push(Watched { file, path, target: mount.target.clone(), inode: None, empty_since: None });
        }
        watch.sample().await;
        watch
    }

    /// Keeps the entries up to date, so that they hold after a power loss.
    pub(in crate::agent) async fn follow(&mut self) -> Infallible {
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
    pub(in crate::agent) async fn finish(mut self, ending: Ending) {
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
            if known.is_some_and(|known| matches!(found.lack(&known.mount_point), Some(Lack::Disk(_)))) {
                continue;
            }
            let Directory::Present { inode, mount_point, has_files, .. } = found else { continue };
            if *watched.inode.get_or_insert(inode) != inode {
                continue;
            }
            if has_files {
                let entry =
                    Entry { service: self.of.service, mount_point, target: watched.target.clone(), lost_at: None };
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
