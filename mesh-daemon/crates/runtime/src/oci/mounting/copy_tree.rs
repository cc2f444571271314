//! Copies a directory tree with owners, modes, times, extended attributes and hard links.
//!
//! A running container may change the destination meanwhile, so `cp` could be led to the host's files. Here each entry is
//! reached through the descriptor of its directory, and no symlink is followed.

use std::collections::HashMap;
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;

use super::path_of;
use crate::oci::rootfs::open_below;

/// Maximum nesting of directories; each level holds three descriptors. A deeper tree is an error.
const MAX_DEPTH: usize = 256;
/// XATTR_LIST_MAX and XATTR_SIZE_MAX of linux/limits.h.
const XATTR_BYTES: usize = 64 << 10;

struct TreeCopy<'a> {
    root: &'a File,
    /// The first copy of each file with several links, relative to the root.
    linked: HashMap<(u64, u64), PathBuf>,
}

/// Copies the content of the directory `from` into `to`.
pub(super) fn copy_content(from: &Path, to: &File) -> io::Result<()> {
    TreeCopy { root: to, linked: HashMap::new() }.directory(from, to, Path::new(""))
}

impl TreeCopy<'_> {
    fn directory(&mut self, from: &Path, to: &File, below: &Path) -> io::Result<()> {
        if below.components().count() > MAX_DEPTH {
            return Err(io::Error::other(format!("the files are more than {MAX_DEPTH} levels deep")));
        }
        for entry in fs::read_dir(from)? {
            let name = entry?.file_name();
            self.entry(&from.join(&name), &path_of(to).join(&name), &below.join(&name))?;
        }
        Ok(())
    }

    fn entry(&mut self, from: &Path, to: &Path, below: &Path) -> io::Result<()> {
        let source = open_entry(from)?;
        let found = source.metadata()?;
        if !found.is_dir() && found.nlink() > 1 {
            let first = self.linked.entry((found.dev(), found.ino())).or_insert_with(|| below.to_owned());
            if let (true, Some(parent), Some(name)) = (first != below, first.parent(), first.file_name()) {
                let parent = open_below(&path_of(self.root), parent, OFlags::PATH | OFlags::DIRECTORY)?;
                return fs::hard_link(path_of(&parent).join(name), to);
            }
        }
        match FileType::from_raw_mode(found.mode()) {
            FileType::Directory => {
                fs::create_dir(to)?;
                self.directory(&path_of(&source), &open_directory(to)?, below)?;
            }
            FileType::RegularFile => drop(io::copy(&mut File::open(path_of(&source))?, &mut File::create_new(to)?)?),
            FileType::Symlink => symlink(fs::read_link(from)?, to)?,
            special => rustix::fs::mknodat(CWD, to, special, Mode::empty(), found.rdev())?,
        }
        copy_attributes(from, to)?;
        Ok(rustix::fs::utimensat(CWD, to, &times(&found), AtFlags::SYMLINK_NOFOLLOW)?)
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
