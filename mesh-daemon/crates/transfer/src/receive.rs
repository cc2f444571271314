//! One pass of the receiver: it takes the sender's steps. Whatever those say, it changes nothing outside its tree.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read};
use std::num::NonZeroU64;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use mesh_base::tree::{self, Walk};
use rustix::fs::{self, Advice, AtFlags, FallocateFlags, FileType, Mode, OFlags};
use rustix::io::Errno;

use super::attributes::Subject;
use super::wire::{self, BLOCK, MAX_RUN, Name, Step, invalid};
use super::{Error, MAX_DEPTH, enter, joined, open_regular, open_root};

pub(crate) struct Receiver {
    top: OwnedFd,
    walk: Walk,
    /// Whether the sender has left the top.
    is_done: bool,
    /// With the size that it is to have, and whether it has that.
    file: Option<(File, u64, bool)>,
    path: Vec<Name>,
    buffer: Vec<u8>,
}

/// Takes one pass into a tree that nothing else changes. The caller syncs the file system.
///
/// # Errors
/// The tree cannot be written, or the stream fails or is invalid.
pub fn receive(root: &Path, from: &mut dyn Read) -> Result<(), Error> {
    take_pass(root, from, false)
}

/// Takes a pass of which any part may have been taken before. That gives the same tree, because a pass visits each name once.
pub(crate) fn receive_again(root: &Path, from: &mut dyn Read) -> Result<(), Error> {
    take_pass(root, from, true)
}

fn take_pass(root: &Path, from: &mut dyn Read, is_repeated: bool) -> Result<(), Error> {
    let failed = |names: &[Name], source| Error { action: "write", path: joined(root, names), source };
    let mut receiver = Receiver::new(root).map_err(|source| failed(&[], source))?;
    let mut record = Vec::new();
    while !receiver.is_done {
        let taken = wire::read(from, &mut record).and_then(|step| {
            if let Step::Open { name, is_new: true, .. } | Step::Make { name, .. } | Step::Link(name, _) = &step
                && is_repeated
            {
                receiver.take(Step::Remove(name.clone()), from)?;
            }
            receiver.take(step, from)
        });
        taken.map_err(|source| failed(&receiver.path, source))?;
    }
    Ok(())
}

impl Receiver {
    pub(crate) fn new(root: &Path) -> io::Result<Self> {
        let top = open_root(root)?;
        let walk = Walk::new(top.try_clone()?);
        Ok(Self { top, walk, is_done: false, file: None, path: Vec::new(), buffer: Vec::new() })
    }

    /// The directory that it has entered last.
    pub(crate) fn directory(&self) -> &OwnedFd {
        self.walk.directory()
    }

    /// The file that it has opened last.
    pub(crate) fn file(&self) -> io::Result<&File> {
        self.file.as_ref().map(|(file, ..)| file).ok_or_else(|| invalid("no file is open"))
    }

    pub(crate) fn take(&mut self, step: Step, from: &mut dyn Read) -> io::Result<()> {
        let depth = self.walk.names().count();
        if let Step::Enter(name)
        | Step::Remove(name)
        | Step::Open { name, .. }
        | Step::Make { name, .. }
        | Step::Link(name, _) = &step
        {
            self.path.truncate(depth);
            self.path.push(checked(name)?.to_vec());
        }
        let here = self.walk.directory();
        match step {
            Step::Enter(_) if depth >= MAX_DEPTH => return Err(invalid("the tree is too deep")),
            Step::Enter(name) => {
                fs::mkdirat(here, &name[..], Mode::RWXU)
                    .or_else(|it| if it == Errno::EXIST { Ok(()) } else { Err(it) })?;
                enter(&mut self.walk, &name)?;
            }
            Step::Leave(attributes) => {
                self.path.truncate(depth);
                attributes.apply(Subject::Open(here.as_fd()))?;
                self.is_done = self.walk.leave()?.is_none();
            }
            Step::Remove(name) => tree::remove_at(here, Path::new(OsStr::from_bytes(&name)))?,
            Step::Open { name, size, is_new: true } => {
                let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
                self.file = Some((fs::openat(here, &name[..], flags, Mode::RUSR)?.into(), size, size == 0));
            }
            Step::Open { name, size, is_new: false } => {
                let (file, _) = open_regular(here, &name, OFlags::WRONLY)?;
                file.set_len(size)?;
                self.file = Some((file, size, true));
            }
            Step::Make { name, attributes, device, target } => {
                match FileType::from_raw_mode(attributes.mode) {
                    FileType::Symlink => fs::symlinkat(&target[..], here, &name[..])?,
                    FileType::Unknown => return Err(invalid("a file has no known type")),
                    kind => fs::mknodat(here, &name[..], kind, Mode::empty(), device)?,
                }
                attributes.apply(Subject::Entry(here, &name))?;
            }
            Step::Link(name, path) => {
                let (first, parents) = path.split_last().ok_or_else(|| invalid("a link has no path"))?;
                let mut to_first = Walk::new(self.top.try_clone()?);
                parents.iter().try_for_each(|parent| enter(&mut to_first, checked(parent)?))?;
                fs::linkat(to_first.directory(), checked(first)?, here, &name[..], AtFlags::empty())?;
            }
            Step::Write { .. } | Step::Punch(_) | Step::Close(_) => self.change_file(step, from)?,
        }
        Ok(())
    }

    fn change_file(&mut self, step: Step, from: &mut dyn Read) -> io::Result<()> {
        let (file, size, has_size) = self.file.as_mut().ok_or_else(|| invalid("no file is open"))?;
        match step {
            Step::Write { offset, len } if len <= MAX_RUN => {
                self.buffer.resize(self.buffer.len().max(len), 0);
                from.read_exact(&mut self.buffer[..len])?;
                // XFS allocates ahead of a file that grows by writes, which would fill its small holes.
                if !*has_size && offset.checked_add(len as u64) != Some(*size) {
                    file.set_len(*size)?;
                }
                *has_size = true;
                file.write_all_at(&self.buffer[..len], offset)?;
                if len == MAX_RUN {
                    // This begins the writeback, which would otherwise all fall to the end of the pass.
                    let _advice = fs::fadvise(&*file, offset, NonZeroU64::new(len as u64), Advice::DontNeed);
                }
            }
            Step::Punch(block) => {
                let (offset, flags) =
                    (block.saturating_mul(BLOCK), FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE);
                match fs::fallocate(&*file, flags, offset, BLOCK) {
                    Err(Errno::OPNOTSUPP) => {
                        let len = usize::try_from(size.saturating_sub(offset).min(BLOCK)).unwrap_or(0);
                        file.write_all_at(&vec![0; len], offset)?;
                    }
                    punched => punched?,
                }
            }
            Step::Close(attributes) => {
                if !*has_size {
                    file.set_len(*size)?;
                }
                attributes.apply(Subject::Open(file.as_fd()))?;
                self.file = None;
            }
            _ => return Err(invalid("a write is too long")),
        }
        Ok(())
    }
}

fn checked(name: &[u8]) -> io::Result<&[u8]> {
    let is_plain = !matches!(name, b"" | b"." | b"..") && !name.contains(&b'/');
    if is_plain { Ok(name) } else { Err(invalid("a name leads out of its directory")) }
}
