//! What the host has at the path of a volume or bind mount.

use std::collections::BTreeMap;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use jiff::Timestamp;
use mesh_base::tree::{Visit, Walk};
use mesh_model::container::MountKind;
use mesh_model::volume::Contents;
use nix::sys::statfs::{self, FsType, statfs};
use parking_lot::{Mutex, MutexGuard};
use tokio::task::JoinHandle;

/// Maximum wait for a look at a directory, which hangs while a share's server is away.
const LOOK_TIMEOUT: Duration = Duration::from_secs(5);

/// PostgreSQL 18 has its files two directories below its volume.
const MAX_DEPTH: u32 = 4;

/// A directory with more entries is taken to have changed.
const MAX_COMPARED: usize = 1024;

/// The file systems that are made anew at each boot.
const VOLATILE: [FsType; 8] = [
    statfs::TMPFS_MAGIC,
    statfs::PROC_SUPER_MAGIC,
    statfs::SYSFS_MAGIC,
    statfs::CGROUP_SUPER_MAGIC,
    statfs::CGROUP2_SUPER_MAGIC,
    statfs::DEBUGFS_MAGIC,
    statfs::TRACEFS_MAGIC,
    statfs::BPF_FS_MAGIC,
];

/// A device and an inode number. A reboot may change the first.
pub(super) type Inode = (u64, u64);

/// The state of a directory, or of a single file that is mounted.
#[derive(Debug)]
pub(super) enum Directory {
    Missing,
    /// A socket or device.
    Other,
    /// With the reason.
    Unreadable(String),
    Present {
        /// Its path without symbolic links.
        path: PathBuf,
        inode: Inode,
        /// Where its file system is mounted.
        mount_point: PathBuf,
        /// See [`has_files`].
        has_files: bool,
    },
}

/// What a directory has lost.
pub(crate) enum Lack {
    /// It does not exist.
    Directory,
    Files,
    /// The file system that was mounted at this path.
    Disk(PathBuf),
    /// It cannot be read, for this reason.
    Access(String),
    /// It has files again, but only the user knows when a copy is complete.
    Confirmation,
}

/// Looks at directories, with at most one hanging thread for each.
#[derive(Default)]
pub(super) struct Inspector {
    hanging: Mutex<BTreeMap<PathBuf, JoinHandle<Directory>>>,
}

impl Inspector {
    pub(super) async fn look(&self, path: &Path) -> Directory {
        self.look_by(path, Directory::at).await
    }

    pub(super) async fn look_by(
        &self,
        path: &Path,
        read: impl FnOnce(&Path) -> Directory + Send + 'static,
    ) -> Directory {
        let silent = || Directory::Unreadable(format!("no answer within {} s", LOOK_TIMEOUT.as_secs()));
        if self.hanging().contains_key(path) {
            return silent();
        }
        let own = path.to_owned();
        let mut thread = tokio::task::spawn_blocking(move || read(&own));
        let Ok(found) = tokio::time::timeout(LOOK_TIMEOUT, &mut thread).await else {
            self.hanging().insert(path.to_owned(), thread);
            return silent();
        };
        found.unwrap_or_else(|error| Directory::Unreadable(error.to_string()))
    }

    /// Whether anything at this path may have changed after that time. A walk that fails or hangs says yes.
    pub(super) async fn has_changed(&self, path: &Path, since: Timestamp) -> bool {
        let path = path.to_owned();
        let walk = tokio::task::spawn_blocking(move || has_changed(&path, since));
        !matches!(tokio::time::timeout(LOOK_TIMEOUT, walk).await, Ok(Ok(Ok(false))))
    }

    /// The first of these file systems that is not mounted.
    pub(super) async fn missing_disk(&self, mount_points: &[PathBuf]) -> Option<Lack> {
        for point in mount_points {
            match self.look(point).await.lack(point) {
                Some(Lack::Directory | Lack::Disk(_)) => return Some(Lack::Disk(point.clone())),
                Some(access @ Lack::Access(_)) => return Some(access),
                Some(Lack::Files | Lack::Confirmation) | None => {}
            }
        }
        None
    }

    fn hanging(&self) -> MutexGuard<'_, BTreeMap<PathBuf, JoinHandle<Directory>>> {
        let mut hanging = self.hanging.lock();
        hanging.retain(|_, thread| !thread.is_finished());
        hanging
    }
}

impl Directory {
    /// May block.
    fn at(path: &Path) -> Self {
        Self::read(path).unwrap_or_else(|error| match error.kind() {
            io::ErrorKind::NotFound => Self::Missing,
            io::ErrorKind::NotADirectory => Self::Other,
            _ => Self::Unreadable(error.to_string()),
        })
    }

    fn read(path: &Path) -> io::Result<Self> {
        let path = path.canonicalize()?;
        let own = fs::metadata(&path)?;
        let has_files = (own.is_file() || has_files(&path, MAX_DEPTH)?) && !is_volatile(&path)?;
        let above = path.ancestors().take_while(|above| fs::metadata(above).is_ok_and(|it| it.dev() == own.dev()));
        let mount_point = above.last().unwrap_or(&path).to_owned();
        Ok(Self::Present { path, inode: (own.dev(), own.ino()), mount_point, has_files })
    }

    /// What it holds for a task that has not been seen to write to it. Many bind mounts only bring files of the host along.
    pub(super) fn contents(&self, kind: MountKind) -> Contents {
        match self {
            Self::Present { has_files: true, .. } if kind == MountKind::Bind => Contents::Untouched,
            Self::Present { has_files: true, .. } | Self::Unreadable(_) => Contents::Files,
            Self::Present { has_files: false, .. } | Self::Missing | Self::Other => Contents::Empty,
        }
    }

    /// What is wrong with a directory that had files on the file system at `former`. The directory below a missing disk may have
    /// an older copy.
    pub(super) fn lack(&self, former: &Path) -> Option<Lack> {
        match self {
            Self::Missing => Some(Lack::Directory),
            Self::Present { path, mount_point, .. } if path.starts_with(former) && !mount_point.starts_with(former) => {
                Some(Lack::Disk(former.to_owned()))
            }
            Self::Present { has_files: false, .. } => Some(Lack::Files),
            Self::Unreadable(why) => Some(Lack::Access(why.clone())),
            Self::Present { .. } | Self::Other => None,
        }
    }
}

/// Whether a directory has anything that may be [data](is_data). If all that it has is one directory, that decides.
fn has_files(path: &Path, depth: u32) -> io::Result<bool> {
    let files = fs::read_dir(path)?.filter(|file| file.as_ref().map_or(true, is_data));
    match &files.take(2).collect::<io::Result<Vec<_>>>()?[..] {
        [] => Ok(false),
        [only] if depth > 0 && only.file_type()?.is_dir() => {
            // A running task may remove it meanwhile.
            has_files(&only.path(), depth - 1)
                .or_else(|error| if only.path().exists() { Err(error) } else { Ok(false) })
        }
        _ => Ok(!is_volatile(path)?),
    }
}

fn is_volatile(path: &Path) -> io::Result<bool> {
    Ok(VOLATILE.contains(&statfs(path)?.filesystem_type()))
}

/// Whether a file at or below this path has a later ctime, which no program can set. Creating or deleting one changes its directory's.
fn has_changed(path: &Path, since: Timestamp) -> io::Result<bool> {
    let is_later =
        |file: &fs::Metadata| (file.ctime(), file.ctime_nsec()) > (since.as_second(), since.subsec_nanosecond().into());
    let top = fs::metadata(path)?;
    if is_later(&top) || !top.is_dir() {
        return Ok(is_later(&top));
    }
    let (mut walk, mut compared) = (Walk::open(path)?, 0);
    while let Some(visit) = walk.advance()? {
        let Visit::Entry(entry) = visit else { continue };
        let file = fs::symlink_metadata(walk.path_to(&entry.name))?;
        compared += 1;
        if is_later(&file) || compared > MAX_COMPARED {
            return Ok(true);
        }
        if file.is_dir() {
            walk.enter(&entry.name)?;
        }
    }
    Ok(false)
}

/// False for what a program removes as it stops, and for the directory that a new ext4 file system has.
fn is_data(file: &fs::DirEntry) -> bool {
    let name = PathBuf::from(file.file_name());
    let is_transient = name.extension().is_some_and(|end| end == "pid" || end == "lock")
        || file.file_type().is_ok_and(|kind| kind.is_socket() || kind.is_fifo());
    !is_transient && name != Path::new("lost+found")
}
