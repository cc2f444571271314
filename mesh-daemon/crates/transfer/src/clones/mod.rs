//! Keeps a clone of a file up to date, on XFS and Btrfs.
//!
//! Neither writes in place to a block that two files share. So the extents of a file and its clone tell exactly which ranges may
//! differ. Comparing an extent takes a tenth of the time of cloning it anew, and a database has one for each page that it has
//! written while it had a clone.

mod baselines;
mod extents;
mod fiemap;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::Path;

use rustix::fs::{self, IFlags, Mode, OFlags};

pub use self::baselines::Baselines;
pub(crate) use self::baselines::Suspects;
use super::parallel::{self, pieces};
use super::{EXACT_FILE_SYSTEMS, Writers};

/// The writers of a file wait while a range of it is cloned. This has 2,048 extents of a database at most, which take 40 ms.
const PIECE_BYTES: u64 = 16 << 20;
/// A larger file, which may be all holes, is compared in larger pieces.
const MAX_PIECES: u64 = 4096;

/// Whether the files of one directory can be cloned into another.
pub(crate) fn are_possible(source: &Path, folder: &Path) -> bool {
    let unnamed = |directory| fs::open(directory, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR);
    let (Ok(from), Ok(to)) = (unnamed(source), unnamed(folder)) else { return false };
    // Other file systems than the known ones may take an empty file, and then no other.
    let is_known = fs::fstatfs(&from).is_ok_and(|disk| EXACT_FILE_SYSTEMS.contains(&i128::from(disk.f_type)));
    is_known && fs::ioctl_ficlone(to, from).is_ok()
}

/// A file and its clone.
pub(crate) struct Pair<'a> {
    pub(crate) original: &'a File,
    pub(crate) clone: &'a File,
    /// The size of the original when the pass opened it.
    pub(crate) size: u64,
}

impl Pair<'_> {
    /// Clones the ranges that differ, and returns them. The error of `progress` ends that.
    pub(crate) fn update(
        &self,
        writers: Writers,
        progress: &mut dyn FnMut(u64) -> io::Result<()>,
    ) -> io::Result<Vec<Range<u64>>> {
        if !self.can_share()? {
            self.clone.set_len(0)?;
            // The clone may have been that of a compressed file, whose flag the kernel exchanges for this one only in two steps.
            fs::ioctl_setflags(self.clone, IFlags::empty())?;
            fs::ioctl_setflags(self.clone, fs::ioctl_getflags(self.original)? & IFlags::NOCOW)?;
        }
        self.clone.set_len(self.size)?;
        let ranges = self.differences(writers)?;
        for piece in ranges.iter().flat_map(|range| pieces(range.clone(), PIECE_BYTES)) {
            self.share(piece.clone())?;
            progress(piece.end - piece.start)?;
        }
        Ok(ranges)
    }

    /// Btrfs shares blocks only between files that agree on a flag, which databases are often given, and only while they are empty.
    fn can_share(&self) -> io::Result<bool> {
        Ok(!(fs::ioctl_getflags(self.original)? ^ fs::ioctl_getflags(self.clone)?).contains(IFlags::NOCOW))
    }

    /// The whole blocks that may differ. A write that comes during the call may be left to the next.
    fn differences(&self, writers: Writers) -> io::Result<Vec<Range<u64>>> {
        let files = [self.original, self.clone];
        files.into_iter().try_for_each(fiemap::flush)?;
        let pieces = Vec::from_iter(pieces(0..self.size, PIECE_BYTES * self.size.div_ceil(PIECE_BYTES * MAX_PIECES)));
        let found = parallel::flat_map(&pieces, writers.threads(), |piece| {
            let [original, clone] = files.map(|file| fiemap::extents(file, piece.clone()));
            Ok(extents::differences([&original?, &clone?], piece))
        })?;
        Ok(extents::in_blocks(found, self.size))
    }

    /// The kernel copies the bytes that it cannot share. A file that has shrunk meanwhile is left to the next pass.
    fn share(&self, range: Range<u64>) -> io::Result<()> {
        let (mut from, mut to) = (range.start, range.start);
        while from < range.end {
            let len = usize::try_from(range.end - from).unwrap_or(usize::MAX);
            if fs::copy_file_range(self.original, Some(&mut from), self.clone, Some(&mut to), len)? == 0 {
                break;
            }
        }
        Ok(())
    }
}
