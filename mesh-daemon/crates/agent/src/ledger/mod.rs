//! Remembers which volumes and directories of this node have files, so that no task starts on one that has lost them.
//!
//! The managers know where a slot has run. Only the node can see whether the data is still there: a volume may have been
//! removed or emptied, or its disk may not be mounted. The ledger is kept outside the volumes, because a database refuses to
//! initialise a directory that has any file. What goes while a task runs is no loss, unless its service has `mesh.volumes=wait`.
//!
//! The managers learn from the same looks which mounts [hold files](Contents).

mod directory;
mod hostnames;
#[cfg(test)]
mod tests;
mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, fs, io};

use mesh_base::atomic_file;
use mesh_base::report::chain;
use mesh_images::Digest;
use mesh_model::container::{Mount, MountKind};
use mesh_model::home::bound_directory;
use mesh_model::id::ServiceId;
use mesh_model::meta::Version;
use mesh_model::task::cut_contents;
use mesh_model::volume::Contents;
use mesh_runtime::{Runtime, mount_table};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use self::directory::{Directory, Inspector};

pub(super) use self::directory::Lack;
pub(super) use self::hostnames::SourceHostnames;
pub(super) use self::watch::{Ending, Run, Watch};

/// Above this the oldest entries that no task uses are forgotten.
const MAX_ENTRIES: usize = 16_384;

/// The ledger of a node: an [entry](Ledger::files) for each service and each of its volumes or directories that has files.
pub(super) struct Ledger {
    folder: PathBuf,
    runtime: Arc<Runtime>,
    inspector: Inspector,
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
    /// The user's last [confirmation](mesh_model::volume::Clearance::confirmed).
    pub(super) confirmed: Option<Version>,
    /// Whether its service has `mesh.volumes=wait`.
    pub(super) is_exclusive: bool,
    /// Whether files that go while it runs are [a loss](mesh_model::task::Task::guards_files).
    pub(super) guards_files: bool,
}

/// A file of the ledger.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    service: ServiceId,
    /// Where the file system with the files was mounted.
    mount_point: PathBuf,
    /// The mount points of other file systems with files below a bind mount's source.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    below: Vec<PathBuf>,
    /// Where the task had them.
    #[serde(default)]
    target: String,
    /// The confirmation, or 0, with which they were last found missing. Another says that a restore is complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    lost_at: Option<u64>,
}

/// A volume or directory without the files that it had.
pub(super) struct Loss {
    /// The service that had them.
    pub(super) service: ServiceId,
    /// Such as `volume data`.
    what: String,
    pub(super) how: Lack,
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.how {
            Lack::Directory => write!(f, "{} is gone", self.what),
            Lack::Files => write!(f, "{} is empty", self.what),
            Lack::Disk(at) => write!(f, "{} lacks the disk that was mounted at {}", self.what, at.display()),
            Lack::Access(why) => write!(f, "{} cannot be read: {why}", self.what),
            Lack::Confirmation => write!(f, "files are back in {}", self.what),
        }
    }
}

impl Ledger {
    pub(super) fn new(folder: PathBuf, runtime: Arc<Runtime>) -> Self {
        let (inspector, users, saving) = Default::default();
        Self { folder, runtime, inspector, users, saving }
    }

    /// The mounts that have lost their files since a task last ran with them. A loss is recorded, so that no task starts in the
    /// middle of a restore.
    pub(super) async fn losses(&self, of: &DataMounts) -> Vec<Loss> {
        let mut losses = Vec::new();
        for (mount, file) in self.files(of).await {
            let is_used = self.users().contains_key(&file) || !of.guards_files && self.is_emptied_by_task(mount).await;
            let Some(entry) = Entry::read(&file, of).await else { continue };
            // A running task may have emptied it. It keeps a disk that the host has unmounted, which its successor would lack.
            let lack = self.lack(mount, &entry).await.filter(|it| !is_used || !matches!(it, Lack::Files));
            let (service, is_own) = (entry.service, entry.service == of.service);
            let confirmed = of.confirmed.map(|version| version.0);
            let is_unconfirmed =
                is_own && entry.lost_at.is_some() && (confirmed.is_none() || confirmed == entry.lost_at);
            if is_own && !is_unconfirmed && matches!(lack, Some(Lack::Directory | Lack::Files)) {
                self.save(&file, Some(Entry { lost_at: Some(confirmed.unwrap_or_default()), ..entry })).await;
            }
            let kind = if mount.kind == MountKind::Bind { "directory" } else { "volume" };
            let lack = lack.or(is_unconfirmed.then_some(Lack::Confirmation));
            losses.extend(lack.map(|how| Loss { service, what: format!("{kind} {}", mount.source), how }));
        }
        losses
    }

    /// What the mounts hold, as a task's status has it.
    pub(super) async fn contents(&self, of: &DataMounts) -> BTreeMap<String, Contents> {
        let mut all = BTreeMap::new();
        for mount in &of.mounts {
            let has_entry = Entry::read(&self.own_file(of, mount), of).await.is_some();
            let contents = match self.locate(mount).await {
                Location::Path { path, is_named: false } if self.is_on_network(&path).await => Contents::Shared,
                Location::Hidden(contents) => contents,
                _ if has_entry => Contents::Files,
                Location::Path { path, .. } => self.inspector.look(&path).await.contents(mount.kind),
                Location::Missing => Contents::Empty,
                Location::Unknown(_) => Contents::Files,
            };
            all.insert(mount.target.clone(), contents);
        }
        cut_contents(&mut all);
        all
    }

    /// Whether the mount is, or lies on, a file system that other hosts see.
    pub(super) async fn is_share(&self, mount: &Mount) -> bool {
        match self.locate(mount).await {
            Location::Path { path, .. } => self.is_on_network(&path).await,
            Location::Hidden(contents) => contents == Contents::Shared,
            Location::Missing | Location::Unknown(_) => false,
        }
    }

    async fn is_on_network(&self, path: &Path) -> bool {
        let Directory::Present { path, .. } = self.inspector.look(path).await else { return false };
        let table = tokio::task::spawn_blocking(|| mount_table::read(mount_table::OWN)).await;
        table.is_ok_and(|table| table.is_ok_and(|table| mount_table::is_on_network(&table, &path)))
    }

    /// Whether the files of a mount have gone while the task of any service ran with them, or may be going now.
    async fn is_emptied_by_task(&self, mount: &Mount) -> bool {
        let file = self.emptied_file(mount);
        let is_used = self.users().contains_key(&file);
        is_used || read(&file).await.is_ok_and(|entry| entry.is_some())
    }

    /// The source of each mount that has had files, and where the service's last task had them.
    pub(super) async fn targets<'a>(&self, of: &'a DataMounts) -> Vec<(&'a str, String)> {
        let mut targets = Vec::new();
        for (mount, file) in self.files(of).await {
            targets.extend(Entry::read(&file, of).await.map(|it| (mount.source.as_str(), it.target)));
        }
        targets
    }

    /// Forgets the files of these mounts, for a task that runs with what they have now.
    pub(super) async fn accept(&self, of: &DataMounts) {
        for (_, file) in self.files(of).await {
            self.save(&file, None).await;
        }
    }

    /// What is wrong with a mount that has this entry.
    async fn lack(&self, mount: &Mount, entry: &Entry) -> Option<Lack> {
        let former = &entry.mount_point;
        let lack = match self.locate(mount).await {
            Location::Path { path, .. } => self.inspector.look(&path).await.lack(former),
            Location::Missing => Some(Lack::Directory),
            Location::Hidden(_) => return None,
            Location::Unknown(error) => Some(Lack::Access(error)),
        };
        match lack {
            // It may be on a disk that is missing.
            Some(Lack::Directory) => {
                self.inspector.look(former).await.lack(former).filter(|it| matches!(it, Lack::Disk(_))).or(lack)
            }
            Some(Lack::Files) | None => self.inspector.missing_disk(&entry.below).await.or(lack),
            Some(Lack::Disk(_) | Lack::Access(_) | Lack::Confirmation) => lack,
        }
    }

    async fn locate(&self, mount: &Mount) -> Location {
        if mount.kind == MountKind::Bind {
            return Location::Path { path: mount.source.clone().into(), is_named: false };
        }
        let options = mount.volume.clone().unwrap_or_default();
        let (path, driver_options) = if options.driver_options.is_empty() {
            match self.runtime.find_volume(&mount.source).await {
                Ok(Some((path, spec))) => (path, spec.options),
                Ok(None) => return Location::Missing,
                Err(error) => return Location::Unknown(chain(&error)),
            }
        } else {
            (PathBuf::new(), options.driver_options)
        };
        let kind = driver_options.get("type").map_or("", String::as_str);
        match bound_directory(&driver_options) {
            Some(bound) => Location::Path { path: Path::new(bound).join(options.subpath), is_named: false },
            None if driver_options.is_empty() => Location::Path { path: path.join(options.subpath), is_named: true },
            None if kind == "tmpfs" => Location::Hidden(Contents::Empty),
            None if mount_table::is_network_kind(kind) => Location::Hidden(Contents::Shared),
            None => Location::Hidden(Contents::Files),
        }
    }

    /// The files of the mounts' entries. Each has one by its service's name. Services with `wait` share a second by the place, because
    /// one that takes over from another may have any name, and spell the path in another way.
    async fn files<'a>(&self, of: &'a DataMounts) -> Vec<(&'a Mount, PathBuf)> {
        let mut files = Vec::new();
        for mount in &of.mounts {
            files.push((mount, self.own_file(of, mount)));
            if of.is_exclusive {
                let place =
                    self.directory(mount).await.map_or_else(|| location(mount), |path| path.display().to_string());
                files.push((mount, self.file(&format!("\0{place}"))));
            }
        }
        files
    }

    fn own_file(&self, of: &DataMounts, mount: &Mount) -> PathBuf {
        self.file(&format!("{}\0{}", of.service_name, location(mount)))
    }

    /// The entry that says to all services that a mount's files have gone while a task ran with them. It goes when there are files again.
    fn emptied_file(&self, mount: &Mount) -> PathBuf {
        self.file(&format!("\0\0{}", location(mount)))
    }

    fn file(&self, name: &str) -> PathBuf {
        self.folder.join(Digest::of(name.as_bytes()).hex())
    }

    /// The directory of the host that a mount names, without symbolic links if it exists.
    async fn directory(&self, mount: &Mount) -> Option<PathBuf> {
        let [_, device, _] = mount.location();
        if mount.kind != MountKind::Bind && device.is_empty() {
            return None;
        }
        let Location::Path { path, .. } = self.locate(mount).await else { return None };
        let found = self.inspector.look(&path).await;
        Some(if let Directory::Present { path, .. } = found { path } else { path.components().collect() })
    }

    /// Writes or removes an entry. After a failure, as on a full disk, the next look tries again.
    async fn save(&self, file: &Path, entry: Option<Entry>) {
        let _alone = self.saving.lock().await;
        if read(file).await.is_ok_and(|known| known == entry) {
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
            tracing::warn!(file = %file.display(), error = chain(&error), "failed to record whether a volume has files");
        }
    }

    fn users(&self) -> MutexGuard<'_, BTreeMap<PathBuf, usize>> {
        self.users.lock()
    }
}

/// Where a mount's files are on the host.
enum Location {
    Path {
        path: PathBuf,
        /// Whether it is the runtime's own directory for a volume, which no other node has even if it is on a share.
        is_named: bool,
    },
    /// The volume does not exist.
    Missing,
    /// They are visible only while a container has them mounted. The type of their file system says what they are.
    Hidden(Contents),
    /// The runtime has answered with this error.
    Unknown(String),
}

impl Entry {
    /// For files that are presumed, on no known disk.
    fn unseen(service: ServiceId, target: String) -> Self {
        Self { service, mount_point: "/".into(), below: Vec::new(), target, lost_at: None }
    }

    /// A damaged entry still says that the mount had files.
    async fn read(file: &Path, of: &DataMounts) -> Option<Self> {
        read(file).await.unwrap_or_else(|error| {
            tracing::warn!(
                error = chain(&error),
                "failed to read a ledger entry: its volume is only checked for being empty"
            );
            Some(Self::unseen(of.service, String::new()))
        })
    }
}

fn location(mount: &Mount) -> String {
    let [source, device, subpath] = mount.location();
    format!("{}\0{device}\0{subpath}", source.trim_end_matches('/'))
}

async fn read(file: &Path) -> Result<Option<Entry>, atomic_file::ReadError> {
    let path = file.to_owned();
    let read = tokio::task::spawn_blocking(move || atomic_file::read_json(&path)).await;
    read.map_err(|error| atomic_file::ReadError::Io { path: file.to_owned(), source: error.into() })?
}

fn forget_oldest(folder: &Path, used: &BTreeSet<PathBuf>, limit: usize) -> io::Result<()> {
    let mut files: Vec<_> = fs::read_dir(folder)?.flatten().map(|file| file.path()).collect();
    let surplus = files.len().saturating_sub(limit);
    files.retain(|file| surplus > 0 && !used.contains(file));
    files.sort_by_cached_key(|file| fs::metadata(file).and_then(|it| it.modified()).ok());
    files.into_iter().take(surplus).try_for_each(fs::remove_file)
}
