//! Streams from any manager to any node, relayed by the leader.
//!
//! Workers have no management port, only a session with the leader. So the leader invites the node to open a stream and
//! relays it. `mesh_requests` says what a stream carries.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::cluster::raft::{self, Raft, RaftId};
use crate::cluster::rpc::{Code, Peers, RpcError, Stream};
use crate::manager::dispatcher::Dispatcher;
use crate::model::id::NodeId;
use crate::requests::{Answer, Relay};
use crate::store::Store;

/// Timeout for opening a stream.
pub(crate) const OPEN_TIMEOUT: Duration = Duration::from_secs(6);
/// Ping timeout for a manager; long enough for a busy host.
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// Opens streams from this manager to nodes.
#[derive(Clone)]
pub(crate) struct NodeStreams {
    dispatcher: Dispatcher,
    raft: Raft,
    store: Store,
    peers: Arc<Peers>,
}

impl NodeStreams {
    pub(crate) fn new(dispatcher: Dispatcher, raft: Raft, store: Store, peers: Arc<Peers>) -> Self {
        Self { dispatcher, raft, store, peers }
    }

    /// The node's Raft id, if it is a voter.
    pub(crate) fn vote(&self, node: NodeId) -> Option<RaftId> {
        self.raft.status().voters.iter().find(|(_, member)| member.node_id == node).map(|(id, _)| *id)
    }

    /// Checks that a quorum of the remaining managers responds if this node is demoted.
    ///
    /// # Errors
    ///
    /// If the demotion would lose the quorum.
    pub(crate) async fn check_demotion(&self, node: NodeId) -> Result<(), raft::MemberChangeError> {
        match self.vote(node) {
            Some(id) => self.raft.keeps_quorum_without(id, PING_TIMEOUT).await,
            None => Ok(()),
        }
    }
}

impl Relay for NodeStreams {
    fn open(&self, node: NodeId, request: Bytes, down: Stream<Bytes>) -> Answer<'_, Stream<Bytes>> {
        Box::pin(async move {
            let status = self.raft.status();
            if status.is_leader {
                return self.dispatcher.stream(node, request, down).await;
            }
            let leader = status.leader.and_then(|leader| status.voters.get(&leader));
            let leader = leader.ok_or_else(|| {
                RpcError::new(Code::Unavailable, format!("cannot reach node {node}: the swarm has no leader"))
            })?;
            self.peers
                .to(&leader.addr.to_string(), Some(leader.node_id))?
                .reach(node, request, down, OPEN_TIMEOUT)
                .await
        })
    }

    fn format(&self, node: NodeId) -> Option<u32> {
        Some(self.store.view().nodes().get(node)?.format())
    }
}
