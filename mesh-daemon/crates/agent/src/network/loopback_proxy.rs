//! Serves the ports that a container binds to a loopback address, as `docker-proxy` does.
//!
//! The data path translates 127.0.0.1 to the node's address, where tasks could reach the port too. This proxy listens on
//! the loopback address itself, and connects to the container from inside its namespace.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mesh_base::report::chain;
use mesh_model::service::{Port, Protocol};
use mesh_runtime::netns;
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::veth::VethSpec;

/// TCP connections and UDP clients of one container. Further connections are closed, and further datagrams dropped.
/// A resolver's clients use a new port for each query, and each counts for [`UDP_TIMEOUT`].
const MAX_FLOWS: usize = 16_384;
/// Datagrams queued for one client. Further ones are dropped.
const DATAGRAM_QUEUE: usize = 32;
const MAX_DATAGRAM: usize = 65_535;
/// A UDP client is forgotten after this time without traffic.
const UDP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long clients may still read what an exited container has sent.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay after a socket error, such as a lack of file descriptors.
const ERROR_BACKOFF: Duration = Duration::from_millis(100);

/// A port could not be bound.
#[derive(Debug, thiserror::Error)]
#[error("failed to listen on {local}/{}", protocol.as_str())]
pub(crate) struct ListenError {
    local: SocketAddr,
    protocol: Protocol,
    source: std::io::Error,
}

/// The listeners of one container.
#[derive(Default)]
pub(crate) struct LoopbackProxy {
    address: watch::Sender<Option<IpAddr>>,
    listeners: JoinSet<()>,
    closing: CancellationToken,
}

/// A port in a container.
#[derive(Clone)]
struct Target {
    netns: PathBuf,
    address: watch::Receiver<Option<IpAddr>>,
    port: u16,
    flows: Arc<Semaphore>,
}

impl LoopbackProxy {
    /// Sends new flows to the container's first address, preferring IPv4.
    pub(crate) fn aim(&self, links: &[VethSpec]) {
        let addresses = links.iter().flat_map(|link| &link.addresses).map(|cidr| cidr.address);
        self.address.send_replace(addresses.min_by_key(IpAddr::is_ipv6));
    }

    /// Listens on those of `ports` that have a loopback address.
    pub(crate) async fn open(&mut self, ports: &[Port], netns: &Path) -> Result<(), ListenError> {
        let flows = Arc::new(Semaphore::new(MAX_FLOWS));
        for port in ports {
            let Some(ip) = port.host_ip.filter(IpAddr::is_loopback) else { continue };
            let local = SocketAddr::new(ip, port.published_port);
            let failed = |source| ListenError { local, protocol: port.protocol, source };
            let (address, flows, closing) = (self.address.subscribe(), Arc::clone(&flows), self.closing.clone());
            let target = Target { netns: netns.to_owned(), address, port: port.target_port, flows };
            if port.protocol == Protocol::Udp {
                self.listeners.spawn(serve_udp(UdpSocket::bind(local).await.map_err(failed)?, target, closing));
            } else {
                self.listeners.spawn(serve_tcp(TcpListener::bind(local).await.map_err(failed)?, target, closing));
            }
        }
        Ok(())
    }

    /// Returns once the ports are free.
    pub(crate) async fn close(&mut self) {
        std::mem::take(&mut self.closing).cancel();
        while self.listeners.join_next().await.is_some() {}
    }
}

impl Target {
    /// Creates a socket in the container's namespace. Also returns the address to connect it to.
    async fn socket<T: Send + 'static>(&self, create: fn(IpAddr) -> io::Result<T>) -> io::Result<(T, SocketAddr)> {
        let address = (*self.address.borrow()).ok_or(io::ErrorKind::NetworkUnreachable)?;
        let netns = self.netns.clone();
        let created = tokio::task::spawn_blocking(move || netns::enter(&netns, || create(address))).await?;
        Ok((created.map_err(io::Error::other)??, SocketAddr::new(address, self.port)))
    }

    async fn relay_tcp(self, mut client: TcpStream) -> io::Result<()> {
        let _permit = self.flows.try_acquire().map_err(|_| io::ErrorKind::QuotaExceeded)?;
        let (socket, to) =
            self.socket(|ip| if ip.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }).await?;
        let mut server = socket.connect(to).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        tokio::io::copy_bidirectional(&mut client, &mut server).await.map(drop)
    }

    async fn relay_udp(
        self,
        listener: Arc<UdpSocket>,
        client: SocketAddr,
        mut datagrams: mpsc::Receiver<Vec<u8>>,
    ) -> io::Result<()> {
        let _permit = self.flows.try_acquire().map_err(|_| io::ErrorKind::QuotaExceeded)?;
        let (socket, to) = self.socket(|ip| std::net::UdpSocket::bind((ip, 0))).await?;
        socket.set_nonblocking(true)?;
        let server = UdpSocket::from_std(socket)?;
        server.connect(to).await?;
        let mut reply = Vec::with_capacity(MAX_DATAGRAM);
        loop {
            reply.clear();
            tokio::select! {
                Some(datagram) = datagrams.recv() => server.send(&datagram).await?,
                length = server.recv_buf(&mut reply) => listener.send_to(&reply[..length?], client).await?,
                () = sleep(UDP_TIMEOUT) => return Ok(()),
            };
        }
    }
}

async fn serve_tcp(listener: TcpListener, target: Target, closing: CancellationToken) {
    let mut flows = JoinSet::new();
    while let Some(accepted) = closing.run_until_cancelled(listener.accept()).await {
        reap(&mut flows);
        match accepted {
            Ok((client, _)) => drop(flows.spawn(target.clone().relay_tcp(client))),
            Err(error) => back_off(error).await,
        }
    }
    drop(listener);
    let _cut = timeout(LINGER_TIMEOUT, async { while flows.join_next().await.is_some() {} }).await;
}

async fn serve_udp(listener: UdpSocket, target: Target, closing: CancellationToken) {
    let (listener, mut flows, mut datagram) = (Arc::new(listener), JoinSet::new(), vec![0; MAX_DATAGRAM]);
    let mut clients: HashMap<SocketAddr, mpsc::Sender<Vec<u8>>> = HashMap::new();
    while let Some(received) = closing.run_until_cancelled(listener.recv_from(&mut datagram)).await {
        if reap(&mut flows) > 0 {
            clients.retain(|_, queue| !queue.is_closed());
        }
        match received {
            Ok((length, client)) => {
                let queue = clients.entry(client).or_insert_with(|| {
                    let (queue, datagrams) = mpsc::channel(DATAGRAM_QUEUE);
                    flows.spawn(target.clone().relay_udp(Arc::clone(&listener), client, datagrams));
                    queue
                });
                let _dropped = queue.try_send(datagram[..length].to_vec());
            }
            Err(error) => back_off(error).await,
        }
    }
    flows.shutdown().await;
}

/// Collects the flows that have ended, and returns their number.
fn reap(flows: &mut JoinSet<io::Result<()>>) -> usize {
    let before = flows.len();
    while let Some(ended) = flows.try_join_next() {
        if let Ok(Err(error)) = ended {
            tracing::debug!(error = chain(&error), "loopback proxy: failed to relay a flow");
        }
    }
    before - flows.len()
}

async fn back_off(error: io::Error) {
    tracing::warn!(error = chain(&error), "loopback proxy: failed to accept a client");
    sleep(ERROR_BACKOFF).await;
}
