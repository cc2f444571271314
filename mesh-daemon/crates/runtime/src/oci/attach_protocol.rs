//! The protocol between a shim and attached clients: type-length-value frames.
//!
//! A shim outlives the daemon that started it, so frame types never change their meaning and unknown types are skipped.

use crate::{Size, Stream};

/// Header size: type and length.
const HEAD: usize = 3;

/// Maximum payload size.
pub(super) const FRAME_BYTES: usize = u16::MAX as usize;

/// A protocol message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Frame<'a> {
    /// Output of the container.
    Output(Stream, &'a [u8]),
    /// Data for the container's stdin.
    Input(&'a [u8]),
    /// The client's input has reached EOF.
    EndOfInput,
    /// A new terminal size.
    Resize(Size),
}

impl<'a> Frame<'a> {
    /// Appends the encoded frame to a buffer.
    pub(super) fn put(self, to: &mut Vec<u8>) {
        let size;
        let (kind, bytes) = match self {
            Self::Output(Stream::Stdout, bytes) => (1, bytes),
            Self::Output(Stream::Stderr, bytes) => (2, bytes),
            Self::Input(bytes) => (3, bytes),
            Self::EndOfInput => (4, &[][..]),
            Self::Resize(Size { rows, columns }) => {
                size = [rows.to_be_bytes(), columns.to_be_bytes()].concat();
                (5, &size[..])
            }
        };
        // Callers limit chunks to `FRAME_BYTES`.
        let length = u16::try_from(bytes.len()).unwrap_or(u16::MAX);
        to.push(kind);
        to.extend_from_slice(&length.to_be_bytes());
        to.extend_from_slice(&bytes[..usize::from(length)]);
    }

    /// Decodes the first frame, once it is complete, and returns it with its length. The inner None is a frame of unknown type.
    pub(super) fn first(read: &'a [u8]) -> Option<(Option<Self>, usize)> {
        let (&[kind, high, low], rest) = read.split_first_chunk::<HEAD>()?;
        let bytes = rest.get(..usize::from(u16::from_be_bytes([high, low])))?;
        let frame = match (kind, bytes) {
            (1, _) => Some(Self::Output(Stream::Stdout, bytes)),
            (2, _) => Some(Self::Output(Stream::Stderr, bytes)),
            (3, _) => Some(Self::Input(bytes)),
            (4, _) => Some(Self::EndOfInput),
            (5, &[a, b, c, d]) => {
                Some(Self::Resize(Size { rows: u16::from_be_bytes([a, b]), columns: u16::from_be_bytes([c, d]) }))
            }
            _ => None,
        };
        Some((frame, HEAD + bytes.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_comes_back_as_it_was_put_and_only_when_it_is_whole() {
        let long = vec![7; FRAME_BYTES];
        for frame in [
            Frame::Output(Stream::Stdout, b"$ "),
            Frame::Output(Stream::Stderr, &long),
            Frame::Input(b""),
            Frame::EndOfInput,
            Frame::Resize(Size { rows: 300, columns: 7 }),
        ] {
            let mut sent = Vec::new();
            frame.put(&mut sent);
            let whole = sent.len();
            assert_eq!(Frame::first(&sent[..whole - 1]), None);
            Frame::Input(b"next").put(&mut sent);
            assert_eq!(Frame::first(&sent), Some((Some(frame), whole)));
        }
    }

    #[test]
    fn what_is_not_known_is_skipped() {
        for unknown in [&[9, 0, 1, 1][..], &[5, 0, 2, 0, 24], &[0, 0, 0]] {
            assert_eq!(Frame::first(&[unknown, b"more"].concat()), Some((None, unknown.len())));
        }
    }
}
