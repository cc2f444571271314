//! Keeps the entries of a running task up to date, and decides whether a mount that has become empty is a loss.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use jiff::Timestamp;
use mesh_model::container::{Mount, MountKind};
use mesh_model::task::cut_contents;
use mesh_model::volume::Contents;
use mesh_runtime::mount_table;
use tokio::time::Instant;

use super::directory::{Directory, Inode, Lack};
use super::{DataMounts, Entry, Ledger, Location};

/// The pause between two looks at the directories of a running task doubles from the first of these to the second.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const MAX_INTERVAL: Duration = Duration::from_mins(1);
/// The longest pause while a mount is empty. If the node fails within this time of its first files, the replica moves without them.
const EMPTY_INTERVAL: Duration = Duration::from_secs(1);
/// The same for a directory whose files the task has not changed, where a look is a walk.
const UNTOUCHED_INTERVAL: Duration = Duration::from_secs(5);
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
    run: Run,
    watched: Vec<Watched<'a>>,
    /// See [`Ledger::contents`]. Those of the watched mounts are from the start.
    contents: BTreeMap<String, Contents>,
    /// When it began, if there was no entry then.
    new_since: Option<Instant>,
}

/// The times of a container, by its host's clock.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Run {
    pub(crate) created: Timestamp,
    /// Until when it is known to have run, if it has ended unwatched.
    pub(crate) ended: Option<Timestamp>,
}

struct Watched<'a> {
    mount: &'a Mount,
    file: PathBuf,
    path: PathBuf,
    /// What was mounted below it at the start.
    below: Vec<PathBuf>,
    /// The directory that the task has mounted. The host may put another at its path.
    inode: Option<Inode>,
    empty_since: Option<Instant>,
    contents: Contents,
    /// The file by which the task counts as a user for other services, once it has had files.
    shared_file: Option<PathBuf>,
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
    pub(crate) async fn new(ledger: &'a Ledger, of: &'a DataMounts, run: Run) -> Self {
        let contents = ledger.contents(of).await;
        let mut watch = Self { ledger, of, run, watched: Vec::new(), contents, new_since: Some(Instant::now()) };
        for (mount, file) in ledger.files(of).await {
            let path = match ledger.locate(mount).await {
                Location::Path { path, .. } if watch.watched.iter().all(|it| it.file != file) => path,
                Location::Unknown(error) => {
                    tracing::warn!(volume = mount.source, error, "failed to find a volume: its files are not recorded");
                    continue;
                }
                Location::Hidden(_) => {
                    ledger.save(&file, Some(Entry::unseen(of.service, mount.target.clone()))).await;
                    continue;
                }
                Location::Path { .. } | Location::Missing => continue,
            };
            if Entry::read(&file, of).await.is_some() {
                watch.new_since = None;
            }
            *ledger.users().entry(file.clone()).or_default() += 1;
            let below = mounts_below(ledger, mount).await;
            let contents = watch.contents.get(&mount.target).copied().unwrap_or(Contents::Files);
            let (inode, empty_since, shared_file) = Default::default();
            watch.watched.push(Watched { mount, file, path, below, inode, empty_since, contents, shared_file });
        }
        watch.sample().await;
        watch
    }

    /// What the mounts held at the last look, as a task's status has it.
    pub(crate) fn contents(&self) -> BTreeMap<String, Contents> {
        let mut all = self.contents.clone();
        for watched in &self.watched {
            if self.contents.get(&watched.mount.target) != Some(&Contents::Shared) {
                all.insert(watched.mount.target.clone(), watched.contents);
            }
        }
        cut_contents(&mut all);
        all
    }

    /// Keeps the entries up to date, so that they hold after a power loss, and passes the contents to `tell` after each look.
    pub(crate) async fn follow(&mut self, tell: impl Fn(BTreeMap<String, Contents>)) -> Infallible {
        let mut interval = MIN_INTERVAL;
        loop {
            tell(self.contents());
            let longest = |watched: &Watched<'_>| match watched.contents {
                Contents::Empty if watched.inode.is_some() => EMPTY_INTERVAL,
                Contents::Untouched => UNTOUCHED_INTERVAL,
                Contents::Empty | Contents::Shared | Contents::Files => MAX_INTERVAL,
            };
            let Some(longest) = self.watched.iter().map(longest).min() else { return std::future::pending().await };
            interval = interval.min(longest);
            tokio::time::sleep(interval).await;
            interval *= 2;
            self.sample().await;
            // Redis and MySQL go on writing to deleted files.
            if self.has_files() {
                self.forget_emptied(EMPTY_DELAY).await;
            }
        }
    }

    /// Records what the task has left, and returns that.
    pub(crate) async fn finish(mut self, ending: Ending) -> BTreeMap<String, Contents> {
        self.sample().await;
        let is_own_work = match ending {
            Ending::CleansUp => true,
            Ending::Orderly => self.has_files(),
            Ending::Sudden => false,
        };
        if is_own_work || self.new_since.is_some_and(|since| since.elapsed() < INIT_TIMEOUT) {
            self.forget_emptied(Duration::ZERO).await;
        }
        self.contents()
    }

    fn has_files(&self) -> bool {
        self.watched.iter().any(|it| it.empty_since.is_none())
    }

    async fn sample(&mut self) {
        for watched in &mut self.watched {
            watched.sample(self.ledger, self.of, self.run).await;
        }
    }

    async fn forget_emptied(&mut self, delay: Duration) {
        let is_due = |watched: &&mut Watched<'_>| watched.empty_since.is_some_and(|since| since.elapsed() >= delay);
        for watched in self.watched.iter_mut().filter(is_due) {
            watched.forget(self.ledger).await;
        }
    }
}

impl Watched<'_> {
    async fn sample(&mut self, ledger: &Ledger, of: &DataMounts, run: Run) {
        let found = ledger.inspector.look(&self.path).await;
        let since = self.empty_since.take();
        let entry = Entry::read(&self.file, of).await;
        // An adopted task may run on a disk that the host has unmounted.
        if let Some(known) = entry.as_ref().filter(|entry| entry.service == of.service)
            && (matches!(found.lack(&known.mount_point), Some(Lack::Disk(_)))
                || ledger.inspector.missing_disk(&known.below).await.is_some())
        {
            return;
        }
        let Directory::Present { inode, mount_point, has_files, .. } = found else { return };
        if *self.inode.get_or_insert(inode) != inode {
            return;
        }
        if !has_files {
            return self.found_empty(ledger, of, run, since).await;
        }
        let is_data = of.is_exclusive || self.mount.kind != MountKind::Bind || self.contents == Contents::Files;
        if !is_data && entry.is_none() && !ledger.inspector.has_changed(&self.path, run.created).await {
            self.contents = self.contents.max(Contents::Untouched);
            return;
        }
        let (below, target) = (disks_with_files(ledger, &self.below).await, self.mount.target.clone());
        ledger.save(&self.file, Some(Entry { service: of.service, mount_point, below, target, lost_at: None })).await;
        self.contents = Contents::Files;
        let emptied = ledger.emptied_file(self.mount);
        ledger.save(&emptied, None).await;
        if self.shared_file.replace(emptied.clone()).is_none() {
            *ledger.users().entry(emptied).or_default() += 1;
        }
    }

    /// `since` is from when on the looks before have found it empty.
    async fn found_empty(&mut self, ledger: &Ledger, of: &DataMounts, run: Run, since: Option<Instant>) {
        if let Some(end) = run.ended
            && ledger.inspector.has_changed(&self.path, end).await
        {
            return;
        }
        self.empty_since = since.or_else(|| Some(Instant::now()));
        if of.guards_files {
            return;
        }
        self.forget(ledger).await;
        if let Some(emptied) = self.shared_file.as_ref().filter(|_| since.is_none()) {
            ledger.save(emptied, Some(Entry::unseen(of.service, String::new()))).await;
        }
    }

    async fn forget(&mut self, ledger: &Ledger) {
        ledger.save(&self.file, None).await;
        self.contents = Contents::Empty;
    }
}

impl Drop for Watch<'_> {
    fn drop(&mut self) {
        let mut users = self.ledger.users();
        for file in self.watched.iter().flat_map(|watched| watched.shared_file.iter().chain([&watched.file])) {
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
