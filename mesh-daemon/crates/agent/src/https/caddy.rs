//! The ways into a running Caddy. It faces the internet, so nothing in its container is trusted: no link leads out, and each answer has a limit.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Method, Request};
use hyper_util::rt::TokioIo;
use mesh_model::https::{ADMIN_SOCKET, HTTP_PORT, HTTPS_PORT, PROXY_DIRECTORY};
use mesh_runtime::{ContainerId, Exec, Runtime, RuntimeError, Stream};
use nix::libc;
use nix::sys::socket::{setsockopt, sockopt};
use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags};
use serde::Deserialize;
use serde_json::Value;
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;
use tokio::time::timeout;

/// The time for a request to the admin socket. A load of the most sites takes seconds.
const ADMIN_TIMEOUT: Duration = Duration::from_mins(1);
const CHECK_TIMEOUT: Duration = Duration::from_secs(8);
/// The certificates of the most sites fit into an answer.
const MAX_ANSWER_BYTES: usize = 64 << 20;
const MAX_CHECK_BYTES: usize = 1 << 20;
/// The characters of Caddy's message that are kept.
const MAX_MESSAGE_LEN: usize = 300;

/// Why Caddy has not done something.
#[derive(Debug, thiserror::Error)]
pub enum CaddyError {
    /// Its admin socket does not take connections.
    #[error("connect to the admin socket of Caddy")]
    Connect(#[source] io::Error),
    /// The request or its answer was cut off.
    #[error("talk to Caddy")]
    Exchange(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// It has refused a request.
    #[error("Caddy refuses its configuration, which needs version 2.11.2 or later: {0}")]
    Refused(String),
    /// It has not answered.
    #[error("Caddy has not answered in time")]
    Timeout,
    /// Its check of a snippet has not run.
    #[error("run caddy adapt")]
    Check(#[source] RuntimeError),
    /// Its check of a snippet has ended without a verdict.
    #[error("caddy adapt has ended with {0}")]
    CheckEnded(i32),
    /// Its listeners cannot be reached.
    #[error("steer the listeners of Caddy")]
    Steer(#[source] io::Error),
    /// This node runs no proxy.
    #[error("this node has no proxy")]
    Absent,
}

fn exchange(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> CaddyError {
    CaddyError::Exchange(error.into())
}

/// A certificate in Caddy's configuration.
#[derive(Deserialize)]
pub(super) struct LoadedPair {
    pub(super) certificate: String,
    pub(super) key: String,
}

/// The process of a proxy.
#[derive(Clone, Copy)]
pub(super) struct Caddy {
    pub(super) pid: u32,
}

impl Caddy {
    /// Opens a file of the proxy's directory.
    pub(super) fn open(self, name: &str, flags: OFlags) -> io::Result<OwnedFd> {
        let root = File::open(format!("/proc/{}/root", self.pid))?;
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        Ok(rustix::fs::openat2(
            root,
            format!("{PROXY_DIRECTORY}/{name}"),
            flags | OFlags::CLOEXEC,
            Mode::empty(),
            resolve,
        )?)
    }

    /// Returns once the former configuration takes no more requests. Caddy ignores one that it already has.
    pub(super) async fn load(self, config: Bytes) -> Result<(), CaddyError> {
        self.ask(Method::POST, "/load", config).await.map(drop)
    }

    /// The certificates that it has, from a former daemon.
    pub(super) async fn pairs(self) -> Result<Vec<LoadedPair>, CaddyError> {
        let config: Value =
            serde_json::from_slice(&self.ask(Method::GET, "/config/", Bytes::new()).await?).map_err(exchange)?;
        config.pointer("/apps/tls/certificates/load_pem").map_or(Ok(Vec::new()), Vec::deserialize).map_err(exchange)
    }

    /// Each load replaces the admin server, so each request has its own connection.
    async fn ask(self, method: Method, path: &str, body: Bytes) -> Result<Bytes, CaddyError> {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(HOST, "127.0.0.1")
            .header(CONTENT_TYPE, "application/json");
        let request = request.body(Full::new(body)).map_err(exchange)?;
        let socket = self.open(ADMIN_SOCKET, OFlags::PATH).map_err(CaddyError::Connect)?;
        let stream =
            UnixStream::connect(format!("/proc/self/fd/{}", socket.as_raw_fd())).await.map_err(CaddyError::Connect)?;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(exchange)?;
        let answer = async move {
            let (head, body) = sender.send_request(request).await.map_err(exchange)?.into_parts();
            let body = Limited::new(body, MAX_ANSWER_BYTES).collect().await.map_err(exchange)?.to_bytes();
            if head.status.is_success() { Ok(body) } else { Err(CaddyError::Refused(message(&body))) }
        };
        timeout(ADMIN_TIMEOUT, async { tokio::join!(answer, connection).0 }).await.map_err(|_| CaddyError::Timeout)?
    }

    /// Leads each new connection to the newest configuration. Blocks.
    ///
    /// During a load Caddy has two listeners on a port, and the kernel would give both clients until the older one closes and drops its own.
    /// This program chooses the second of a group. While there is only one, the kernel takes that, and the program stays with the group.
    pub(super) fn steer_to_newest(self) -> io::Result<()> {
        let pid = i32::try_from(self.pid).ok().and_then(Pid::from_raw).ok_or(io::ErrorKind::InvalidInput)?;
        let process = rustix::process::pidfd_open(pid, PidfdFlags::empty())?;
        let mut second = [libc::sock_filter { code: (libc::BPF_RET | libc::BPF_K) as u16, jt: 0, jf: 0, k: 1 }];
        let program = libc::sock_fprog { len: 1, filter: second.as_mut_ptr() };
        let mut missing = vec![HTTP_PORT, HTTPS_PORT];
        for entry in std::fs::read_dir(format!("/proc/{}/fd", self.pid))? {
            let Some(number) = entry?.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
            // A connection may have closed meanwhile.
            let Ok(socket) = rustix::process::pidfd_getfd(&process, number, PidfdGetfdFlags::empty()) else { continue };
            let address =
                rustix::net::getsockname(&socket).ok().and_then(|any| std::net::SocketAddr::try_from(any).ok());
            if let Some(port) = address.map(|address| address.port()).filter(|port| missing.contains(port))
                && rustix::net::sockopt::socket_acceptconn(&socket)?
            {
                setsockopt(&socket, sockopt::AttachReusePortCbpf, &program)?;
                missing.retain(|other| *other != port);
            }
            if missing.is_empty() {
                return Ok(());
            }
        }
        Err(io::Error::new(io::ErrorKind::NotFound, "the first process of the container does not listen"))
    }
}

/// The routes that the proxy's own Caddy makes of a snippet, or why it refuses that. Another process tries it, so the proxy is not touched.
pub(super) async fn adapt(
    runtime: &Runtime,
    container: &ContainerId,
    snippet: &str,
) -> Result<Result<Vec<Value>, String>, CaddyError> {
    /// Caddy's exit codes for a configuration that it refuses, and for one over which it panics.
    const REFUSED: i32 = 1;
    const PANICKED: i32 = 2;
    if let Err(why) = mesh_model::https::snippet::check(snippet) {
        return Ok(Err(why));
    }
    let command = "caddy adapt --validate --adapter caddyfile --config -".split(' ').map(str::to_owned).collect();
    let exec = Exec { command, stdin: true, ..Exec::default() };
    let run = async {
        let mut session = runtime.exec(container, exec).await.map_err(CaddyError::Check)?;
        if let Some(mut input) = session.input.take() {
            input.write_all(format!(":{HTTP_PORT} {{\n{snippet}\n}}\n").as_bytes()).await.map_err(exchange)?;
            input.shutdown().await.map_err(exchange)?;
        }
        let (mut json, mut errors) = (Vec::new(), Vec::new());
        while let Some(output) = session.output.next().await.transpose().map_err(exchange)? {
            let all = if output.stream == Stream::Stdout { &mut json } else { &mut errors };
            all.extend(output.bytes.iter().take(MAX_CHECK_BYTES - all.len()));
        }
        match session.exit.await.map_err(CaddyError::Check)? {
            0 => routes(&json).map(Ok),
            REFUSED | PANICKED => {
                Ok(Err(message(errors.trim_ascii_end().rsplit(|byte| *byte == b'\n').next().unwrap_or_default())))
            }
            code => Err(CaddyError::CheckEnded(code)),
        }
    };
    timeout(CHECK_TIMEOUT, run).await.map_err(|_| CaddyError::Timeout)?
}

/// A snippet of comments has no routes.
fn routes(adapted: &[u8]) -> Result<Vec<Value>, CaddyError> {
    let config: Value = serde_json::from_slice(adapted).map_err(exchange)?;
    Ok(config.pointer("/apps/http/servers/srv0/routes").and_then(Value::as_array).cloned().unwrap_or_default())
}

/// The end of an error, which has its cause. Caddy wraps some in JSON.
fn message(output: &[u8]) -> String {
    let json = serde_json::from_slice::<Value>(output).unwrap_or_default();
    let text = ["error", "msg"].iter().find_map(|key| json.get(key)?.as_str());
    let text = text.map_or_else(|| String::from_utf8_lossy(output), Into::into).replace(char::is_control, " ");
    text.chars().skip(text.chars().count().saturating_sub(MAX_MESSAGE_LEN)).collect()
}
