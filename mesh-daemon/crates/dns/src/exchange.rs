//! One query to one upstream server, from the host's network namespace or a task's.

use std::fmt::Debug;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use hickory_proto::op::ResponseCode;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, UdpSocket};

/// Length of the ID that starts a message.
pub(super) const ID_BYTES: usize = 2;
/// Maximum size of a UDP response.
const MAX_DATAGRAM_BYTES: usize = 4096;
const RCODE_MASK: u8 = 0x0f;

/// The transport of a query, which is also used to forward it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    Udp,
    Tcp,
}

/// A task's network namespace.
pub trait Namespace: Debug + Send + Sync {
    /// Calls `open` inside the namespace. May block.
    ///
    /// # Errors
    ///
    /// The namespace cannot be entered, or `open` fails.
    fn socket(&self, open: &(dyn Fn() -> io::Result<OwnedFd> + Sync)) -> io::Result<OwnedFd>;
}

/// Returns the server's response. SERVFAIL and REFUSED are errors, because another server may know the name.
pub(super) async fn exchange(
    server: SocketAddr,
    query: &[u8],
    transport: Transport,
    namespace: Option<Arc<dyn Namespace>>,
) -> io::Result<Vec<u8>> {
    let socket = match namespace {
        Some(namespace) => tokio::task::spawn_blocking(move || namespace.socket(&|| open(server, transport))).await??,
        None => open(server, transport)?,
    };
    let response = match transport {
        Transport::Udp => by_udp(UdpSocket::from_std(socket.into())?, server, query).await?,
        Transport::Tcp => by_tcp(TcpSocket::from_std_stream(socket.into()), server, query).await?,
    };
    match ResponseCode::from_low(response[3] & RCODE_MASK) {
        code @ (ResponseCode::ServFail | ResponseCode::Refused) => Err(io::Error::other(code.to_str())),
        _ => Ok(response),
    }
}

/// Each query has a new ephemeral port, to reject stray and off-path spoofed responses (RFC 5452 section 9.2).
fn open(server: SocketAddr, transport: Transport) -> io::Result<OwnedFd> {
    let family = if server.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let kind = match transport {
        Transport::Udp => SocketType::DGRAM,
        Transport::Tcp => SocketType::STREAM,
    };
    Ok(socket_with(family, kind, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?)
}

async fn by_udp(socket: UdpSocket, server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut response = vec![0; MAX_DATAGRAM_BYTES];
    loop {
        let length = socket.recv(&mut response).await?;
        if is_response(query, &response[..length]) {
            response.truncate(length);
            return Ok(response);
        }
    }
}

async fn by_tcp(socket: TcpSocket, server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = socket.connect(server).await?;
    let length = u16::try_from(query.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), query].concat()).await?;
    let length = stream.read_u16().await?;
    let mut response = vec![0; usize::from(length)];
    stream.read_exact(&mut response).await?;
    if !is_response(query, &response) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "response does not match the query"));
    }
    Ok(response)
}

fn is_response(query: &[u8], message: &[u8]) -> bool {
    const HEADER: usize = 12;
    const QR_BIT: u8 = 0x80;
    message.len() >= HEADER && message[..ID_BYTES] == query[..ID_BYTES] && message[2] & QR_BIT != 0
}
