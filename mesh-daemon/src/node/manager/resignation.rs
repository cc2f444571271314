//! Gives up this manager's vote before it leaves. A voter that is gone would count against the quorum.

use std::time::Duration;

use crate::cluster::raft::{MemberChangeError, Raft};
use crate::model::id::NodeId;
use crate::model::node::{Node, Role};
use crate::node::streams::relay::NodeStreams;
use crate::store::{self, Store, Tx};

/// Time for one attempt.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a manager may still have its vote.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ResignError {
    #[error(transparent)]
    Quorum(#[from] MemberChangeError),
    #[error("record the demotion")]
    Store(#[from] store::Error),
    #[error("the leader has not removed its vote within {RESIGN_TIMEOUT:?}")]
    Timeout,
}

pub(super) async fn resign(own: NodeId, raft: Raft, store: Store, streams: NodeStreams) -> Result<(), ResignError> {
    // The swarm ends with its only manager.
    if raft.status().voters.keys().eq([&raft.id()]) {
        return Ok(());
    }
    let attempt = async {
        streams.check_demotion(own).await?;
        store.update(|tx| demote(tx, own)).await?;
        raft.watch().until(|status| !status.voters.contains_key(&raft.id())).await.ok_or(ResignError::Timeout)?;
        Ok(())
    };
    tokio::time::timeout(RESIGN_TIMEOUT, attempt).await.map_err(|_| ResignError::Timeout)?
}

fn demote(tx: &mut Tx, own: NodeId) -> Result<(), store::Error> {
    let is_other = |node: &&std::sync::Arc<Node>| node.spec.role == Role::Manager && node.id != own;
    let others: Vec<_> = tx.nodes().iter().filter(is_other).map(|node| node.id).collect();
    if others.is_empty() {
        return Err(store::Error::Refused("attempting to demote the last manager of the swarm".to_owned()));
    }
    // Two managers that leave at once conflict, so that one of them is the last.
    for other in others {
        tx.require::<Node>(other)?;
    }
    tx.modify::<Node>(own, |node| node.spec.role = Role::Worker)
}
