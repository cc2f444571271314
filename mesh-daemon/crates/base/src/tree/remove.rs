//! Removes a tree. What is mounted inside it stays untouched, because it may be a share with the data of others.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{self, AtFlags, CWD, Mode, OFlags};
use rustix::io::Errno;

use super::{Visit, Walk};

/// A pass misses entries that are added or moved meanwhile. A tree that still changes after so many passes is an error.
const MAX_PASSES: usize = 32;
/// An error shows so many directories of the path to an entry.
const MAX_SHOWN_NAMES: usize = 16;

/// An entry that cannot be removed, by its path from the top.
#[derive(Debug, thiserror::Error)]
#[error("{}", path.display())]
struct StuckEntry {
    path: PathBuf,
    source: io::Error,
}

/// What one walk has achieved.
#[derive(Default)]
struct Pass {
    has_removed: bool,
    first_error: Option<io::Error>,
}

/// Removes a file, or a directory with all below it. A symbolic link at the end of the path is removed itself, and a path that
/// does not exist is no error. May block.
///
/// # Errors
/// An entry cannot be removed. The error names it relative to `path`, and the other entries are gone.
pub fn remove(path: &Path) -> io::Result<()> {
    remove_at(CWD, path)
}

/// Like [`remove()`], for a path relative to an open directory.
///
/// # Errors
/// As [`remove()`].
pub fn remove_at(parent: impl AsFd, path: &Path) -> io::Result<()> {
    let parent = parent.as_fd();
    let mut passes = 0;
    loop {
        let mut pass = Pass::default();
        pass.clear(parent, path);
        passes += 1;
        let removed = match fs::unlinkat(parent, path, AtFlags::REMOVEDIR) {
            Err(Errno::NOTDIR) => fs::unlinkat(parent, path, AtFlags::empty()),
            removed => removed,
        };
        match removed {
            Ok(()) | Err(Errno::NOENT) => return Ok(()),
            Err(Errno::NOTEMPTY) if pass.has_removed && passes < MAX_PASSES => {}
            // A read-only file system refuses before it looks for the name.
            Err(_) if matches!(fs::statat(parent, path, AtFlags::SYMLINK_NOFOLLOW), Err(Errno::NOENT)) => return Ok(()),
            Err(errno) => return Err(pass.first_error.unwrap_or_else(|| errno.into())),
        }
    }
}

impl Pass {
    /// Removes all that it can below a path, if that is a directory.
    fn clear(&mut self, parent: BorrowedFd<'_>, path: &Path) {
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let mut walk = match fs::openat(parent, path, flags, Mode::empty()) {
            Ok(top) => Walk::new(top).within_mount(),
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return,
            Err(errno) => {
                self.first_error = Some(errno.into());
                return;
            }
        };
        loop {
            let (name, flags) = match walk.advance() {
                Ok(Some(Visit::Entry(entry))) => (entry.name, AtFlags::empty()),
                Ok(Some(Visit::Left(name))) => (name, AtFlags::REMOVEDIR),
                Ok(None) => return,
                Err(error) => return self.note_failure(&walk, OsStr::new("."), error),
            };
            match fs::unlinkat(walk.directory(), &name, flags) {
                Ok(()) | Err(Errno::NOENT) => self.has_removed = true,
                Err(Errno::ISDIR) => match walk.enter(&name) {
                    Ok(_) => {}
                    Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
                        let mounted = io::Error::new(io::ErrorKind::ResourceBusy, "it is a mount point");
                        self.note_failure(&walk, &name, mounted);
                    }
                    Err(error) => self.note_failure(&walk, &name, error),
                },
                Err(errno) => self.note_failure(&walk, &name, errno.into()),
            }
        }
    }

    /// Keeps the first failure, of which those of the directories above are only the consequence.
    fn note_failure(&mut self, walk: &Walk, name: &OsStr, source: io::Error) {
        if self.first_error.is_some() {
            return;
        }
        let mut names = walk.names();
        let mut path = PathBuf::from_iter(names.by_ref().take(MAX_SHOWN_NAMES));
        if names.next().is_some() {
            path.push("...");
        }
        path.push(name);
        self.first_error = Some(io::Error::new(source.kind(), StuckEntry { path, source }));
    }
}
