//! Copies a directory tree with owners, modes, times, extended attributes and hard links.
//!
//! A running container may change the destination meanwhile, so `cp` could be led to the host's files. Here each entry is
//! reached through the descriptor of its directory, and no symlink is followed.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::path::Path;

use mesh_base::tree::{Visit, Walk};
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;

use super::path_of;

/// XATTR_LIST_MAX and XATTR_SIZE_MAX of linux/limits.h.
const XATTR_BYTES: usize = 64 << 10;

struct TreeCopy<'a> {
    root: &'a File,
    from: Walk,
    to: Walk,
    /// The directories that have been copied, and the first copy of each file with several links. Whole paths would take memory
    /// by the square of the depth.
    places: Vec<Place>,
    /// The place of the current directory. None for the root.
    current: Option<usize>,
    /// The place of each file with several links, by its device and inode.
    linked: HashMap<(u64, u64), usize>,
}

/// An entry of the copy.
struct Place {
    parent: Option<usize>,
    name: OsString,
}

/// Copies the content of the directory `from` into `to`.
pub(super) fn copy_content(from: &Path, to: &File) -> io::Result<()> {
    let mut copy = TreeCopy {
        root: to,
        from: Walk::open(from)?,
        to: Walk::new(to.try_clone()?.into()),
        places: Vec::new(),
        current: None,
        linked: HashMap::new(),
    };
    while let Some(visit) = copy.from.advance()? {
        match visit {
            Visit::Entry(entry) if entry.kind == FileType::Directory => copy.enter(&entry.name)?,
            Visit::Entry(entry) => copy.file(&entry.name)?,
            Visit::Left(name) => copy.leave(&name)?,
        }
    }
    Ok(())
}

impl TreeCopy<'_> {
    fn enter(&mut self, name: &OsStr) -> io::Result<()> {
        fs::create_dir(self.to.path_to(name))?;
        if !(self.from.enter(name)? && self.to.enter(name)?) {
            return Err(Errno::NOENT.into());
        }
        self.current = Some(self.add_place(name));
        Ok(())
    }

    /// A directory gets its attributes last, because its entries change its times.
    fn leave(&mut self, name: &OsStr) -> io::Result<()> {
        self.to.leave()?;
        self.current = self.current.and_then(|place| self.places[place].parent);
        self.finish(name, &fs::symlink_metadata(self.from.path_to(name))?)
    }

    /// Copies an entry that is no directory.
    fn file(&mut self, name: &OsStr) -> io::Result<()> {
        let (from, to) = (self.from.path_to(name), self.to.path_to(name));
        let source = open_entry(&from)?;
        let found = source.metadata()?;
        if found.nlink() > 1 {
            let inode = (found.dev(), found.ino());
            if let Some(first) = self.linked.get(&inode) {
                return self.link(&self.places[*first], &to);
            }
            let place = self.add_place(name);
            self.linked.insert(inode, place);
        }
        match FileType::from_raw_mode(found.mode()) {
            FileType::RegularFile => drop(io::copy(&mut File::open(path_of(&source))?, &mut File::create_new(to)?)?),
            FileType::Symlink => symlink(fs::read_link(from)?, to)?,
            special => rustix::fs::mknodat(CWD, to, special, Mode::empty(), found.rdev())?,
        }
        self.finish(name, &found)
    }

    fn link(&self, first: &Place, to: &Path) -> io::Result<()> {
        let parent_of = |place: &Place| place.parent.map(|parent| &self.places[parent]);
        let ancestors = Vec::from_iter(std::iter::successors(parent_of(first), |place| parent_of(place)));
        let mut walk = Walk::new(self.root.try_clone()?.into());
        for ancestor in ancestors.into_iter().rev() {
            if !walk.enter(&ancestor.name)? {
                return Err(Errno::NOENT.into());
            }
        }
        fs::hard_link(walk.path_to(&first.name), to)
    }

    fn finish(&self, name: &OsStr, original: &Metadata) -> io::Result<()> {
        copy_attributes(&self.from.path_to(name), &self.to.path_to(name))?;
        Ok(rustix::fs::utimensat(self.to.directory(), name, &times(original), AtFlags::SYMLINK_NOFOLLOW)?)
    }

    fn add_place(&mut self, name: &OsStr) -> usize {
        self.places.push(Place { parent: self.current, name: name.to_owned() });
        self.places.len() - 1
    }
}

/// Copies owner, mode and extended attributes. The owner goes first, because changing it clears set-ID bits and capabilities.
pub(super) fn copy_attributes(from: &Path, to: &Path) -> io::Result<()> {
    let (found, copy) = (fs::symlink_metadata(from)?, open_entry(to)?);
    let current = copy.metadata()?;
    if (current.uid(), current.gid()) != (found.uid(), found.gid()) {
        lchown(to, Some(found.uid()), Some(found.gid()))?;
    }
    if !current.is_symlink() && current.mode() != found.mode() {
        fs::set_permissions(path_of(&copy), Permissions::from_mode(found.mode() & 0o7777))?;
    }
    let mut names = vec![0; XATTR_BYTES];
    let length = rustix::fs::llistxattr(from, &mut names[..]).or_else(unless_unsupported)?;
    // The volume keeps the label that all containers share.
    for name in names[..length].split(|byte| *byte == 0).filter(|name| !matches!(*name, b"" | b"security.selinux")) {
        let mut value = vec![0; XATTR_BYTES];
        let length = rustix::fs::lgetxattr(from, name, &mut value[..])?;
        rustix::fs::lsetxattr(to, name, &value[..length], XattrFlags::empty()).or_else(unless_unsupported)?;
    }
    Ok(())
}

fn unless_unsupported<T: Default>(errno: Errno) -> Result<T, Errno> {
    if errno == Errno::NOTSUP { Ok(T::default()) } else { Err(errno) }
}

fn times(of: &Metadata) -> Timestamps {
    Timestamps {
        last_access: Timespec { tv_sec: of.atime(), tv_nsec: of.atime_nsec() },
        last_modification: Timespec { tv_sec: of.mtime(), tv_nsec: of.mtime_nsec() },
    }
}

/// Opens a directory that is no symlink.
pub(super) fn open_directory(path: &Path) -> io::Result<File> {
    Ok(rustix::fs::open(path, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?.into())
}

fn open_entry(path: &Path) -> io::Result<File> {
    Ok(rustix::fs::open(path, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?.into())
}

#[test]
fn a_copy_has_the_kinds_links_modes_and_times_of_its_original() {
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let old = |name: &str| from.path().join(name);
    fs::create_dir(old("folder")).unwrap();
    fs::write(old("folder/file"), "text").unwrap();
    fs::set_permissions(old("folder/file"), Permissions::from_mode(0o4751)).unwrap();
    fs::hard_link(old("folder/file"), old("same")).unwrap();
    symlink("/nowhere", old("link")).unwrap();
    nix::unistd::mkfifo(&old("pipe"), nix::sys::stat::Mode::S_IRUSR).unwrap();
    File::open(old("folder")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    copy_content(from.path(), &open_directory(to.path()).unwrap()).unwrap();
    for name in ["folder", "folder/file", "same", "link", "pipe"] {
        let facts = |root: &Path| {
            let found = fs::symlink_metadata(root.join(name)).unwrap();
            (found.mode(), found.nlink(), found.modified().unwrap(), fs::read_link(root.join(name)).ok())
        };
        assert_eq!(facts(to.path()), facts(from.path()), "{name}");
    }
    assert_eq!(fs::read_to_string(to.path().join("same")).unwrap(), "text");
}

#[test]
fn a_copy_reaches_beyond_the_longest_path() {
    let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (directory, depth) = (OsStr::new("a-directory"), 600);
    let mut original = Walk::open(from.path()).unwrap();
    for _ in 0..depth {
        fs::create_dir(original.path_to(directory)).unwrap();
        assert!(original.enter(directory).unwrap());
    }
    let [file, same] = ["file", "same"].map(OsStr::new);
    fs::write(original.path_to(file), "text").unwrap();
    fs::hard_link(original.path_to(file), original.path_to(same)).unwrap();

    copy_content(from.path(), &open_directory(to.path()).unwrap()).unwrap();
    let mut copy = Walk::open(to.path()).unwrap();
    while copy.enter(directory).unwrap() {}
    assert_eq!(copy.names().count(), depth);
    assert_eq!(fs::read_to_string(copy.path_to(same)).unwrap(), "text");
    assert_eq!(fs::metadata(copy.path_to(file)).unwrap().nlink(), 2);
    [from, to].iter().for_each(|top| mesh_base::tree::remove(top.path()).unwrap());
}
