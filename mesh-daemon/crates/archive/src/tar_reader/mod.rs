//! Reads untrusted tar archives, compressed or not, in bounded memory.
//!
//! The `tar` crate only decodes header blocks here. Its own reader buffers extension headers of any size, and splits PAX
//! records at line feeds, which binary values such as file capabilities contain.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::ffi::OsString;
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;

use tar::{EntryType, GnuExtSparseHeader, GnuSparseHeader, Header};

/// The unit of a tar archive.
pub const BLOCK_BYTES: u64 = 512;
/// An archive is refused if the extension headers or the sparse map of one entry are larger. Go's reader has the same limit.
const MAX_EXTENSION_BYTES: u64 = 1 << 20;

/// PAX records by keyword. GNU long names are stored as `path` and `linkpath`.
type Records = BTreeMap<String, Vec<u8>>;

/// The metadata of an entry, with its extension headers applied.
#[derive(Debug)]
pub struct TarEntry {
    /// The type of the entry.
    pub kind: EntryType,
    /// The path as the archive has it, which may lead anywhere.
    pub path: PathBuf,
    /// The target of a link.
    pub link: Option<PathBuf>,
    /// The length of the content, including the holes of a sparse file.
    pub size: u64,
    /// The owner.
    pub uid: u64,
    /// The group.
    pub gid: u64,
    /// The permission bits.
    pub mode: u32,
    /// The time of the last change, in seconds since 1970.
    pub mtime: u64,
    /// The major and minor number of a device.
    pub device: Option<(u32, u32)>,
    records: Records,
}

impl TarEntry {
    fn new(header: &Header, mut records: Records) -> io::Result<Self> {
        let mut text = |key: &str| records.remove(key).filter(|value| !value.is_empty());
        let path = text("path").unwrap_or_else(|| header.path_bytes().into_owned());
        let link = text("linkpath").or_else(|| header.link_name_bytes().map(Vec::from));
        let old = header.as_old();
        // V7 archives mark a directory only by its trailing slash.
        let kind = if old.linkflag == [0] && path.ends_with(b"/") { EntryType::Directory } else { header.entry_type() };
        let mut number = |key: &str, field: &[u8], parsed: io::Result<u64>| match text(key) {
            Some(value) => decimal(&value).ok_or_else(|| invalid(format!("the PAX record \"{key}\" is not a number"))),
            None => zero_if_blank(field, parsed),
        };
        let size = number("size", &old.size, header.entry_size())?;
        let is_special = kind.is_fifo() || kind.is_character_special() || kind.is_block_special();
        let is_header_only = is_special || kind.is_dir() || kind.is_symlink() || kind.is_hard_link();
        Ok(Self {
            kind,
            path: OsString::from_vec(path).into(),
            link: link.map(|link| OsString::from_vec(link).into()),
            size: if is_header_only { 0 } else { size },
            uid: number("uid", &old.uid, header.uid())?,
            gid: number("gid", &old.gid, header.gid())?,
            mode: zero_if_blank(&old.mode, header.mode())?,
            mtime: zero_if_blank(&old.mtime, header.mtime())?,
            device: header.device_major().ok().flatten().zip(header.device_minor().ok().flatten()),
            records,
        })
    }

    /// The PAX record `comment`, which programs that extract the archive ignore.
    pub fn comment(&self) -> Option<&[u8]> {
        self.records.get("comment").map(Vec::as_slice)
    }

    /// Whether it is a sparse file in one of GNU's PAX formats. The reader yields that as it is stored, which is not its content.
    pub fn is_pax_sparse(&self) -> bool {
        self.records.keys().any(|key| key.starts_with("GNU.sparse."))
    }

    /// The names and values of the extended attributes.
    pub fn xattrs(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.records.iter().filter_map(|(key, value)| Some((key.strip_prefix("SCHILY.xattr.")?, value.as_slice())))
    }
}

/// Iterates over the entries of an archive. [`Read`] yields the content of the current one.
pub struct TarReader<R> {
    from: R,
    /// The unread content of the current entry.
    extents: VecDeque<Extent>,
    padding: u64,
}

/// A run of zeros that the archive omits, followed by bytes that it stores.
struct Extent {
    hole: u64,
    data: u64,
}

impl<R: Read> TarReader<R> {
    /// Reads an uncompressed archive.
    pub fn new(from: R) -> Self {
        Self { from, extents: VecDeque::new(), padding: 0 }
    }

    /// Returns the source, with what has not been read of it.
    pub fn into_inner(self) -> R {
        self.from
    }

    /// Passes over the zeros that the archive omits at this place of the content. Returns their number, and that of the stored bytes after
    /// them, which is 0 at the end.
    pub fn skip_hole(&mut self) -> (u64, u64) {
        let mut skipped = 0;
        while let Some(extent) = self.extents.front_mut() {
            skipped += std::mem::take(&mut extent.hole);
            if extent.data > 0 {
                return (skipped, extent.data);
            }
            self.extents.pop_front();
        }
        (skipped, 0)
    }

    /// Advances to the next entry. None at the end of the archive.
    ///
    /// # Errors
    /// The source fails, or the archive is truncated or malformed.
    pub fn next_entry(&mut self) -> io::Result<Option<TarEntry>> {
        let mut records = Records::new();
        let mut budget = MAX_EXTENSION_BYTES;
        while let Some(header) = self.next_header()? {
            let long_name = match header.entry_type() {
                EntryType::GNULongName => Some("path"),
                EntryType::GNULongLink => Some("linkpath"),
                EntryType::XHeader => None,
                _ => return self.enter(&header, records).map(Some),
            };
            let size = header.entry_size()?;
            budget = budget.checked_sub(size.max(BLOCK_BYTES)).ok_or_else(too_large)?;
            self.expect_content(size);
            let mut bytes = Vec::new();
            self.read_to_end(&mut bytes)?;
            match long_name {
                Some(key) => {
                    drop(records.insert(key.to_owned(), bytes.into_iter().take_while(|byte| *byte != 0).collect()))
                }
                None => parse_pax(&bytes, &mut records).ok_or_else(|| invalid("malformed PAX header"))?,
            }
        }
        if records.is_empty() { Ok(None) } else { Err(truncated()) }
    }

    fn next_header(&mut self) -> io::Result<Option<Header>> {
        let unread: u64 = self.extents.drain(..).map(|extent| extent.data).sum();
        let gap = unread.saturating_add(std::mem::take(&mut self.padding));
        // Some builders omit the last padding and the end marker.
        if io::copy(&mut self.from.by_ref().take(gap), &mut io::sink())? < unread {
            return Err(truncated());
        }
        let mut header = Header::new_old();
        let block = header.as_mut_bytes();
        block.fill(0);
        let read = io::copy(&mut self.from.by_ref().take(BLOCK_BYTES), &mut block.as_mut_slice())?;
        if block.iter().all(|byte| *byte == 0) {
            return Ok(None);
        }
        if read < BLOCK_BYTES {
            return Err(truncated());
        }
        let stored = header.cksum().ok();
        header.set_cksum();
        if stored == header.cksum().ok() { Ok(Some(header)) } else { Err(invalid("archive header checksum mismatch")) }
    }

    fn expect_content(&mut self, size: u64) {
        self.extents.push_back(Extent { hole: 0, data: size });
        self.padding = padding(size);
    }

    fn enter(&mut self, header: &Header, records: Records) -> io::Result<TarEntry> {
        let mut entry = TarEntry::new(header, records)?;
        self.expect_content(entry.size);
        if entry.kind.is_gnu_sparse() {
            entry.size = self.read_sparse_map(header, entry.size)?;
        }
        Ok(entry)
    }

    /// Reads the extents of a GNU sparse file of which `stored` bytes are in the archive. Returns the file's length.
    fn read_sparse_map(&mut self, header: &Header, stored: u64) -> io::Result<u64> {
        let malformed = || invalid("malformed sparse file map");
        let gnu = header.as_gnu().ok_or_else(malformed)?;
        let mut extents = VecDeque::new();
        let mut end = 0;
        let mut add = |blocks: &[GnuSparseHeader]| {
            for block in blocks.iter().filter(|block| !block.is_empty()) {
                let offset = block.offset()?;
                let data = block.length()?;
                extents.push_back(Extent { hole: offset.checked_sub(end).ok_or_else(malformed)?, data });
                end = offset.checked_add(data).ok_or_else(malformed)?;
            }
            io::Result::Ok(())
        };
        add(&gnu.sparse)?;
        let mut has_more = gnu.is_extended();
        let mut budget = MAX_EXTENSION_BYTES;
        while has_more {
            budget = budget.checked_sub(BLOCK_BYTES).ok_or_else(too_large)?;
            let mut more = GnuExtSparseHeader::new();
            self.from.read_exact(more.as_mut_bytes())?;
            add(&more.sparse)?;
            has_more = more.is_extended();
        }
        let size = gnu.real_size()?;
        extents.push_back(Extent { hole: size.checked_sub(end).ok_or_else(malformed)?, data: 0 });
        if extents.iter().map(|extent| extent.data).sum::<u64>() != stored {
            return Err(malformed());
        }
        self.extents = extents;
        Ok(size)
    }
}

impl<R: Seek> TarReader<R> {
    /// Passes over the unread content of the current entry, and returns where the source has it. The source may end before that.
    ///
    /// # Errors
    /// The source cannot seek.
    pub fn skip_content(&mut self) -> io::Result<Range<u64>> {
        let start = self.from.stream_position()?;
        let end = start.saturating_add(self.extents.drain(..).map(|extent| extent.data).sum());
        self.from.seek(SeekFrom::Start(end))?;
        Ok(start..end)
    }
}

impl<R: Read> Read for TarReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(extent) = self.extents.front_mut() {
            if extent.hole > 0 {
                let read = io::repeat(0).take(extent.hole).read(buffer)?;
                extent.hole -= read as u64;
                return Ok(read);
            }
            if extent.data > 0 {
                let read = self.from.by_ref().take(extent.data).read(buffer)?;
                extent.data -= read as u64;
                return if read == 0 && !buffer.is_empty() { Err(truncated()) } else { Ok(read) };
            }
            self.extents.pop_front();
        }
        Ok(0)
    }
}

/// The number of zeros that fill the last block of a file.
pub fn padding(size: u64) -> u64 {
    size.wrapping_neg() % BLOCK_BYTES
}

/// POSIX pax, "pax Extended Header": a record is `LENGTH KEY=VALUE\n`, and only its length delimits it.
fn parse_pax(mut bytes: &[u8], records: &mut Records) -> Option<()> {
    while !bytes.is_empty() {
        let space = bytes.iter().position(|byte| *byte == b' ')?;
        let (record, rest) = bytes.split_at_checked(usize::try_from(decimal(&bytes[..space])?).ok()?)?;
        let mut pair = record.get(space + 1..)?.strip_suffix(b"\n")?.splitn(2, |byte| *byte == b'=');
        records.insert(String::from_utf8_lossy(pair.next()?).into_owned(), pair.next()?.to_vec());
        bytes = rest;
    }
    Some(())
}

fn decimal(digits: &[u8]) -> Option<u64> {
    str::from_utf8(digits).ok()?.parse().ok()
}

fn zero_if_blank<T: Default>(field: &[u8], parsed: io::Result<T>) -> io::Result<T> {
    if field.iter().all(|byte| matches!(byte, 0 | b' ')) { Ok(T::default()) } else { parsed }
}

fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

fn truncated() -> io::Error {
    invalid("the archive is truncated")
}

fn too_large() -> io::Error {
    invalid(format!("the extension headers of an entry exceed the limit of {MAX_EXTENSION_BYTES} bytes"))
}
