//! The management port: accepts connections, authenticates peers and routes calls to the services.
//!
//! Handshakes run concurrently with a timeout, so a stalled one blocks no other. The [`Authorizer`] checks a
//! certificate after the handshake, on each call and every second: a node that is removed or changes its role loses its
//! connections promptly.

mod forwarding;
mod services;

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use mesh_base::report::chain;
use mesh_model::node::Role;
use rustls_pki_types::CertificateDer;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;

use self::forwarding::{Destination, Forwarder};
use super::limits::{
    CERT_CHECK_INTERVAL, HANDSHAKE_TIMEOUT, KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT, MAX_CONNECTIONS, MAX_FRAME_BYTES,
    MAX_HEADERS, MAX_STREAMS, MAX_UNAUTHENTICATED, MAX_UNAUTHENTICATED_PER_ADDRESS, MAX_UNAUTHENTICATED_STREAMS,
    STREAM_WINDOW_BYTES, UNAUTHENTICATED_TIMEOUT,
};
use super::network::{Listener, Socket};
use super::service_traits::{Blobs, Dispatcher, Health, Raft, Relay, Trust};
use super::status::RpcError;
use super::tls::Credentials;
use crate::ca::Peer;
use crate::unauthenticated::{HandshakeLimit, HandshakePermit};

pub use self::forwarding::LeaderRoute;

/// Checks a valid certificate against the cluster state: the node may have been removed or changed its role. Called
/// often, so it must answer from memory.
pub trait Authorizer: Send + Sync {
    /// The peer's effective role: at most the role in its certificate.
    ///
    /// # Errors
    /// If the peer is denied all access.
    fn admits(&self, peer: &Peer) -> Result<Role, RpcError>;

    /// Learns of a call that [`admits`](Self::admits) has refused.
    fn note_refusal(&self, _peer: &Peer, _from: SocketAddr) {}
}

/// The services of a manager.
#[derive(Clone)]
pub struct Services {
    /// Partly open to unauthenticated peers.
    pub trust: Arc<dyn Trust>,
    /// For managers.
    pub raft: Arc<dyn Raft>,
    /// For all nodes.
    pub dispatcher: Arc<dyn Dispatcher>,
    /// For all nodes.
    pub relay: Arc<dyn Relay>,
    /// For all nodes.
    pub health: Arc<dyn Health>,
    /// For all nodes, and partly for managers.
    pub blobs: Arc<dyn Blobs>,
}

/// The management port of a manager.
pub struct Server {
    credentials: Arc<Credentials>,
    authorizer: Arc<dyn Authorizer>,
    routes: Routes,
    leader: Arc<LeaderRoute>,
}

/// The client's identity, attached to each request.
#[derive(Clone)]
struct Caller {
    /// None if the client presented no certificate.
    peer: Option<Peer>,
    /// Whether the certificate has expired.
    is_out_of_period: bool,
    from: SocketAddr,
    authorizer: Arc<dyn Authorizer>,
}

/// Routes the calls of one connection.
struct Router {
    caller: Caller,
    routes: Routes,
    forwarder: Forwarder,
}

impl Router {
    async fn answer(self: Arc<Self>, mut request: hyper::Request<Body>) -> Result<hyper::Response<Body>, Infallible> {
        let answered = match forwarding::destination(&mut request, &self.caller) {
            Ok(Destination::Local(caller)) => {
                request.extensions_mut().insert(caller);
                return tower::ServiceExt::oneshot(self.routes.clone(), request).await;
            }
            Ok(Destination::Leader) => self.forwarder.forward(request, &self.caller).await,
            Err(rpc_error) => Err(rpc_error),
        };
        Ok(answered.unwrap_or_else(|rpc_error| Status::from(rpc_error).into_http()))
    }
}

impl Server {
    /// A server with these services.
    pub fn new(
        credentials: Arc<Credentials>,
        authorizer: Arc<dyn Authorizer>,
        services: Services,
        leader: LeaderRoute,
    ) -> Self {
        let routes = services::routes(services, credentials.identity().node).prepare();
        Self { credentials, authorizer, routes, leader: Arc::new(leader) }
    }

    /// Serves until `stop`, then closes all connections. A failed connection does not affect others.
    pub async fn serve(self: Arc<Self>, mut listener: Box<dyn Listener>, stop: CancellationToken) {
        let handshakes = HandshakeLimit::new(MAX_UNAUTHENTICATED, MAX_UNAUTHENTICATED_PER_ADDRESS);
        let mut connections = JoinSet::new();
        loop {
            let accepted = tokio::select! {
                () = stop.cancelled() => break,
                Some(_) = connections.join_next() => continue,
                accepted = listener.next() => accepted,
            };
            let (tcp, from) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    pause_if_exhausted(&error).await;
                    continue;
                }
            };
            let permit = handshakes.admit(from.ip()).filter(|_| connections.len() < MAX_CONNECTIONS);
            let Some(permit) = permit else {
                tracing::warn!(%from, "management connection refused: too many are open");
                continue;
            };
            connections.spawn(self.clone().connection(tcp, from, permit));
        }
        connections.shutdown().await;
    }

    async fn connection(self: Arc<Self>, tcp: Box<dyn Socket>, from: SocketAddr, permit: HandshakePermit) {
        let generation = self.credentials.generation();
        let acceptor = TlsAcceptor::from(self.credentials.live().server.clone());
        let tls = match permit.run(HANDSHAKE_TIMEOUT, acceptor.accept(tcp)).await {
            Some(Ok(tls)) => tls,
            Some(Err(error)) => return tracing::debug!(%from, error = chain(&error), "handshake failed"),
            None => return tracing::debug!(%from, "handshake timed out"),
        };
        let Ok(peer) = self.authenticate(&tls) else {
            return tracing::warn!(%from, "management connection refused: not a node certificate of this cluster");
        };
        let chain = tls.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let is_out_of_period = peer.as_ref().is_some_and(|peer| !peer.is_valid_at(self.credentials.now()));
        let good = peer.clone().filter(|_| !is_out_of_period);
        let admitted = good.and_then(|peer| Some((self.authorizer.admits(&peer).ok()?, peer)));
        let caller = Caller { peer, is_out_of_period, from, authorizer: self.authorizer.clone() };
        match admitted {
            Some((role, peer)) => {
                drop(permit);
                tokio::select! {
                    () = self.serve_http(tls, caller, MAX_STREAMS) => {}
                    () = sleep_until(self.cert_expiry(&peer)) => {}
                    () = self.changes(&peer, role, &chain, generation) => {}
                }
            }
            // Serve it for a limited time, so that its calls get an error with the reason.
            None => {
                permit.run(UNAUTHENTICATED_TIMEOUT, self.serve_http(tls, caller, MAX_UNAUTHENTICATED_STREAMS)).await;
            }
        }
    }

    /// The peer's identity: Ok(None) without a certificate, an error if it is not a node of this cluster.
    fn authenticate(&self, tls: &TlsStream<Box<dyn Socket>>) -> Result<Option<Peer>, ()> {
        let Some(leaf) = tls.get_ref().1.peer_certificates().and_then(<[_]>::first) else {
            return Ok(None);
        };
        let peer = Peer::from_certificate(leaf).map_err(|_| ())?;
        if peer.cluster == self.credentials.identity().cluster { Ok(Some(peer)) } else { Err(()) }
    }

    /// When the peer's certificate expires, which closes the connection.
    fn cert_expiry(&self, peer: &Peer) -> Instant {
        let left = peer.not_after.duration_since(self.credentials.now()).unwrap_or_default();
        // Capped: a certificate may be valid for longer than a timer can run.
        Instant::now() + left.min(std::time::Duration::from_secs(365 * 24 * 3600))
    }

    async fn serve_http(&self, tls: TlsStream<Box<dyn Socket>>, caller: Caller, streams: u32) {
        let certificate = tls.get_ref().1.peer_certificates().and_then(<[_]>::first).cloned();
        let forwarder = Forwarder::new(Arc::clone(&self.leader), certificate);
        let router = Arc::new(Router { caller, routes: self.routes.clone(), forwarder });
        let service = tower::service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
            Arc::clone(&router).answer(request.map(Body::new))
        });
        let connection = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .max_concurrent_streams(streams)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(streams * STREAM_WINDOW_BYTES)
            .max_frame_size(MAX_FRAME_BYTES)
            .max_header_list_size(MAX_HEADERS)
            .serve_connection(TokioIo::new(tls), TowerToHyperService::new(service));
        if let Err(error) = connection.await {
            tracing::debug!(error = chain(&error), "management connection failed");
        }
    }

    /// Returns when the peer's role changes or it loses access. A root that was rotated out must not stay trusted on
    /// open connections.
    async fn changes(&self, peer: &Peer, role: Role, chain: &[CertificateDer<'static>], mut verified_generation: u64) {
        let mut ticks = interval(CERT_CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let generation = self.credentials.generation();
            if generation != verified_generation && !self.credentials.trusts(chain) {
                return tracing::info!(node = %peer.node, "management connection closed: root CA no longer trusted");
            }
            verified_generation = generation;
            match self.authorizer.admits(peer) {
                Ok(now) if now == role => {}
                Ok(_) => return tracing::info!(node = %peer.node, "management connection closed: role changed"),
                Err(rpc_error) => {
                    return tracing::info!(node = %peer.node, reason = %rpc_error.text, "management connection closed");
                }
            }
        }
    }
}

/// Backs off if file descriptors are exhausted, since the next `accept` would fail immediately.
async fn pause_if_exhausted(error: &io::Error) {
    tracing::warn!(error = chain(&error), "cannot accept a management connection");
    let transient = matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset | io::ErrorKind::Interrupted
    );
    if !transient {
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
}
