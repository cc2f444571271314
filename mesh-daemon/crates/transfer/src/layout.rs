//! Which parts of a regular file a copy writes. The sender and the measurement of a tree both go by this.

use std::fs::File;
use std::io;
use std::ops::Range;

use rustix::fs::{self, SeekFrom, Stat};
use rustix::io::Errno;

/// The smallest hole that a copy keeps, which is the usual block of a file system.
pub(crate) const PAGE: usize = 4096;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Layout {
    /// The file has room for all its bytes, and so does its copy. That includes room from `fallocate`, which reads as a hole.
    Allocated,
    /// The file has holes, or is compressed. Its copy has a hole for each page of zeros.
    Sparse,
}

impl Layout {
    pub(crate) fn of(file: &Stat) -> Self {
        if i128::from(file.st_blocks) * 512 >= i128::from(file.st_size) { Self::Allocated } else { Self::Sparse }
    }
}

/// The bytes of the pages that a range of a file touches.
pub(crate) fn room_for(range: Range<u64>) -> u64 {
    let page = PAGE as u64;
    (range.end.div_ceil(page) - range.start / page) * page
}

/// The most room that the copy of a sparse file takes. The file's own blocks say less if its file system compresses them.
pub(crate) fn room_for_data(file: &File) -> io::Result<u64> {
    let (mut room, mut offset) = (0, 0);
    while let Some(data) = next_data(file, offset)? {
        offset = data.end;
        room += room_for(data);
    }
    Ok(room)
}

/// The first range from an offset on that is no hole.
pub(crate) fn next_data(file: &File, offset: u64) -> io::Result<Option<Range<u64>>> {
    match fs::seek(file, SeekFrom::Data(offset)).and_then(|start| Ok((start, fs::seek(file, SeekFrom::Hole(start))?))) {
        Err(Errno::NXIO) => Ok(None),
        Ok((start, end)) => Ok(Some(start..end.max(start + 1))),
        Err(error) => Err(error.into()),
    }
}
