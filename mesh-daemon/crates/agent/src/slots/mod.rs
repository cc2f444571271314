//! Keeps a task from starting while an earlier task of its slot has processes on this node.
//!
//! The managers cannot know that: they may have given the node up, or have forgotten the task. A slot is known by its
//! name, such as `db.1`, so the rule also holds between a removed service and a new one with its name. A stopping task
//! also holds up all that write to its [`Places`], unless its own service goes on using them here: then they are shared
//! on purpose. So does a running task whose service has left a place, where the managers cannot see that it is the same.
//! The slots of exclusive services share no place at all.

mod occupants;
mod spellings;

use std::time::Duration;

use imbl::OrdMap;
use mesh_model::assignment::AssignedTask;
use mesh_model::id::TaskId;
use mesh_model::meta::Version;
use mesh_model::places::Places;
use mesh_runtime::State;
use tokio::sync::watch;

use self::occupants::{Occupants, Phase};
pub(super) use self::spellings::{places_of, resolve};

/// How long a task goes on waiting after the holder of its place has gone: the managers stop a task before they assign its
/// successor.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// The occupied slots of this node.
#[derive(Default)]
pub(super) struct Slots(watch::Sender<Occupants>);

impl Slots {
    /// Records a container of an earlier daemon. Those that have exited come in the order of their exits.
    pub(super) fn adopt(&self, task: TaskId, name: &str, places: Places, state: &State) {
        let phase = match state {
            State::Created => Phase::Created,
            State::Exited(exit) if !exit.was_started() => return,
            State::Running { .. } | State::Exited(_) => Phase::Started,
        };
        self.0.send_modify(|all| all.insert(task, slot_of(name), places, phase));
        if let State::Exited(_) = state {
            self.release(task);
        }
    }

    /// Occupies a slot beside the task that serves there. That is no reason to write beside one that stops, as after a scaling.
    pub(super) async fn enter_first(&self, task: TaskId, name: &str, places: Places, waits: impl Fn(TaskId)) {
        let (mut changes, mut told, slot) = (self.0.subscribe(), None, slot_of(name));
        loop {
            let Some(before) = changes.borrow_and_update().stopping_writer(task, slot, &places) else { break };
            if told.replace(before) != Some(before) {
                waits(before);
            }
            // Cannot fail: `self` owns the sender.
            let _changed = changes.changed().await;
        }
        self.0.send_modify(|all| all.insert(task, slot, places, Phase::Started));
    }

    /// The spec versions of the tasks that this one follows here; none if another is to run in its slot.
    pub(super) fn predecessors(&self, task: TaskId) -> Vec<Version> {
        self.0.borrow().predecessors(task)
    }

    /// Notes which tasks are wanted. Call it before their runners learn of the same assignments.
    pub(super) fn follow(&self, tasks: &OrdMap<TaskId, AssignedTask>) {
        self.0.send_modify(|all| all.follow(tasks));
    }

    /// Occupies a slot once no unwanted task is in it. `waits` is told of each task that is in the way. A task that is
    /// not wanted itself never enters, because its successor may be there already.
    pub(super) async fn enter(&self, task: TaskId, name: &str, places: &Places, waits: impl Fn(TaskId)) {
        let (mut changes, mut told, slot) = (self.0.subscribe(), None, slot_of(name));
        let mut was_held = false;
        loop {
            if was_held && self.0.borrow().in_the_way(task, slot, places).is_none() {
                tokio::time::sleep(HANDOVER_TIMEOUT).await;
            }
            let mut before = None;
            let has_entered = self.0.send_if_modified(|all| {
                before = all.in_the_way(task, slot, places);
                was_held = all.holder(task, places).is_some();
                let enters = before.is_none() && all.is_to_run(task);
                if enters {
                    all.insert(task, slot, places.clone(), Phase::Started);
                }
                enters
            });
            if has_entered {
                return;
            }
            if let Some(before) = before.filter(|before| told.replace(*before) != Some(*before)) {
                waits(before);
            }
            // Cannot fail: `self` owns the sender.
            let _changed = changes.changed().await;
        }
    }

    /// The slot of a task that holds a place of this one, and that nothing is about to stop.
    pub(super) fn lasting_holder(&self, task: TaskId, places: &Places) -> Option<String> {
        self.0.borrow().lasting_holder(task, places).map(str::to_owned)
    }

    /// Records that a task has no processes.
    pub(super) fn release(&self, task: TaskId) {
        self.0.send_if_modified(|all| all.end(task));
    }
}

/// The slot in the name of a task: `db.1` of `db.1.<id>`.
fn slot_of(task_name: &str) -> &str {
    task_name.rsplit_once('.').map_or(task_name, |(slot, _)| slot)
}
