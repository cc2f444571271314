//! Between the log and the wire: what [`raft`](super::raft) asks goes over [`rpc`](super::rpc), and comes in
//! by it. The log knows no sockets, the wire no log.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::ca::Peer;
use super::raft::{RaftId, RaftMember, Transport, TransportError};
use super::rpc::{Code, Peers, Raft, RpcError, async_trait};
use crate::store::Pending;

/// Questions of the log are of this kind; others are for later versions.
const REQUEST_KIND: u32 = 1;
/// Callers give up by themselves, at the latest when a snapshot is not in force by now.
const CALL_TIMEOUT: Duration = Duration::from_secs(150);

/// Carries the log's questions to other managers.
#[derive(Clone)]
pub struct RpcTransport {
    peers: Arc<Peers>,
}

impl RpcTransport {
    /// By these connections.
    pub fn new(peers: Arc<Peers>) -> Self {
        Self { peers }
    }
}

impl Transport for RpcTransport {
    fn call(&self, _: RaftId, member: &RaftMember, question: Bytes) -> Pending<'_, Result<Bytes, TransportError>> {
        let (addr, node) = (member.addr.to_string(), member.node_id);
        Box::pin(async move {
            let asked = async { self.peers.to(&addr, Some(node))?.raft(REQUEST_KIND, question, CALL_TIMEOUT).await };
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
            return Err(RpcError::new(Code::Unimplemented, format!("this version knows no question of kind {kind}")));
        }
        Ok(self.handle(&body).await)
    }
}
