//! Percent-encodes `"`, `<` and `>` in the query of each request, before hyper reads it.
//!
//! Scripts send `?filters={"a":["b"]}`, which dockerd accepts and hyper refuses. Finding the request lines means following the
//! message framing (RFC 9112 section 6). After a request that has a `Transfer-Encoding` or an `Upgrade`, the rest of the
//! connection passes unchanged.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Bytes kept of a header line: enough for the framing headers.
const MAX_LINE_BYTES: usize = 64;

/// A client connection whose queries are escaped.
pub(crate) struct EscapedQueries<S> {
    stream: S,
    scanner: Scanner,
    /// Escaped input that the reader has not taken yet; at most three times one read.
    pending: Bytes,
}

/// The part of a request that the next byte belongs to.
#[derive(Debug, Default)]
enum Scanner {
    /// Before the request line, where empty lines are allowed.
    #[default]
    Idle,
    Path,
    Query,
    /// The current line in lower case, and the `Content-Length` so far.
    Headers(Vec<u8>, u64),
    /// The remaining bytes of a body.
    Body(u64),
    /// The framing is no longer followed.
    Opaque,
}

impl<S> EscapedQueries<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self { stream, scanner: Scanner::default(), pending: Bytes::new() }
    }
}

impl Scanner {
    /// Consumes input. Returns its replacement, if it needs one.
    fn escape(&mut self, input: &[u8]) -> Option<Vec<u8>> {
        let (mut escaped, mut copied, mut at) = (Vec::new(), 0, 0);
        while let Some(&byte) = input.get(at) {
            if matches!(self, Self::Query) && b"\"<>".contains(&byte) {
                escaped.extend(input[copied..at].iter().copied().chain(format!("%{byte:02X}").bytes()));
                copied = at + 1;
            }
            at += self.advance(byte, input.len() - at);
        }
        (copied > 0).then(|| [&escaped, &input[copied..]].concat())
    }

    /// Consumes `byte`, or more of the `available` bytes that start with it. Returns how many.
    fn advance(&mut self, byte: u8, available: usize) -> usize {
        match (&mut *self, byte) {
            (Self::Opaque, _) => return available,
            (Self::Body(left), _) => {
                let taken = usize::try_from(*left).unwrap_or(usize::MAX).min(available);
                *left -= taken as u64;
                if *left == 0 {
                    *self = Self::Idle;
                }
                return taken;
            }
            (Self::Idle, b'\r' | b'\n') => {}
            (Self::Idle, _) => *self = Self::Path,
            (Self::Path | Self::Query, b'\n') => *self = Self::Headers(Vec::new(), 0),
            (Self::Path, b'?') => *self = Self::Query,
            (Self::Headers(line, length), b'\n') => *self = Self::after_header(line, *length),
            (Self::Headers(line, _), _) if line.len() < MAX_LINE_BYTES => line.push(byte.to_ascii_lowercase()),
            (Self::Path | Self::Query | Self::Headers(..), _) => {}
        }
        1
    }

    fn after_header(line: &[u8], length: u64) -> Self {
        let text = String::from_utf8_lossy(line);
        match text.split_once(':') {
            None if matches!(line, b"" | b"\r") && length == 0 => Self::Idle,
            None if matches!(line, b"" | b"\r") => Self::Body(length),
            Some(("transfer-encoding" | "upgrade", _)) => Self::Opaque,
            Some(("content-length", value)) => match value.trim().parse() {
                Ok(length) if line.len() < MAX_LINE_BYTES => Self::Headers(Vec::new(), length),
                Ok(_) | Err(_) => Self::Opaque,
            },
            Some(_) | None => Self::Headers(Vec::new(), length),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for EscapedQueries<S> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.pending.is_empty() {
            let before = buffer.filled().len();
            ready!(Pin::new(&mut this.stream).poll_read(context, buffer))?;
            let Some(escaped) = this.scanner.escape(&buffer.filled()[before..]) else { return Poll::Ready(Ok(())) };
            buffer.set_filled(before);
            this.pending = escaped.into();
        }
        buffer.put_slice(&this.pending.split_to(this.pending.len().min(buffer.remaining())));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for EscapedQueries<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;

    const RAW: &str = "GET /a?f={\"<\":[]} HTTP/1.1\r\nX: ?\"\r\n\r\n";
    const ESCAPED: &str = "GET /a?f={%22%3C%22:[]} HTTP/1.1\r\nX: ?\"\r\n\r\n";

    #[tokio::test]
    async fn only_queries_change_however_the_bytes_arrive() {
        let post = |headers: &str, body: &str| format!("POST /\"a HTTP/1.1\r\n{headers}\r\n\r\n{body}");
        for (first, second) in [
            (String::new(), ESCAPED),
            (post(&format!("CONTENT-Length: {}\r\nX: {}", RAW.len(), "x".repeat(99)), RAW) + "\r\n", ESCAPED),
            (post("Content-Length: 0", ""), ESCAPED),
            ("GET / HTTP/1.1\nHost: d\n\n".to_owned(), ESCAPED),
            (post("Transfer-Encoding: chunked", ""), RAW),
            (post("Upgrade: tcp", ""), RAW),
            (post("Content-Length: 1, 1", ""), RAW),
            (post(&format!("Content-Length: {:070}", 99), ""), RAW),
        ] {
            let input = format!("{RAW}{first}{RAW}");
            for size in [1, 7, 4096] {
                let (mut stream, mut buffer) = (EscapedQueries::new(input.as_bytes()), vec![0; size]);
                let mut read = Vec::new();
                while let count @ 1.. = stream.read(&mut buffer).await.unwrap() {
                    read.extend_from_slice(&buffer[..count]);
                }
                assert_eq!(String::from_utf8(read).unwrap(), format!("{ESCAPED}{first}{second}"), "{size}");
            }
        }
    }
}
