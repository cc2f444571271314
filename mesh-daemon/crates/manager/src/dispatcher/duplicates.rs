//! Refuses a second host with a node's identity, such as a VM made from its snapshot. Both would run the node's tasks.
//!
//! The host that has the session keeps it. The other gets neither tasks nor gossip keys until its daemon restarts, even if the node
//! goes down: it would otherwise displace the original during a reboot or a short outage.

use std::net::IpAddr;
use std::time::Duration;

use mesh_cluster::rpc::{Code, RpcError};
use mesh_model::assignment::Announcement;
use mesh_model::id::NodeId;
use mesh_model::node::{Node, NodeState};
use mesh_model::silence::RECENT_HEARTBEAT;
use tokio::time::Instant;

use super::claims::Claim;
use super::{Inner, Sessions};

/// Time without an attempt after which a duplicate counts as gone. A refused host tries again every second.
const DUPLICATE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a new leader lets a host at another address wait for one at the node's own. It is above the agents' longest reconnect
/// delay, and below their timeout for opening a session.
const HEAD_START: Duration = Duration::from_millis(1800);

impl Inner {
    /// Fails if another host is this node, and notes that in the node's status.
    pub(super) async fn refuse_duplicate(
        &self,
        id: NodeId,
        announcement: &Announcement,
        source: Option<IpAddr>,
    ) -> Result<(), RpcError> {
        let mut node = self.registered(id)?;
        let is_worker_in_service =
            node.manager.is_none() && node.description.is_some() && node.status.state == NodeState::Ready;
        let moves = is_worker_in_service && Claim { node: &node, announcement, source }.is_new();
        if moves && !self.sessions().of.contains_key(&id) {
            tokio::time::sleep(HEAD_START).await;
            node = self.registered(id)?;
        }
        if !self.sessions().note_duplicate(&Claim { node: &node, announcement, source }) {
            return Ok(());
        }
        let (holder, other) = (&node.status.addr, source.map_or(announcement.addr.clone(), |ip| ip.to_string()));
        let accepted = format!("two hosts have this node's identity: {holder} is accepted");
        let message = format!(
            "{accepted}, and {other} is refused. Run `docker swarm leave` on the copy; if that is {holder}, then restart meshd on {other}"
        );
        // Only one of several copies is named, or each attempt would be a write.
        if node.status.state == NodeState::Ready && !node.status.has_duplicate {
            tracing::warn!(node = %id, "{message}");
            let note = |node: &mut Node| (node.status.message, node.status.has_duplicate) = (message.clone(), true);
            // The next attempt repeats a failed write.
            let _noted = self.store.update(|tx| tx.modify::<Node>(id, note)).await;
        }
        Err(RpcError::new(Code::AlreadyExists, message))
    }
}

impl Sessions {
    /// Whether the claim is that of a duplicate, which is then remembered.
    fn note_duplicate(&mut self, claim: &Claim<'_>) -> bool {
        let Claim { node, announcement, source } = claim;
        let live = self.of.get(&node.id).filter(|live| live.connected && live.last_seen.elapsed() < RECENT_HEARTBEAT);
        // A restarted daemon has the same addresses, and a daemon that moves has the same boot id.
        let is_duplicate = live
            .is_some_and(|live| live.boot_id != announcement.boot_id && (live.source != *source || claim.is_new()))
            || announcement.is_duplicate;
        if is_duplicate {
            self.duplicated_at.insert(node.id, Instant::now());
        }
        is_duplicate
    }

    /// Whether the node's status still names a duplicate that has stopped trying.
    pub(super) fn has_lost_duplicate(&self, node: &Node) -> bool {
        node.status.has_duplicate && self.duplicated_at.get(&node.id).is_none_or(|at| at.elapsed() > DUPLICATE_TIMEOUT)
    }
}
