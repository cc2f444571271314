//! One node's session: what it says is taken in, what it should know is sent.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use serde::Serialize;
use tokio::sync::{mpsc, watch};

use super::chunks::{self, MAX_ITEM};
use super::{Common, Inner, feed, payloads, status_updates};
use crate::cluster::ca;
use crate::cluster::rpc::{AgentMessage, Code, Hello, ManagerAddr, ManagerMessage, RpcError, Stream};
use crate::model::assignment::{Batch, Item, NodeRecord, Report};
use crate::model::cluster::{Cluster, PublishedAt};
use crate::model::format;
use crate::model::id::NodeId;
use crate::model::node::{Node, TlsDescription};
use crate::model::state::TaskState;
use crate::model::task::TaskStatus;

/// What a node was told of its trust, and what it had announced by then: certificates are looked into only when one
/// of them changes.
struct Trust {
    roots: Bytes,
    tls: TlsDescription,
    renew: bool,
}

/// A session, as its own stream of what goes down.
pub(super) struct Session {
    inner: Arc<Inner>,
    node: NodeId,
    number: u64,
    up: Stream<AgentMessage>,
    changed: watch::Receiver<u64>,
    invitations: mpsc::Receiver<ManagerMessage>,
    outbox: VecDeque<ManagerMessage>,
    /// Whether the node fetches what secrets and configs hold.
    fetches_payloads: bool,
    /// The newest format that it reads.
    format: u32,
    /// Tasks that it cannot be told of: still to be written.
    rejected: Report,
    /// The version that the node was told last.
    sent: u64,
    /// There is nothing more for it up to this version.
    looked: u64,
    /// The version that it has put in force last.
    applied: u64,
    /// What was looked at last: as long as both are the same, there is nothing new to say.
    seen: Option<(Arc<Common>, Option<Arc<Node>>)>,
    managers: Vec<ManagerAddr>,
    own: Option<Bytes>,
    keys: Option<Bytes>,
    trust: Option<Trust>,
}

impl Session {
    pub(super) fn new(
        inner: Arc<Inner>,
        node: NodeId,
        number: u64,
        up: Stream<AgentMessage>,
        invitations: mpsc::Receiver<ManagerMessage>,
        hello: &Hello,
        format: u32,
    ) -> Self {
        let since = if hello.session == inner.name() { hello.version } else { 0 };
        let changed = inner.changed.subscribe();
        let welcome = ManagerMessage::Welcome { session: inner.name(), heartbeat_ms: inner.heartbeat_ms() };
        let mut session = Self {
            inner,
            node,
            number,
            up,
            changed,
            invitations,
            outbox: VecDeque::from([welcome]),
            fetches_payloads: hello.fetches_payloads,
            format,
            rejected: Report::default(),
            sent: since,
            looked: since,
            applied: 0,
            seen: None,
            managers: Vec::new(),
            own: None,
            keys: None,
            trust: None,
        };
        session.send_updates();
        session
    }

    /// As a stream that ends with the session.
    pub(super) fn into_stream(self) -> Stream<ManagerMessage> {
        futures_util::stream::unfold(Some(self), |session| async move {
            let mut session = session?;
            let mut leading = session.inner.leading.clone();
            // Also in the middle of a write, which may hang for the same reason.
            let next = tokio::select! {
                biased;
                () = async { drop(leading.wait_for(Option::is_none).await) } => None,
                next = session.next() => Some(next),
            };
            match next.unwrap_or_else(|| Err(session.inner.not_leading())) {
                Ok(Some(down)) => Some((Ok(down), Some(session))),
                Ok(None) => None,
                Err(rpc_error) => Some((Err(rpc_error), None)),
            }
        })
        .boxed()
    }

    async fn next(&mut self) -> Result<Option<ManagerMessage>, RpcError> {
        loop {
            if !self.rejected.statuses.is_empty() {
                self.inner.report(self.node, std::mem::take(&mut self.rejected)).await?;
            }
            if let Some(down) = self.outbox.pop_front() {
                return Ok(Some(down));
            }
            tokio::select! {
                said = self.up.next() => match said {
                    None => return Ok(None),
                    Some(said) => self.handle_message(said?).await?,
                },
                changed = self.changed.changed() => {
                    changed.map_err(|_| RpcError::new(Code::Unavailable, "this manager stops"))?;
                    self.send_updates();
                }
                invitation = self.invitations.recv() => match invitation {
                    Some(invitation) => self.outbox.push_back(invitation),
                    // The node has begun another session.
                    None => return Err(RpcError::new(Code::Aborted, "another session of this node has begun")),
                },
            }
        }
    }

    async fn handle_message(&mut self, said: AgentMessage) -> Result<(), RpcError> {
        self.inner.record_heartbeat(self.node, self.number);
        match said {
            AgentMessage::Heartbeat => {}
            AgentMessage::Applied(version) => {
                self.applied = self.applied.max(version);
                self.inner.applied(self.node, self.number, version);
            }
            AgentMessage::Statuses { batch, body } => {
                let report: Report = read(&body, "statuses")?;
                self.inner.report(self.node, report).await?;
                self.outbox.push_back(ManagerMessage::StatusesTaken(batch));
            }
            AgentMessage::Description(body) => {
                self.inner.announce(self.node, status_updates::description(&body)?).await?
            }
            AgentMessage::Unknown => tracing::debug!(node = %self.node, "it says what this version does not know"),
            AgentMessage::Hello(_) => return Err(RpcError::new(Code::InvalidArgument, "a session begins once")),
        }
        Ok(())
    }

    /// Puts what the node does not know yet into the outbox.
    fn send_updates(&mut self) {
        self.send_assignments();
        let view = self.inner.store.view();
        let (common, node) = (self.inner.common(&view), view.nodes().get(self.node).cloned());
        if let Some((before, known)) = &self.seen
            && Arc::ptr_eq(before, &common)
            && known.as_ref().map(Arc::as_ptr) == node.as_ref().map(Arc::as_ptr)
        {
            return;
        }
        self.seen = Some((Arc::clone(&common), node.clone()));
        if common.managers != self.managers {
            self.managers.clone_from(&common.managers);
            self.outbox.push_back(ManagerMessage::Managers(common.managers.clone()));
        }
        let Some(cluster) = &common.cluster else { return };
        if let Some(node) = &node {
            let own = write(&NodeRecord {
                role: node.role,
                data_path_port: cluster.data_path_port,
                published_at: PublishedAt::of(&cluster.spec.annotations.labels).unwrap_or_default(),
                first_published_at: cluster.first_published_at(),
                firewall: cluster.firewall.clone(),
                raft_id: node.manager.as_ref().map(|manager| manager.raft_id),
            });
            if self.own.as_ref() != Some(&own) {
                self.own = Some(own.clone());
                self.outbox.push_back(ManagerMessage::Node(own));
            }
        }
        self.send_trust(node.as_deref(), cluster);
        let keys = write(&cluster.shared_keys);
        if self.keys.as_ref() != Some(&keys) {
            self.keys = Some(keys.clone());
            self.outbox.push_back(ManagerMessage::NetworkKeys(keys));
        }
    }

    /// The roots to trust, and whether the node's certificate, as it was announced, is of one that goes.
    fn send_trust(&mut self, node: Option<&Node>, cluster: &Cluster) {
        let Some(description) = node.and_then(|node| node.description.as_ref()) else { return };
        let roots = Bytes::from(ca::roots(&cluster.root_ca));
        if self.trust.as_ref().is_some_and(|told| told.roots == roots && told.tls == description.tls) {
            return;
        }
        let told = self.trust.take().map(|told| (told.roots, told.renew));
        let renew = !ca::has_renewed(&cluster.root_ca, &description.tls);
        // A renewal that was under way may have brought it older roots than it was told.
        let is_astray = description.tls.trust_root.as_bytes() != &roots[..];
        if is_astray || told.as_ref() != Some(&(roots.clone(), renew)) {
            self.outbox.push_back(ManagerMessage::Renew { roots: roots.clone(), now: renew });
        }
        self.trust = Some(Trust { roots, tls: description.tls.clone(), renew });
    }

    fn send_assignments(&mut self) {
        let changes = self.inner.changes_since(self.node, self.looked);
        let version = changes.version;
        if !changes.complete && changes.set.is_empty() && changes.gone.is_empty() {
            self.advance_version(version);
            return;
        }
        let view = self.inner.store.view();
        let cut = chunks::split(&changes, |told| match &**told {
            Item::Task(assigned) if !self.fetches_payloads => {
                Cow::Owned(feed::json(&Item::Task(Box::new(payloads::with_payloads(&view, assigned)))))
            }
            Item::Task(assigned)
                if self.format >= format::PROGRESS && !changes.complete && told.base <= self.looked =>
            {
                Cow::Owned(feed::json(&assigned.progress()))
            }
            _ => Cow::Borrowed(told.json()),
        });
        let mut since = if changes.complete { 0 } else { self.sent };
        for body in cut.bodies {
            self.outbox.push_back(ManagerMessage::Assignments { version, since, body });
            since = version;
        }
        for (told, bytes) in cut.unfit {
            self.skip_oversized(&told, bytes);
        }
        (self.sent, self.looked) = (version, version);
    }

    /// An item that fits no message costs nothing but itself; of a task people are told why.
    fn skip_oversized(&mut self, item: &Item, bytes: usize) {
        let text = format!("{bytes} bytes are to be told to its node, which takes {MAX_ITEM} at once");
        tracing::warn!(node = %self.node, item = ?item.key(), text, "not told");
        let Item::Task(assigned) = item else { return };
        if assigned.task.status.state.is_on_node() {
            let hint =
                if self.fetches_payloads { "" } else { ": secrets and configs count until its meshd is updated" };
            let status = TaskStatus {
                timestamp: self.inner.clock.now(),
                state: TaskState::Rejected,
                message: "preparing".to_owned(),
                err: format!("{text}{hint}"),
                ..TaskStatus::default()
            };
            self.rejected.statuses.push((assigned.task.id, status));
        }
    }

    /// Nothing up to this version is for this node. If it has all that it was told in force, it has this too, without
    /// a word: a change of one task is no message to a thousand nodes. Else it is asked to say how far it is.
    fn advance_version(&mut self, version: u64) {
        if version <= self.looked {
            return;
        }
        self.looked = version;
        if self.applied > 0 && self.applied >= self.sent {
            self.inner.applied(self.node, self.number, version);
            return;
        }
        let body = write(&Batch::default());
        self.outbox.push_back(ManagerMessage::Assignments { version, since: self.sent, body });
        self.sent = version;
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.inner.ended(self.node, self.number);
    }
}

pub(super) fn read<T: serde::de::DeserializeOwned>(body: &[u8], what: &str) -> Result<T, RpcError> {
    serde_json::from_slice(body).map_err(|error| RpcError::new(Code::InvalidArgument, format!("{what}: {error}")))
}

/// Plain data always has a JSON form; an empty body is what its reader refuses.
pub(super) fn write(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).unwrap_or_default().into()
}
