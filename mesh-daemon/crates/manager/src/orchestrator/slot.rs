//! Groups a service's tasks by slot, and says what state a slot or a task is in.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use mesh_model::id::{NodeId, ServiceId};
use mesh_model::node::{Availability, NodeState};
use mesh_model::problem::DISK_FULL;
use mesh_model::service::{Service, ServiceMode};
use mesh_model::silence::Stage;
use mesh_model::state::TaskState;
use mesh_model::task::{RestartCondition, Task};
use mesh_store::{Key, Tables, is_current, node_matches};

/// Identifies a slot, which one task fills at a time: a replica number, or a node for a global service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum SlotId {
    /// A replica.
    Slot(u64),
    /// A node.
    Node(NodeId),
}

/// A slot with its tasks, oldest first.
#[derive(Debug, Clone)]
pub(super) struct Slot {
    pub(super) slot_id: SlotId,
    pub(super) tasks: Vec<Arc<Task>>,
}

impl Slot {
    /// Tasks whose desired state is before `Shutdown`.
    pub(super) fn live(&self) -> impl Iterator<Item = &Arc<Task>> {
        self.tasks.iter().filter(|task| is_live(task))
    }

    pub(super) fn newest(&self) -> Option<&Arc<Task>> {
        self.tasks.last()
    }

    pub(super) fn is_live(&self) -> bool {
        self.live().next().is_some()
    }

    pub(super) fn runs(&self) -> bool {
        self.live().any(|task| task.status.state == TaskState::Running)
    }

    /// Whether its node has found its task sick. It is the first to be replaced or removed.
    pub(super) fn is_sick(&self) -> bool {
        self.live().any(|task| task.status.container.as_ref().is_some_and(|container| container.sickness.is_some()))
    }

    /// The task's predecessors, which may still hold resources that it needs.
    pub(super) fn before<'a>(&'a self, task: &'a Task) -> impl Iterator<Item = &'a Arc<Task>> {
        self.tasks.iter().filter(|other| order(other) < order(task))
    }
}

pub(super) fn is_live(task: &Task) -> bool {
    task.desired_state <= TaskState::Complete
}

/// Whether the task holds no resources: it is terminal, or was cancelled before assignment and will never get a status.
pub(super) fn is_finished(task: &Task) -> bool {
    task.status.state.is_terminal() || (!is_live(task) && task.status.state < TaskState::Assigned)
}

/// Whether the task has ended without being told to.
pub(super) fn has_ended_by_itself(task: &Task) -> bool {
    matches!(task.status.state, TaskState::Failed | TaskState::Rejected | TaskState::Complete)
}

/// Whether the task is a run of a periodic service that has ended well.
pub(super) fn is_good_run(service: &Service, task: &Task) -> bool {
    task.status.state == TaskState::Complete && (service.spec.is_periodic() || service.is_one_shot())
}

/// Whether the scheduler has found no node for the task.
pub(super) fn has_no_node(task: &Task) -> bool {
    task.status.state == TaskState::Pending && task.status.reason().is_some()
}

/// Whether the task writes files, and its spec has been prepared on a node. It usually has no other replica.
pub(super) fn guards_data(task: &Task) -> bool {
    let is_prepared = task.status.state >= TaskState::Ready && task.status.state != TaskState::Rejected;
    // The restart of a working spec may be rejected for a while, as on a full disk.
    (is_prepared || task.history.was_prepared) && task.spec.container.writes_shared_files()
}

/// Whether the task's node has last said that its disk is full, also if it is silent now.
/// A start may fail there although the preparation has worked.
pub(super) fn has_full_disk(view: &Tables, task: &Task) -> bool {
    let node = task.node_id.and_then(|node| view.nodes().get(node));
    let description = node.and_then(|node| node.description.as_ref());
    description.is_some_and(|it| it.problems.iter().any(|problem| problem.kind == DISK_FULL))
}

/// Whether the task's node reports that it does not reach a service that the task calls.
pub(super) fn is_cut_off(view: &Tables, task: &Task) -> bool {
    let node = task.node_id.and_then(|node| view.nodes().get(node));
    node.is_some_and(|node| node.cut_off_services().any(|name| *name == task.service_name))
}

fn order(task: &Task) -> (mesh_model::meta::Version, jiff::Timestamp, mesh_model::id::TaskId) {
    (task.spec_version, task.meta.created_at, task.id)
}

/// The slots of a service that have tasks.
pub(super) fn slots(view: &Tables, service: &Service) -> BTreeMap<SlotId, Slot> {
    let is_global = service.spec.mode.is_global();
    let mut slots = BTreeMap::new();
    for task in tasks(view, service.id) {
        let slot_id = match task.node_id {
            Some(node) if is_global => SlotId::Node(node),
            _ => SlotId::Slot(task.slot),
        };
        let slot = slots.entry(slot_id).or_insert_with(|| Slot { slot_id, tasks: Vec::new() });
        slot.tasks.push(Arc::clone(task));
    }
    for slot in slots.values_mut() {
        slot.tasks.sort_by_key(|task| order(task));
    }
    slots
}

pub(super) fn tasks(view: &Tables, service: ServiceId) -> impl Iterator<Item = &Arc<Task>> {
    view.tasks().by_key(Key::Service(service))
}

/// Whether a task can stay on its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeFit {
    /// The node is eligible, or the task is unassigned.
    Fine,
    /// The node is down or removed. Or it is disconnected, and the task need not wait for it.
    Lost,
    /// The node is drained or no longer meets the task's constraints.
    Left,
}

pub(super) fn node_fit(view: &Tables, task: &Task) -> NodeFit {
    let Some(id) = task.node_id else { return NodeFit::Fine };
    match view.nodes().get(id) {
        None => NodeFit::Lost,
        Some(node) if node.status.state == NodeState::Down => NodeFit::Lost,
        Some(node) if node.status.state == NodeState::Disconnected && is_untaken(task) => NodeFit::Lost,
        Some(node) if node.status.stage() == Stage::Unreachable && is_expendable(view, task) => NodeFit::Lost,
        Some(node) if node.availability() == Availability::Drain => NodeFit::Left,
        Some(node) if !node_matches(node, &task.spec.placement.constraints) => NodeFit::Left,
        Some(_) => NodeFit::Fine,
    }
}

/// Whether it is a replica that its node has not answered for. It may have started all the same, which a job or a writer must not do twice.
fn is_untaken(task: &Task) -> bool {
    let is_replica = task.slot != 0 && task.job_iteration.is_none();
    task.status.state == TaskState::Assigned && is_replica && !task.spec.container.writes_shared_files()
}

/// Whether it is one of several stateless replicas, and nothing is lost if it is replaced needlessly.
fn is_expendable(view: &Tables, task: &Task) -> bool {
    let mode = task.service_id.and_then(|id| view.services().get(id)).map(|service| service.mode());
    let restart = &task.spec.restart;
    matches!(mode, Some(ServiceMode::Replicated { replicas: 2.. }))
        && task.status.container.as_ref().is_some_and(|container| container.is_stateless)
        && restart.condition != RestartCondition::None
        && restart.max_attempts == 0
}

/// Saturating addition.
pub(crate) fn later(time: Timestamp, by: Duration) -> Timestamp {
    jiff::SignedDuration::try_from(by).ok().and_then(|by| time.checked_add(by).ok()).unwrap_or(Timestamp::MAX)
}

/// Whether all live tasks of a slot are outdated, or its newest task if none is live.
pub(super) fn is_dirty(view: &Tables, service: &Service, slot: &Slot) -> bool {
    let mut live = slot.live().peekable();
    if live.peek().is_some() {
        live.all(|task| !is_current(view, service, task))
    } else {
        slot.newest().is_some_and(|task| !is_current(view, service, task))
    }
}

/// Whether a task can follow the old ones of its slot: it runs, or with `stop-first` is prepared.
pub(super) fn takes_over(view: &Tables, task: &Task) -> bool {
    let is_prepared = task.status.state == TaskState::Ready && !task.starts_first && !has_full_disk(view, task);
    task.status.state == TaskState::Running || is_prepared
}
