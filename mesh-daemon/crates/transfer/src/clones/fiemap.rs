//! Asks the kernel where the bytes of a file lie (Documentation/filesystems/fiemap.rst).
#![expect(unsafe_code, reason = "no library has FS_IOC_FIEMAP for a range of a file")]

use std::fs::File;
use std::io;
use std::ops::Range;

use rustix::ioctl::{self, Opcode, Updater, opcode};

use super::extents::{Extent, Place};

const FS_IOC_FIEMAP: Opcode = opcode::read_write::<Header>(b'f', 11);
const FLAG_SYNC: u32 = 0x1;
/// Flags of an extent.
const LAST: u32 = 0x1;
const ENCODED: u32 = 0x8;
const UNWRITTEN: u32 = 0x800;
const SHARED: u32 = 0x2000;
/// The extents of one call.
const BATCH: usize = 512;

/// `struct fiemap`.
#[repr(C)]
#[derive(Default)]
struct Header {
    start: u64,
    length: u64,
    flags: u32,
    mapped_extents: u32,
    extent_count: u32,
    reserved: u32,
}

/// `struct fiemap_extent`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Entry {
    logical: u64,
    physical: u64,
    length: u64,
    reserved64: [u64; 2],
    flags: u32,
    reserved: [u32; 3],
}

#[repr(C)]
struct Request {
    header: Header,
    entries: [Entry; BATCH],
}

/// Writes the dirty pages of a file, and waits until its extents show that. On Btrfs, `fdatasync` returns before they do.
pub(super) fn flush(file: &File) -> io::Result<()> {
    ask(file, 0..1, FLAG_SYNC).map(drop)
}

/// The extents that touch a range, in order. One that has only been reserved reads as a hole, and is left out like one.
pub(super) fn extents(file: &File, mut range: Range<u64>) -> io::Result<Vec<Extent>> {
    let mut extents = Vec::new();
    while !range.is_empty() {
        let entries = ask(file, range.clone(), 0)?;
        extents.extend(entries.iter().filter_map(Entry::extent));
        let Some(last) = entries.last().filter(|last| last.flags & LAST == 0) else { break };
        range.start = last.logical.saturating_add(last.length).max(range.start + 1);
    }
    Ok(extents)
}

fn ask(file: &File, range: Range<u64>, flags: u32) -> io::Result<Vec<Entry>> {
    let (start, length) = (range.start, range.end - range.start);
    let header = Header { start, length, flags, extent_count: BATCH as u32, ..Header::default() };
    let mut request = Request { header, entries: [Entry::default(); BATCH] };
    // SAFETY: the request has the kernel's layout, and room for as many entries as its header announces.
    unsafe { ioctl::ioctl(file, Updater::<FS_IOC_FIEMAP, Request>::new(&mut request)) }?;
    Ok(request.entries.iter().take(request.header.mapped_extents as usize).copied().collect())
}

impl Entry {
    fn extent(&self) -> Option<Extent> {
        let place = match self.flags & !(LAST | SHARED) {
            0 => Place::Plain(self.physical),
            ENCODED => Place::Compressed(self.physical),
            UNWRITTEN => return None,
            _ => Place::Unknown,
        };
        Some(Extent { range: self.logical..self.logical.saturating_add(self.length), place })
    }
}
