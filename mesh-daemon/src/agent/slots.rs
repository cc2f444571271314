//! Keeps a task from starting while an earlier task of its slot has processes on this node.
//!
//! The managers cannot know that: they may have given the node up, or have forgotten the task. A slot is known by its
//! name, such as `db.1`, so the rule also holds between a removed service and a new one with its name. A task that is being removed also
//! holds up any other that writes to one of its volumes or directories.

use std::collections::{BTreeMap, BTreeSet};

use tokio::sync::watch;

use crate::model::assignment::AssignedTask;
use crate::model::container::ContainerSpec;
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
    /// The tasks that are assigned, and not being removed.
    kept: BTreeSet<TaskId>,
    /// The specs of the tasks that write files, and are assigned or in a slot.
    writers: BTreeMap<TaskId, ContainerSpec>,
}

impl Occupants {
    /// A task that keeps this one out of the slot.
    fn in_the_way(&self, task: TaskId, slot: &str) -> Option<TaskId> {
        let shares_files = |other| {
            let specs = self.writers.get(&task).zip(self.writers.get(other));
            !self.kept.contains(other) && specs.is_some_and(|(own, its)| own.writes_with(its))
        };
        let mut unwanted = self.slots.iter().filter(|(other, _)| **other != task && !self.wanted.contains(other));
        unwanted.find(|(other, its)| *its == slot || shares_files(*other)).map(|(other, _)| *other)
    }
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
        let all = || tasks.values().map(|assigned| &assigned.task);
        let wanted = all().filter(|task| task.desired_state <= TaskState::Complete && !task.status.state.is_terminal());
        self.0.send_modify(|occupants| {
            occupants.wanted = wanted.map(|task| task.id).collect();
            occupants.kept = all().filter(|task| task.desired_state < TaskState::Remove).map(|task| task.id).collect();
            occupants.writers.retain(|task, _| tasks.contains_key(task) || occupants.slots.contains_key(task));
            for task in all().filter(|task| task.spec.container.writes_shared_files()) {
                occupants.writers.entry(task.id).or_insert_with(|| task.spec.container.clone());
            }
        });
    }

    /// Occupies a slot once no unwanted task is in it. `waits` is told of each task that is in the way. A task that is
    /// not wanted itself never enters, because its successor may be there already.
    pub(super) async fn enter(&self, task: TaskId, name: &str, waits: impl Fn(TaskId)) {
        let (mut changes, mut told, slot) = (self.0.subscribe(), None, slot_of(name));
        loop {
            let mut before = None;
            let has_entered = self.0.send_if_modified(|all| {
                before = all.in_the_way(task, slot);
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
