//! When a task may follow its predecessors in a slot. The node checks this again for those that it runs itself.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;

use super::slot::{Slot, SlotId, is_finished, is_live};
use super::update::takes_over;
use super::{Context, is_lost};
use crate::model::id::TaskId;
use crate::model::node::NodeState;
use crate::model::places::Places;
use crate::model::service::Service;
use crate::model::state::TaskState;
use crate::model::task::Task;
use crate::store::{Key, Tables};

/// The time that a node gets for a stop besides the grace period: for the drain, SIGKILL and the report.
const STOP_TIMEOUT: Duration = Duration::from_mins(1);

/// When a task that waits in `Ready` may start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Start {
    /// Now.
    Now,
    /// At this time, unless its slot changes first.
    At(Timestamp),
    /// Once this predecessor has ended, or its node is lost.
    After(TaskId),
}

impl Context<'_> {
    /// A replacement starts once its predecessors have stopped, and after the restart delay if the last one exited by
    /// itself. There is no delay after the loss of a node.
    pub(super) fn start(&self, service: &Service, slot: &Slot, task: &Task) -> Start {
        // A task that has kept an earlier spec also follows the cancelled tasks of later ones.
        let cancelled = slot.tasks.iter().filter(|other| !is_live(other));
        // After a rollback its places are not the service's any more.
        let places = task.spec.container.places();
        let is_other = !places.0.is_empty() && places != service.spec.task.container.places();
        let writer = is_other.then(|| self.find_inherited(service, &places).writer).flatten();
        let before = slot.before(task).chain(cancelled).chain(self.inherited(service, slot.slot_id)).chain(&writer);
        // A live one that has ended may be restarted.
        let before = before.filter(|before| is_live(before) || may_run(self.view, before));
        let stopped = before.map(|before| self.given_up(before, task));
        match stopped.chain([Start::At(self.delayed(slot, task))]).max() {
            Some(Start::At(time)) if time <= self.now => Start::Now,
            start => start.unwrap_or(Start::Now),
        }
    }

    /// The end of a task's restart delay.
    pub(super) fn delayed(&self, slot: &Slot, task: &Task) -> Timestamp {
        let last = slot.before(task).last().map(|last| last.status.state);
        let has_exited = matches!(last, Some(TaskState::Complete | TaskState::Failed | TaskState::Rejected));
        // If the clock was set back, the elapsed time is unknown: skip the delay.
        let is_due = has_exited && task.meta.created_at <= self.now;
        if is_due { later(task.meta.created_at, task.spec.restart.delay) } else { self.now }
    }

    /// Whether a task of the slot may still have processes.
    pub(super) fn is_occupied(&self, service: &Service, slot_id: SlotId) -> bool {
        let own = self.slots.get(&slot_id).into_iter().flat_map(|slot| &slot.tasks);
        own.chain(self.inherited(service, slot_id)).any(|task| may_run(self.view, task))
    }

    /// When `task` stops waiting for a predecessor that does not end. One that may write files is never given up, and
    /// neither is one whose daemon is away, because nobody has told it to stop.
    fn given_up(&self, before: &Task, task: &Task) -> Start {
        let asked = task.meta.created_at.min(self.now);
        if task.starts_first {
            return Start::At(later(asked, STOP_TIMEOUT));
        }
        let node = before.node_id.and_then(|node| self.view.nodes().get(node));
        match node.filter(|node| node.status.state == NodeState::Ready) {
            Some(node) if !before.spec.container.writes_shared_files() => {
                let told = asked.max(node.status.since.unwrap_or(asked));
                Start::At(later(later(told, before.spec.container.stop_grace()), STOP_TIMEOUT))
            }
            Some(_) | None => Start::After(before.id),
        }
    }

    /// Whether new tasks wait for one of another service that is not about to stop. One with a prepared successor is, as when two
    /// services swap their volumes.
    pub(super) fn is_held_up(&self, service: &Service) -> bool {
        let Some(writer) = self.all_inherited(service).writer.as_ref().filter(|task| is_live(task)) else {
            return false;
        };
        let mut own = writer.service_id.into_iter().flat_map(|id| self.view.tasks().by_key(Key::Service(id)));
        let is_in_slot = |task: &Task| task.slot == writer.slot && (task.slot != 0 || task.node_id == writer.node_id);
        !own.any(|task| task.id != writer.id && is_in_slot(task) && is_live(task) && takes_over(self.view, task))
    }

    /// Finding them takes a scan, so only services that write files look for them.
    fn all_inherited(&self, service: &Service) -> &Inherited {
        self.inherited.get_or_init(|| {
            let places = service.spec.task.container.places();
            if places.0.is_empty() { Inherited::default() } else { self.find_inherited(service, &places) }
        })
    }

    /// The tasks of other services that the slot follows.
    fn inherited(&self, service: &Service, slot_id: SlotId) -> impl Iterator<Item = &Arc<Task>> {
        let all = self.all_inherited(service);
        let is_in_slot = move |task: &&Arc<Task>| match slot_id {
            SlotId::Slot(number) => task.slot == number,
            SlotId::Node(node) => task.node_id == Some(node),
        };
        all.namesakes.iter().filter(is_in_slot).chain(&all.writer)
    }

    fn find_inherited(&self, service: &Service, places: &Places) -> Inherited {
        // A service that runs there shares the place on purpose, as a socket of the host, and must not depend on another.
        let last_run = self.slots.values().filter_map(|slot| slot.tasks.iter().rfind(|task| task.has_written()));
        let shared: BTreeSet<_> = last_run.flat_map(|task| task.spec.container.places().0).collect();
        let shared = Places(shared.into_iter().collect());
        let is_taken = |one: Places| one.overlap(places) && (one.has_template() || !one.overlap(&shared));
        let is_in_the_way = |task: &&Arc<Task>| {
            let may_write = is_live(task) || may_run(self.view, task);
            may_write && left_behind(self.view, task).0.into_iter().any(|place| is_taken(Places(vec![place])))
        };
        let others = || self.view.tasks().iter().filter(|task| task.service_id.is_some_and(|id| id != service.id));
        Inherited {
            namesakes: others().filter(|task| task.service_name == service.spec.annotations.name).cloned().collect(),
            writer: others().find(is_in_the_way).cloned(),
        }
    }
}

/// The tasks of other services that a service's new tasks wait for.
#[derive(Default)]
pub(super) struct Inherited {
    /// Those of removed services with the same name, each of which holds up its slot.
    namesakes: Vec<Arc<Task>>,
    /// One that writes to a place which its service has left to this one. It holds up all slots.
    writer: Option<Arc<Task>>,
}

/// The places at which its service no longer wants a task: after a removal, a scaling or an update of mounts.
pub(in crate::manager) fn left_behind(view: &Tables, task: &Task) -> Places {
    let Some(id) = task.service_id.filter(|_| task.spec.container.writes_shared_files()) else {
        return Places::default();
    };
    let service = view.services().get(id).filter(|_| task.desired_state < TaskState::Remove);
    let kept = service.map(|service| service.spec.task.container.places()).unwrap_or_default();
    Places(task.spec.container.places().0.into_iter().filter(|place| !kept.0.contains(place)).collect())
}

/// Whether the task may have processes on a node that can be asked to stop them.
fn may_run(view: &Tables, task: &Task) -> bool {
    !is_finished(task) && !is_lost(view, task)
}

/// Saturating addition.
pub(in crate::manager) fn later(time: Timestamp, by: Duration) -> Timestamp {
    jiff::SignedDuration::try_from(by).ok().and_then(|by| time.checked_add(by).ok()).unwrap_or(Timestamp::MAX)
}
