//! What a running agent has from the managers, and how their messages change it.

pub(crate) mod payloads;
#[cfg(feature = "simulated")]
pub mod simulated;
pub(crate) mod storage;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use mesh_base::report::chain;
use mesh_cluster::rpc::ManagerClient;
use mesh_model::assignment::{AssignedTask, Assignments, ItemKey, NodeRecord};
use mesh_model::cluster::SharedKey;
use mesh_model::id::TaskId;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use self::payloads::Payloads;
use crate::network::task_network::TaskNetwork;
use crate::session::SessionMessage;
use crate::session::reporter::StatusReporter;
use crate::session::status::Standing;
use crate::task::worker::Worker;

/// An event from the agent to the rest of the node.
#[derive(Debug)]
pub enum AgentEvent {
    /// The managers' record of this node.
    NodeRecord(NodeRecord),
    /// Gossip and IPsec keys.
    Keys(Vec<SharedKey>),
    /// Roots to trust (PEM), and whether to renew the certificate at once.
    Renew(Bytes, bool),
    /// A manager requests a stream: relay id, request, and the connection to use.
    Invitation(u64, Bytes, Box<ManagerClient>),
    /// Another program flushed the IPsec keys: the node should announce a new salt.
    KeysFlushed,
}

/// Mutable state of a running agent.
pub(super) struct Running {
    pub(super) assignments: Assignments,
    /// A complete set of assignments whose chunks are still arriving.
    coming: Option<Assignments>,
    /// Whether the assignments come from a manager rather than from disk.
    pub(super) fresh: bool,
    /// Items from a newer manager that this version cannot decode.
    unread: BTreeSet<ItemKey>,
    /// The tasks that have begun to run without a manager. One that returns first sends their former state.
    started: BTreeSet<TaskId>,
    payloads: Arc<Payloads>,
    /// Triggers saving the assignments.
    changed: watch::Sender<()>,
    pub(super) version: u64,
    /// The VXLAN port, from the managers.
    pub(super) port: Option<u16>,
    /// The swarm's keys. Empty until the managers send them.
    pub(super) keys: Vec<SharedKey>,
    /// The copy of `assignments` that the other components read.
    published: watch::Sender<Assignments>,
}

impl Running {
    /// Starts from the saved assignments; if they are lost, the managers send them again. Changes are saved until this
    /// is dropped.
    pub(super) fn begin(
        state: &Path,
        port: Option<u16>,
        published: watch::Sender<Assignments>,
        payloads: Arc<Payloads>,
    ) -> (Self, JoinSet<()>) {
        let assignments = storage::load(state).unwrap_or_else(|error| {
            tracing::warn!(error = chain(&error), "failed to load saved assignments; waiting for the managers");
            Assignments::default()
        });
        published.send_replace(assignments.clone());
        let (changed, changes) = watch::channel(());
        let mut saver = JoinSet::new();
        saver.spawn(storage::save_on_change(state.to_owned(), published.subscribe(), changes));
        let running = Self {
            assignments,
            coming: None,
            fresh: false,
            unread: BTreeSet::new(),
            started: BTreeSet::new(),
            payloads,
            changed,
            version: 0,
            port,
            keys: Vec::new(),
            published,
        };
        (running, saver)
    }

    /// Whether the agent has had the members of the swarm from a leader, now or before a restart.
    pub(super) fn knows_members(&self) -> bool {
        self.fresh || !self.assignments.members.is_empty()
    }

    /// The assignments that the data path follows. Other nodes drop traffic from a removed node or a duplicate, so only its
    /// own tasks can serve.
    pub(super) fn in_force(&self, standing: Standing) -> Cow<'_, Assignments> {
        let is_excluded = standing.removal.is_some() || standing.is_duplicate;
        if is_excluded { Cow::Owned(self.assignments.local_only()) } else { Cow::Borrowed(&self.assignments) }
    }

    /// Gives up all tasks if the node is dismissed.
    pub(super) fn follow_standing(&mut self, standing: Standing, worker: &mut Worker) {
        if standing.is_dismissed && !(self.fresh && self.assignments.tasks.is_empty()) {
            self.assignments.tasks.clear();
            self.fresh = true;
            self.apply(worker);
        }
    }

    /// Notes the processes of tasks that this node has restarted. The port holder watches those of the saved assignments.
    pub(super) fn follow_restarts(
        &mut self,
        links: &BTreeMap<TaskId, TaskNetwork>,
        reporter: &StatusReporter,
        worker: &mut Worker,
    ) {
        let mut is_changed = false;
        for (task, _) in links.iter().filter(|(_, linked)| linked.is_restarted) {
            let container = reporter.container(*task).filter(|container| container.pid != 0);
            let is_new = |assigned: &AssignedTask| container.is_some() && assigned.task.status.container != container;
            // Write access would copy what the published assignments share.
            if self.assignments.tasks.get(task).is_some_and(is_new)
                && let Some(assigned) = self.assignments.tasks.get_mut(task)
            {
                assigned.task.status.container = container;
                is_changed = true;
            }
        }
        if is_changed {
            self.apply(worker);
        }
    }

    /// Notes the tasks that have begun to run while no manager can, as one would. They then have their names and clients here, and
    /// are restarted like any other.
    pub(super) fn follow_starts(&mut self, standing: Standing, reporter: &StatusReporter, worker: &mut Worker) {
        let Assignments { tasks, backends, .. } = &mut self.assignments;
        self.started.retain(|id| tasks.contains_key(id));
        let is_untold = |task: &&Task| {
            task.service_id.is_some()
                && task.status.state < TaskState::Running
                && task.desired_state <= TaskState::Running
                && (!standing.has_session || self.started.contains(&task.id))
        };
        let untold = tasks.values().map(|assigned| &assigned.task).filter(is_untold);
        let running = Vec::from_iter(untold.filter_map(|task| Some((task.id, reporter.running(task.id)?))));
        let is_changed = !running.is_empty();
        for (id, status) in running {
            if let Some(AssignedTask { task, .. }) = tasks.get_mut(&id) {
                (task.status, task.desired_state) = (status, TaskState::Running);
            }
            backends.get_mut(&id).into_iter().for_each(|backend| backend.is_non_serving = false);
            self.started.insert(id);
        }
        if is_changed {
            self.apply(worker);
        }
    }

    fn apply(&mut self, worker: &mut Worker) {
        self.payloads.follow(&self.assignments.tasks);
        self.published.send_replace(self.assignments.clone());
        worker.follow(&self.assignments.tasks, self.fresh);
        self.changed.send_replace(());
    }

    /// Updates tasks only once, after the last complete change.
    pub(super) async fn handle_messages(
        &mut self,
        inbox: &mut Vec<SessionMessage>,
        events: &mpsc::Sender<AgentEvent>,
        worker: &mut Worker,
    ) {
        let last =
            inbox.iter().rposition(|message| matches!(message, SessionMessage::Change(_, batch, _) if !batch.more));
        for (at, message) in inbox.drain(..).enumerate() {
            self.handle_message(message, events).await;
            if last == Some(at) {
                self.apply(worker);
            }
        }
    }

    async fn handle_message(&mut self, message: SessionMessage, events: &mpsc::Sender<AgentEvent>) {
        // A send error means that the node is shutting down.
        let emit = async |what: AgentEvent| drop(events.send(what).await);
        match message {
            SessionMessage::Reset => {
                self.coming = Some(Assignments::default());
                self.unread.clear();
            }
            SessionMessage::Change(version, mut batch, unread) => {
                self.assignments.withhold_unverified(&mut batch);
                self.unread.extend(unread);
                let more = batch.more;
                match &mut self.coming {
                    Some(coming) => coming.apply(batch),
                    None => self.assignments.apply(batch),
                }
                if more {
                    return;
                }
                let unread = std::mem::take(&mut self.unread);
                if let Some(mut coming) = self.coming.take() {
                    unread.into_iter().for_each(|key| coming.keep_previous(&self.assignments, key));
                    (self.assignments, self.fresh) = (coming, true);
                }
                self.version = version;
            }
            SessionMessage::NodeRecord(body) => match serde_json::from_slice::<NodeRecord>(&body) {
                Ok(own) => {
                    // Constant for the lifetime of a swarm.
                    self.port = Some(own.data_path_port);
                    emit(AgentEvent::NodeRecord(own)).await;
                }
                Err(error) => tracing::warn!(error = chain(&error), "failed to decode the node record"),
            },
            SessionMessage::Keys(body) => match serde_json::from_slice::<Vec<SharedKey>>(&body) {
                Ok(keys) => {
                    self.keys.clone_from(&keys);
                    emit(AgentEvent::Keys(keys)).await;
                }
                Err(error) => tracing::warn!(error = chain(&error), "failed to decode the network keys"),
            },
            SessionMessage::Renew(roots, now) => emit(AgentEvent::Renew(roots, now)).await,
            SessionMessage::Invitation(number, request, link) => {
                emit(AgentEvent::Invitation(number, request, Box::new(link))).await
            }
        }
    }
}
