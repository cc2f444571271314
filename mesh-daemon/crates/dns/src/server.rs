//! The UDP and TCP server for one task.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_base::report::chain;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::exchange::Transport;
use super::resolver::{Reply, Resolver, View};

/// Maximum forwarded queries plus TCP connections per task. Further queries get SERVFAIL; further connections wait.
/// Half of what all tasks share: a crawler or a mail server asks for hundreds of names at once.
const MAX_IN_FLIGHT: usize = 512;
/// Idle timeout of a TCP connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a UDP query.
const MAX_QUERY_BYTES: usize = 4096;
/// A failed accept occupies an in-flight slot for this long, which prevents a busy loop when resources run out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Failure of a task's DNS server.
#[derive(Debug, thiserror::Error)]
pub enum DnsError {
    /// The sockets cannot be used.
    #[error("dns: serve on the {transport} socket")]
    Socket {
        /// `udp` or `tcp`.
        transport: &'static str,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
}

/// The sockets of a task, bound to [`ADDRESS`](super::ADDRESS) in its namespace.
#[derive(Debug)]
pub struct Sockets {
    /// The UDP socket.
    pub udp: std::net::UdpSocket,
    /// The TCP listener, for responses too large for UDP.
    pub tcp: std::net::TcpListener,
}

/// Serves the queries of one task until `stop` is cancelled.
///
/// # Errors
///
/// A socket cannot be set up, or fails.
pub async fn serve(
    sockets: Sockets,
    resolver: Arc<Resolver>,
    view: Arc<View>,
    stop: CancellationToken,
) -> Result<(), DnsError> {
    let udp = |source| DnsError::Socket { transport: "udp", source };
    let tcp = |source| DnsError::Socket { transport: "tcp", source };
    sockets.udp.set_nonblocking(true).map_err(udp)?;
    sockets.tcp.set_nonblocking(true).map_err(tcp)?;
    let socket = Arc::new(UdpSocket::from_std(sockets.udp).map_err(udp)?);
    let listener = TcpListener::from_std(sockets.tcp).map_err(tcp)?;
    let task = Task { resolver, view };
    let mut work = JoinSet::new();
    loop {
        let has_capacity = work.len() < MAX_IN_FLIGHT;
        tokio::select! {
            () = stop.cancelled() => break,
            readable = socket.readable() => {
                readable.map_err(udp)?;
                task.read(&socket, &mut work).map_err(udp)?;
            }
            accepted = listener.accept(), if has_capacity => task.accept(accepted, &mut work),
            Some(_) = work.join_next() => {}
        }
    }
    work.shutdown().await;
    Ok(())
}

#[derive(Clone)]
struct Task {
    resolver: Arc<Resolver>,
    view: Arc<View>,
}

impl Task {
    /// Handles one datagram. The buffer is on the stack, so that an idle task holds none.
    fn read(&self, socket: &Arc<UdpSocket>, work: &mut JoinSet<()>) -> io::Result<()> {
        let mut buffer = [0; MAX_QUERY_BYTES];
        let (length, from) = match socket.try_recv_from(&mut buffer) {
            Ok(received) => received,
            // The client of an earlier response has gone, or the kernel discarded the datagram.
            Err(error) if is_transient(&error) => return Ok(()),
            Err(error) => return Err(error),
        };
        let query = &buffer[..length];
        match self.resolver.reply(query, &self.view, Transport::Udp) {
            Reply::Now(answer) => send(socket, &answer, from),
            Reply::Nothing => {}
            Reply::Forward if work.len() < MAX_IN_FLIGHT => {
                let (task, socket, query) = (self.clone(), Arc::clone(socket), query.to_vec());
                work.spawn(async move {
                    if let Some(answer) = task.resolver.forward(&query, &task.view, Transport::Udp).await {
                        send(&socket, &answer, from);
                    }
                });
            }
            Reply::Forward => {
                if let Some(answer) = self.resolver.refuse(query) {
                    send(socket, &answer, from);
                }
            }
        }
        Ok(())
    }

    fn accept(&self, accepted: io::Result<(TcpStream, SocketAddr)>, work: &mut JoinSet<()>) {
        match accepted {
            Ok((stream, _)) => {
                let task = self.clone();
                work.spawn(async move {
                    if let Err(error) = task.serve_tcp(stream).await {
                        tracing::trace!(error = chain(&error), "dns: TCP connection ended");
                    }
                });
            }
            Err(error) => {
                tracing::debug!(error = chain(&error), "dns: failed to accept connection");
                work.spawn(tokio::time::sleep(ACCEPT_BACKOFF));
            }
        }
    }

    async fn serve_tcp(&self, mut stream: TcpStream) -> io::Result<()> {
        loop {
            let query = timeout(IDLE_TIMEOUT, read_message(&mut stream)).await??;
            let answer = match self.resolver.reply(&query, &self.view, Transport::Tcp) {
                Reply::Now(answer) => Some(answer),
                Reply::Nothing => None,
                Reply::Forward => self.resolver.forward(&query, &self.view, Transport::Tcp).await,
            };
            let Some(answer) = answer else {
                return Ok(()); // not a DNS query: close the connection
            };
            let length = u16::try_from(answer.len()).map_err(io::Error::other)?;
            let message = [&length.to_be_bytes(), answer.as_slice()].concat();
            timeout(IDLE_TIMEOUT, stream.write_all(&message)).await??;
        }
    }
}

async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let length = stream.read_u16().await?;
    let mut message = vec![0; usize::from(length)];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

fn send(socket: &UdpSocket, answer: &[u8], to: SocketAddr) {
    if let Err(error) = socket.try_send_to(answer, to) {
        tracing::trace!(error = chain(&error), %to, "dns: failed to send response");
    }
}

fn is_transient(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionRefused, ConnectionReset, Interrupted, WouldBlock};
    matches!(error.kind(), WouldBlock | Interrupted | ConnectionRefused | ConnectionReset)
}
