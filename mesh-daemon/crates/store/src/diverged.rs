//! Detects slots that have two histories: a task ran on, on a node that was cut off, after the managers had replaced it elsewhere.
//!
//! Those managers would stop it and keep to the successor's copy. A restore may know only the earlier task. Either copy can have writes
//! that the other lacks, and the later task may be that of a rehearsal, so the user chooses.

use std::cmp::Reverse;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use mesh_model::home::Restored;
use mesh_model::id::TaskId;
use mesh_model::node::Node;
use mesh_model::service::Service;
use mesh_model::state::TaskState;
use mesh_model::task::Task;

use super::found_volumes::slot_of;
use super::volume_data::{names, of_slot};
use super::{Error, FoundUse, FoundVolumes, Key, Tables, Tx, UncertainData, absent_hosts, is_current, node_matches};

/// How long after a restore a silent node keeps the tasks of other nodes unverified.
const ANSWER_TIMEOUT: SignedDuration = SignedDuration::from_mins(1);

/// Two copies of a slot's volume.
pub(super) struct Divergence<'a> {
    pub(super) volume: &'a str,
    /// The node of the earlier task.
    pub(super) former: &'a Node,
    /// The node of the later task.
    pub(super) successor: &'a Node,
}

impl<'a> Divergence<'a> {
    /// Finds that the task which ended last, or still runs, is not the one that was created last.
    pub(super) fn find(view: &'a Tables, service: &Service, slot: u64, found: &'a FoundVolumes) -> Option<Self> {
        let volumes = names(&service.spec.annotations.name, service.spec.data_sources(), std::iter::empty());
        let own = of_slot(&volumes, slot);
        let copies = found.iter().flat_map(|(node, volumes)| volumes.iter().map(move |copy| (*node, copy)));
        let uses = copies
            .filter(|(_, copy)| own.contains(&copy.name) && !copy.is_empty && !copy.is_remote)
            .filter(|(_, copy)| slot_of(service, &copy.user).is_none_or(|its| its == slot))
            .flat_map(|(node, copy)| copy.uses.iter().map(move |it| (node, copy, it)))
            .filter(|(.., it)| slot_of(service, &it.user) == Some(slot));
        let (former, _, longest) = uses.clone().max_by_key(|(.., it)| (it.end, Reverse(it.created)))?;
        let (successor, copy, newest) = uses.max_by_key(|(.., it)| it.created)?;
        let (former, successor) = (view.nodes().get(former)?.as_ref(), view.nodes().get(successor)?.as_ref());
        (former.id != successor.id && longest.created? < newest.created?).then_some(Self {
            volume: &copy.name,
            former,
            successor,
        })
    }

    /// The node that the constraints of a changed service choose, and the other one.
    pub(super) fn choice(&self, view: &Tables, service: &Service, slot: u64) -> Result<[&'a Node; 2], UncertainData> {
        let constraints = &service.spec.task.placement.constraints;
        let are_restored = keeps_restored_constraints(view, service, slot);
        match [self.former, self.successor].map(|node| node_matches(node, constraints)) {
            [false, allowed] if !are_restored && (allowed || !service.spec.waits()) => {
                Ok([self.successor, self.former])
            }
            [true, false] if !are_restored => Ok([self.former, self.successor]),
            _ => Err(UncertainData::Diverged {
                volume: self.volume.to_owned(),
                former: self.former.name().to_owned(),
                successor: self.successor.name().to_owned(),
            }),
        }
    }
}

/// Whether the slot has been waiting after a restore, and a change leaves the constraints alone. They then are no choice of a copy: they
/// may be older than a move, or name labels that a node has lost by joining again.
pub(super) fn keeps_restored_constraints(view: &Tables, service: &Service, slot: u64) -> bool {
    view.services().get(service.id).is_some_and(|stored| {
        let before = &stored.spec.task;
        stored.is_doubted(slot, before) && before.placement.constraints == service.spec.task.placement.constraints
    })
}

/// The tasks of a recently restored backup that keep data and still run, with their services.
pub fn surviving_tasks(view: &Tables) -> impl Iterator<Item = (&Arc<Service>, &Arc<Task>)> {
    let waiting = view.services().iter().filter(|service| service.spec.waits());
    let tasks = waiting.flat_map(|it| view.tasks().by_key(Key::Service(it.id)).map(move |task| (it, task)));
    tasks.filter(|(_, task)| {
        task.restored_at.is_some()
            && (task.desired_state, task.status.state) == (TaskState::Running, TaskState::Running)
    })
}

/// The [`surviving_tasks`] that have had a successor on another node.
#[must_use]
pub fn replaced_tasks(view: &Tables, found: &FoundVolumes) -> Vec<TaskId> {
    let replaced = surviving_tasks(view)
        .filter(|(service, task)| may_hold(service, task) && is_replaced(view, service, task, found));
    replaced.map(|(_, task)| task.id).collect()
}

/// The [unverified](Task::is_unverified) ones of the [`surviving_tasks`] that the answers of the nodes clear.
#[must_use]
pub fn verified_tasks(view: &Tables, found: &FoundVolumes, now: Timestamp) -> Vec<TaskId> {
    let is_complete = view.nodes().iter().all(|node| found.contains_key(&node.id));
    let verified = surviving_tasks(view).filter(|(service, task)| {
        task.is_unverified
            && task.node_id.is_some_and(|node| found.contains_key(&node))
            && (is_complete || task.restored_at.is_some_and(|at| now.duration_since(at) > ANSWER_TIMEOUT))
            && !is_replaced(view, service, task, found)
    });
    verified.map(|(_, task)| task.id).collect()
}

/// The verified [`surviving_tasks`] that end the doubt about their homes: their node has said that they run, and no former host is absent.
///
/// One with an outdated spec does not, because that would begin the update which the backup has caught.
#[must_use]
pub fn confirming_tasks(view: &Tables, found: &FoundVolumes) -> Vec<TaskId> {
    let confirming = surviving_tasks(view).filter(|(service, task)| {
        let is_own = |it: &FoundUse| TaskId::split_name(&it.user).is_some_and(|(_, id)| id == task.id);
        let home = service.homes.get(&task.slot).filter(|it| it.restored.is_some() && Some(it.node) == task.node_id);
        let mut uses = home.and_then(|home| found.get(&home.node)).into_iter().flatten().flat_map(|copy| &copy.uses);
        !task.is_unverified
            && uses.any(|it| is_own(it) && it.end == Timestamp::MAX)
            && is_current(view, service, task)
            && absent_hosts(view).is_none()
            && !is_replaced(view, service, task, found)
    });
    confirming.map(|(_, task)| task.id).collect()
}

/// Lets the slot of one of the [`confirming_tasks`] restart and be updated like any other.
///
/// # Errors
/// A write fails.
pub fn confirm_home(tx: &mut Tx, id: TaskId) -> Result<(), Error> {
    let task = surviving_tasks(tx).find(|(_, task)| task.id == id);
    let Some((service, slot)) = task.map(|(service, task)| (service.id, task.slot)) else { return Ok(()) };
    tx.modify::<Service>(service, |service| {
        service.homes.entry(slot).and_modify(|home| home.restored = None);
    })
}

fn is_replaced(view: &Tables, service: &Service, task: &Task, found: &FoundVolumes) -> bool {
    Divergence::find(view, service, task.slot, found).is_some_and(|it| Some(it.former.id) == task.node_id)
}

/// Whether the slot has a home, and no forced update has released it.
fn may_hold(service: &Service, task: &Task) -> bool {
    task.spec.force_update == service.spec.task.force_update && service.homes.contains_key(&task.slot)
}

/// Stops one of the [`surviving_tasks`], and lets its slot wait for a forced update.
///
/// # Errors
/// A write fails.
pub fn hold_slot(tx: &mut Tx, id: TaskId, now: Timestamp) -> Result<(), Error> {
    let task = surviving_tasks(tx).find(|(service, task)| task.id == id && may_hold(service, task));
    let Some((service, slot)) = task.map(|(service, task)| (service.id, task.slot)) else { return Ok(()) };
    tx.modify::<Service>(service, |service| {
        let restored = Restored { at: now, force_update: service.spec.task.force_update };
        service.homes.entry(slot).and_modify(|home| home.restored = Some(restored));
    })?;
    tx.modify::<Task>(id, |task| {
        task.history.has_written = task.has_written();
        task.desired_state = TaskState::Shutdown;
    })
}
