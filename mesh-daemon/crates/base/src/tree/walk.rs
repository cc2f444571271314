//! A position in a directory tree, which moves down and up and lists the directories on its way.

use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};
use std::io;
use std::mem::{self, MaybeUninit};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, RawDir, ResolveFlags, SeekFrom};
use rustix::io::Errno;

/// So many directories above the current one stay open. A walk returns to the others through `..`.
pub(super) const MAX_OPEN_ANCESTORS: usize = 32;
/// The size of one read of a directory.
const LISTING_BYTES: usize = 16 << 10;

/// A walk, depth first. It goes only into the directories that its caller [enters](Self::enter).
#[derive(Debug)]
pub struct Walk {
    directory: OwnedFd,
    level: Level,
    /// The levels above the current one, from the top down.
    ancestors: Vec<Ancestor>,
    is_sorted: bool,
    resolve: ResolveFlags,
}

/// What a walk meets next.
#[derive(Debug, PartialEq, Eq)]
pub enum Visit {
    /// An entry of the current directory.
    Entry(Entry),
    /// The directory of this name has no further entry, and the walk is back in its parent.
    Left(OsString),
}

/// An entry of a directory, as it was listed. It may have gone or changed since.
#[derive(Debug, PartialEq, Eq)]
pub struct Entry {
    /// Its name.
    pub name: OsString,
    /// Its type, which is unknown only if the entry cannot be examined.
    pub kind: FileType,
    /// Where the listing continues after it.
    next_offset: u64,
}

/// How far a directory has been listed.
#[derive(Debug, Default)]
struct Level {
    /// Empty for the top.
    name: OsString,
    unvisited: VecDeque<Entry>,
    /// Where the listing continues after the last visited entry.
    offset: u64,
    is_listed: bool,
}

#[derive(Debug)]
struct Ancestor {
    level: Level,
    handle: Handle,
}

#[derive(Debug)]
enum Handle {
    Open(OwnedFd),
    Closed(Identity),
}

#[derive(Debug, PartialEq, Eq)]
struct Identity {
    device: u64,
    inode: u64,
}

impl Walk {
    /// Begins in a directory that is open for reading.
    #[must_use]
    pub fn new(top: OwnedFd) -> Self {
        Self {
            directory: top,
            level: Level::default(),
            ancestors: Vec::new(),
            is_sorted: false,
            resolve: ResolveFlags::empty(),
        }
    }

    /// Begins in the directory at a trusted path, whose symbolic links are followed.
    ///
    /// # Errors
    /// The directory cannot be opened.
    pub fn open(top: &Path) -> io::Result<Self> {
        Ok(Self::new(fs::open(top, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?))
    }

    /// Visits entries in the order of their names. That keeps the listings of all entered directories in memory.
    #[must_use]
    pub fn sorted(self) -> Self {
        Self { is_sorted: true, ..self }
    }

    /// Refuses to enter a mount point.
    #[must_use]
    pub fn within_mount(self) -> Self {
        Self { resolve: ResolveFlags::NO_XDEV, ..self }
    }

    /// The current directory.
    #[must_use]
    pub fn directory(&self) -> &OwnedFd {
        &self.directory
    }

    /// The names that lead from the top to the current directory.
    pub fn names(&self) -> impl Iterator<Item = &OsStr> {
        let levels = self.ancestors.iter().map(|ancestor| &ancestor.level).chain([&self.level]);
        levels.skip(1).map(|level| level.name.as_os_str())
    }

    /// A short path to an entry of the current directory, for calls that take no descriptor. It holds until the walk moves.
    #[must_use]
    pub fn path_to(&self, name: &OsStr) -> PathBuf {
        Path::new("/proc/self/fd").join(self.directory.as_raw_fd().to_string()).join(name)
    }

    /// Returns the next entry of the current directory, or else leaves that. None at the end of the top.
    ///
    /// # Errors
    /// The directory cannot be read, or [left](Self::leave).
    pub fn advance(&mut self) -> io::Result<Option<Visit>> {
        match self.next_entry()? {
            Some(entry) => Ok(Some(Visit::Entry(entry))),
            None => Ok(self.leave()?.map(Visit::Left)),
        }
    }

    /// Returns the next entry of the current directory, and stays there.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn next_entry(&mut self) -> io::Result<Option<Entry>> {
        while !self.level.is_listed && (self.is_sorted || self.level.unvisited.is_empty()) {
            self.list_more()?;
        }
        Ok(self.level.unvisited.pop_front().inspect(|entry| self.level.offset = entry.next_offset))
    }

    /// Goes into a directory of the current one, and returns true. Returns false if the name has gone, or is no directory.
    ///
    /// # Errors
    /// The directory cannot be opened, or is a mount point that the walk [refuses](Self::within_mount), with
    /// [`io::ErrorKind::CrossesDevices`]. The walk stays where it is.
    pub fn enter(&mut self, name: &OsStr) -> io::Result<bool> {
        let below = match self.open_directory(name) {
            Ok(below) => below,
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return Ok(false),
            Err(errno) => return Err(errno.into()),
        };
        self.close_farthest_ancestor()?;
        self.ancestors.push(Ancestor {
            level: mem::replace(&mut self.level, Level { name: name.to_owned(), ..Level::default() }),
            handle: Handle::Open(mem::replace(&mut self.directory, below)),
        });
        Ok(true)
    }

    /// Goes back to the parent, and returns the name of the directory that it has left. None in the top.
    ///
    /// # Errors
    /// The parent had been closed, and `..` no longer leads to it. The walk cannot go on then.
    pub fn leave(&mut self) -> io::Result<Option<OsString>> {
        let Some(Ancestor { level, handle }) = self.ancestors.pop() else { return Ok(None) };
        self.directory = match handle {
            Handle::Open(parent) => parent,
            Handle::Closed(identity) => self.reopen_parent(&identity, level.offset)?,
        };
        Ok(Some(mem::replace(&mut self.level, level).name))
    }

    fn open_directory(&self, name: &OsStr) -> Result<OwnedFd, Errno> {
        let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let open = |flags| fs::openat2(&self.directory, name, flags, Mode::empty(), self.resolve);
        match open(flags | OFlags::NOATIME) {
            // Only root and the owner may read without a trace.
            Err(Errno::PERM) => open(flags),
            opened => opened,
        }
    }

    /// Makes room for one more open ancestor.
    fn close_farthest_ancestor(&mut self) -> io::Result<()> {
        let Some(farthest) = self.ancestors.iter_mut().nth_back(MAX_OPEN_ANCESTORS - 1) else { return Ok(()) };
        let Handle::Open(directory) = &farthest.handle else { return Ok(()) };
        farthest.handle = Handle::Closed(Identity::of(directory)?);
        if !self.is_sorted {
            // These are read again from the offset, so that a level costs little more memory than its name.
            farthest.level.unvisited = VecDeque::new();
            farthest.level.is_listed = false;
        }
        Ok(())
    }

    fn reopen_parent(&self, expected: &Identity, offset: u64) -> io::Result<OwnedFd> {
        let parent = self.open_directory(OsStr::new(".."))?;
        // Otherwise a container that moves the directory up could lead the walk out of its tree.
        if Identity::of(&parent)? != *expected {
            return Err(io::Error::other("a directory was moved while it was being read"));
        }
        fs::seek(&parent, SeekFrom::Start(offset))?;
        Ok(parent)
    }

    /// Reads the next part of the current directory.
    fn list_more(&mut self) -> io::Result<()> {
        let mut buffer = [MaybeUninit::uninit(); LISTING_BYTES];
        let mut listing = RawDir::new(&self.directory, &mut buffer);
        loop {
            let listed = match listing.next() {
                // A directory that has been removed has no entries.
                None | Some(Err(Errno::NOENT)) => break,
                Some(listed) => listed?,
            };
            let name = OsStr::from_bytes(listed.file_name().to_bytes());
            if name != "." && name != ".." {
                let kind = match listed.file_type() {
                    // Not every file system lists types.
                    FileType::Unknown => fs::statat(&self.directory, name, AtFlags::SYMLINK_NOFOLLOW)
                        .map_or(FileType::Unknown, |stat| FileType::from_raw_mode(stat.st_mode)),
                    known => known,
                };
                let entry = Entry { name: name.to_owned(), kind, next_offset: listed.next_entry_cookie() };
                self.level.unvisited.push_back(entry);
            }
            if listing.is_buffer_empty() {
                return Ok(());
            }
        }
        self.level.is_listed = true;
        if self.is_sorted {
            self.level.unvisited.make_contiguous().sort_unstable_by(|one, other| one.name.cmp(&other.name));
        }
        Ok(())
    }
}

impl Identity {
    fn of(directory: &OwnedFd) -> io::Result<Self> {
        let stat = fs::fstat(directory)?;
        Ok(Self { device: stat.st_dev, inode: stat.st_ino })
    }
}
