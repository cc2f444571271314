//! Keeps each node on its side of a recovery.
//!
//! A former manager may boot with the address that its replacement has. The two then cannot [call each other](super::fencing), and
//! workers reach either. So a node announces the recovery that it follows, and an earlier manager refuses it and fences its own side.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use serde::Deserialize;
use tokio::sync::mpsc;

use super::fencing::{fence, is_news};
use crate::cluster::ca::{self, Peer};
use crate::cluster::rpc::{
    self, AgentMessage, Authorizer, Code, ManagerMessage, PayloadChunk, RpcError, Stream, async_trait,
};
use crate::cluster::trust::Authority;
use crate::manager::dispatcher::Dispatcher;
use crate::model::cluster::{Cluster, RecoveryProof};
use crate::model::id::{ClusterId, NodeId};
use crate::model::node::Role;
use crate::model::payload::PayloadId;
use crate::report::chain;
use crate::store::{self, Store, Tables, Tx};

/// Maximum number of [newer nodes](crate::model::cluster::Recovery::newer_nodes) in the store, and on their way there.
pub(super) const MAX_NEWER_NODES: usize = 256;

/// The authorizer and the dispatcher, as the management port offers them.
pub(super) struct Admission {
    pub(super) authority: Arc<Authority>,
    pub(super) dispatcher: Dispatcher,
    pub(super) store: Store,
    /// This manager's advertised address.
    pub(super) address: SocketAddr,
    /// Leads to [`record_newer_nodes`].
    pub(super) unknown_callers: mpsc::Sender<(NodeId, IpAddr)>,
}

/// The part of an [announcement](crate::model::assignment::Announcement) that matters here.
#[derive(Deserialize)]
struct Announced {
    recovery: RecoveryProof,
}

impl Admission {
    /// Whether the node belongs to a later recovery. The user takes it back by ending its drain.
    async fn has_left(&self, node: NodeId, proof: &RecoveryProof) -> Result<bool, store::Error> {
        let has_left = |view: &Tables| {
            let is_later = view.cluster().is_some_and(|it| Some(proof.at) > it.recovery.as_ref().map(|own| own.at));
            is_news(view, proof.at) || (is_later && view.nodes().get(node).is_some_and(|it| it.replaced_by.is_some()))
        };
        if !has_left(&self.store.view()) {
            return Ok(false);
        }
        let view = self.store.fresh_view().await?;
        if view.cluster().is_some_and(|cluster| ca::is_recovery_proven(&cluster.root_ca, proof)) {
            fence(&self.store, &view, proof.at, self.address).await?;
        }
        Ok(has_left(&view))
    }
}

impl Authorizer for Admission {
    /// The leader refuses for good a node that is newer than the backup, which then gives up the floating addresses.
    fn admits(&self, peer: &Peer) -> Result<Role, RpcError> {
        self.authority.admits(peer).map_err(|error| {
            self.dispatcher.refusal_of(peer.node).filter(|_| error.code == Code::Unavailable).unwrap_or(error)
        })
    }

    fn note_refusal(&self, peer: &Peer, from: SocketAddr) {
        let host = from.ip().to_canonical();
        if to_record_in(&self.store.view(), peer.node, host).is_some() {
            // The node calls again.
            let _full = self.unknown_callers.try_send((peer.node, host));
        }
    }
}

/// Stores the addresses of the nodes that a recovery has forgotten. Databases wait for them, because they may have later data.
pub(super) async fn record_newer_nodes(store: Store, mut callers: mpsc::Receiver<(NodeId, IpAddr)>) {
    while let Some((node, host)) = callers.recv().await {
        let add = |cluster: &mut Cluster| cluster.recovery.iter_mut().for_each(|it| it.newer_nodes.push(host));
        let record = |tx: &mut Tx| to_record_in(tx, node, host).map_or(Ok(()), |cluster| tx.modify(cluster, add));
        if let Err(error) = store.update(record).await {
            tracing::debug!(%host, error = chain(&error), "failed to record a node that is newer than the recovered state");
        }
    }
}

/// The cluster, if it was recovered and has no trace of this caller.
fn to_record_in(view: &Tables, node: NodeId, host: IpAddr) -> Option<ClusterId> {
    let cluster = view.cluster()?;
    let recorded = &cluster.recovery.as_ref()?.newer_nodes;
    let is_known = view.nodes().get(node).is_some() || cluster.removed_nodes.iter().any(|it| it.node_id == node);
    (!is_known && !recorded.contains(&host) && recorded.len() < MAX_NEWER_NODES).then_some(cluster.id)
}

#[async_trait]
impl rpc::Dispatcher for Admission {
    async fn session(&self, from: Peer, mut up: Stream<AgentMessage>) -> Result<Stream<ManagerMessage>, RpcError> {
        let first = up.next().await.transpose()?;
        if let Some(AgentMessage::Hello(hello)) = &first
            && let Ok(Announced { recovery }) = serde_json::from_slice(&hello.description)
            && self.has_left(from.node, &recovery).await.map_err(|it| RpcError::new(Code::Unavailable, chain(&it)))?
        {
            let text = "a manager from before the recovery answers at this address: disconnect its host";
            return Err(RpcError::new(Code::Unavailable, text));
        }
        self.dispatcher.session(from, stream::iter(first.map(Ok)).chain(up).boxed()).await
    }

    async fn standalone(&self, from: Peer, container_request: Bytes) -> Result<Bytes, RpcError> {
        rpc::Dispatcher::standalone(&self.dispatcher, from, container_request).await
    }

    async fn payload(&self, from: Peer, id: PayloadId, offset: u64) -> Result<PayloadChunk, RpcError> {
        self.dispatcher.payload(from, id, offset).await
    }

    async fn protections(&self, from: Peer, volumes: Vec<String>) -> Result<Bytes, RpcError> {
        self.dispatcher.protections(from, volumes).await
    }
}
