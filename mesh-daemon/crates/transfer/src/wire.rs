//! What the sender tells the receiver, and what it remembers of that. Each record is its length and its postcard encoding.

use std::io::{self, Read, Write};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::attributes::Attributes;

/// Files are compared in blocks of this size. A manifest takes 0.07 % of their bytes.
pub(crate) const BLOCK: u64 = 32 << 10;
/// The most that is read or written at once.
pub(crate) const MAX_RUN: usize = 1 << 20;
/// The limit of a record, which may have a file's extended attributes.
const MAX_RECORD: usize = 16 << 20;

pub(crate) type Name = Vec<u8>;

/// A change to the receiver's present directory or file.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Step {
    /// Goes into a directory, which may be new.
    Enter(Name),
    /// Goes back, or ends the pass.
    Leave(Attributes),
    /// Removes an entry and all below it.
    Remove(Name),
    /// Opens a regular file, and sets its size.
    Open {
        name: Name,
        size: u64,
        is_new: bool,
    },
    /// The bytes follow the record.
    Write {
        offset: u64,
        len: usize,
    },
    /// Makes a block a hole.
    Punch(u64),
    Close(Attributes),
    /// Makes a symbolic link, a device, a pipe or a socket.
    Make {
        name: Name,
        attributes: Attributes,
        device: u64,
        target: Vec<u8>,
    },
    /// Makes a hard link to the file at this path from the top.
    Link(Name, Vec<Name>),
}

/// A record of the manifest. A directory's entries and a file's blocks follow it in order, up to an `End`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum Record {
    Entry(Name, Shape, Option<Signature>),
    /// The number and the hash of a block that is no hole.
    Block(u64, u128),
    End,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum Shape {
    Directory,
    File,
    Other,
    Link(Vec<Name>),
}

/// What proves that a file has not changed: its device, inode, size and ctime in nanoseconds.
pub(crate) type Signature = [i128; 4];

pub(crate) fn write(to: &mut dyn Write, record: &impl Serialize) -> io::Result<()> {
    write_encoded(to, &postcard::to_allocvec(record).map_err(io::Error::other)?)
}

/// Writes a record as [`read`] has left it in its buffer.
pub(crate) fn write_encoded(to: &mut dyn Write, bytes: &[u8]) -> io::Result<()> {
    to.write_all(&u32::try_from(bytes.len()).map_err(io::Error::other)?.to_le_bytes())?;
    to.write_all(bytes)
}

pub(crate) fn read<T: DeserializeOwned>(from: &mut dyn Read, buffer: &mut Vec<u8>) -> io::Result<T> {
    let mut len = [0; 4];
    from.read_exact(&mut len)?;
    let len = usize::try_from(u32::from_le_bytes(len)).ok().filter(|len| *len <= MAX_RECORD);
    buffer.resize(len.ok_or_else(|| invalid("a record is too long"))?, 0);
    from.read_exact(buffer)?;
    postcard::from_bytes(buffer).map_err(|_| invalid("a record cannot be decoded"))
}

pub(crate) fn invalid(why: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}
