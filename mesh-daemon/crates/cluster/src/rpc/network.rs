//! The network below the RPC layer: TCP, or a simulation.

use std::fmt::Debug;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio::net::{TcpListener, TcpSocket, TcpStream, lookup_host};
use tonic::async_trait;

use super::limits::READ_BUFFER_BYTES;

/// Length of the accept queue; the kernel caps it at `net.core.somaxconn`.
const BACKLOG: u32 = 1024;

/// One end of a connection.
pub trait Socket: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Socket for T {}

/// Opens and accepts connections.
#[async_trait]
pub trait Network: Debug + Send + Sync {
    /// Connects to `host:port`, from `source` if the node still has it; returns the source address too.
    async fn connect(&self, source: Option<IpAddr>, to: &str) -> io::Result<(Box<dyn Socket>, IpAddr)>;

    /// Listens on an address. `[::]` stands for all addresses of both families.
    async fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>>;
}

/// A listening socket.
#[async_trait]
pub trait Listener: Send {
    /// Accepts a connection and returns it with the peer's address. Cancel-safe.
    async fn next(&mut self) -> io::Result<(Box<dyn Socket>, SocketAddr)>;
}

/// The host's own network.
pub fn tcp() -> Arc<dyn Network> {
    Arc::new(Tcp)
}

#[derive(Debug)]
struct Tcp;

#[async_trait]
impl Network for Tcp {
    async fn connect(&self, source: Option<IpAddr>, to: &str) -> io::Result<(Box<dyn Socket>, IpAddr)> {
        let tcp = connect_from(source, to).await?;
        tcp.set_nodelay(true)?;
        let source = tcp.local_addr()?.ip();
        Ok((buffered(tcp), source))
    }

    async fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        if address.ip() != Ipv6Addr::UNSPECIFIED {
            return Ok(Box::new(TcpListener::bind(address).await?));
        }
        let socket = match TcpSocket::new_v6() {
            // The kernel was booted with `ipv6.disable=1`.
            Err(error) if error.raw_os_error() == Some(nix::libc::EAFNOSUPPORT) => {
                return Ok(Box::new(TcpListener::bind((Ipv4Addr::UNSPECIFIED, address.port())).await?));
            }
            socket => socket?,
        };
        // Overrides `net.ipv6.bindv6only`.
        rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        Ok(Box::new(socket.listen(BACKLOG)?))
    }
}

#[async_trait]
impl Listener for TcpListener {
    async fn next(&mut self) -> io::Result<(Box<dyn Socket>, SocketAddr)> {
        let (tcp, from) = self.accept().await?;
        // `TCP_NODELAY` only lowers latency, so a failure is harmless.
        let _ = tcp.set_nodelay(true);
        Ok((buffered(tcp), SocketAddr::new(from.ip().to_canonical(), from.port())))
    }
}

fn buffered(tcp: TcpStream) -> Box<dyn Socket> {
    Box::new(BufReader::with_capacity(READ_BUFFER_BYTES, tcp))
}

/// Connects from `source`, if the node still has that address.
async fn connect_from(source: Option<IpAddr>, to: &str) -> io::Result<TcpStream> {
    let Some(source) = source else { return TcpStream::connect(to).await };
    let mut last = None;
    for address in lookup_host(to).await?.filter(|address| address.is_ipv4() == source.is_ipv4()) {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        if socket.bind((source, 0).into()).is_err() {
            break;
        }
        match socket.connect(address).await {
            Ok(connected) => return Ok(connected),
            Err(error) => last = Some(error),
        }
    }
    match last {
        Some(error) => Err(error),
        None => TcpStream::connect(to).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn connections_to_a_manager_reuse_the_source_address_while_it_is_local() {
        let manager = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let to = manager.local_addr().unwrap().to_string();
        for (source, seen) in [("127.0.0.7", "127.0.0.7"), ("192.0.2.77", "127.0.0.1"), ("::1", "127.0.0.1")] {
            let _connected = connect_from(Some(source.parse().unwrap()), &to).await.unwrap();
            assert_eq!(manager.accept().await.unwrap().1.ip().to_string(), seen, "from {source}");
        }
        drop(manager);
        connect_from(Some("127.0.0.7".parse().unwrap()), &to).await.unwrap_err();
    }
}
