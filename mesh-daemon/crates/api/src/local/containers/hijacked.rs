//! Hijacked connections: copies between a client and the stdio of a container process.

use std::io;
use std::time::Duration;

use axum::body::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use mesh_base::report::chain;
use mesh_runtime::Input;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tracing::debug;

use super::detach::Keys;

/// Size of the input buffer.
const CHUNK_BYTES: usize = 16 << 10;

/// How long client input is drained after the output ends. Closing with unread input would show the client an error instead of EOF.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);

/// The byte stream to the client.
pub(super) type Output = BoxStream<'static, io::Result<Bytes>>;

/// Copies stdin and output between a client and a process until either side ends. `keys` are the detach keys of an interactive TTY.
pub(super) async fn copy_streams(
    client: impl AsyncRead + AsyncWrite,
    mut input: Option<Input>,
    output: &mut Output,
    keys: Option<Keys>,
) {
    let (mut from, mut to) = tokio::io::split(client);
    tokio::select! {
        () = copy_output(output, &mut to) => {}
        () = copy_input(&mut from, &mut input, keys) => {}
    }
    let part = async {
        // The client may have disconnected.
        let _ = to.shutdown().await;
        if let Some(mut input) = input {
            let _ = input.shutdown().await;
        }
        let _ = tokio::time::timeout(LINGER_TIMEOUT, tokio::io::copy(&mut from, &mut tokio::io::sink())).await;
    };
    // Keep draining: a process that is blocked on its output reads no input.
    let rest = async {
        while output.next().await.is_some() {}
        std::future::pending().await
    };
    tokio::select! {
        () = part => {}
        () = rest => {}
    }
}

/// Copies until the output ends or the client disconnects.
async fn copy_output(output: &mut Output, to: &mut (impl AsyncWrite + Unpin)) {
    while let Some(chunk) = output.next().await {
        let Ok(bytes) = chunk.inspect_err(|error| debug!(error = chain(&error), "failed to read container output"))
        else {
            return;
        };
        if to.write_all(&bytes).await.is_err() || to.flush().await.is_err() {
            return;
        }
    }
}

/// Copies until the client disconnects. After a half-close the client still receives output, except on a TTY, where EOF detaches.
async fn copy_input(from: &mut (impl AsyncRead + Unpin), input: &mut Option<Input>, mut keys: Option<Keys>) {
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        let typed = match from.read(&mut chunk).await {
            Ok(0) => break,
            Ok(length) => &chunk[..length],
            Err(_) => return,
        };
        let (typed, leaves) = keys.as_mut().map_or((typed.into(), false), |keys| keys.pass(typed));
        if let Some(to) = input
            && (to.write_all(&typed).await.is_err() || to.flush().await.is_err())
        {
            // The process has closed its stdin.
            *input = None;
        }
        if leaves {
            return;
        }
    }
    if keys.is_some() {
        return;
    }
    if let Some(to) = input {
        let _ = to.shutdown().await;
    }
    *input = None;
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::stdcopy as framing;

    fn silent(tty: bool) -> Output {
        framing::framed(futures_util::stream::pending(), tty)
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_has_gone_is_seen_without_output_and_one_that_listens_stays() {
        let (here, there) = tokio::io::duplex(1 << 10);
        drop(there);
        copy_streams(here, None, &mut silent(false), None).await;

        let (here, mut there) = tokio::io::duplex(1 << 10);
        // Half-close: the client still reads.
        there.shutdown().await.unwrap();
        let mut output = silent(false);
        let stays = tokio::time::timeout(Duration::from_mins(1), copy_streams(here, None, &mut output, None)).await;
        assert!(stays.is_err());
    }

    /// The output has already ended when the connection is closed.
    #[tokio::test(start_paused = true)]
    async fn a_client_receives_the_last_output_and_eof() {
        let (here, mut there) = tokio::io::duplex(1 << 10);
        let last = futures_util::stream::iter([Ok((crate::Output::Stdout, Bytes::from_static(b"bye")))]);
        copy_streams(here, None, &mut framing::framed(last, false), None).await;
        let mut all = Vec::new();
        there.read_to_end(&mut all).await.unwrap();
        assert!(all.ends_with(b"bye"), "{all:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_tty_client_detaches_by_keys_or_by_eof() {
        for keys in [&b"ls\x10\x11"[..], b"ls"] {
            let (here, mut there) = tokio::io::duplex(1 << 10);
            let (program, mut typed) = tokio::io::duplex(1 << 10);
            there.write_all(keys).await.unwrap();
            if keys.len() == 2 {
                there.shutdown().await.unwrap();
            }
            copy_streams(here, Some(Box::pin(program)), &mut silent(true), Keys::parse(None).ok()).await;
            let mut all = String::new();
            typed.read_to_string(&mut all).await.unwrap();
            assert_eq!((all.as_str(), there.read_u8().await.is_err()), ("ls", true));
        }
    }
}
