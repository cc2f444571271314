//! The RPC client: one connection per manager address, kept alive and reopened when it breaks.

mod calls;
mod dial;
mod source;

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use hyper::{Request, Response};
use mesh_base::report::chain;
use mesh_model::clock::Clock;
use mesh_model::id::NodeId;
use parking_lot::Mutex;
use tonic::body::Body;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;
use tower::util::MapRequest;

use self::dial::{Dialler, ExpectedPeer};
use self::source::Sources;
use super::limits::{
    KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT, MAX_FRAME_BYTES, MAX_HEADERS, MAX_PEERS, MAX_STREAMS, STREAM_WINDOW_BYTES,
};
use super::network::{Network, tcp};
use super::path::{TO_LEADER, add_prefix};
use super::status::{Code, RpcError};
use super::tls::{self, Credentials};

pub use self::calls::Checked;
#[cfg(test)]
pub(super) use self::dial::explain;

/// A node's pool of connections to managers.
///
/// A connection keeps the certificate that it was opened with. After the [`Credentials`] change, the next call opens a
/// new connection.
pub struct Peers {
    credentials: Arc<Credentials>,
    network: Arc<dyn Network>,
    sources: Arc<Sources>,
    links: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    links: HashMap<(String, Option<NodeId>), PeerEntry>,
    uses: u64,
}

struct PeerEntry {
    link: ManagerClient,
    generation: u64,
    used: u64,
}

/// A client for one manager. Cheap to clone; connects lazily.
#[derive(Clone)]
pub struct ManagerClient {
    channel: Channel,
    dialler: Dialler,
    /// What precedes the path of each call.
    prefix: Option<&'static str>,
}

impl fmt::Debug for ManagerClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ManagerClient")
    }
}

impl Peers {
    /// Creates an empty pool that authenticates with these credentials.
    pub fn new(credentials: Arc<Credentials>) -> Self {
        Self::with_network(tcp(), credentials)
    }

    /// Like [`Peers::new`], over any network.
    pub fn with_network(network: Arc<dyn Network>, credentials: Arc<Credentials>) -> Self {
        Self { credentials, network, sources: Arc::default(), links: Mutex::default() }
    }

    /// The underlying network.
    pub fn network(&self) -> &dyn Network {
        &*self.network
    }

    /// The pooled client for the manager at `host:port`. If `node` is set, any other peer is rejected.
    ///
    /// # Errors
    /// If the address is invalid.
    pub fn to(&self, address: &str, node: Option<NodeId>) -> Result<ManagerClient, RpcError> {
        let generation = self.credentials.generation();
        let mut table = self.links.lock();
        table.uses += 1;
        let used = table.uses;
        let key = (address.to_owned(), node);
        if let Some(entry) = table.links.get_mut(&key).filter(|entry| entry.generation == generation) {
            entry.used = used;
            return Ok(entry.link.clone());
        }
        let link = self.dedicated(address, node)?;
        if table.links.len() >= MAX_PEERS && !table.links.contains_key(&key) {
            let oldest = table.links.iter().min_by_key(|(_, entry)| entry.used).map(|(key, _)| key.clone());
            oldest.map(|oldest| table.links.remove(&oldest));
        }
        table.links.insert(key, PeerEntry { link: link.clone(), generation, used });
        Ok(link)
    }

    /// Like [`Peers::to`], but with a new connection: pooled ones may predate a change of this node's addresses.
    ///
    /// # Errors
    /// If the address is invalid.
    pub fn dedicated(&self, address: &str, node: Option<NodeId>) -> Result<ManagerClient, RpcError> {
        let live = self.credentials.live();
        let expected = ExpectedPeer::Manager { cluster: live.own.cluster, node };
        ManagerClient::new(Dialler::new(&self.network, address, live.client.clone(), expected).after(&self.sources))
    }

    /// Empties the pool. Idle connections close now, the others after their last call.
    pub fn forget(&self) {
        self.links.lock().links.clear();
    }
}

impl ManagerClient {
    /// A client that does not verify the server, for fetching the roots. Never send secrets over it.
    ///
    /// # Errors
    /// If the address is invalid.
    pub fn insecure(network: &Arc<dyn Network>, address: &str, clock: &Clock) -> Result<Self, RpcError> {
        let config = tls::insecure(clock).map_err(|error| RpcError::new(Code::Internal, error.to_string()))?;
        Self::new(Dialler::new(network, address, config, ExpectedPeer::Anybody))
    }

    /// A client without a certificate that verifies the server against these roots (PEM).
    ///
    /// # Errors
    /// If the address or the roots are invalid.
    pub fn anonymous(network: &Arc<dyn Network>, address: &str, roots: &str, clock: &Clock) -> Result<Self, RpcError> {
        let config =
            tls::anonymous(roots, clock).map_err(|error| RpcError::new(Code::InvalidArgument, error.to_string()))?;
        Self::new(Dialler::new(network, address, config, ExpectedPeer::Unknown))
    }

    /// A client whose calls this manager forwards to the leader.
    #[must_use]
    pub fn to_leader(self) -> Self {
        Self { prefix: Some(TO_LEADER), ..self }
    }

    /// The same client with a connection of its own, so that a bulk transfer delays no heartbeat.
    ///
    /// # Errors
    /// If the address is invalid.
    pub fn dedicated(&self) -> Result<Self, RpcError> {
        Ok(Self { prefix: self.prefix, ..Self::new(self.dialler.clone())? })
    }

    /// Sends a call that is encoded already.
    pub(super) async fn send(&self, request: Request<Body>) -> Result<Response<Body>, RpcError> {
        self.service().oneshot(request).await.map_err(|error| RpcError::new(Code::Unavailable, chain(&error)))
    }

    fn service(&self) -> MapRequest<Channel, impl FnMut(Request<Body>) -> Request<Body> + Send + use<>> {
        let prefix = self.prefix;
        MapRequest::new(self.channel.clone(), move |mut request: Request<Body>| {
            prefix.into_iter().for_each(|prefix| add_prefix(&mut request, prefix));
            request
        })
    }

    fn new(dialler: Dialler) -> Result<Self, RpcError> {
        let bad = |error: tonic::transport::Error| {
            let text = format!("invalid address \"{}\": expected host:port ({error})", dialler.address());
            RpcError::new(Code::InvalidArgument, text)
        };
        // The scheme is a placeholder: the dialler does TLS.
        let endpoint = Endpoint::from_shared(format!("http://{}", dialler.address()))
            .map_err(bad)?
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(MAX_STREAMS * STREAM_WINDOW_BYTES)
            .max_frame_size(MAX_FRAME_BYTES)
            .http2_max_header_list_size(MAX_HEADERS);
        Ok(Self { channel: endpoint.connect_with_connector_lazy(dialler.clone().service()), dialler, prefix: None })
    }
}
