//! `meshctl system dial-stdio`: the node's end of `ssh://`.
//!
//! The docker CLI sends one HTTP/1 connection, which is passed on. meshctl sends HTTP/2, and gets a connection for each stream.

use std::convert::Infallible;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;

use anyhow::{Context as _, Result};
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http2::Builder;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};

/// The unacknowledged bytes of a stream: enough for 300 Mbit/s at a round trip of 100 ms.
pub(super) const WINDOW_BYTES: u32 = 4 << 20;
/// The start of HTTP/2's connection preface (RFC 9113 section 3.4).
const PREFACE: &[u8; 4] = b"PRI ";

#[derive(clap::Subcommand)]
pub(super) enum Command {
    /// Proxy the stdio stream to the daemon connection. Should not be invoked manually.
    DialStdio,
}

pub(super) fn run(host: &str) -> Result<()> {
    let socket = host.strip_prefix("unix://").context("dial-stdio needs a unix:// host")?;
    let mut start = [0; PREFACE.len()];
    if io::stdin().read_exact(&mut start).is_err() {
        return Ok(());
    }
    if start != *PREFACE {
        return relay(start, UnixStream::connect(socket).with_context(|| format!("connect to {socket}"))?);
    }
    let (outer, inner) = UnixStream::pair()?;
    let socket = socket.to_owned();
    std::thread::spawn(move || serve(inner, &socket));
    relay(start, outer)
}

/// Copies between stdio and a socket until that closes.
fn relay(start: [u8; 4], mut socket: UnixStream) -> Result<()> {
    let mut input = socket.try_clone()?;
    std::thread::spawn(move || {
        // Whatever ends the input, the daemon may still answer.
        let _copied = copy(start.chain(io::stdin()), &mut input);
        input.shutdown(Shutdown::Write)
    });
    Ok(copy(&mut socket, io::stdout())?)
}

/// Unlike [`io::copy`], this leaves nothing in the buffer of stdout.
fn copy(mut from: impl Read, mut to: impl Write) -> io::Result<()> {
    let mut chunk = vec![0; 64 << 10];
    loop {
        match from.read(&mut chunk)? {
            0 => return Ok(()),
            read => to.write_all(&chunk[..read]).and_then(|()| to.flush())?,
        }
    }
}

fn serve(session: UnixStream, socket: &str) -> Result<()> {
    session.set_nonblocking(true)?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut http = Builder::new(TokioExecutor::new());
        http.initial_stream_window_size(WINDOW_BYTES).initial_connection_window_size(8 * WINDOW_BYTES);
        let service = hyper::service::service_fn(|request| tunnel(request, socket.to_owned()));
        Ok(http.serve_connection(TokioIo::new(tokio::net::UnixStream::from_std(session)?), service).await?)
    })
}

async fn tunnel(request: Request<Incoming>, socket: String) -> Result<Response<Full<Bytes>>, Infallible> {
    let mut response = Response::default();
    match tokio::net::UnixStream::connect(&socket).await {
        Ok(mut daemon) => {
            #[expect(clippy::disallowed_methods, reason = "it ends with its stream, whose client sees a failure")]
            tokio::spawn(async move {
                let mut client = TokioIo::new(hyper::upgrade::on(request).await.ok()?);
                tokio::io::copy_bidirectional_with_sizes(&mut client, &mut daemon, 64 << 10, 64 << 10).await.ok()
            });
        }
        Err(error) => {
            *response.status_mut() = StatusCode::BAD_GATEWAY;
            *response.body_mut() = format!("connect to {socket}: {error}").into();
        }
    }
    Ok(response)
}
