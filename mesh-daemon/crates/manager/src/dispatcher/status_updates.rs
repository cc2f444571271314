//! Stores node descriptions and task statuses, limiting their size and rate per node.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use mesh_cluster::rpc::{Code, REFUSED, RpcError};
use mesh_model::assignment::{Announcement, Report};
use mesh_model::id::{NodeId, TaskId};
use mesh_model::node::Node;
use mesh_model::silence::{RECENT_HEARTBEAT, Stage};
use mesh_model::state::Actor;
use mesh_model::task::{Task, TaskStatus};
use mesh_store::{Error, Tx};
use tokio::time::Instant;

use super::claims::{self, Claim, Grant, LiveSession};
use super::{Inner, MAX_STATUSES, json};

/// Size limit of a description; enough for thousands of addresses.
pub(super) const MAX_DESCRIPTION: usize = 256 << 10;
/// Length limit of a task's notice, to which its node can add, in bytes.
const MAX_NOTICE: usize = 512;
/// Minimum time between description writes of one node.
pub(super) const DESCRIPTION_INTERVAL: Duration = Duration::from_millis(250);

/// The result of a claim; the error is the reason for its refusal.
type Verdict = Result<Grant, String>;

/// Decodes a node's announcement.
pub(super) fn description(body: &[u8]) -> Result<Announcement, RpcError> {
    if body.len() > MAX_DESCRIPTION {
        let text = format!("the node's description has {} bytes; the limit is {MAX_DESCRIPTION}", body.len());
        return Err(RpcError::new(Code::ResourceExhausted, text));
    }
    json::read(body, "description")
}

impl super::Dispatcher {
    /// The refusal of a node that the store lacks.
    #[must_use]
    pub fn refusal_of(&self, node: NodeId) -> Option<RpcError> {
        self.inner.registered(node).err()
    }
}

/// Refuses a new node whose kernel cannot encrypt, if it would have to.
fn check_encryption(view: &mesh_store::Tables, node: &Node, announcement: &Announcement) -> Result<(), String> {
    let encrypt = view.cluster().map(|cluster| cluster.encrypt()).unwrap_or_default();
    let mut others = view.nodes().iter().filter(|other| other.id != node.id);
    let is_needed = node.encrypts_at_once && others.any(|other| encrypt.applies(&announcement.vteps, &other.vteps));
    if is_needed && announcement.salt.is_none() {
        return Err(encrypt.refusal(&format!("on this node, {}", announcement.description.cannot_encrypt)));
    }
    Ok(())
}

impl Inner {
    /// Stores an announcement that arrives from `source`, or the reason why it is refused.
    pub(super) async fn announce(
        &self,
        node: NodeId,
        announcement: Announcement,
        source: Option<IpAddr>,
    ) -> Result<(), RpcError> {
        let (now, there) = (self.clock.now(), self.registered(node)?);
        // Only new nodes are checked. Peers omit an existing node that they cannot reach.
        if there.vteps.is_empty() {
            let view = self.store.view();
            Node::check_tunnels(&announcement.vteps, view.nodes().iter().map(AsRef::as_ref))
                .and_then(|()| check_encryption(&view, &there, &announcement))
                .map_err(|why| RpcError::new(Code::FailedPrecondition, why))?;
        }
        let verdict = self.judge(&Claim { node: &there, announcement: &announcement, source });
        let mut same = Node::clone(&there);
        record(&mut same, &announcement, &verdict, now);
        if same == *there {
            return outcome(&verdict);
        }
        let turn = {
            let (mut sessions, now) = (self.sessions(), Instant::now());
            let next = sessions.describes_at.entry(node).or_insert(now);
            std::mem::replace(next, now.max(*next) + DESCRIPTION_INTERVAL)
        };
        tokio::time::sleep_until(turn).await;
        // A transaction conflicts only on the objects that it changes, so two nodes could both find an address free.
        let shared = self.claims.read().await;
        let is_new = Claim { node: &*self.registered(node)?, announcement: &announcement, source }.is_new();
        let shared = (!is_new).then_some(shared);
        let _exclusive = if shared.is_none() { Some(self.claims.write().await) } else { None };
        let verdict = self.judge(&Claim { node: &*self.registered(node)?, announcement: &announcement, source });
        let displaced = verdict.as_ref().map_or(&[][..], |grant| &grant.displaced);
        let written = self.store.update(|tx| {
            displaced.iter().try_for_each(|other| displace(tx, *other, now))?;
            tx.modify::<Node>(node, |node| record(node, &announcement, &verdict, now))
        });
        written.await.map_err(refused)?;
        // A heartbeat would make them ready again.
        for other in displaced {
            self.sessions().of.remove(other);
            tracing::info!(node = %other, by = %node, "node is down: another node has its address");
        }
        let message = message(&verdict);
        if !message.is_empty() && message != there.status.message {
            tracing::warn!(%node, hostname = announcement.description.hostname, "{message}");
        }
        outcome(&verdict)
    }

    pub(super) fn registered(&self, node: NodeId) -> Result<Arc<Node>, RpcError> {
        let view = self.store.view();
        view.nodes().get(node).cloned().ok_or_else(|| {
            // The leader knows of all joins, so this one was lost in the recovery.
            if self.leading.borrow().is_some() && view.cluster().is_some_and(|cluster| cluster.recovery.is_some()) {
                return RpcError::removed(node);
            }
            RpcError::new(Code::Unavailable, format!("node {node} is not known to this manager, or not yet"))
        })
    }

    fn judge(&self, claim: &Claim<'_>) -> Verdict {
        mesh_model::format::check_peer(claim.announcement.description.format)?;
        let (view, sessions) = (self.store.view(), self.sessions());
        claim.judge(&view, |node| {
            let live = sessions.of.get(&node)?;
            (live.connected && live.last_seen.elapsed() < RECENT_HEARTBEAT)
                .then_some(LiveSession { source: live.source })
        })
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

/// Writes an announcement into a node's record, as far as the verdict allows.
fn record(node: &mut Node, announcement: &Announcement, verdict: &Verdict, now: Timestamp) {
    node.status.message = message(verdict);
    let Ok(grant) = verdict else {
        claims::release(node, announcement);
        // A new node gets its name, and shows as a problem at once. Another keeps its tasks until its heartbeat times out.
        if node.description.is_none() {
            node.description = Some(announcement.description.clone());
            node.status.enter(Stage::Lost, now);
        }
        return;
    };
    let is_ignored = |ip: &IpAddr| grant.ignored.iter().any(|(ignored, _)| *ignored == ip.to_canonical());
    node.describe(announcement.description.clone());
    node.status.addr.clone_from(&announcement.addr);
    node.vteps.clone_from(&announcement.vteps);
    node.addresses = announcement.addresses.iter().copied().filter(|ip| !is_ignored(ip)).collect();
    node.subnets.clone_from(&announcement.subnets);
    node.gossip_addr = announcement.gossip;
    node.listens = announcement.listens;
    node.salt = announcement.salt;
    node.public_key.clone_from(&announcement.public_key);
    node.status.enter(Stage::Present, now);
}

fn displace(tx: &mut Tx, node: NodeId, now: Timestamp) -> Result<(), Error> {
    if tx.nodes().get(node).is_none_or(|node| node.status.stage() == Stage::Lost) {
        return Ok(());
    }
    tx.modify::<Node>(node, |node| {
        "another node has joined at its address".clone_into(&mut node.status.message);
        node.status.enter(Stage::Lost, now);
    })
}

/// The node's status message: why it is refused, or the first address that is ignored.
fn message(verdict: &Verdict) -> String {
    match verdict.as_ref().map(|grant| grant.ignored.first()) {
        Ok(None) => String::new(),
        Ok(Some((ip, holder))) => format!("its address {ip} is ignored: it belongs to node {holder}"),
        Err(why) => format!("{REFUSED}{why}"),
    }
}

fn outcome(verdict: &Verdict) -> Result<(), RpcError> {
    verdict.as_ref().map(drop).map_err(|why| RpcError::refused(why))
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
        let notice = now.notice.take().filter(|new| task.notice.as_ref().is_none_or(|known| !known.contains(new)));
        let may = if is_same { now != task.status } else { Actor::Agent.may_move(task.status.state, status.state) };
        (task.node_id == Some(node) && task.status.run == status.run && may).then_some((now, notice))
    };
    let Some((now, notice)) = tx.tasks().get(id).and_then(|task| taken(task)) else { return Ok(()) };
    tx.modify::<Task>(id, |task| {
        task.status = now;
        if let Some(notice) = notice {
            // The node has seen the volume, and listings show only the beginning.
            let mut both = [notice].into_iter().chain(task.notice.take()).collect::<Vec<_>>().join("; ");
            both.truncate(both.floor_char_boundary(MAX_NOTICE));
            task.notice = Some(both);
        }
    })
}

fn refused(error: Error) -> RpcError {
    RpcError::new(Code::Unavailable, error.to_string())
}
