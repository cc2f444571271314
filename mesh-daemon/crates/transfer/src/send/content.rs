//! The sender's work on the bytes of a regular file: it finds the blocks that differ from the manifest, and sends those.

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileExt as _;

use rustix::fs::{self, Advice, Stat};

use super::Sender;
use crate::Writers;
use crate::attributes::{Attributes, Subject};
use crate::clones::{Pair, Suspects};
use crate::layout::{Layout, PAGE, next_data};
use crate::parallel::{self, pieces};
use crate::wire::{self, BLOCK, MAX_RUN, Name, Record, Step};

const BLOCK_LEN: usize = BLOCK as usize;
/// While the writers stand still, all threads hash this much before the sender compares it and reports its progress.
const WINDOW_BYTES: u64 = 256 << 20;
/// A thread takes this much of the window at a time.
const SHARE_BYTES: u64 = 2 << 20;
/// It reads this much at a time, which stays in its cache until it is hashed.
const READ_LEN: usize = 3 * BLOCK_LEN;
/// The disk is asked for so many ranges of a clone at once.
const RANGES_AHEAD: usize = 64;

/// A file whose blocks are read.
#[derive(Clone, Copy)]
struct Source<'a> {
    file: &'a File,
    layout: Layout,
    /// Whether the last manifest has its blocks next.
    is_known: bool,
}

impl Sender<'_> {
    pub(super) fn unchanged_file(&mut self, stat: &Stat) -> io::Result<()> {
        self.baselines.iter_mut().for_each(|baselines| baselines.keep(&self.path));
        self.keep_blocks(u64::MAX)?;
        self.take()?;
        self.note(&Record::End)?;
        (self.pass.progress)(u64::try_from(i128::from(stat.st_blocks) * 512).unwrap_or(0))
    }

    /// The manifest has no blocks of such a file.
    pub(super) fn cloned_file(&mut self, name: Name, file: &File, stat: &Stat, is_known: bool) -> io::Result<()> {
        let size = stat.st_size.unsigned_abs();
        self.step(self.path.len() - 1, Step::Open { name, size, is_new: !is_known })?;
        if let Some(local) = &self.local {
            let pair = Pair { original: file, clone: local.receiver.file()?, size };
            let ranges = pair.update(self.pass.writers, self.pass.progress)?;
            self.summary.changed_bytes += ranges.iter().map(|range| range.end - range.start).sum::<u64>();
        }
        self.close(file, stat, is_known)
    }

    /// Sends the blocks whose hash differs.
    pub(super) fn file(&mut self, name: Name, file: &File, stat: &Stat, is_known: bool) -> io::Result<()> {
        let size = stat.st_size.unsigned_abs();
        self.step(self.path.len() - 1, Step::Open { name, size, is_new: !is_known })?;
        let suspects = match &mut self.baselines {
            Some(baselines) => baselines.suspects(&self.path, file, size, self.pass.writers)?,
            None => None,
        };
        let source = Source { file, layout: Layout::of(stat), is_known };
        match suspects {
            Some(suspects) => self.suspects(&suspects, source, size)?,
            None => self.range(source, 0..size)?,
        }
        self.close(file, stat, is_known)
    }

    fn close(&mut self, file: &File, stat: &Stat, is_known: bool) -> io::Result<()> {
        while is_known && self.take()? != Record::End {}
        self.note(&Record::End)?;
        self.emit(Step::Close(Attributes::of(Subject::Open(file.as_fd()), stat)?), &[])
    }

    /// Compares the ranges that a baseline has named, and keeps the manifest's blocks between them.
    fn suspects(&mut self, suspects: &Suspects, original: Source<'_>, size: u64) -> io::Result<()> {
        let source = Source { file: suspects.clone.as_ref().unwrap_or(original.file), ..original };
        if !source.is_known {
            return self.range(source, 0..size);
        }
        for ranges in suspects.ranges.chunks(RANGES_AHEAD) {
            for range in ranges {
                let len = NonZeroU64::new(SHARE_BYTES.min(range.end - range.start));
                let _advice = fs::fadvise(source.file, range.start, len, Advice::WillNeed);
            }
            for range in ranges {
                self.keep_blocks(range.start / BLOCK)?;
                self.range(source, range.clone())?;
            }
        }
        // A clone has pages of its own, which would push those of the original out of memory.
        let _advice = suspects.clone.as_ref().map(|clone| fs::fadvise(clone, 0, None, Advice::DontNeed));
        self.keep_blocks(size.div_ceil(BLOCK))
    }

    /// Compares whole blocks, and passes over the holes.
    fn range(&mut self, source: Source<'_>, range: Range<u64>) -> io::Result<()> {
        let mut offset = range.start;
        while offset < range.end {
            // The search for the next hole may go through all further extents, which a short range is not worth.
            let data = if source.layout == Layout::Allocated || range.end - offset <= SHARE_BYTES {
                offset..range.end
            } else {
                let Some(data) = next_data(source.file, offset)? else { break };
                data.start / BLOCK * BLOCK..data.end.next_multiple_of(BLOCK).min(range.end)
            };
            offset = data.end;
            let is_hurried = self.pass.writers == Writers::Still && source.is_known;
            if is_hurried && data.end.saturating_sub(data.start) > SHARE_BYTES {
                pieces(data, WINDOW_BYTES).try_for_each(|window| self.window(source, window))?;
            } else {
                self.read(source, data)?;
            }
        }
        if source.is_known { self.punch_blocks(range.end.div_ceil(BLOCK)) } else { Ok(()) }
    }

    /// Hashes blocks on all cores, and reads those that differ once more.
    fn window(&mut self, source: Source<'_>, window: Range<u64>) -> io::Result<()> {
        let shares = Vec::from_iter(pieces(window.clone(), SHARE_BYTES));
        let hashes = parallel::flat_map(&shares, parallel::threads(), |share| hashes(source.file, share))?;
        let mut kept_bytes = 0;
        for (block, hash) in pieces(window, BLOCK).zip(hashes) {
            let number = block.start / BLOCK;
            if *self.peek()? == Record::Block(number, hash) {
                self.keep_record()?;
                kept_bytes += block.end - block.start;
            } else {
                self.read(source, block)?;
            }
        }
        (self.pass.progress)(kept_bytes)
    }

    /// A file that has shrunk meanwhile is left to the next pass.
    fn read(&mut self, source: Source<'_>, range: Range<u64>) -> io::Result<()> {
        let mut buffer = std::mem::take(&mut self.run);
        for run in pieces(range, MAX_RUN as u64) {
            let bytes = read_up_to(source.file, &mut buffer, run.clone())?;
            self.blocks(run.start, bytes, source)?;
            if run.start + (bytes.len() as u64) < run.end {
                break;
            }
        }
        self.run = buffer;
        Ok(())
    }

    /// Sends a run of blocks, without those that the receiver has, and without the holes inside the others.
    fn blocks(&mut self, offset: u64, bytes: &[u8], file: Source<'_>) -> io::Result<()> {
        let is_hole = |page: &[u8]| file.layout == Layout::Sparse && page == &[0; PAGE][..page.len()];
        let mut changed = 0..0;
        for (number, data) in (offset / BLOCK..).zip(bytes.chunks(BLOCK_LEN)) {
            let hash = hash(data);
            self.note(&Record::Block(number, hash))?;
            let known = if file.is_known { self.known_block(number)? } else { None };
            if known.is_some_and(|known| known != hash) && data.chunks(PAGE).any(is_hole) {
                self.emit(Step::Punch(number), &[])?;
            }
            for page in data.chunks(PAGE) {
                let end = changed.end + page.len();
                if known == Some(hash) || is_hole(page) {
                    self.write(offset, bytes, std::mem::replace(&mut changed, end..end))?;
                }
                changed.end = end;
            }
        }
        self.write(offset, bytes, changed)?;
        (self.pass.progress)(bytes.chunks(PAGE).filter(|page| !is_hole(page)).map(|page| page.len() as u64).sum())
    }

    fn write(&mut self, offset: u64, bytes: &[u8], part: Range<usize>) -> io::Result<()> {
        if part.is_empty() {
            return Ok(());
        }
        self.summary.changed_bytes += part.len() as u64;
        self.emit(Step::Write { offset: offset + part.start as u64, len: part.len() }, &bytes[part])
    }

    /// The last hash of a block.
    fn known_block(&mut self, wanted: u64) -> io::Result<Option<u128>> {
        self.punch_blocks(wanted)?;
        match *self.peek()? {
            Record::Block(number, hash) if number == wanted => self.take().map(|_| Some(hash)),
            Record::Block(..) | Record::Entry(..) | Record::End => Ok(None),
        }
    }

    /// The manifest's blocks before this number have become holes.
    fn punch_blocks(&mut self, end: u64) -> io::Result<()> {
        while let Record::Block(number, _) = *self.peek()?
            && number < end
        {
            self.take()?;
            self.emit(Step::Punch(number), &[])?;
        }
        Ok(())
    }

    /// The manifest's blocks before this number have not changed.
    fn keep_blocks(&mut self, end: u64) -> io::Result<()> {
        while matches!(self.peek()?, Record::Block(number, _) if *number < end) {
            self.keep_record()?;
        }
        Ok(())
    }

    /// Passes the next record on to the next manifest, as it is encoded.
    fn keep_record(&mut self) -> io::Result<()> {
        self.take()?;
        wire::write_encoded(self.pass.after, &self.record)
    }
}

fn hash(block: &[u8]) -> u128 {
    blake3::hash(block).as_bytes().iter().take(16).fold(0, |all, byte| all << 8 | u128::from(*byte))
}

/// One for each block of the range, also if the file ends before.
fn hashes(file: &File, range: Range<u64>) -> io::Result<Vec<u128>> {
    let (mut buffer, mut hashes) = (vec![0; READ_LEN], Vec::new());
    for run in pieces(range, READ_LEN as u64) {
        let mut blocks = read_up_to(file, &mut buffer, run.clone())?.chunks(BLOCK_LEN);
        hashes.extend(pieces(run, BLOCK).map(|_| hash(blocks.next().unwrap_or_default())));
    }
    Ok(hashes)
}

/// Reads a range that fits the buffer, as far as the file has it.
fn read_up_to<'a>(file: &File, buffer: &'a mut [u8], range: Range<u64>) -> io::Result<&'a [u8]> {
    let wanted = usize::try_from(range.end - range.start).map_or(buffer.len(), |len| len.min(buffer.len()));
    let mut len = 0;
    while len < wanted {
        match file.read_at(&mut buffer[len..wanted], range.start + len as u64)? {
            0 => break,
            more => len += more,
        }
    }
    Ok(&buffer[..len])
}
