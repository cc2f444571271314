//! The framing of container output: eight bytes of head, then the bytes as the container wrote them.

use std::io;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::{HeaderValue, header};
use axum::response::Response;
use bytes::{BufMut as _, BytesMut};
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt as _};

use super::version::{MEDIA_TYPE_OF_STREAMS, Version};

/// Where there is no output for so long, a frame without bytes is sent: a client that has gone cannot take it, and
/// looks otherwise as one that has nothing more to say. A terminal has no frames: there the next output shows it.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Which of a container's outputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Output {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

/// Puts the head before a piece of output: stream, three zeros, length.
pub(super) fn frame(output: Output, payload: &[u8]) -> Bytes {
    // A piece is far below 4 GiB: the runtimes cut output into lines of 16 KiB.
    let payload = &payload[..payload.len().min(u32::MAX as usize)];
    let mut framed = BytesMut::with_capacity(8 + payload.len());
    framed.put_u8(match output {
        Output::Stdout => 1,
        Output::Stderr => 2,
    });
    framed.put_bytes(0, 3);
    framed.put_u32(u32::try_from(payload.len()).unwrap_or(u32::MAX));
    framed.put_slice(payload);
    framed.freeze()
}

/// `chunks` as they are sent; `raw` for a terminal, whose outputs are one. It may be asked again after its end.
pub(super) fn framed<S>(chunks: S, raw: bool) -> BoxStream<'static, io::Result<Bytes>>
where
    S: Stream<Item = io::Result<(Output, Bytes)>> + Send + 'static,
{
    if raw {
        return chunks.map(|chunk| chunk.map(|(_, bytes)| bytes)).fuse().boxed();
    }
    let probed = stream::unfold(frames(chunks), |mut frames| async move {
        let next = tokio::time::timeout(KEEPALIVE_INTERVAL, frames.next()).await;
        Some((next.unwrap_or_else(|_| Some(Ok(frame(Output::Stdout, b""))))?, frames))
    });
    probed.fuse().boxed()
}

fn frames<S>(chunks: S) -> BoxStream<'static, io::Result<Bytes>>
where
    S: Stream<Item = io::Result<(Output, Bytes)>> + Send + 'static,
{
    chunks.map(|chunk| chunk.map(|(output, bytes)| frame(output, &bytes))).boxed()
}

/// An answer that streams `chunks`, as [`framed`] has them.
pub(super) fn answer<S>(chunks: S, version: Version, raw: bool) -> Response
where
    S: Stream<Item = io::Result<(Output, Bytes)>> + Send + 'static,
{
    respond(framed(chunks, raw), version, raw)
}

/// An answer that streams lines which begin with who wrote them. None is empty: `docker service logs` gives up where
/// that is missing.
pub(super) fn answer_lines<S>(lines: S, version: Version) -> Response
where
    S: Stream<Item = io::Result<(Output, Bytes)>> + Send + 'static,
{
    respond(frames(lines), version, false)
}

fn respond(stream: BoxStream<'static, io::Result<Bytes>>, version: Version, raw: bool) -> Response {
    let mut response = Response::new(Body::from_stream(stream));
    if version >= MEDIA_TYPE_OF_STREAMS {
        let kind = if raw { "application/vnd.docker.raw-stream" } else { "application/vnd.docker.multiplexed-stream" };
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_has_stream_and_length_before_the_bytes() {
        assert_eq!(frame(Output::Stdout, b"hi\n")[..], *b"\x01\0\0\0\0\0\0\x03hi\n");
        assert_eq!(frame(Output::Stderr, b"")[..], *b"\x02\0\0\0\0\0\0\0");
    }
}
