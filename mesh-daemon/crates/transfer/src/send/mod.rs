//! One pass of the sender: it walks the tree and the last manifest side by side, and writes the differences and the next manifest.

mod content;

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::ffi::OsStringExt as _;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use mesh_base::tree::Walk;
use rustix::fs::{self, AtFlags, FileType, OFlags, Stat};
use rustix::io::Errno;

use super::attributes::{Attributes, Subject};
use super::receive::Receiver;
use super::wire::{self, MAX_RUN, Name, Record, Shape, Signature, Step};
use super::{Baselines, Error, MAX_DEPTH, Writers, enter, joined, open_regular};

/// The streams of one pass.
pub struct Pass<'a> {
    /// The manifest of what the receiver has.
    pub before: &'a mut dyn Read,
    /// Gets the manifest of what it has after this pass.
    pub after: &'a mut dyn Write,
    /// Leads to [`receive`](super::receive()).
    pub out: &'a mut dyn Write,
    /// Whether the tree may change meanwhile.
    pub writers: Writers,
    /// Is told of each further number of bytes that the pass has gone through. An error ends the pass.
    pub progress: &'a mut dyn FnMut(u64) -> io::Result<()>,
}

/// What a pass has done.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Summary {
    /// The bytes of files that it has sent or cloned.
    pub changed_bytes: u64,
    /// The time that [`Pass::out`] has taken.
    pub waited: Duration,
}

impl std::ops::AddAssign for Summary {
    fn add_assign(&mut self, other: Self) {
        self.changed_bytes += other.changed_bytes;
        self.waited += other.waited;
    }
}

/// A receiver in this process, which takes the steps in place of [`Pass::out`].
pub(crate) struct Local {
    pub(crate) receiver: Receiver,
    /// Whether its files share the blocks of the originals, which are then not read.
    pub(crate) clones: bool,
}

struct Sender<'a> {
    pass: Pass<'a>,
    local: Option<Local>,
    baselines: Option<&'a mut Baselines>,
    summary: Summary,
    /// The next record of the last manifest, once it is read.
    next: Option<Record>,
    path: Vec<Name>,
    /// How many directories of the path the receiver has entered.
    entered: usize,
    /// The first name of each file with several.
    linked: HashMap<(i128, i128), FirstName>,
    /// The encoding of the record that was read last.
    record: Vec<u8>,
    run: Vec<u8>,
}

/// Writes the manifest of a receiver's tree, with which a sender can begin. It compares all bytes then.
///
/// # Errors
/// The tree cannot be read, or the stream fails.
pub fn describe(root: &Path, after: &mut dyn Write) -> Result<(), Error> {
    let mut nothing = Vec::new();
    wire::write(&mut nothing, &Record::End).map_err(|source| Error {
        action: "describe",
        path: root.into(),
        source,
    })?;
    let (before, writers) = (&mut &nothing[..], Writers::Still);
    Pass { before, after, out: &mut io::sink(), writers, progress: &mut |_| Ok(()) }.send(root).map(drop)
}

impl<'a> Pass<'a> {
    /// Sends what differs. A file that goes or changes meanwhile is left to the next pass.
    ///
    /// # Errors
    /// The tree cannot be read, or a stream fails.
    pub fn send(self, root: &Path) -> Result<Summary, Error> {
        self.run(root, None, None)
    }

    /// Sends what differs, and reads of a file with a baseline only the ranges that have been written.
    ///
    /// # Errors
    /// The tree cannot be read or cloned, or a stream fails.
    pub fn send_with(self, root: &Path, baselines: &'a mut Baselines) -> Result<Summary, Error> {
        baselines.begin_pass();
        self.run(root, None, Some(baselines))
    }

    pub(crate) fn run(
        self,
        root: &Path,
        local: Option<Local>,
        baselines: Option<&'a mut Baselines>,
    ) -> Result<Summary, Error> {
        let action = if local.is_some() { "copy" } else { "read" };
        let mut sender = Sender {
            pass: self,
            local,
            baselines,
            summary: Summary::default(),
            next: None,
            path: Vec::new(),
            entered: 0,
            linked: HashMap::new(),
            record: Vec::new(),
            run: vec![0; MAX_RUN],
        };
        let sent = Walk::open(root).and_then(|walk| sender.tree(walk.sorted()));
        sent.map(|()| sender.summary).map_err(|source| Error { action, path: joined(root, &sender.path), source })
    }
}

impl Sender<'_> {
    fn tree(&mut self, mut walk: Walk) -> io::Result<()> {
        let mut levels = vec![Level { is_known: true, is_changed: true }];
        while let Some(&level) = levels.last() {
            if self.path.len() > MAX_DEPTH {
                return Err(io::Error::other(format!("it is more than {MAX_DEPTH} directories deep")));
            }
            let Some(entry) = walk.next_entry()? else {
                self.finish_directory(walk.directory(), level)?;
                walk.leave()?;
                levels.pop();
                self.path.pop();
                continue;
            };
            let name = entry.name.into_vec();
            let known = if level.is_known { self.seek(Some(&name))? } else { None };
            self.path.push(name.clone());
            match self.entry(&mut walk, name, known)? {
                Some(below) => levels.push(below),
                None => drop(self.path.pop()),
            }
        }
        Ok(())
    }

    fn finish_directory(&mut self, directory: &OwnedFd, level: Level) -> io::Result<()> {
        if level.is_known {
            self.seek(None)?;
            self.take()?;
        }
        self.note(&Record::End)?;
        if level.is_changed || self.entered == self.path.len() {
            let attributes = Attributes::of(Subject::Open(directory.as_fd()), &fs::fstat(directory)?)?;
            self.step(self.path.len(), Step::Leave(attributes))?;
            self.entered = self.path.len().saturating_sub(1);
        }
        Ok(())
    }

    /// Removes the manifest's entries before a name, or all that are left, and returns the one with that name.
    fn seek(&mut self, name: Option<&Name>) -> io::Result<Option<Known>> {
        while matches!(self.peek()?, Record::Entry(known, ..) if name.is_none_or(|name| known <= name)) {
            let Record::Entry(known, shape, signature) = self.take()? else { break };
            if Some(&known) == name {
                return Ok(Some((shape, signature)));
            }
            self.remove(self.path.len(), known, &shape)?;
        }
        Ok(None)
    }

    /// Sends an entry. If that is a directory, the walk enters it, and its level is returned.
    fn entry(&mut self, walk: &mut Walk, name: Name, known: Option<Known>) -> io::Result<Option<Level>> {
        let depth = self.path.len() - 1;
        let found = match self.open(walk, &name, known.as_ref()) {
            Err(error) if has_changed(&error) => None,
            found => Some(found?),
        };
        let is_kept = match (&known, &found) {
            (Some((shape, _)), Some(found)) => found.shape == *shape && !found.content.is_made_anew(),
            (None, _) | (_, None) => false,
        };
        if let Some((shape, _)) = known.as_ref().filter(|_| !is_kept) {
            self.remove(depth, name.clone(), shape)?;
        }
        let Some(Found { shape, stat, content }) = found else { return Ok(None) };
        let signature = known.and_then(|it| it.1).filter(|it| *it == signature(&stat));
        let proof = signature.or_else(|| self.proof(&stat));
        self.note(&Record::Entry(name.clone(), shape.clone(), proof))?;
        match (content, shape) {
            (Content::Directory, _) => {
                return Ok(Some(Level { is_known: is_kept, is_changed: !is_kept || signature.is_none() }));
            }
            (Content::File(file), _) if self.local.as_ref().is_some_and(|local| local.clones) => {
                self.cloned_file(name, &file, &stat, is_kept)
            }
            (Content::File(file), _) => self.file(name, &file, &stat, is_kept),
            (Content::Other(attributes, target), _) => {
                self.step(depth, Step::Make { name, attributes, device: stat.st_rdev, target })
            }
            (Content::Unchanged | Content::NewLink, Shape::Link(path)) if !is_kept => {
                self.step(depth, Step::Link(name, path))
            }
            (Content::Unchanged, Shape::File) => self.unchanged_file(&stat),
            (Content::Unchanged | Content::NewLink, _) => Ok(()),
        }?;
        Ok(None)
    }

    fn open(&mut self, walk: &mut Walk, name: &[u8], known: Option<&Known>) -> io::Result<Found> {
        let parent = walk.directory();
        let mut stat = fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let (kind, inode) = (FileType::from_raw_mode(stat.st_mode), (stat.st_dev.into(), stat.st_ino.into()));
        let is_linked = stat.st_nlink > 1 && kind != FileType::Directory;
        if let Some(first) = self.linked.get(&inode).filter(|_| is_linked) {
            let content = if first.is_made_anew { Content::NewLink } else { Content::Unchanged };
            return Ok(Found { shape: Shape::Link(first.path.clone()), stat, content });
        }
        let shape = match kind {
            FileType::Directory => Shape::Directory,
            FileType::RegularFile => Shape::File,
            _ => Shape::Other,
        };
        let content = match shape {
            Shape::Directory => enter(walk, name).map(|()| Content::Directory)?,
            _ if known == Some(&(shape.clone(), Some(signature(&stat)))) => Content::Unchanged,
            Shape::File => {
                let file;
                (file, stat) = open_regular(parent, name, OFlags::RDONLY | OFlags::NOATIME)?;
                Content::File(file)
            }
            Shape::Other | Shape::Link(_) => {
                let target =
                    (kind == FileType::Symlink).then(|| fs::readlinkat(parent, name, Vec::new())).transpose()?;
                let attributes = Attributes::of(Subject::Entry(parent, name), &stat)?;
                Content::Other(attributes, target.map(|it| it.into_bytes()).unwrap_or_default())
            }
        };
        if is_linked {
            self.linked.insert(inode, FirstName { path: self.path.clone(), is_made_anew: content.is_made_anew() });
        }
        Ok(Found { shape, stat, content })
    }

    /// Gives the receiver a step, and the bytes that follow it.
    fn emit(&mut self, step: Step, mut bytes: &[u8]) -> io::Result<()> {
        match &mut self.local {
            Some(local) => local.receiver.take(step, &mut bytes),
            None => {
                let begun = Instant::now();
                let sent = wire::write(self.pass.out, &step).and_then(|()| self.pass.out.write_all(bytes));
                self.summary.waited += begun.elapsed();
                sent
            }
        }
    }

    /// Removes an entry of the manifest, whose record has been taken.
    fn remove(&mut self, depth: usize, name: Name, shape: &Shape) -> io::Result<()> {
        let has_end = |shape: &Shape| usize::from(matches!(shape, Shape::Directory | Shape::File));
        let mut open = has_end(shape);
        while open > 0 {
            match self.take()? {
                Record::Entry(_, shape, _) => open += has_end(&shape),
                Record::Block(..) => {}
                Record::End => open -= 1,
            }
        }
        self.step(depth, Step::Remove(name))
    }

    /// Sends a step for the directory at this depth of the path. The receiver enters only directories in which something changes.
    fn step(&mut self, depth: usize, step: Step) -> io::Result<()> {
        for name in Vec::from_iter(self.path.iter().take(depth).skip(self.entered).cloned()) {
            self.emit(Step::Enter(name), &[])?;
        }
        self.entered = depth;
        self.emit(step, &[])
    }

    /// The signature of a file, if any later change alters that.
    fn proof(&self, stat: &Stat) -> Option<Signature> {
        let Writers::Running { settled: Some(settled) } = self.pass.writers else { return None };
        let settled = settled.duration_since(SystemTime::UNIX_EPOCH).ok()?;
        Some(signature(stat)).filter(|[.., ctime]| i128::try_from(settled.as_nanos()).is_ok_and(|at| *ctime < at))
    }

    fn note(&mut self, record: &Record) -> io::Result<()> {
        wire::write(self.pass.after, record)
    }

    fn peek(&mut self) -> io::Result<&Record> {
        let next = self.take()?;
        Ok(self.next.insert(next))
    }

    fn take(&mut self) -> io::Result<Record> {
        self.next.take().map_or_else(|| wire::read(self.pass.before, &mut self.record), Ok)
    }
}

/// What the last manifest has of an entry.
type Known = (Shape, Option<Signature>);

/// A directory that the walk has entered.
#[derive(Clone, Copy)]
struct Level {
    /// Whether the last manifest has its entries next.
    is_known: bool,
    /// Whether its own attributes may differ from the receiver's.
    is_changed: bool,
}

struct Found {
    shape: Shape,
    stat: Stat,
    content: Content,
}

enum Content {
    /// The walk has entered it.
    Directory,
    File(File),
    /// With the target, if it is a symbolic link.
    Other(Attributes, Vec<u8>),
    /// Its signature is that of the manifest, or it is a further name of a file.
    Unchanged,
    /// A further name of a special file that the receiver has made anew, which has parted it from that name.
    NewLink,
}

impl Content {
    /// Whether the receiver must replace what it has of this name. It changes only directories and regular files in place.
    fn is_made_anew(&self) -> bool {
        matches!(self, Self::Other(..) | Self::NewLink)
    }
}

struct FirstName {
    path: Vec<Name>,
    is_made_anew: bool,
}

fn signature(stat: &Stat) -> Signature {
    let ctime = i128::from(stat.st_ctime) * 1_000_000_000 + i128::from(stat.st_ctime_nsec);
    [stat.st_dev.into(), stat.st_ino.into(), stat.st_size.into(), ctime]
}

/// Whether an entry has gone, or become another kind, since the directory was read.
fn has_changed(error: &io::Error) -> bool {
    let kinds = [Errno::NOTDIR, Errno::LOOP, Errno::INVAL];
    error.kind() == io::ErrorKind::NotFound || Errno::from_io_error(error).is_some_and(|it| kinds.contains(&it))
}
