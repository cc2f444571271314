//! Forwards external queries to the node's upstream servers. Messages pass unmodified and are not cached.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Maximum concurrent upstream queries per node, as in Docker.
const MAX_IN_FLIGHT: usize = 1024;
/// Maximum number of upstream servers, tried in order (`MAXNS` in resolv.conf(5)).
const MAX_SERVERS: usize = 3;
/// Timeout per server. The C library's resolver retries after five seconds.
const UPSTREAM_TIMEOUT: Duration = Duration::from_millis(1500);
const PORT: u16 = 53;
/// Maximum size of a UDP response.
const DATAGRAM: usize = 4096;
const ID: usize = 2;

/// The transport of a query, which is also used to forward it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    Udp,
    Tcp,
}

/// Failure to load the upstream servers.
#[derive(Debug, thiserror::Error)]
pub enum UpstreamError {
    /// The file cannot be read.
    #[error("dns: read {path}")]
    Read {
        /// Path of the file.
        path: String,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// The file has no `nameserver` line.
    #[error("dns: {path} names no server: add a line `nameserver ADDRESS`")]
    NoServer {
        /// Path of the file.
        path: String,
    },
}

/// Failure to forward a query.
#[derive(Debug, thiserror::Error)]
pub(super) enum ForwardError {
    #[error("no upstream server is configured")]
    NoServer,
    #[error("limit of {MAX_IN_FLIGHT} concurrent queries reached")]
    Busy,
    #[error("all upstream servers failed; last tried {server}: {why}")]
    Unanswered { server: SocketAddr, why: String },
}

/// Reads the name servers from a file in resolv.conf format.
///
/// # Errors
///
/// The file cannot be read or lists no server.
pub fn upstreams(path: &str) -> Result<Vec<SocketAddr>, UpstreamError> {
    let text = std::fs::read(path).map_err(|source| UpstreamError::Read { path: path.to_owned(), source })?;
    // Skip unknown lines, as the C library does.
    let (config, _) = resolv_conf::Config::parse_with_errors(&text);
    let servers: Vec<_> = config.nameservers.iter().map(|server| SocketAddr::new(server.into(), PORT)).collect();
    if servers.is_empty() {
        return Err(UpstreamError::NoServer { path: path.to_owned() });
    }
    Ok(servers)
}

/// Client for the upstream servers.
pub struct Forwarder {
    servers: Vec<SocketAddr>,
    timeout: Duration,
    in_flight: Semaphore,
}

impl Forwarder {
    /// Creates a forwarder that tries the first three `servers` in order.
    pub fn new(servers: Vec<SocketAddr>) -> Self {
        Self::with_timeout(servers, UPSTREAM_TIMEOUT)
    }

    pub(super) fn with_timeout(mut servers: Vec<SocketAddr>, timeout: Duration) -> Self {
        servers.truncate(MAX_SERVERS);
        Self { servers, timeout, in_flight: Semaphore::new(MAX_IN_FLIGHT) }
    }

    pub(super) async fn query(&self, query: &[u8], transport: Transport) -> Result<Vec<u8>, ForwardError> {
        let _permit = self.in_flight.try_acquire().map_err(|_| ForwardError::Busy)?;
        let mut last = ForwardError::NoServer;
        for server in &self.servers {
            let exchange = async {
                match transport {
                    Transport::Udp => by_udp(*server, query).await,
                    Transport::Tcp => by_tcp(*server, query).await,
                }
            };
            match timeout(self.timeout, exchange).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(error)) => last = ForwardError::Unanswered { server: *server, why: error.to_string() },
                Err(_) => last = ForwardError::Unanswered { server: *server, why: "timed out".to_owned() },
            }
        }
        Err(last)
    }
}

/// Sends each query from a new ephemeral port, to reject stray and off-path spoofed responses (RFC 5452 section 9.2).
async fn by_udp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let any = match server.ip() {
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
    };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut answer = vec![0; DATAGRAM];
    loop {
        let length = socket.recv(&mut answer).await?;
        if is_answer(query, &answer[..length]) {
            answer.truncate(length);
            return Ok(answer);
        }
    }
}

async fn by_tcp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(query.len()).map_err(io::Error::other)?;
    let mut message = length.to_be_bytes().to_vec();
    message.extend(query);
    stream.write_all(&message).await?;
    let length = stream.read_u16().await?;
    let mut answer = vec![0; usize::from(length)];
    stream.read_exact(&mut answer).await?;
    if !is_answer(query, &answer) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "response does not match the query"));
    }
    Ok(answer)
}

fn is_answer(query: &[u8], answer: &[u8]) -> bool {
    const HEADER: usize = 12;
    const QR_BIT: u8 = 0x80;
    answer.len() >= HEADER && answer[..ID] == query[..ID] && answer[2] & QR_BIT != 0
}
