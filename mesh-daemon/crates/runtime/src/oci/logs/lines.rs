//! Splits container output into log lines.

use jiff::Timestamp;

use super::{LINE_BYTES, Writer};
use crate::Stream;

/// Buffers chunks of output and writes complete lines.
pub(in crate::oci) struct Lines {
    /// None if logging is disabled.
    writer: Option<Writer>,
    clock: fn() -> Timestamp,
    /// The incomplete line of each stream.
    begun: [Vec<u8>; 2],
}

impl Lines {
    pub(in crate::oci) fn new(writer: Option<Writer>, clock: fn() -> Timestamp) -> Self {
        Self { writer, clock, begun: Default::default() }
    }

    /// Writes the lines that a chunk completes.
    pub(in crate::oci) fn add(&mut self, stream: Stream, chunk: &[u8]) {
        let mut begun = std::mem::take(&mut self.begun[stream as usize]);
        begun.extend_from_slice(chunk);
        let mut rest = &begun[..];
        while let Some(length) = first_line(rest) {
            let (line, others) = rest.split_at(length);
            self.write(stream, line);
            rest = others;
        }
        let written = begun.len() - rest.len();
        begun.drain(..written);
        self.begun[stream as usize] = begun;
    }

    /// Writes the last line of an output, which may have no line feed.
    pub(in crate::oci) fn end(&mut self, stream: Stream) {
        let last = std::mem::take(&mut self.begun[stream as usize]);
        if !last.is_empty() {
            self.write(stream, &last);
        }
    }

    fn write(&mut self, stream: Stream, line: &[u8]) {
        if let Some(writer) = &mut self.writer {
            // A full disk loses lines, but never blocks the container.
            let _ = writer.write((self.clock)(), stream, line);
        }
    }
}

/// The length of the first line, once it is whole or too long.
fn first_line(bytes: &[u8]) -> Option<usize> {
    let line = &bytes[..bytes.len().min(LINE_BYTES)];
    let end = line.iter().position(|byte| *byte == b'\n').map(|at| at + 1);
    end.or_else(|| (line.len() == LINE_BYTES).then(|| LINE_BYTES - incomplete_character(line)))
}

/// The number of trailing bytes that start a UTF-8 character. On their own they would be stored as U+FFFD.
fn incomplete_character(line: &[u8]) -> usize {
    let last = line.utf8_chunks().last().map_or(&[][..], |chunk| chunk.invalid());
    if str::from_utf8(last).is_err_and(|error| error.error_len().is_none()) { last.len() } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_ends_with_its_line_feed_or_when_it_is_too_long() {
        let long = vec![b'x'; LINE_BYTES + 1];
        let full = [&long[..LINE_BYTES - 1], b"\n"].concat();
        for (bytes, length) in [
            (&b""[..], None),
            (b"half", None),
            (b"\n", Some(1)),
            (b"one\ntwo\n", Some(4)),
            (&full, Some(LINE_BYTES)),
            (&long[..LINE_BYTES - 1], None),
            (&long, Some(LINE_BYTES)),
        ] {
            assert_eq!(first_line(bytes), length, "{} bytes", bytes.len());
        }
    }

    #[test]
    fn a_long_line_is_not_split_inside_a_character() {
        for (inside, length) in [(1, LINE_BYTES - 1), (3, LINE_BYTES - 3), (4, LINE_BYTES)] {
            let line = "x".repeat(LINE_BYTES - inside) + "🕸 and more";
            assert_eq!(first_line(line.as_bytes()), Some(length));
        }
        assert_eq!(first_line(&[0x80; LINE_BYTES]), Some(LINE_BYTES));
    }
}
