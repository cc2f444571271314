//! The HTTP/1.1 server: accepts connections on the Unix socket and the TCP ports, and passes requests to the router.
//!
//! A semaphore limits connections, hyper's timer the time for request headers, and [`crate::http::body`] the bodies. A slow reader
//! blocks only its own connection.

use std::borrow::Borrow;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, io};

use axum::body::Body;
use axum::http::{Method, Request, Response};
use axum::response::IntoResponse as _;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use mesh_base::report::chain;
use tokio::io::Interest;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use super::router;
use super::tls::{PendingHandshake, Remote, RemoteError, TlsListener};
use crate::http::error::Error;
use crate::http::raw_query::EscapedQueries;
use crate::{Access, Api, Caller, Connection};

/// Maximum number of connections to the Unix socket; further ones wait in the backlog.
const MAX_CONNECTIONS: usize = 2048;

/// The limit for TCP, where peers are unauthenticated until the handshake completes.
const MAX_REMOTE: usize = 512;

/// The limit for each read-only listener. It leaves most file descriptors to clients with full access.
const MAX_READERS: usize = 512;

/// The limit for the metrics port. It is low because each scrape reads the eBPF maps.
const MAX_SCRAPERS: usize = 16;

const METRICS: &str = "/metrics";

/// How long a client may take to send the request headers.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);

/// Grace period for requests in flight at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay after a failed accept, usually for lack of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Errors in setting up a listener.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The socket's directory cannot be created.
    #[error("create the directory of the socket {path}")]
    Folder {
        /// The socket path.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// Another process is listening on the socket.
    #[error("the socket {0} is in use by another process")]
    Taken(PathBuf),
    /// Both sockets have one path.
    #[error("--read-only-socket {0} is the socket with full access: choose another path")]
    Shared(PathBuf),
    /// The audit log's threads cannot be started.
    #[error("start the audit log")]
    Audit(#[source] io::Error),
    /// The socket cannot be bound.
    #[error("listen at {path}")]
    Listen {
        /// The socket path.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The metrics port cannot be bound.
    #[error("serve metrics at {address}")]
    Metrics {
        /// The listen address.
        address: SocketAddr,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The port for health checks cannot be bound.
    #[error("serve health checks at {address}")]
    Health {
        /// The listen address.
        address: SocketAddr,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// The socket's group or mode cannot be set.
    #[error("grant root and group {group} access to {path}")]
    Owner {
        /// The socket path.
        path: PathBuf,
        /// The group.
        group: String,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
}

/// A listening socket of the API.
pub struct Listener {
    kind: ListenerKind,
    access: Access,
}

enum ListenerKind {
    Unix(UnixListener),
    Tcp(TlsListener),
    /// Unauthenticated; serves only this path.
    Open(TcpListener, &'static str),
}

/// An accepted connection.
enum Accepted {
    Unix(UnixStream),
    Tcp(PendingHandshake),
    Open(TcpStream, &'static str),
}

impl Listener {
    fn new(kind: ListenerKind) -> Self {
        Self { kind, access: Access::Full }
    }

    /// Sets what its clients may do; by default everything.
    #[must_use]
    pub fn with_access(self, access: Access) -> Self {
        Self { access, ..self }
    }

    /// Its name in log lines and warnings.
    #[must_use]
    pub fn name(&self) -> String {
        match (self.address(), self.access) {
            (Some(address), _) => format!("the API at {address}"),
            (None, Access::Full) => "the Docker API".to_owned(),
            (None, Access::Read | Access::ReadWithLogs) => "the read-only API".to_owned(),
        }
    }

    /// The bound address of a TCP listener, which shows the port that the kernel chose for port 0.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        match &self.kind {
            ListenerKind::Unix(_) => None,
            ListenerKind::Tcp(listener) => listener.address(),
            ListenerKind::Open(listener, _) => listener.local_addr().ok(),
        }
    }

    fn max_connections(&self) -> usize {
        match self.kind {
            _ if self.access != Access::Full => MAX_READERS,
            ListenerKind::Unix(_) => MAX_CONNECTIONS,
            ListenerKind::Tcp(_) => MAX_REMOTE,
            ListenerKind::Open(_, METRICS) => MAX_SCRAPERS,
            ListenerKind::Open(..) => MAX_READERS,
        }
    }

    async fn accept(&self) -> io::Result<Accepted> {
        match &self.kind {
            ListenerKind::Unix(listener) => Ok(Accepted::Unix(listener.accept().await?.0)),
            ListenerKind::Tcp(listener) => Ok(Accepted::Tcp(listener.accept().await?)),
            ListenerKind::Open(listener, path) => Ok(Accepted::Open(listener.accept().await?.0, path)),
        }
    }
}

/// Listens on TCP with mutual TLS.
///
/// # Errors
/// The certificates or the key are invalid, or the port is in use.
pub async fn listen_remote(remote: &Remote) -> Result<Listener, RemoteError> {
    Ok(Listener::new(ListenerKind::Tcp(TlsListener::open(remote).await?)))
}

/// Listens on TCP for unauthenticated metrics scrapes.
///
/// # Errors
/// The port is in use, or the address is not local.
pub async fn listen_metrics(address: SocketAddr) -> Result<Listener, ServeError> {
    let listener = TcpListener::bind(address).await.map_err(|source| ServeError::Metrics { address, source })?;
    Ok(Listener::new(ListenerKind::Open(listener, METRICS)))
}

/// Listens on TCP for the health checks of a load balancer.
///
/// # Errors
/// The port is in use, or the address is not local.
pub async fn listen_health(address: SocketAddr) -> Result<Listener, ServeError> {
    let listener = TcpListener::bind(address).await.map_err(|source| ServeError::Health { address, source })?;
    Ok(Listener::new(ListenerKind::Open(listener, "/health")))
}

/// Listens on `path`, accessible to root and, if it exists, `group`. Replaces a stale socket, but not one in use.
///
/// # Errors
/// The socket is in use, or cannot be created.
pub fn listen(path: &Path, group: &str) -> Result<Listener, ServeError> {
    if let Some(folder) = path.parent().filter(|folder| !folder.as_os_str().is_empty() && !folder.exists()) {
        // The socket's own mode decides who may connect, whatever the umask.
        let made =
            fs::create_dir_all(folder).and_then(|()| fs::set_permissions(folder, fs::Permissions::from_mode(0o755)));
        made.map_err(|source| ServeError::Folder { path: path.to_owned(), source })?;
    }
    let listen = |source| ServeError::Listen { path: path.to_owned(), source };
    check_unused(path)?;
    // Bind under a temporary name, so that the socket appears with the right owner and mode.
    let mut unnamed = path.as_os_str().to_owned();
    unnamed.push(".new");
    let unnamed = PathBuf::from(unnamed);
    match fs::remove_file(&unnamed) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(listen(error)),
        _ => {}
    }
    let listener = UnixListener::bind(&unnamed).map_err(listen)?;
    admit(&unnamed, group)?;
    fs::rename(&unnamed, path).map_err(listen)?;
    Ok(Listener::new(ListenerKind::Unix(listener)))
}

/// Checks that no daemon is listening on `path`.
///
/// # Errors
/// The socket accepts connections.
pub fn check_unused(path: &Path) -> Result<(), ServeError> {
    if StdUnixStream::connect(path).is_ok() { Err(ServeError::Taken(path.to_owned())) } else { Ok(()) }
}

fn admit(path: &Path, group: &str) -> Result<(), ServeError> {
    let owner = |source| ServeError::Owner { path: path.to_owned(), group: group.to_owned(), source };
    fs::set_permissions(path, fs::Permissions::from_mode(0o660)).map_err(owner)?;
    match nix::unistd::Group::from_name(group) {
        Ok(Some(group)) => nix::unistd::chown(path, None, Some(group.gid)).map_err(|errno| owner(errno.into())),
        // Without the group, only root has access.
        Ok(None) => Ok(()),
        Err(errno) => Err(owner(errno.into())),
    }
}

/// Serves HTTP on a connection until the peer closes it.
pub(crate) async fn serve_http<F>(connection: impl Connection, answer: impl Fn(Request<Body>) -> F)
where
    F: Future<Output = Response<Body>> + Send,
{
    let answer = service_fn(|request: Request<Incoming>| {
        let answered = answer(request.map(Body::new));
        async move { Ok::<_, Infallible>(answered.await) }
    });
    if let Err(error) = http().serve_connection(TokioIo::new(connection), answer).with_upgrades().await {
        debug!(error = chain(&error), "Docker API: connection from a manager failed");
    }
}

fn http() -> http1::Builder {
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).half_close(true);
    http
}

/// Serves until `stop` is cancelled, then shuts down gracefully.
pub async fn serve(api: Arc<Api>, listener: impl Borrow<Listener>, stop: CancellationToken) {
    let listener = listener.borrow();
    let permits = Arc::new(Semaphore::new(listener.max_connections()));
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        let Some((accepted, permit)) = accept(listener, &permits, &stop).await else { break };
        let (api, stop, access) = (Arc::clone(&api), stop.clone(), listener.access);
        connections.spawn(async move {
            match accepted {
                Accepted::Unix(stream) => {
                    let (caller, gone) = (Caller::of_socket(&stream, access), hang_up(&stream));
                    connection(api, stream, Client::Known(Arc::new(caller)), gone, stop).await;
                }
                Accepted::Tcp(handshake) => {
                    if let Some((stream, caller)) = handshake.admit(access).await {
                        connection(api, stream, Client::Known(Arc::new(caller)), std::future::pending(), stop).await;
                    }
                }
                Accepted::Open(stream, path) => {
                    connection(api, stream, Client::Anonymous(path), std::future::pending(), stop).await;
                }
            }
            drop(permit);
        });
    }
    let ended = async {
        while connections.join_next().await.is_some() {}
        api.finish().await;
    };
    if tokio::time::timeout(SHUTDOWN_TIMEOUT, ended).await.is_err() {
        debug!(open = connections.len(), "Docker API: shutdown timed out; closing connections");
        connections.shutdown().await;
    }
}

async fn accept(
    listener: &Listener,
    permits: &Arc<Semaphore>,
    stop: &CancellationToken,
) -> Option<(Accepted, OwnedSemaphorePermit)> {
    let next = async {
        let permit = Arc::clone(permits).acquire_owned().await.ok()?;
        loop {
            match listener.accept().await {
                Ok(accepted) => return Some((accepted, permit)),
                Err(error) => {
                    warn!(error = chain(&error), "Docker API: failed to accept a connection");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    };
    tokio::select! {
        next = next => next,
        () = stop.cancelled() => None,
    }
}

/// Waits until the client closes the socket; a half-close does not count. If the descriptor cannot be duplicated, the close
/// is noticed only on the next write.
fn hang_up(stream: &UnixStream) -> impl Future<Output = ()> + use<> {
    let descriptor = stream.as_fd().try_clone_to_owned();
    let watched = descriptor.and_then(|descriptor| UnixStream::from_std(descriptor.into()));
    async move {
        let Ok(watched) = watched else { return std::future::pending().await };
        while watched.ready(Interest::WRITABLE).await.is_ok_and(|ready| !ready.is_write_closed()) {
            // Clear the readiness, so that the loop waits for the next event.
            let _ = watched.try_io(Interest::WRITABLE, || Err::<(), _>(io::ErrorKind::WouldBlock.into()));
        }
    }
}

/// Who has opened a connection.
#[derive(Clone)]
enum Client {
    Known(Arc<Caller>),
    /// It gets only this path.
    Anonymous(&'static str),
}

/// Serves one connection.
async fn connection(
    api: Arc<Api>,
    stream: impl Connection,
    client: Client,
    gone: impl Future<Output = ()>,
    stop: CancellationToken,
) {
    let only_reads = Arc::new(AtomicBool::new(false));
    let asked = Arc::clone(&only_reads);
    let answer = service_fn(move |request: Request<Incoming>| {
        asked.store(request.method() == Method::GET, Ordering::Relaxed);
        let (api, client, request) = (Arc::clone(&api), client.clone(), request.map(Body::new));
        async move {
            Ok::<_, Infallible>(match client {
                Client::Known(caller) => api.answer(&caller, request).await,
                Client::Anonymous(path) if request.uri().path() == path => router::answer(&api, request).await,
                Client::Anonymous(_) => Error::NoPage.into_response(),
            })
        }
    });
    let connection = http().serve_connection(TokioIo::new(EscapedQueries::new(stream)), answer).with_upgrades();
    tokio::pin!(connection);
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        // The client has disconnected: cancel a read, but let a write complete.
        () = gone => if only_reads.load(Ordering::Relaxed) { Ok(()) } else { connection.await },
        () = stop.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        debug!(error = chain(&error), "Docker API: connection failed");
    }
}
