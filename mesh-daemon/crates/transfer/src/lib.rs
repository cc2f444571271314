//! Copies a directory tree in passes while it is in use. It knows nothing of volumes or nodes.
//!
//! The sender keeps a manifest of what the receiver has, and each pass sends what differs from that. The copy is exact after a pass during
//! which nothing has changed. Owners, modes, times, links, holes, special files and extended attributes are kept. Both sides go by
//! descriptors of directories and single names, so neither follows a link.
//!
//! A [`Mirror`] is such a copy on the same host, and a [`Standby`] one that is whole at all times. [`pack()`] and [`unpack()`] turn a tree that nothing changes into a tar archive, and back.

#[cfg(test)]
mod archive_tests;
mod attributes;
mod clones;
#[cfg(test)]
mod fuzz;
mod layout;
mod mirror;
mod pack;
mod parallel;
mod receive;
mod send;
mod standby;
#[cfg(test)]
mod standby_tests;
#[cfg(test)]
mod tests;
mod unpack;
mod wire;

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use mesh_base::tree::{Visit, Walk};
use rustix::fs::{self, AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;

pub use self::clones::Baselines;
use self::layout::{Layout, room_for, room_for_data};
pub use self::mirror::Mirror;
pub use self::pack::{END_OF_ARCHIVE, pack};
pub use self::parallel::threads;
pub use self::receive::receive;
pub use self::send::{Pass, Summary, describe};
pub use self::standby::Standby;
pub use self::unpack::{Part, unpack};

/// A hard link is sent and remembered with its whole path, so this bounds the memory for one. A deeper tree is an error.
const MAX_DEPTH: usize = 256;
/// A write may be under way for so long after it has set the file's times.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// The magic numbers of ext4, XFS and Btrfs, which set a file's ctime when a clean page of a mapping is written to.
const EXACT_FILE_SYSTEMS: [i128; 3] = [0xef53, 0x5846_5342, 0x9123_683e];

/// A file could not be read or written.
#[derive(Debug, thiserror::Error)]
#[error("{action} {}", path.display())]
pub struct Error {
    action: &'static str,
    path: PathBuf,
    source: io::Error,
}

impl Error {
    /// The kind of its cause.
    #[must_use]
    pub fn kind(&self) -> io::ErrorKind {
        self.source.kind()
    }
}

/// Whether a tree may change during a pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Writers {
    /// It may, and the pass takes one core.
    Running {
        /// The time before which a ctime is proof that a file has not changed, as [`settle`] finds it.
        settled: Option<SystemTime>,
    },
    /// They are frozen or stopped. They wait for the pass, so it takes [all cores](threads).
    Still,
}

impl Writers {
    fn threads(self) -> usize {
        match self {
            Self::Running { .. } => 1,
            Self::Still => threads(),
        }
    }
}

/// The room that the copy of a tree takes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Size {
    /// Without holes.
    pub bytes: u64,
    /// Its files, directories and links.
    pub files: u64,
}

/// Measures what a first pass writes of a tree, which may change meanwhile.
///
/// # Errors
/// A directory or a sparse file cannot be read.
pub fn measure(root: &Path) -> io::Result<Size> {
    let (mut walk, mut size) = (Walk::open(root)?, Size::default());
    while let Some(visit) = walk.advance()? {
        let Visit::Entry(entry) = visit else { continue };
        let Ok(stat) = fs::statat(walk.directory(), &entry.name, AtFlags::SYMLINK_NOFOLLOW) else { continue };
        let is_directory = FileType::from_raw_mode(stat.st_mode) == FileType::Directory;
        // Each name of a file counts for its share.
        let shares = if is_directory { 1 } else { i128::from(stat.st_nlink).max(1) };
        let room = match room_of_copy(walk.directory(), entry.name.as_bytes(), &stat) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            room => room?,
        };
        size.bytes += u64::try_from(i128::from(room) / shares).unwrap_or(0);
        size.files += 1;
        if is_directory {
            walk.enter(&entry.name)?;
        }
    }
    Ok(size)
}

fn room_of_copy(parent: &OwnedFd, name: &[u8], stat: &fs::Stat) -> io::Result<u64> {
    if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile {
        return Ok(u64::try_from(i128::from(stat.st_blocks) * 512).unwrap_or(0));
    }
    match Layout::of(stat) {
        Layout::Allocated => Ok(room_for(0..stat.st_size.unsigned_abs())),
        Layout::Sparse => room_for_data(&open_regular(parent, name, OFlags::RDONLY)?.0),
    }
}

/// Precedes a pass beside the writers. It writes the dirty pages of a tree's file system, and finds the time before which a ctime is
/// proof from now on: a file that keeps such a ctime has not changed. Without this, a write to a dirty page of a mapping would leave
/// the ctime as it is. Some file systems give no such proof.
///
/// # Errors
/// The file system cannot be written.
#[expect(clippy::disallowed_methods, reason = "the kernel sets a ctime by this clock")]
pub fn settle(root: &Path) -> io::Result<Writers> {
    let (root, before) = (open_root(root)?, SystemTime::now());
    if !EXACT_FILE_SYSTEMS.contains(&i128::from(fs::fstatfs(&root)?.f_type)) {
        return Ok(Writers::Running { settled: None });
    }
    fs::syncfs(&root)?;
    Ok(Writers::Running { settled: before.checked_sub(WRITE_TIMEOUT) })
}

/// The top may be behind a link, which the administrator has made.
fn open_root(root: &Path) -> io::Result<OwnedFd> {
    Ok(fs::open(root, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?)
}

/// Goes into a directory that must exist.
fn enter(walk: &mut Walk, name: &[u8]) -> io::Result<()> {
    if walk.enter(OsStr::from_bytes(name))? { Ok(()) } else { Err(Errno::NOTDIR.into()) }
}

/// Opens nothing but a regular file. Opening a device could already have an effect.
fn open_regular(parent: impl AsFd, name: &[u8], access: OFlags) -> io::Result<(File, fs::Stat)> {
    let place = fs::openat(parent, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
    let stat = fs::fstat(&place)?;
    if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile {
        return Err(io::ErrorKind::NotFound.into());
    }
    let file = fs::open(format!("/proc/self/fd/{}", place.as_raw_fd()), access | OFlags::CLOEXEC, Mode::empty())?;
    Ok((file.into(), stat))
}

/// A path to an entry of an open directory, for calls that take no descriptor.
fn path_in(directory: &OwnedFd, name: &[u8]) -> PathBuf {
    Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string()).join(OsStr::from_bytes(name))
}

fn joined(root: &Path, names: &[Vec<u8>]) -> PathBuf {
    names.iter().fold(root.to_owned(), |path, name| path.join(OsStr::from_bytes(name)))
}
