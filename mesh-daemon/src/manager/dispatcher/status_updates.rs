//! Stores node descriptions and task statuses, limiting their size and rate per node.

use std::time::Duration;

use tokio::time::Instant;

use super::{Inner, MAX_STATUSES, session};
use crate::cluster::rpc::{Code, RpcError};
use crate::model::assignment::{Announcement, Report};
use crate::model::id::{NodeId, TaskId};
use crate::model::node::{Node, NodeState};
use crate::model::state::Actor;
use crate::model::task::{Task, TaskStatus};
use crate::store::{Error, Tx};

/// Size limit of a description; enough for thousands of addresses.
pub(super) const MAX_DESCRIPTION: usize = 256 << 10;
/// Minimum time between description writes of one node.
pub(super) const DESCRIPTION_INTERVAL: Duration = Duration::from_millis(250);

/// Decodes a node's announcement.
pub(super) fn description(body: &[u8]) -> Result<Announcement, RpcError> {
    if body.len() > MAX_DESCRIPTION {
        let text = format!("the node's description has {} bytes; the limit is {MAX_DESCRIPTION}", body.len());
        return Err(RpcError::new(Code::ResourceExhausted, text));
    }
    session::read(body, "description")
}

impl Inner {
    pub(super) async fn announce(&self, node: NodeId, announcement: Announcement) -> Result<(), RpcError> {
        let now = self.clock.now();
        let view = self.store.view();
        let Some(there) = view.nodes().get(node) else {
            return Err(RpcError::new(
                Code::Unavailable,
                format!("node {node} is not known to this manager, or not yet"),
            ));
        };
        // Only new nodes are checked. Peers omit an existing node that they cannot reach.
        if there.vteps.is_empty() {
            let others = view.nodes().iter().map(AsRef::as_ref);
            Node::check_tunnels(&announcement.vteps, others)
                .map_err(|why| RpcError::new(Code::FailedPrecondition, why))?;
        }
        let take = |node: &mut Node| {
            node.description = Some(announcement.description.clone());
            node.status.addr.clone_from(&announcement.addr);
            node.vteps.clone_from(&announcement.vteps);
            node.addresses.clone_from(&announcement.addresses);
            node.subnets.clone_from(&announcement.subnets);
            node.gossip_addr = announcement.gossip;
            node.listens = announcement.listens;
            node.salt = announcement.salt;
            if node.status.state != NodeState::Ready {
                node.status.state = NodeState::Ready;
                node.status.message.clear();
                node.status.since = Some(now);
            }
        };
        let mut same = Node::clone(there);
        take(&mut same);
        if same == **there {
            return Ok(());
        }
        let turn = {
            let (mut sessions, now) = (self.sessions(), Instant::now());
            let next = sessions.describes_at.entry(node).or_insert(now);
            std::mem::replace(next, now.max(*next) + DESCRIPTION_INTERVAL)
        };
        tokio::time::sleep_until(turn).await;
        self.store.update(|tx| tx.modify::<Node>(node, take)).await.map_err(refused)
    }

    pub(super) async fn report(&self, node: NodeId, report: Report) -> Result<(), RpcError> {
        if report.statuses.len() > MAX_STATUSES {
            return Err(RpcError::new(Code::ResourceExhausted, format!("at most {MAX_STATUSES} statuses in a report")));
        }
        let term = *self.leading.borrow();
        let written =
            self.store.batch(term, &report.statuses, |tx, (task, status)| update_status(tx, node, *task, status));
        written.await.map_err(|(_, error)| refused(error))
    }
}

/// Applies a status if the task is on this node and the transition is allowed. An unchanged state keeps its timestamp,
/// because a restarted daemon reports everything again.
fn update_status(tx: &mut Tx, node: NodeId, id: TaskId, status: &TaskStatus) -> Result<(), Error> {
    let taken = |task: &Task| {
        let is_same = task.status.state == status.state;
        let timestamp = if is_same { task.status.timestamp } else { status.timestamp };
        let mut now = TaskStatus { applied_by: Some(node), timestamp, ..status.clone() };
        now.ports.truncate(task.endpoint.as_ref().map_or(0, |endpoint| endpoint.ports.len()));
        now.cut_texts();
        let may = if is_same { now != task.status } else { Actor::Agent.may_move(task.status.state, status.state) };
        (task.node_id == Some(node) && task.status.run == status.run && may).then_some(now)
    };
    let Some(now) = tx.tasks().get(id).and_then(|task| taken(task)) else { return Ok(()) };
    tx.modify::<Task>(id, |task| task.status = now)
}

fn refused(error: Error) -> RpcError {
    RpcError::new(Code::Unavailable, error.to_string())
}
