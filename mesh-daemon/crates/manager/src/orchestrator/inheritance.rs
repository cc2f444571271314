//! Names the task whose anonymous volumes a lone replica inherits, and keeps that task until they are passed on.
//!
//! An anonymous volume goes with the last container that has it. The node decides which of them a successor takes, and the scheduler
//! prefers that node without ever waiting for it.

use std::collections::BTreeSet;
use std::sync::Arc;

use mesh_model::id::TaskId;
use mesh_model::service::{Service, ServiceMode};
use mesh_model::state::TaskState;
use mesh_model::task::{Predecessor, Task};
use mesh_store::Tables;

use super::slot::{Slot, SlotId, has_ended_by_itself, is_live, slots};
use super::starts_first;

/// The predecessor of a slot's next task.
pub(super) fn predecessor(service: &Service, slot: &Slot) -> Option<Predecessor> {
    if !inherits(service) {
        return None;
    }
    let last = slot.tasks.iter().rfind(|task| has_volumes_to_pass_on(task))?;
    let is_direct = slot.newest().is_some_and(|newest| newest.id == last.id);
    Some(Predecessor { task: last.id, node: last.node_id?, is_direct })
}

/// The tasks that must outlast the limit of the history, because a task that has yet to run may need their volumes.
pub(super) fn awaited(view: &Tables, service: &Service) -> BTreeSet<TaskId> {
    let mut awaited = BTreeSet::new();
    if !inherits(service) {
        return awaited;
    }
    for slot in slots(view, service).values() {
        let unstarted = slot.tasks.iter().filter(|task| is_live(task) && task.status.state < TaskState::Running);
        let next = predecessor(service, slot).filter(|_| !slot.runs());
        awaited.extend(unstarted.filter_map(|task| task.predecessor).chain(next).map(|earlier| earlier.task));
    }
    awaited
}

/// Whether a slot is only stopped by a scaling to 0, so that its next task gets its files. One that has ended for good is removed, since
/// that is how users start it anew.
pub(super) fn is_kept_at_zero(service: &Service, slot: &Slot) -> bool {
    let has_files = |task: &Arc<Task>| task.status.container.as_ref().is_some_and(|it| !it.anonymous_data.is_empty());
    service.replicas() == Some(0)
        && inherits(service)
        && slot.slot_id == SlotId::Slot(1)
        && !slot.newest().is_some_and(|task| has_ended_by_itself(task))
        && slot.tasks.iter().rfind(|task| has_volumes_to_pass_on(task)).is_some_and(has_files)
}

/// With `start-first`, two tasks would write to the volumes at once.
fn inherits(service: &Service) -> bool {
    matches!(service.mode(), ServiceMode::Replicated { replicas: 0 | 1 }) && !starts_first(service)
}

/// The volumes of a task that is being removed go with it.
fn has_volumes_to_pass_on(task: &Arc<Task>) -> bool {
    let container = task.status.container.as_ref();
    task.desired_state < TaskState::Remove && container.is_some_and(|container| container.has_inheritable_volumes)
}
