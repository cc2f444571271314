//! Keeps a task from starting while an earlier task of its slot has processes on this node.
//!
//! The managers cannot know that: they may have given the node up, or have forgotten the task. A slot is known by its
//! name, such as `db.1`, so the rule also holds between a removed service and a new one with its name and volumes.

use std::collections::{BTreeMap, BTreeSet};

use tokio::sync::watch;

use crate::model::assignment::AssignedTask;
use crate::model::id::TaskId;
use crate::model::state::TaskState;

/// The occupied slots of this node.
#[derive(Default)]
pub(super) struct Slots(watch::Sender<Occupants>);

#[derive(Default)]
struct Occupants {
    /// The slot of each task that may have processes.
    slots: BTreeMap<TaskId, String>,
    /// The tasks that are to run. These share a slot on purpose, as in a start-first update.
    wanted: BTreeSet<TaskId>,
}

/// The slot in the name of a task: `db.1` of `db.1.<id>`.
fn slot_of(task_name: &str) -> &str {
    task_name.rsplit_once('.').map_or(task_name, |(slot, _)| slot)
}

impl Slots {
    /// Records a task regardless of others: one that an earlier daemon has started, or that starts first.
    pub(super) fn occupy(&self, task: TaskId, name: &str) {
        self.0.send_modify(|all| drop(all.slots.insert(task, slot_of(name).to_owned())));
    }

    /// Notes which tasks are wanted. Call it before their runners learn of the same assignments.
    pub(super) fn follow(&self, tasks: &BTreeMap<TaskId, AssignedTask>) {
        let tasks = tasks.values().map(|assigned| &assigned.task);
        let wanted = tasks.filter(|task| task.desired_state <= TaskState::Complete && !task.status.state.is_terminal());
        self.0.send_modify(|all| all.wanted = wanted.map(|task| task.id).collect());
    }

    /// Occupies a slot once no unwanted task is in it. `waits` is told of each task that is in the way. A task that is
    /// not wanted itself never enters, because its successor may be there already.
    pub(super) async fn enter(&self, task: TaskId, name: &str, waits: impl Fn(TaskId)) {
        let (mut changes, mut told, slot) = (self.0.subscribe(), None, slot_of(name));
        loop {
            let mut before = None;
            let has_entered = self.0.send_if_modified(|all| {
                let mut unwanted = all.slots.iter().filter(|(other, _)| !all.wanted.contains(other));
                before = unwanted.find(|(other, its)| **other != task && *its == slot).map(|(other, _)| *other);
                let enters = before.is_none() && all.wanted.contains(&task);
                all.slots.extend(enters.then(|| (task, slot.to_owned())));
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

    /// Records that a task has no processes.
    pub(super) fn release(&self, task: TaskId) {
        self.0.send_if_modified(|all| all.slots.remove(&task).is_some());
    }
}
