//! Forwards external queries to a task's own servers or the host's. Messages pass unmodified, which preserves all record
//! types, DNSSEC and letter case. Nothing is cached.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt as _;
use mesh_base::cidr::Cidr;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::timeout;

use super::ADDRESS;
use super::exchange::{ID_BYTES, Namespace, Transport, exchange};
use super::laggards::Laggards;
use super::resolv_conf::HostServers;

/// Concurrent upstream queries that the tasks of a node share, as in Docker. Further queries get SERVFAIL.
const MAX_SHARED: usize = 1024;
/// Concurrent upstream queries that each task has for itself, so that other tasks cannot starve it.
pub(super) const MAX_RESERVED: usize = 8;
/// Maximum number of upstream servers, tried in order (`MAXNS` in resolv.conf(5)).
const MAX_SERVERS: usize = 3;
/// Timeout per server, as in Docker. The C library's resolver retries after five seconds.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(4);
/// Asks for the name servers of the root, which tells of no name that a task looks up.
const PROBE: [u8; 17] = [0, 0, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 1];

/// Failure to forward a query.
#[derive(Debug, Clone, thiserror::Error)]
pub(super) enum ForwardError {
    #[error("no upstream server is configured")]
    NoServer,
    #[error("limit of {MAX_SHARED} concurrent queries reached")]
    Busy,
    #[error("all upstream servers failed; last tried {server}: {why}")]
    Unanswered { server: SocketAddr, why: String },
}

/// The servers that replace the host's for one task (`--dns`).
#[derive(Debug)]
pub struct TaskServers {
    /// The servers, in order.
    pub addresses: Vec<SocketAddr>,
    /// The task's subnets that are not in the zone.
    pub local_subnets: Vec<Cidr>,
    /// Whether the task may change its routes, as a VPN client does.
    pub has_own_routes: bool,
    /// The task's network namespace.
    pub namespace: Arc<dyn Namespace>,
}

/// The forwarding state of one task.
#[derive(Debug)]
pub(super) struct TaskQueries {
    servers: Option<TaskServers>,
    /// Of those servers.
    laggards: Laggards,
    reserved: Semaphore,
    /// Bounded by the server's limit of queries per task.
    pending: Mutex<Vec<Weak<PendingQuery>>>,
}

/// A query in flight, without its ID.
#[derive(Debug)]
struct PendingQuery {
    transport: Transport,
    body: Vec<u8>,
    response: OnceCell<Result<Vec<u8>, ForwardError>>,
}

impl TaskQueries {
    pub(super) fn new(mut servers: Option<TaskServers>) -> Self {
        if let Some(servers) = &mut servers {
            // The resolver is not its own upstream server.
            servers.addresses.retain(|server| server.ip().to_canonical() != ADDRESS.ip());
        }
        let servers = servers.filter(|servers| !servers.addresses.is_empty());
        Self {
            servers,
            laggards: Laggards::default(),
            reserved: Semaphore::new(MAX_RESERVED),
            pending: Mutex::default(),
        }
    }

    /// Equal queries share one exchange. This also ends the loop through a server that forwards back to this resolver.
    fn join(&self, body: &[u8], transport: Transport) -> Arc<PendingQuery> {
        let mut pending = self.pending.lock();
        pending.retain(|query| query.upgrade().is_some_and(|query| !query.response.initialized()));
        let equal = pending.iter().filter_map(Weak::upgrade).find(|it| it.transport == transport && it.body == body);
        equal.unwrap_or_else(|| {
            let query = Arc::new(PendingQuery { transport, body: body.to_vec(), response: OnceCell::new() });
            pending.push(Arc::downgrade(&query));
            query
        })
    }

    /// The task's namespace, if only the task may reach `server`. The node asks other servers itself, because a query
    /// from the task would occupy an egress port.
    fn namespace_for(&self, server: IpAddr, is_overlay: impl Fn(IpAddr) -> bool) -> Option<Arc<dyn Namespace>> {
        let own = self.servers.as_ref()?;
        let is_local = server.is_loopback() || own.local_subnets.iter().any(|subnet| subnet.contains(server));
        (own.has_own_routes || is_local || is_overlay(server)).then(|| Arc::clone(&own.namespace))
    }
}

impl Default for TaskQueries {
    fn default() -> Self {
        Self::new(None)
    }
}

enum Upstreams {
    Fixed(Vec<SocketAddr>),
    File(HostServers),
}

/// Client for the upstream servers.
pub struct Forwarder {
    upstreams: Upstreams,
    laggards: Laggards,
    pub(super) timeout: Duration,
    pub(super) shared: Semaphore,
}

impl Forwarder {
    /// Creates a forwarder that tries the first three `servers` in order.
    pub fn new(servers: Vec<SocketAddr>) -> Self {
        Self {
            upstreams: Upstreams::Fixed(servers),
            laggards: Laggards::default(),
            timeout: UPSTREAM_TIMEOUT,
            shared: Semaphore::new(MAX_SHARED),
        }
    }

    /// Creates a forwarder that follows the servers of a resolv.conf.
    pub fn following(path: PathBuf) -> Self {
        Self { upstreams: Upstreams::File(HostServers::new(path)), ..Self::new(Vec::new()) }
    }

    /// Forwards a valid query. `is_overlay` tells whether an address is in one of the task's networks.
    pub(super) async fn query(
        &self,
        query: &[u8],
        transport: Transport,
        task: &TaskQueries,
        is_overlay: impl Fn(IpAddr) -> bool,
    ) -> Result<Vec<u8>, ForwardError> {
        let (id, body) = query.split_at(ID_BYTES);
        let pending = task.join(body, transport);
        let ask = || self.try_servers(query, transport, task, is_overlay);
        let mut response = pending.response.get_or_init(ask).await.clone()?;
        response[..ID_BYTES].copy_from_slice(id);
        Ok(response)
    }

    async fn try_servers(
        &self,
        query: &[u8],
        transport: Transport,
        task: &TaskQueries,
        is_overlay: impl Fn(IpAddr) -> bool,
    ) -> Result<Vec<u8>, ForwardError> {
        let permit = task.reserved.try_acquire().or_else(|_| self.shared.try_acquire());
        let _permit = permit.map_err(|_| ForwardError::Busy)?;
        let (mut servers, laggards) = match (&task.servers, &self.upstreams) {
            (Some(own), _) => (own.addresses.clone(), &task.laggards),
            (None, Upstreams::Fixed(servers)) => (servers.clone(), &self.laggards),
            (None, Upstreams::File(file)) => (file.current().await, &self.laggards),
        };
        servers.truncate(MAX_SERVERS);
        let ask = |server: SocketAddr, query: &[u8], transport| {
            let (query, namespace, limit) =
                (query.to_vec(), task.namespace_for(server.ip(), &is_overlay), self.timeout);
            async move {
                let exchanged = timeout(limit, exchange(server, &query, transport, namespace)).await;
                exchanged.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
            }
        };
        let is_silence = |error: &io::Error| error.kind() == io::ErrorKind::TimedOut;
        // A refusal is a sign of life too.
        let probe = |server| {
            ask(server, &PROBE, Transport::Udp).map(move |response| !response.is_err_and(|error| is_silence(&error)))
        };
        laggards.sort(&mut servers, probe);
        let (has_others, mut last) = (servers.len() > 1, ForwardError::NoServer);
        // One at a time: a later server may deny a name that an earlier one knows, and must not learn of it.
        for server in servers {
            let error = match ask(server, query, transport).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            if has_others && is_silence(&error) {
                laggards.add(server, probe);
            }
            last = ForwardError::Unanswered { server, why: error.to_string() };
        }
        Err(last)
    }
}
