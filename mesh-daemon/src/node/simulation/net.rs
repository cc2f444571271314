//! An in-memory network with TCP semantics: bytes arrive in order, after a delay or once a partition heals.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, ReadHalf, WriteHalf, duplex, split};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::cluster::rpc::{Listener, Network, Socket, async_trait};

const WINDOW: usize = 64 << 10;
const RETRANSMIT_INTERVAL: Duration = Duration::from_millis(200);

/// What is wrong with a host's link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Link {
    /// Nothing passes.
    Cut,
    /// Nothing passes, but to and from this host.
    CutBut(IpAddr),
    /// A firewall refuses connections to it, and resets those that it has; its own go out.
    Closed,
    /// Outgoing data has this delay.
    Slow(Duration),
}

type Accepted = (DuplexStream, SocketAddr);

/// The simulated network.
#[derive(Debug, Default)]
pub(super) struct Net {
    pub(super) faults: Mutex<BTreeMap<IpAddr, Link>>,
    ports: Mutex<BTreeMap<SocketAddr, mpsc::Sender<Accepted>>>,
    connections: Mutex<JoinSet<()>>,
}

/// One host's access to the network.
#[derive(Debug)]
pub(super) struct SimulatedHost(pub(super) Arc<Net>, pub(super) IpAddr);

impl Net {
    fn fault(&self, host: IpAddr) -> Option<Link> {
        self.faults.lock().get(&host).copied()
    }

    fn is_open(&self, from: IpAddr, to: IpAddr) -> bool {
        from == to || self.fault(to) != Some(Link::Closed)
    }

    /// Sleeps for the transit time of a segment.
    async fn cross(&self, from: IpAddr, to: IpAddr) {
        if from == to {
            return;
        }
        sleep(if let Some(Link::Slow(late)) = self.fault(from) { late } else { Duration::from_millis(1) }).await;
        let is_cut = |host, other| match self.fault(host) {
            Some(Link::CutBut(reached)) => reached != other,
            fault => fault == Some(Link::Cut),
        };
        while is_cut(from, to) || is_cut(to, from) {
            sleep(RETRANSMIT_INTERVAL).await;
        }
    }

    async fn forward(&self, way: [IpAddr; 2], mut sent: ReadHalf<DuplexStream>, mut to: WriteHalf<DuplexStream>) {
        let mut segment = vec![0; WINDOW];
        loop {
            let length = sent.read(&mut segment).await.unwrap_or(0);
            self.cross(way[0], way[1]).await;
            if length == 0 || to.write_all(&segment[..length]).await.is_err() {
                return drop(to.shutdown().await);
            }
        }
    }
}

#[async_trait]
impl Network for SimulatedHost {
    async fn connect(&self, _: Option<IpAddr>, to: &str) -> io::Result<(Box<dyn Socket>, IpAddr)> {
        let (net, from, to) = (Arc::clone(&self.0), self.1, to.parse::<SocketAddr>().unwrap());
        net.cross(from, to.ip()).await;
        let is_open = net.is_open(from, to.ip());
        let port = net.ports.lock().get(&to).filter(|_| is_open).cloned();
        let ((client, near), (far, server)) = (duplex(WINDOW), duplex(WINDOW));
        port.and_then(|port| port.try_send((server, (from, 40_000).into())).ok())
            .ok_or(ErrorKind::ConnectionRefused)?;
        let (near, far) = (split(near), split(far));
        self.0.connections.lock().spawn(async move {
            let carried = async {
                tokio::join!(net.forward([from, to.ip()], near.0, far.1), net.forward([to.ip(), from], far.0, near.1))
            };
            let closed = async {
                while net.is_open(from, to.ip()) {
                    sleep(RETRANSMIT_INTERVAL).await;
                }
            };
            tokio::select! {
                _ = carried => {}
                () = closed => {}
            }
        });
        Ok((Box::new(client), from))
    }

    async fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        let (port, backlog) = mpsc::channel(128);
        self.0.ports.lock().insert(address, port);
        Ok(Box::new(Backlog(backlog)))
    }
}

struct Backlog(mpsc::Receiver<Accepted>);

#[async_trait]
impl Listener for Backlog {
    async fn next(&mut self) -> io::Result<(Box<dyn Socket>, SocketAddr)> {
        let (socket, from) = self.0.recv().await.ok_or(ErrorKind::NotConnected)?;
        Ok((Box::new(socket), from))
    }
}
