//! Fills a tree from a tar archive, by turning its entries into the steps of a pass. The receiver keeps those inside the tree.

use std::io::{self, BufRead, Read};
use std::os::fd::AsFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path};

use mesh_archive::{BLOCK_BYTES, TarEntry, TarReader, decompress};
use rustix::fs::{self, AtFlags, FileType, Mode};
use tar::EntryType;

use super::Error;
use super::attributes::{Attributes, Subject};
use super::layout::PAGE;
use super::pack::ONE_OF_SEVERAL;
use super::receive::Receiver;
use super::wire::{MAX_RUN, Name, Step, invalid};

/// The mode of a directory for which the archive has no entry.
const IMPLIED_MODE: Mode = Mode::from_raw_mode(0o755);

/// What to take from an archive.
#[derive(Debug, Clone, Copy)]
pub enum Part<'a> {
    /// All of it, or the tree of this name if [`pack`](super::pack()) has written several.
    Tree(&'a str),
    /// What is below this directory.
    Directory(&'a str),
}

struct Unpacker<'a> {
    receiver: Receiver,
    /// The directories that the receiver has entered, with the attributes that they get when it leaves. The top has no name.
    entered: Vec<(Name, Attributes)>,
    /// The names before each path that is wanted.
    prefix: Vec<Name>,
    progress: &'a mut dyn FnMut(u64) -> io::Result<()>,
}

/// Fills an empty tree that nothing else changes from an archive, which may be compressed. `progress` is told of each further number of
/// bytes, and its error ends the work. The caller syncs the file system.
///
/// # Errors
/// The tree cannot be written, or the stream fails, is no archive, ends early or lacks the part.
pub fn unpack(
    from: impl BufRead + Send,
    part: Part<'_>,
    root: &Path,
    progress: &mut dyn FnMut(u64) -> io::Result<()>,
) -> Result<(), Error> {
    let unreadable = |source| Error { action: "read", path: "the archive".into(), source };
    let unwritable = |source| Error { action: "write", path: root.into(), source };
    let mut archive = TarReader::new(decompress(from).map_err(unreadable)?);
    let mut next = archive.next_entry().map_err(unreadable)?;
    let directory = match part {
        Part::Tree(_) if next.as_ref().is_none_or(|first| first.comment() != Some(ONE_OF_SEVERAL)) => "",
        Part::Tree(name) | Part::Directory(name) => name,
    };
    let (receiver, prefix) =
        (Receiver::new(root).map_err(unwritable)?, names(Path::new(directory)).map_err(unreadable)?);
    let mut unpacker = Unpacker { receiver, entered: Vec::new(), prefix, progress };
    unpacker.note_entered(Name::new()).map_err(unwritable)?;
    let mut has_part = false;
    while let Some(entry) = next {
        let taken = unpacker.entry(&entry, &mut archive);
        has_part |= taken.map_err(|source| Error { action: "unpack", path: entry.path, source })?;
        next = archive.next_entry().map_err(unreadable)?;
    }
    // The reader has taken the first of the two blocks that end an archive. A compressed stream has its checksum after those.
    let missing = if io::copy(&mut archive.into_inner(), &mut io::sink()).map_err(unreadable)? < BLOCK_BYTES {
        "it ends early, as when its export has failed".to_owned()
    } else if !has_part {
        format!("it has nothing in {directory}/")
    } else {
        return unpacker.leave_down_to(0).map_err(unwritable);
    };
    Err(unreadable(io::Error::new(io::ErrorKind::InvalidData, missing)))
}

impl Unpacker<'_> {
    /// Returns whether the entry is wanted. It replaces an earlier one of its name.
    fn entry(&mut self, entry: &TarEntry, archive: &mut TarReader<impl Read>) -> io::Result<bool> {
        let path = names(&entry.path)?;
        let Some(path) = path.strip_prefix(&self.prefix[..]) else { return Ok(false) };
        let kind = match entry.kind {
            EntryType::XGlobalHeader => return Ok(false),
            _ if entry.is_pax_sparse() => {
                return Err(invalid("its holes are in the PAX format: use `tar --format=gnu`"));
            }
            EntryType::Directory => {
                self.go_to(path)?;
                let attributes = Attributes::of_entry(entry, FileType::Directory)?;
                if let Some((_, own)) = self.entered.last_mut() {
                    *own = attributes;
                }
                return Ok(true);
            }
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse | EntryType::Link => {
                FileType::RegularFile
            }
            EntryType::Symlink => FileType::Symlink,
            EntryType::Fifo => FileType::Fifo,
            EntryType::Char => FileType::CharacterDevice,
            EntryType::Block => FileType::BlockDevice,
            _ => return Err(invalid("it is of no known type")),
        };
        let (name, parents) = path.split_last().ok_or_else(|| invalid("it is no directory"))?;
        let (name, attributes) = (name.clone(), Attributes::of_entry(entry, kind)?);
        let target = entry.link.as_deref().unwrap_or(Path::new(""));
        self.go_to(parents)?;
        self.step(Step::Remove(name.clone()))?;
        (self.progress)(PAGE as u64)?;
        if entry.kind == EntryType::Link {
            let first = names(target)?.strip_prefix(&self.prefix[..]).map(<[Name]>::to_vec);
            self.step(Step::Link(name, first.ok_or_else(|| invalid("it is a link to a file that is left out"))?))?;
        } else if kind == FileType::RegularFile {
            self.step(Step::Open { name, size: entry.size, is_new: true })?;
            self.content(archive)?;
            self.step(Step::Close(attributes))?;
        } else {
            let device = entry.device.map_or(0, |(major, minor)| fs::makedev(major, minor));
            self.step(Step::Make { name, attributes, device, target: target.as_os_str().as_bytes().to_vec() })?;
        }
        Ok(true)
    }

    fn content(&mut self, archive: &mut TarReader<impl Read>) -> io::Result<()> {
        let mut offset = 0;
        loop {
            let (hole, data) = archive.skip_hole();
            offset += hole;
            let len = usize::try_from(data).map_or(MAX_RUN, |data| data.min(MAX_RUN));
            if len == 0 {
                return Ok(());
            }
            self.receiver.take(Step::Write { offset, len }, archive)?;
            offset += len as u64;
            (self.progress)(len as u64)?;
        }
    }

    fn go_to(&mut self, path: &[Name]) -> io::Result<()> {
        let shared = self.entered.iter().skip(1).zip(path).take_while(|((own, _), name)| own == *name).count();
        self.leave_down_to(1 + shared)?;
        for name in path.iter().skip(shared) {
            let is_new = fs::statat(self.receiver.directory(), &name[..], AtFlags::SYMLINK_NOFOLLOW).is_err();
            self.step(Step::Enter(name.clone()))?;
            if is_new {
                fs::fchmod(self.receiver.directory(), IMPLIED_MODE)?;
                (self.progress)(PAGE as u64)?;
            }
            self.note_entered(name.clone())?;
        }
        Ok(())
    }

    /// A directory that the archive has left before keeps what it has got then.
    fn note_entered(&mut self, name: Name) -> io::Result<()> {
        let directory = self.receiver.directory();
        self.entered.push((name, Attributes::of(Subject::Open(directory.as_fd()), &fs::fstat(directory)?)?));
        Ok(())
    }

    fn leave_down_to(&mut self, count: usize) -> io::Result<()> {
        let left = self.entered.split_off(count);
        left.into_iter().rev().try_for_each(|(_, attributes)| self.step(Step::Leave(attributes)))
    }

    fn step(&mut self, step: Step) -> io::Result<()> {
        self.receiver.take(step, &mut io::empty())
    }
}

/// A leading slash is dropped, as by tar.
fn names(path: &Path) -> io::Result<Vec<Name>> {
    let name = |part| match part {
        Component::Normal(name) => Some(Ok(name.as_bytes().to_vec())),
        Component::ParentDir => Some(Err(invalid("its path leads out of the archive"))),
        Component::Prefix(_) | Component::RootDir | Component::CurDir => None,
    };
    path.components().filter_map(name).collect()
}
