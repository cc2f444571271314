//! The network below the RPC layer: TCP, or a simulation.

use std::fmt::Debug;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tonic::async_trait;

use super::client::connect_from;

/// One end of a connection.
pub trait Socket: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Socket for T {}

/// Opens and accepts connections.
#[async_trait]
pub trait Network: Debug + Send + Sync {
    /// Connects to `host:port`, from `source` if the node still has it; returns the source address too.
    async fn connect(&self, source: Option<IpAddr>, to: &str) -> io::Result<(Box<dyn Socket>, IpAddr)>;

    /// Listens on an address.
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
        Ok((Box::new(tcp), source))
    }

    async fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(TcpListener::bind(address).await?))
    }
}

#[async_trait]
impl Listener for TcpListener {
    async fn next(&mut self) -> io::Result<(Box<dyn Socket>, SocketAddr)> {
        let (tcp, from) = self.accept().await?;
        // `TCP_NODELAY` only lowers latency, so a failure is harmless.
        let _ = tcp.set_nodelay(true);
        Ok((Box::new(tcp), from))
    }
}
