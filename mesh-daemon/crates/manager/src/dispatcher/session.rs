//! One node's session: handles its messages and sends it updates.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::OptionFuture;
use mesh_cluster::ca;
use mesh_cluster::rpc::{AgentMessage, Code, Hello, ManagerAddr, ManagerMessage, RpcError, Stream};
use mesh_model::assignment::{Batch, NodeRecord, Report};
use mesh_model::cluster::{Cluster, PublishedAt};
use mesh_model::format::FORMAT;
use mesh_model::id::NodeId;
use mesh_model::node::{Node, TlsDescription};
use mesh_model::silence::HEARTBEAT_INTERVAL;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

use super::json::{read, write};
use super::rounds::Request;
use super::updates::{Reader, Update};
use super::{Common, Inner, status_updates};

/// The roots last sent and the TLS information announced by then. Certificates are parsed only when one of them changes.
struct Trust {
    roots: Bytes,
    tls: TlsDescription,
    renew: bool,
}

/// A session, driven as the stream of messages to the node.
pub(super) struct Session {
    inner: Arc<Inner>,
    node: NodeId,
    number: u64,
    up: Stream<AgentMessage>,
    reads_zstd: bool,
    adopted: watch::Receiver<()>,
    /// The first update. It is a task of its own, so that a node which does not read cannot hold up the [queue](Inner::encoder).
    first_update: JoinSet<Update>,
    /// The answer to its request for a later one.
    next_update: Option<oneshot::Receiver<Update>>,
    invitations: mpsc::Receiver<ManagerMessage>,
    outbox: VecDeque<ManagerMessage>,
    /// The first message, until the leader has adopted the tasks of a recovered swarm.
    welcome: Option<ManagerMessage>,
    /// What the node had when the session began, until the first assignments are sent.
    digest: Vec<u64>,
    /// The last version sent.
    sent: u64,
    /// The last version checked for changes.
    checked: u64,
    /// The last version that the node applied.
    applied: u64,
    /// The cluster state and node last seen. Nothing needs sending while both are unchanged.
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
    ) -> Self {
        let since = if hello.session == inner.name() { hello.version } else { 0 };
        let adopted = inner.adopted.subscribe();
        let welcome =
            ManagerMessage::Welcome { session: inner.name(), heartbeat_ms: inner.heartbeat_ms(), format: Some(FORMAT) };
        let mut session = Self {
            inner,
            node,
            number,
            up,
            reads_zstd: hello.reads_zstd,
            adopted,
            first_update: JoinSet::new(),
            next_update: None,
            invitations,
            outbox: VecDeque::new(),
            welcome: Some(welcome),
            digest: hello.digest.clone(),
            sent: since,
            checked: since,
            applied: 0,
            seen: None,
            managers: Vec::new(),
            own: None,
            keys: None,
            trust: None,
        };
        session.prepare_first_update();
        if session.welcome.is_some() {
            session.outbox.push_back(ManagerMessage::InventoryRequest);
        }
        session
    }

    /// Converts the session into its outgoing stream.
    pub(super) fn into_stream(self) -> Stream<ManagerMessage> {
        futures_util::stream::unfold(Some(self), |session| async move {
            let mut session = session?;
            let mut leading = session.inner.leading.clone();
            // Losing leadership also interrupts a write, which may hang for the same reason.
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
            if let Some(down) = self.outbox.pop_front() {
                return Ok(Some(down));
            }
            if self.welcome.is_none() && self.first_update.is_empty() && self.next_update.is_none() {
                self.request_update();
            }
            tokio::select! {
                incoming = self.up.next() => match incoming {
                    None => return Ok(None),
                    Some(incoming) => self.handle_message(incoming?).await?,
                },
                Ok(()) = self.adopted.changed(), if self.welcome.is_some() => self.prepare_first_update(),
                Some(update) = self.first_update.join_next() => {
                    self.send_update(update.map_err(|error| RpcError::new(Code::Internal, error.to_string()))?);
                }
                Some(update) = OptionFuture::from(self.next_update.as_mut()) => {
                    self.next_update = None;
                    self.send_update(update.map_err(|_| RpcError::new(Code::Internal, "an update was not encoded"))?);
                }
                invitation = self.invitations.recv() => match invitation {
                    Some(invitation) => self.outbox.push_back(invitation),
                    // A newer session has replaced this one.
                    None => return Err(RpcError::new(Code::Aborted, "replaced by a newer session of this node")),
                },
            }
        }
    }

    async fn handle_message(&mut self, incoming: AgentMessage) -> Result<(), RpcError> {
        self.inner.record_heartbeat(self.node, self.number);
        match incoming {
            AgentMessage::Heartbeat => {}
            // That version is one of the former managers.
            AgentMessage::Applied(_) if self.welcome.is_some() => {}
            AgentMessage::Applied(version) => {
                self.applied = self.applied.max(version);
                self.inner.applied(self.node, self.number, version);
            }
            AgentMessage::Statuses { batch, body } => {
                let report: Report = read(&body, "statuses")?;
                let mut written = std::pin::pin!(self.inner.report(self.node, report));
                // The node's heartbeats wait behind this write, and a slow leader must not take that for silence.
                while tokio::time::timeout(HEARTBEAT_INTERVAL, &mut written).await.ok().transpose()?.is_none() {
                    self.inner.record_heartbeat(self.node, self.number);
                }
                self.outbox.push_back(ManagerMessage::StatusesTaken(batch));
            }
            AgentMessage::Description(body) => {
                let source = self.inner.sessions().of.get(&self.node).and_then(|live| live.source);
                self.inner.announce(self.node, status_updates::description(&body)?, source).await?;
            }
            AgentMessage::Load(body) => match read(&body, "load report") {
                Ok(report) => self.inner.loads.record(&self.inner.store.view(), self.node, report),
                // A newer node may report more, and must keep its session.
                Err(error) => tracing::debug!(node = %self.node, %error, "skipping a load report"),
            },
            AgentMessage::Inventory(body) => {
                let inventory = read(&body, "inventory").inspect_err(
                    |error| tracing::warn!(node = %self.node, %error, "adopting no task of a node, because its answer cannot be read"),
                );
                self.inner.record_inventory(self.node, inventory.ok());
            }
            AgentMessage::Unknown => tracing::debug!(node = %self.node, "skipping an unknown message from a node"),
            AgentMessage::Hello(_) => return Err(RpcError::new(Code::InvalidArgument, "duplicate Hello in a session")),
        }
        Ok(())
    }

    fn prepare_first_update(&mut self) {
        if self.inner.is_adopting() {
            return;
        }
        self.outbox.extend(self.welcome.take());
        let Self { node, checked, .. } = *self;
        let (inner, digest) = (Arc::clone(&self.inner), std::mem::take(&mut self.digest));
        self.first_update.spawn(async move {
            let _turn = inner.encoder.lock().await;
            tokio::task::yield_now().await;
            let changes = inner.assignment_set().feed().first_changes(node, checked, &digest);
            Update::of(&changes, checked)
        });
    }

    fn request_update(&mut self) {
        let (reply, answer) = oneshot::channel();
        let reader = Reader { node: self.node, since: self.checked, reads_zstd: self.reads_zstd };
        self.inner.rounds.lock().request(self.number, Request { reader, reply });
        self.inner.requested.notify_one();
        self.next_update = Some(answer);
    }

    fn send_update(&mut self, update: Update) {
        self.send_assignments(update);
        self.send_settings();
    }

    /// Queues what has changed besides the assignments.
    fn send_settings(&mut self) {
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
                replaced_by: node.replaced_by,
                receiver: cluster.receiver().filter(|_| node.replaced_by.is_none()),
                recovery: cluster.recovery.as_ref().map(|it| mesh_cluster::ca::prove_recovery(&cluster.root_ca, it.at)),
                data_path_port: cluster.data_path_port,
                published_at: PublishedAt::of(&cluster.spec.annotations.labels).unwrap_or_default(),
                first_published_at: cluster.first_published_at(),
                firewall: cluster.firewall.clone(),
                egress_firewall: cluster.egress_firewall.clone(),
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

    /// Sends the trusted roots, and requests renewal if the node's certificate is from an outgoing root.
    fn send_trust(&mut self, node: Option<&Node>, cluster: &Cluster) {
        let Some(description) = node.and_then(|node| node.description.as_ref()) else { return };
        let roots = Bytes::from(ca::roots(&cluster.root_ca));
        if self.trust.as_ref().is_some_and(|entry| entry.roots == roots && entry.tls == description.tls) {
            return;
        }
        let entry = self.trust.take().map(|entry| (entry.roots, entry.renew));
        let renew = !ca::has_renewed(&cluster.root_ca, &description.tls);
        // A concurrent renewal may have given the node older roots than those sent here.
        let has_stale_roots = description.tls.trust_root.as_bytes() != &roots[..];
        if has_stale_roots || entry.as_ref() != Some(&(roots.clone(), renew)) {
            self.outbox.push_back(ManagerMessage::Renew { roots: roots.clone(), now: renew });
        }
        self.trust = Some(Trust { roots, tls: description.tls.clone(), renew });
    }

    fn send_assignments(&mut self, Update { version, is_complete, chunks }: Update) {
        if chunks.is_empty() {
            return self.advance_version(version);
        }
        let mut since = if is_complete { 0 } else { self.sent };
        for body in chunks {
            self.outbox.push_back(ManagerMessage::Assignments { version, since, body });
            since = version;
        }
        (self.sent, self.checked) = (version, version);
    }

    /// Handles a version without changes for this node. An up-to-date node acknowledges it implicitly, so that one task
    /// change does not cause a thousand messages. Any other node gets an empty batch to acknowledge.
    fn advance_version(&mut self, version: u64) {
        if version <= self.checked {
            return;
        }
        self.checked = version;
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
