//! Writes trees as a tar archive that GNU tar reads.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Seek as _, Write};
use std::mem::ManuallyDrop;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use mesh_base::tree::{Visit, Walk};
use rustix::fs::{self, AtFlags, FileType, OFlags, Stat};
use tar::{Builder, EntryType, Header};

use super::attributes::{Attributes, Subject};
use super::layout::{Layout, next_data};
use super::{Error, MAX_DEPTH, enter, open_regular};

/// What the caller of [`pack`] writes once it knows that the archive is good. [`unpack`](super::unpack()) takes none without it.
pub const END_OF_ARCHIVE: [u8; 1024] = [0; 1024];
/// The PAX comment of a directory that is the top of one of several trees.
pub(crate) const ONE_OF_SEVERAL: &[u8] = b"mesh volume";
/// A file with more ranges of data is written with its zeros, because readers limit the map of a sparse file to 1 MiB.
const MAX_EXTENTS: usize = 30_000;
/// The size of a header's field for the target of a link.
const LINK_FIELD_BYTES: usize = 100;

struct Packer<'a> {
    /// A builder that is dropped ends the archive, which would then pass for whole.
    archive: ManuallyDrop<Builder<&'a mut dyn Write>>,
    /// The first name of each file with several.
    linked: HashMap<(i128, i128), PathBuf>,
    /// The present entry's path in the archive.
    path: PathBuf,
}

/// Writes trees that nothing changes, each given by a name and its top. One is the archive's top, and several are directories with their
/// names. Sockets are left out, and times are whole seconds.
///
/// # Errors
/// A tree cannot be read, or the stream fails.
pub fn pack(trees: &[(String, PathBuf)], out: &mut dyn Write) -> Result<(), Error> {
    let archive = ManuallyDrop::new(Builder::new(out));
    let mut packer = Packer { archive, linked: HashMap::new(), path: PathBuf::new() };
    for (name, root) in trees {
        let packed = packer.tree(Some(name.as_str()).filter(|_| trees.len() > 1), root);
        packed.map_err(|source| Error { action: "archive", path: packer.path.clone(), source })?;
    }
    Ok(())
}

impl Packer<'_> {
    fn tree(&mut self, name: Option<&str>, root: &Path) -> io::Result<()> {
        self.linked.clear();
        self.path = name.unwrap_or(".").into();
        let (top, mut walk) = (self.path.clone(), Walk::open(root)?.sorted());
        self.directory(walk.directory(), name.map(|_| ("comment", ONE_OF_SEVERAL)))?;
        while let Some(visit) = walk.advance()? {
            let Visit::Entry(entry) = visit else { continue };
            self.path = top.join(PathBuf::from_iter(walk.names())).join(&entry.name);
            let stat = fs::statat(walk.directory(), &entry.name, AtFlags::SYMLINK_NOFOLLOW)?;
            match FileType::from_raw_mode(stat.st_mode) {
                FileType::Directory if walk.names().count() >= MAX_DEPTH => {
                    return Err(io::Error::other(format!("it is more than {MAX_DEPTH} directories deep")));
                }
                FileType::Directory => {
                    enter(&mut walk, entry.name.as_bytes())?;
                    self.directory(walk.directory(), None)?;
                }
                FileType::Socket | FileType::Unknown => {}
                kind => self.entry(walk.directory(), &entry.name, &stat, kind)?,
            }
        }
        Ok(())
    }

    fn directory(&mut self, directory: &OwnedFd, record: Option<(&str, &[u8])>) -> io::Result<()> {
        let stat = fs::fstat(directory)?;
        self.records(Some(Attributes::of(Subject::Open(directory.as_fd()), &stat)?), record)?;
        self.archive.append_data(&mut header(&stat, EntryType::Directory)?, &self.path, io::empty())
    }

    fn entry(&mut self, parent: &OwnedFd, name: &OsStr, stat: &Stat, kind: FileType) -> io::Result<()> {
        if stat.st_nlink > 1 {
            let inode = (stat.st_dev.into(), stat.st_ino.into());
            let first = self.linked.entry(inode).or_insert_with(|| self.path.clone()).clone();
            if first != self.path {
                return self.link(header(stat, EntryType::Link)?, None, first.as_os_str().as_bytes());
            }
        }
        let attributes = Some(Attributes::of(Subject::Entry(parent, name.as_bytes()), stat)?);
        let special = match kind {
            FileType::Symlink => {
                let target = fs::readlinkat(parent, name, Vec::new())?;
                return self.link(header(stat, EntryType::Symlink)?, attributes, target.as_bytes());
            }
            FileType::Fifo => EntryType::Fifo,
            FileType::CharacterDevice => EntryType::Char,
            FileType::BlockDevice => EntryType::Block,
            FileType::RegularFile | FileType::Directory | FileType::Socket | FileType::Unknown => {
                let (mut file, stat) = open_regular(parent, name.as_bytes(), OFlags::RDONLY | OFlags::NOATIME)?;
                self.archive.sparse(Layout::of(&stat) == Layout::Sparse && has_few_extents(&file)?);
                self.records(attributes, None)?;
                file.rewind()?;
                return self.archive.append_file(&self.path, &mut file);
            }
        };
        self.records(attributes, None)?;
        self.archive.append_data(&mut header(stat, special)?, &self.path, io::empty())
    }

    /// The target stays as it is spelt.
    fn link(&mut self, mut header: Header, attributes: Option<Attributes>, target: &[u8]) -> io::Result<()> {
        self.records(attributes, Some(("linkpath", target)).filter(|_| target.len() > LINK_FIELD_BYTES))?;
        header.set_link_name_literal(&target[..target.len().min(LINK_FIELD_BYTES)])?;
        self.archive.append_data(&mut header, &self.path, io::empty())
    }

    /// Writes the PAX records of the next entry.
    fn records(&mut self, attributes: Option<Attributes>, more: Option<(&str, &[u8])>) -> io::Result<()> {
        let mut extended = Vec::new();
        for (name, value) in attributes.iter().flat_map(Attributes::portable) {
            let name = str::from_utf8(name).ok().filter(|name| !name.contains('='));
            let name = name.ok_or_else(|| io::Error::other("tar cannot spell the name of its extended attribute"))?;
            extended.push((format!("SCHILY.xattr.{name}"), value));
        }
        let extended = extended.iter().map(|(key, value)| (key.as_str(), value.as_slice()));
        self.archive.append_pax_extensions(extended.chain(more))
    }
}

fn header(stat: &Stat, kind: EntryType) -> io::Result<Header> {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(0);
    header.set_mode(stat.st_mode & 0o7777);
    header.set_uid(stat.st_uid.into());
    header.set_gid(stat.st_gid.into());
    header.set_mtime(u64::try_from(i128::from(stat.st_mtime)).unwrap_or(0));
    header.set_device_major(fs::major(stat.st_rdev))?;
    header.set_device_minor(fs::minor(stat.st_rdev))?;
    Ok(header)
}

fn has_few_extents(file: &File) -> io::Result<bool> {
    let mut offset = 0;
    for _ in 0..MAX_EXTENTS {
        let Some(data) = next_data(file, offset)? else { return Ok(true) };
        offset = data.end;
    }
    Ok(false)
}
