//! Docker's stream multiplexing (moby `pkg/stdcopy`): an 8-byte header before each chunk of output.

use std::io;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::{HeaderValue, header};
use axum::response::Response;
use bytes::{BufMut as _, BytesMut};
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt as _};
use mesh_requests::logs::Output;

use super::version::{MEDIA_TYPE_OF_STREAMS, Version};

/// An empty frame is sent after this long without output, because only a write distinguishes a disconnected client from a
/// half-closed one. A TTY stream has no frames, so there the next output detects it.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Prepends the header: stream id, three zero bytes, length.
pub(crate) fn frame(output: Output, payload: &[u8]) -> Bytes {
    // A chunk is far below 4 GiB: a line has at most 1 MiB.
    let payload = &payload[..payload.len().min(u32::MAX as usize)];
    let mut framed = BytesMut::with_capacity(8 + payload.len());
    framed.put_u8(match output {
        Output::Stdout => 1,
        Output::Stderr => 2,
        Output::Notice => 3,
    });
    framed.put_bytes(0, 3);
    framed.put_u32(u32::try_from(payload.len()).unwrap_or(u32::MAX));
    framed.put_slice(payload);
    framed.freeze()
}

/// Frames `chunks`, or leaves them `raw` for a TTY, which has a single stream. The result is fused.
pub(crate) fn framed<S>(chunks: S, raw: bool) -> BoxStream<'static, io::Result<Bytes>>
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

/// With the parameter `mesh-marks`, an empty notice precedes the output and another follows it. So meshctl can tell its end from a relay that
/// has closed the connection.
pub(crate) fn marked(
    output: BoxStream<'static, io::Result<Bytes>>,
    params: &super::query::Params,
    raw: bool,
) -> BoxStream<'static, io::Result<Bytes>> {
    let mark = || stream::iter((params.flag("mesh-marks") && !raw).then(|| Ok(frame(Output::Notice, b""))));
    mark().chain(output).chain(mark()).fuse().boxed()
}

fn frames<S>(chunks: S) -> BoxStream<'static, io::Result<Bytes>>
where
    S: Stream<Item = io::Result<(Output, Bytes)>> + Send + 'static,
{
    chunks.map(|chunk| chunk.map(|(output, bytes)| frame(output, &bytes))).boxed()
}

/// A streaming response of `chunks`, encoded by [`framed`].
pub(crate) fn answer<S>(chunks: S, version: Version, raw: bool) -> Response
where
    S: Stream<Item = io::Result<(Output, Bytes)>> + Send + 'static,
{
    respond(framed(chunks, raw), version, raw)
}

/// A streaming response of log lines with details. It has no keepalives: `docker service logs` fails on a frame without details.
pub(crate) fn answer_lines<S>(lines: S, version: Version) -> Response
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
