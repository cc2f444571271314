//! The gossip sockets, and the task that drives a [`Detector`].
//!
//! Queued packets are read before timers fire, so that a probe does not time out while its ack is in the socket.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use mesh_base::report::chain;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::broadcasts::BroadcastError;
use super::detector::{Counters, Detector, Exchange, Transmit};
use super::encryption::KeyRing;
use super::member::{Members, NodeKey, Peer};
use super::shared::SharedDetector;
use super::tcp_probe::TcpProbe;
use crate::unauthenticated::HandshakeLimit;

/// How many packets are read in a row before timers have their turn.
const READ_BATCH: usize = 256;
/// Receive buffer, larger than any valid packet. A longer packet is truncated and fails authentication.
const PACKET: usize = 2048;
/// Maximum concurrent exchanges: outgoing, and incoming per address.
const MAX_EXCHANGES: usize = 4;
/// Maximum incoming exchanges in total; the oldest is evicted.
const MAX_SERVED: usize = 16;
/// Listen backlog: must hold a TCP probe from every node that probes this one.
const BACKLOG: u32 = super::MAX_MEMBERS as u32;
/// How long an exchange may take.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(3);
/// A failed `accept` occupies a slot for this long, which prevents a busy loop.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// Maximum size of a push/pull message.
const MAX_MESSAGE: usize = 4 << 20;
/// The read buffer grows in steps of this size, so that an unauthenticated length prefix cannot force a large allocation.
const CHUNK: usize = 64 << 10;

/// Errors of the gossip sockets.
#[derive(Debug, thiserror::Error)]
pub enum GossipError {
    /// The port is taken, or the address is not this node's.
    #[error("membership: listen on {transport} {address}")]
    Listen {
        /// `udp` or `tcp`.
        transport: &'static str,
        /// The listen address.
        address: SocketAddr,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// Receiving from the UDP socket failed.
    #[error("membership: receive on udp {address}")]
    Receive {
        /// The listen address.
        address: SocketAddr,
        /// The cause.
        #[source]
        source: io::Error,
    },
}

/// The daemon's interface to gossip. Cheap to clone.
#[derive(Clone)]
pub struct Handle {
    shared: Arc<SharedDetector>,
}

impl Handle {
    /// The nodes known, as they change. Only the latest value is kept.
    pub fn members(&self) -> watch::Receiver<Arc<Members>> {
        self.shared.members.subscribe()
    }

    /// See [`Detector::probe_unheard`].
    pub fn probe_unheard(&self) {
        self.with(Detector::probe_unheard);
    }

    /// See [`Detector::silence`].
    pub fn silence(&self) -> Duration {
        self.shared.detector().silence(self.shared.now())
    }

    /// See [`Detector::add_peers`].
    pub fn add_peers(&self, peers: &[Peer]) {
        self.with(|detector, now| detector.add_peers(peers, now));
    }

    /// See [`Detector::forget`].
    pub fn forget(&self, node: NodeKey) {
        self.with(|detector, now| detector.forget(node, now));
    }

    /// See [`Detector::rotate`].
    pub fn rotate(&self, ring: KeyRing) {
        self.with(|detector, _| detector.rotate(ring));
    }

    /// See [`Detector::broadcast`].
    ///
    /// # Errors
    ///
    /// If the metadata is too long.
    pub fn broadcast(&self, metadata: Vec<u8>) -> Result<(), BroadcastError> {
        self.with(|detector, now| detector.broadcast(metadata, now))
    }

    /// See [`Detector::leave`].
    pub fn leave(&self) {
        self.with(Detector::leave);
    }

    /// See [`Detector::counters`].
    pub fn counters(&self) -> Counters {
        self.shared.detector().counters()
    }

    /// See [`Detector::generation`].
    pub fn generation(&self) -> u64 {
        self.shared.detector().generation()
    }

    fn with<T>(&self, act: impl FnOnce(&mut Detector, Duration) -> T) -> T {
        let now = self.shared.now();
        let done = act(&mut self.shared.detector(), now);
        self.shared.wake.notify_one();
        done
    }
}

/// The gossip sockets of one node.
pub struct Endpoint {
    shared: Arc<SharedDetector>,
    udp: Arc<UdpSocket>,
    tcp: TcpListener,
    handshakes: HandshakeLimit,
    address: SocketAddr,
}

impl Endpoint {
    /// Binds UDP and TCP to one address. The TCP port is shared with the previous port holder; a second daemon fails on
    /// the UDP port.
    ///
    /// # Errors
    ///
    /// If either socket cannot be bound.
    pub async fn bind(address: SocketAddr, detector: Detector) -> Result<Self, GossipError> {
        let failed = |transport| move |source| GossipError::Listen { transport, address, source };
        let udp = UdpSocket::bind(address).await.map_err(failed("udp"))?;
        // The same port for both, also where the caller left the choice to the kernel.
        let address = udp.local_addr().map_err(failed("udp"))?;
        let tcp = listen(address).map_err(failed("tcp"))?;
        let shared = SharedDetector {
            detector: Mutex::new(detector),
            start: Instant::now(),
            wake: Notify::new(),
            members: watch::Sender::default(),
        };
        Ok(Self {
            shared: Arc::new(shared),
            udp: Arc::new(udp),
            tcp,
            handshakes: HandshakeLimit::new(MAX_SERVED, MAX_EXCHANGES),
            address,
        })
    }

    /// A handle to this endpoint.
    pub fn handle(&self) -> Handle {
        Handle { shared: Arc::clone(&self.shared) }
    }

    /// Duplicates the listening socket for the port holder, which keeps it open while the daemon is away.
    ///
    /// # Errors
    ///
    /// There are too many open files.
    pub fn clone_listener(&self) -> io::Result<OwnedFd> {
        self.tcp.as_fd().try_clone_to_owned()
    }

    /// The bound address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Runs until `stop`. Announces no leave unless [`Handle::leave`] was called, since the daemon may only be restarting.
    ///
    /// # Errors
    ///
    /// If the UDP socket fails.
    pub async fn run(self, stop: CancellationToken) -> Result<(), GossipError> {
        let (mut asked, mut served, mut probes) = (JoinSet::new(), JoinSet::new(), JoinSet::new());
        loop {
            self.read()?;
            let deadline = {
                let mut detector = self.shared.detector();
                detector.tick(self.shared.now());
                detector.deadline()
            };
            self.flush(&mut asked, &mut probes);
            let due = deadline.map_or_else(|| Instant::now() + EXCHANGE_TIMEOUT, |at| self.shared.start + at);
            tokio::select! {
                () = stop.cancelled() => break,
                ready = self.udp.readable() => ready.map_err(|source| self.broken(source))?,
                () = self.shared.wake.notified() => {}
                () = sleep_until(due) => {}
                Some(_) = asked.join_next() => {}
                Some(_) = served.join_next() => {}
                Some(_) = probes.join_next() => {}
                accepted = self.tcp.accept(), if served.len() <= MAX_SERVED => self.accept(accepted, &mut served),
            }
        }
        self.flush(&mut asked, &mut probes);
        asked.shutdown().await;
        served.shutdown().await;
        probes.shutdown().await;
        Ok(())
    }

    fn broken(&self, source: io::Error) -> GossipError {
        GossipError::Receive { address: self.address, source }
    }

    fn read(&self) -> Result<(), GossipError> {
        let mut packet = [0; PACKET];
        for _ in 0..READ_BATCH {
            match self.udp.try_recv_from(&mut packet) {
                Ok((length, _)) => self.shared.detector().receive(&packet[..length], self.shared.now()),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                // An ICMP error for an earlier packet. Failure detection is left to the detector.
                Err(error) if is_peer_error(&error) => {}
                Err(source) => return Err(self.broken(source)),
            }
        }
        Ok(())
    }

    /// Performs the detector's pending I/O and publishes its views.
    fn flush(&self, asked: &mut JoinSet<()>, probes: &mut JoinSet<()>) {
        let (transmits, members) = {
            let mut detector = self.shared.detector();
            (detector.transmits(), detector.members())
        };
        for transmit in transmits {
            match transmit {
                Transmit::Datagram { to, packet } => {
                    // A full socket buffer is treated as packet loss.
                    if let Err(error) = self.udp.try_send_to(&packet, to) {
                        tracing::trace!(error = chain(&error), %to, "membership: failed to send a packet");
                    }
                }
                Transmit::Exchange { with } if asked.len() < MAX_EXCHANGES => {
                    let shared = Arc::clone(&self.shared);
                    asked.spawn(async move {
                        finish(timeout(EXCHANGE_TIMEOUT, push_pull(&shared, with)).await.ok(), with, &shared)
                    });
                }
                Transmit::Exchange { .. } => {}
                // There is at most one for each member.
                Transmit::TcpProbe { node, generation, at, timing } => {
                    let probe = TcpProbe { shared: Arc::clone(&self.shared), node, generation, at, timing };
                    probes.spawn(probe.run());
                }
            }
        }
        publish(&self.shared.members, members);
    }

    fn accept(&self, accepted: io::Result<(TcpStream, SocketAddr)>, served: &mut JoinSet<()>) {
        match accepted {
            Ok((stream, from)) => {
                let Some(permit) = self.handshakes.admit(from.ip()) else {
                    return tracing::debug!(%from, "membership: push/pull refused: too many connections");
                };
                let shared = Arc::clone(&self.shared);
                served.spawn(async move {
                    finish(permit.run(EXCHANGE_TIMEOUT, serve(&shared, stream)).await, from, &shared)
                });
            }
            Err(error) => {
                tracing::debug!(error = chain(&error), "membership: failed to accept a connection");
                served.spawn(tokio::time::sleep(ACCEPT_BACKOFF));
            }
        }
    }
}

/// Listens with `SO_REUSEPORT`, because the previous port holder exits only after this socket is bound.
/// The UDP port excludes a second daemon, so the socket need not be passed on.
fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.set_reuseport(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

fn publish<T: PartialEq>(to: &watch::Sender<Arc<T>>, value: Arc<T>) {
    to.send_if_modified(|published| {
        let changed = !Arc::ptr_eq(published, &value);
        *published = value;
        changed
    });
}

fn is_peer_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionRefused, ConnectionReset, HostUnreachable, Interrupted, NetworkUnreachable};
    matches!(error.kind(), ConnectionRefused | ConnectionReset | HostUnreachable | NetworkUnreachable | Interrupted)
}

fn finish(done: Option<io::Result<()>>, with: SocketAddr, shared: &SharedDetector) {
    match done {
        Some(Ok(())) => {}
        Some(Err(error)) => tracing::debug!(error = chain(&error), %with, "membership: push/pull failed"),
        None => tracing::debug!(%with, "membership: push/pull timed out"),
    }
    shared.wake.notify_one();
}

async fn push_pull(shared: &SharedDetector, with: SocketAddr) -> io::Result<()> {
    let opening = shared.detector().open_exchange();
    let Some(opening) = opening else {
        return Ok(());
    };
    let mut stream = TcpStream::connect(with).await?;
    write(&mut stream, &opening).await?;
    let answer = read(&mut stream).await?;
    let closing = handle_exchange(shared, &answer, Exchange::Close)?;
    write(&mut stream, &closing.unwrap_or_default()).await
}

async fn serve(shared: &SharedDetector, mut stream: TcpStream) -> io::Result<()> {
    let asked = read(&mut stream).await?;
    if asked.is_empty() {
        // A TCP probe: accepting the connection is the answer.
        return Ok(());
    }
    let answer = handle_exchange(shared, &asked, Exchange::Answer)?;
    write(&mut stream, &answer.unwrap_or_default()).await?;
    let closing = read(&mut stream).await?;
    handle_exchange(shared, &closing, Exchange::Finish).map(drop)
}

fn handle_exchange(shared: &SharedDetector, message: &[u8], step: Exchange) -> io::Result<Option<Vec<u8>>> {
    let now = shared.now();
    let taken = shared.detector().continue_exchange(message, step, now);
    taken.map_err(|rejected| io::Error::new(io::ErrorKind::InvalidData, format!("rejected: {rejected:?}")))
}

async fn write(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u32::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&length.to_be_bytes()).await?;
    stream.write_all(message).await
}

async fn read(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let length = stream.read_u32().await? as usize;
    if length > MAX_MESSAGE {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("message too long: {length} bytes")));
    }
    let mut message = Vec::new();
    while message.len() < length {
        let before = message.len();
        message.resize(length.min(before + CHUNK), 0);
        stream.read_exact(&mut message[before..]).await?;
    }
    Ok(message)
}
