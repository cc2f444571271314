//! Carries [`raft`](super::raft) messages over [`rpc`](super::rpc) in both directions, so that neither module depends
//! on the other.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mesh_store::Pending;

use super::ca::Peer;
use super::raft::{RaftId, RaftMember, Transport, TransportError};
use super::rpc::{Code, Peers, Raft, RpcError, async_trait};

/// The `kind` of all Raft requests; the daemon has other calls between managers.
const REQUEST_KIND: u32 = 1;
/// A backstop: callers have their own timeouts, of which the snapshot's is the longest.
const CALL_TIMEOUT: Duration = Duration::from_secs(150);

/// The Raft transport over gRPC.
#[derive(Clone)]
pub struct RpcTransport {
    peers: Arc<Peers>,
}

impl RpcTransport {
    /// Uses this connection pool.
    pub fn new(peers: Arc<Peers>) -> Self {
        Self { peers }
    }
}

impl Transport for RpcTransport {
    fn call(&self, _: RaftId, member: &RaftMember, request: Bytes) -> Pending<'_, Result<Bytes, TransportError>> {
        let (addr, node) = (member.addr.to_string(), member.node_id);
        Box::pin(async move {
            let asked = async { self.peers.to(&addr, Some(node))?.raft(REQUEST_KIND, request, CALL_TIMEOUT).await };
            asked.await.map_err(|rpc_error| {
                let why = rpc_error.text.clone();
                if rpc_error.was_never_sent() {
                    TransportError::Unreached { addr, why }
                } else {
                    TransportError::Lost { addr, why }
                }
            })
        })
    }
}

#[async_trait]
impl Raft for super::raft::Raft {
    async fn call(&self, _: Peer, kind: u32, body: Bytes) -> Result<Bytes, RpcError> {
        if kind != REQUEST_KIND {
            return Err(RpcError::new(
                Code::Unimplemented,
                format!("this version does not support Raft requests of kind {kind}"),
            ));
        }
        Ok(self.handle(&body).await)
    }
}
