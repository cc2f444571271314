//! Blocking HTTP client for the Docker API at `DOCKER_HOST`, with one connection per request. Over SSH they share one session.

mod endpoint;
mod ssh;
mod tls;

use std::fmt;
use std::io::Read;
use std::sync::Once;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures_util::future::OptionFuture;
use futures_util::stream;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Body as _, Bytes, Frame, Incoming};
use hyper::upgrade::Upgraded;
use hyper::{HeaderMap, Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::signal::unix::{Signal, SignalKind, signal};

use self::endpoint::{Address, Endpoint};
use crate::signals::Signals;
use crate::types::ErrorBody;

pub(super) use self::endpoint::{DEFAULT_HOST, of_docker, select};

/// API version of requests, slightly above the version that `api::types` was recorded with.
const VERSION: &str = "1.47";

/// An error response, displayed as the docker CLI does.
#[derive(Debug, Clone)]
pub struct ApiError {
    pub(super) status: StatusCode,
    pub(super) message: String,
}

impl fmt::Display for ApiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Error response from daemon: {}", self.message)
    }
}

impl std::error::Error for ApiError {}

/// A connection has ended within a request. The words of hyper would tell a user no more, but a failure of the request's own body does.
#[derive(Debug)]
struct ConnectionLost(hyper::Error);

impl fmt::Display for ConnectionLost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match std::error::Error::source(&self.0).filter(|_| self.0.is_user()) {
            Some(cause) => write!(f, "read what is to be sent: {cause}"),
            None => f.write_str("the connection to meshd was lost before its answer was complete"),
        }
    }
}

impl std::error::Error for ConnectionLost {}

/// The body of a response, for a blocking reader.
pub(super) struct Download<'a> {
    runtime: &'a tokio::runtime::Runtime,
    body: Incoming,
    rest: Bytes,
    signals: Option<Signals>,
}

impl Download<'_> {
    /// Lets a signal fail the reading, so that the caller removes what it has written.
    pub(super) fn until_signal(self) -> Result<Self> {
        Ok(Self { signals: Some(self.runtime.block_on(async { Signals::listen() })?), ..self })
    }
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        while self.rest.is_empty() {
            let next = self.runtime.block_on(async {
                tokio::select! {
                    biased;
                    Some(_) = OptionFuture::from(self.signals.as_mut().map(Signals::next)) => Err(std::io::Error::other("interrupted")),
                    frame = self.body.frame() => Ok(frame),
                }
            });
            let Some(frame) = next? else { return Ok(0) };
            self.rest =
                frame.map_err(|error| std::io::Error::other(ConnectionLost(error)))?.into_data().unwrap_or_default();
        }
        (&self.rest.split_to(self.rest.len().min(buffer.len()))[..]).read(buffer)
    }
}

/// A request body.
type Content = UnsyncBoxBody<Bytes, std::io::Error>;

fn full_body(bytes: Bytes) -> Content {
    Full::new(bytes).map_err(|never| match never {}).boxed_unsync()
}

/// Chunk size of uploads.
const CHUNK_BYTES: usize = 64 << 10;

/// Streams a reader as a request body.
fn streamed_body(from: impl Read + Send + 'static) -> Content {
    let next = |mut from: Box<dyn Read + Send>| async move {
        let mut chunk = vec![0; CHUNK_BYTES];
        let read = from.read(&mut chunk).map(|length| {
            chunk.truncate(length);
            Bytes::from(chunk)
        });
        match read {
            Ok(chunk) if chunk.is_empty() => None,
            read => Some((read.map(Frame::data), from)),
        }
    };
    StreamBody::new(stream::unfold(Box::new(from) as Box<dyn Read + Send>, next)).boxed_unsync()
}

/// API client for one node.
pub struct Client {
    /// The argument of [`Client::new`].
    pub(super) selected: String,
    /// Its URL.
    host: String,
    address: Address,
    runtime: tokio::runtime::Runtime,
    /// The API version of a Docker Engine that has refused [`VERSION`].
    older: std::sync::OnceLock<String>,
    /// The time for a request whose answer is read whole.
    timeout: Duration,
}

impl Client {
    /// Creates a client for a `unix://`, `tcp://` or `ssh://` URL, or for `context://NAME` of the docker CLI.
    pub fn new(selected: &str) -> Result<Self> {
        let Endpoint { host, address } = Endpoint::new(selected)?;
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().context("start the runtime")?;
        let older = std::sync::OnceLock::new();
        Ok(Self { selected: selected.to_owned(), host, address, runtime, older, timeout: Duration::MAX })
    }

    /// Lets a request fail with [`tokio::time::error::Elapsed`] after this time. Streams and uploads have no limit.
    pub(super) fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Sends a GET and decodes the JSON response.
    pub fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        let body = self.get_raw(path)?;
        serde_json::from_slice(&body).with_context(|| format!("decode the response to GET {path}"))
    }

    /// As [`Client::get`], with headers.
    pub(super) fn get_with<T: DeserializeOwned>(&self, path: &str, headers: &[(&str, String)]) -> Result<T> {
        let body = self.exchange(Method::GET, path, Bytes::new(), headers)?;
        serde_json::from_slice(&body).with_context(|| format!("decode the response to GET {path}"))
    }

    /// Sends a GET and returns the raw response body.
    pub fn get_raw(&self, path: &str) -> Result<Bytes> {
        self.exchange(Method::GET, path, Bytes::new(), &[])
    }

    /// Posts JSON and decodes the JSON response.
    pub(super) fn post<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> Result<T> {
        self.post_with(path, body, &[])
    }

    /// As [`Client::post`], with headers.
    pub(super) fn post_with<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
        headers: &[(&str, String)],
    ) -> Result<T> {
        let body = serde_json::to_vec(body).context("encode the request")?;
        let response = self.exchange(Method::POST, path, body.into(), headers)?;
        serde_json::from_slice(&response).with_context(|| format!("decode the response to POST {path}"))
    }

    /// Posts raw bytes and decodes the JSON response.
    pub(super) fn post_bytes<T: DeserializeOwned>(
        &self,
        path: &str,
        body: Vec<u8>,
        headers: &[(&str, String)],
    ) -> Result<T> {
        let response = self.exchange(Method::POST, path, body.into(), headers)?;
        serde_json::from_slice(&response).with_context(|| format!("decode the response to POST {path}"))
    }

    /// Posts JSON and discards the response body.
    pub(super) fn post_empty(&self, path: &str, body: &impl Serialize) -> Result<()> {
        self.post_empty_with(path, body, &[])
    }

    /// As [`Client::post_empty`], with headers.
    pub(super) fn post_empty_with(&self, path: &str, body: &impl Serialize, headers: &[(&str, String)]) -> Result<()> {
        let body = serde_json::to_vec(body).context("encode the request")?;
        self.exchange(Method::POST, path, body.into(), headers).map(drop)
    }

    /// Sends a POST without a body and returns the raw response body.
    pub(super) fn post_raw(&self, path: &str) -> Result<Bytes> {
        self.exchange(Method::POST, path, Bytes::new(), &[])
    }

    /// Removes an object.
    pub(super) fn delete(&self, path: &str) -> Result<()> {
        self.exchange(Method::DELETE, path, Bytes::new(), &[]).map(drop)
    }

    /// Passes each chunk of a streamed response to `take`, until the stream ends or `take` fails.
    pub(super) fn stream(&self, path: &str, mut take: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        let response = self.runtime.block_on(self.send(Method::GET, path, full_body(Bytes::new()), &[]))?;
        let mut body = response.into_body();
        // `take` runs outside `block_on`, so it may send requests of its own.
        while let Some(frame) = self.runtime.block_on(body.frame()) {
            if let Ok(chunk) = frame.map_err(ConnectionLost)?.into_data() {
                take(&chunk)?;
            }
        }
        Ok(())
    }

    /// Posts the content of a reader and returns the response body.
    pub(super) fn upload(&self, path: &str, from: impl Read + Send + 'static) -> Result<Bytes> {
        self.upload_by(Method::POST, path, from)
    }

    /// As [`Client::upload`], with any method.
    pub(super) fn upload_by(&self, method: Method, path: &str, from: impl Read + Send + 'static) -> Result<Bytes> {
        self.runtime.block_on(async {
            let response = self.send(method, path, streamed_body(from), &[]).await?;
            Ok(response.into_body().collect().await.map_err(ConnectionLost)?.to_bytes())
        })
    }

    /// Sends a request without a body. Returns the headers of the response, and a reader of its body.
    pub(super) fn download(&self, method: Method, path: &str) -> Result<(HeaderMap, Download<'_>)> {
        let (head, body) = self.runtime.block_on(self.send(method, path, Content::default(), &[]))?.into_parts();
        Ok((head.headers, Download { runtime: &self.runtime, body, rest: Bytes::new(), signals: None }))
    }

    /// Runs requests that overlap. Inside it only the asynchronous methods may be called.
    pub(super) fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }

    /// Posts JSON, and hijacks the connection (HTTP upgrade).
    pub(super) async fn hijack(&self, path: &str, body: &impl Serialize) -> Result<TokioIo<Upgraded>> {
        let body = serde_json::to_vec(body).context("encode the request")?;
        let headers = [("Connection", "Upgrade".to_owned()), ("Upgrade", "tcp".to_owned())];
        let response = self.send(Method::POST, path, full_body(body.into()), &headers).await?;
        Ok(TokioIo::new(hyper::upgrade::on(response).await.map_err(ConnectionLost)?))
    }

    /// Sends a request without a body, and returns the response body.
    pub(super) async fn request(&self, method: Method, path: &str) -> Result<Bytes> {
        let response = self.send(method, path, Content::default(), &[]).await?;
        Ok(response.into_body().collect().await.map_err(ConnectionLost)?.to_bytes())
    }

    /// As [`Client::request`], and decodes the JSON response.
    pub(super) async fn request_json<T: DeserializeOwned>(&self, method: Method, path: &str) -> Result<T> {
        serde_json::from_slice(&self.request(method, path).await?)
            .with_context(|| format!("decode the response to {path}"))
    }

    /// Installs a SIGINT handler: ctrl-C then ends [`Client::sleep_or_interrupt`] instead of the process.
    pub(super) fn interrupts(&self) -> Result<Signal> {
        let _within = self.runtime.enter();
        signal(SignalKind::interrupt()).context("listen for ctrl-C")
    }

    /// Sleeps for `time`. Returns true if the user interrupted.
    pub(super) fn sleep_or_interrupt(&self, interrupts: &mut Signal, time: Duration) -> bool {
        self.runtime.block_on(async { tokio::time::timeout(time, interrupts.recv()).await.is_ok() })
    }

    fn exchange(&self, method: Method, path: &str, body: Bytes, headers: &[(&str, String)]) -> Result<Bytes> {
        let once = || {
            let answer = async {
                let response = self.send(method.clone(), path, full_body(body.clone()), headers).await?;
                Ok(response.into_body().collect().await.map_err(ConnectionLost)?.to_bytes())
            };
            let answer = self.runtime.block_on(async { tokio::time::timeout(self.timeout, answer).await });
            answer.with_context(|| format!("meshd at {} does not answer", self.host))?
        };
        if method == Method::GET { self.repeating(once) } else { once() }
    }

    /// Sends a harmless request once more if the SSH session has broken under it.
    pub(super) fn repeating<T>(&self, request: impl Fn() -> Result<T>) -> Result<T> {
        match (request(), &self.address) {
            (Err(error), Address::Ssh(_)) if error.is::<ConnectionLost>() => request(),
            (answer, _) => answer,
        }
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        body: Content,
        headers: &[(&str, String)],
    ) -> Result<Response<Incoming>> {
        let unreachable =
            || format!("cannot connect to meshd at {} (check that it is running and that you have access)", self.host);
        let mut request = Request::builder()
            .method(&method)
            .uri(format!("/v{}{path}", self.older.get().map_or(VERSION, String::as_str)))
            .header("Host", "meshd")
            .header("User-Agent", concat!("meshctl/", env!("CARGO_PKG_VERSION")));
        let has_body = body.size_hint().upper() != Some(0);
        if has_body {
            // Bodies of known length are JSON; streamed bodies are archives.
            let kind = if body.size_hint().exact().is_some() { "application/json" } else { "application/x-tar" };
            request = request.header("Content-Type", kind);
        }
        for (name, value) in headers {
            request = request.header(*name, value);
        }
        let request = request.body(body).with_context(|| format!("invalid request for \"{path}\""))?;
        let response = match &self.address {
            Address::Unix(path) => {
                exchange_over(UnixStream::connect(path).await.with_context(unreachable)?, request).await?
            }
            Address::Tcp(address) => {
                let stream = TcpStream::connect(address).await.with_context(unreachable)?;
                exchange_over(stream, request)
                    .await
                    .context("no answer without TLS: a node's --api needs DOCKER_TLS_VERIFY=1")?
            }
            Address::Tls(tls) => exchange_over(tls.connect().await.with_context(unreachable)?, request).await?,
            Address::Ssh(ssh) => exchange_over(ssh.connect().await.with_context(unreachable)?, request).await?,
        };
        if response.status().is_success() || response.status() == StatusCode::SWITCHING_PROTOCOLS {
            return Ok(response);
        }
        let status = response.status();
        let minor = |version: &str| version.strip_prefix("1.")?.parse::<u32>().ok();
        let offered = response.headers().get("Api-Version").and_then(|it| it.to_str().ok());
        let older = offered
            .filter(|it| status == StatusCode::BAD_REQUEST && minor(it).is_some_and(|it| Some(it) < minor(VERSION)));
        if older.is_some_and(|it| self.older.set(it.to_owned()).is_ok()) && !has_body {
            return Box::pin(self.send(method, path, Content::default(), headers)).await;
        }
        let body = response.into_body().collect().await.map_err(ConnectionLost)?.to_bytes();
        let mut message = match serde_json::from_slice::<ErrorBody>(&body) {
            Ok(error) => error.message,
            Err(_) => String::from_utf8_lossy(&body).trim().to_owned(),
        };
        if status == StatusCode::NOT_FOUND && message == "page not found" {
            let (endpoint, host) = (path.split('?').next().unwrap_or(path), &self.host);
            message += &format!(
                ": the daemon at {host} does not support this command ({method} {endpoint}): \
                 it is older than meshctl and needs an upgrade, or it is not meshd"
            );
        }
        Err(ApiError { status, message }.into())
    }
}

async fn exchange_over(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<Content>,
) -> Result<Response<Incoming>> {
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(ConnectionLost)?;
    // The connection lives as long as the response's body, on the client's own runtime.
    #[expect(clippy::disallowed_methods, reason = "it ends with its socket, which the response holds")]
    tokio::spawn(connection.with_upgrades());
    Ok(sender.send_request(request).await.inspect(warn_if_stale).map_err(ConnectionLost)?)
}

/// Without a quorum, a manager lists dead tasks as running.
fn warn_if_stale(response: &Response<Incoming>) {
    static WARNED: Once = Once::new();
    if response.status().is_success() && response.headers().contains_key("mesh-stale") {
        WARNED.call_once(|| {
            crate::columns::warn("WARNING: this manager reaches no leader, so its state may be outdated")
        });
    }
}

/// Whether an error is a 404 response.
pub(super) fn is_not_found(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ApiError>().is_some_and(|error| error.status == StatusCode::NOT_FOUND)
}

/// Whether the daemon has answered that it will not do it. After any other error the request's effect is unknown.
pub(super) fn is_refusal(error: &anyhow::Error) -> bool {
    error
        .downcast_ref::<ApiError>()
        .is_some_and(|it| it.status.is_client_error() || it.status == StatusCode::NOT_IMPLEMENTED)
}

/// Percent-encodes a path segment or query value.
pub(super) fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' => escaped.push(byte.into()),
            _ => escaped.push_str(&format!("%{byte:02X}")),
        }
    }
    escaped
}

/// Encodes filters as `?filters=..`; empty if there are none.
pub(super) fn filters(wanted: &[(&str, &str)]) -> String {
    let mut keys = serde_json::Map::new();
    for (key, value) in wanted {
        let values = keys.entry(*key).or_insert_with(|| serde_json::json!({}));
        values[*value] = true.into();
    }
    if keys.is_empty() {
        String::new()
    } else {
        format!("?filters={}", escape(&serde_json::Value::from(keys).to_string()))
    }
}

/// Splits `--filter KEY=VALUE`.
pub(super) fn filter_pairs(given: &[String]) -> Result<Vec<(&str, &str)>> {
    given
        .iter()
        .map(|filter| {
            filter.split_once('=').with_context(|| format!("invalid filter \"{filter}\": expected KEY=VALUE"))
        })
        .collect()
}
