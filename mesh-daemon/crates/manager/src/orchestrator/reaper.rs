//! The task reaper: deletes finished tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mesh_model::id::{NodeId, ServiceId};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::Tables;

use super::super::action::Action;
use super::slot::{is_finished, is_live, tasks};
use super::{Plan, inheritance, is_lost};

/// Deletes finished tasks with desired state `Remove`, and trims each slot's history to `limit`, oldest first. A
/// negative limit keeps all. Even with limit 0, a slot keeps its last task until a successor runs, because the restart
/// condition and delay are derived from it. It also keeps the one whose anonymous volumes that successor inherits.
pub(super) fn plan(view: &Tables, service: ServiceId, limit: i64, plan: &mut Plan) {
    let mut ended: BTreeMap<(u64, Option<NodeId>), Vec<&Arc<Task>>> = BTreeMap::new();
    let mut replaced = BTreeSet::new();
    for task in tasks(view, service) {
        let slot = (task.slot, task.node_id.filter(|_| task.slot == 0));
        if task.desired_state == TaskState::Remove {
            let node_gone = task.node_id.is_some_and(|node| view.nodes().get(node).is_none());
            if is_finished(task) || node_gone {
                plan.actions.push(Action::Remove(task.id));
            }
        } else if !is_live(task) && (is_finished(task) || is_forgotten(view, task)) {
            ended.entry(slot).or_default().push(task);
        } else if is_live(task) && task.status.state == TaskState::Running {
            replaced.insert(slot);
        }
    }
    let Ok(keep) = usize::try_from(limit) else { return };
    let is_removed = view.services().get(service).is_none();
    let awaited = view.services().get(service).map(|service| inheritance::awaited(view, service)).unwrap_or_default();
    for (slot, tasks) in &mut ended {
        let keep = if is_removed || replaced.contains(slot) { keep } else { keep.max(1) };
        tasks.sort_by_key(|task| (task.meta.created_at, task.id));
        let surplus = tasks.len().saturating_sub(keep);
        let unneeded = tasks.iter().take(surplus).filter(|task| !awaited.contains(&task.id));
        plan.actions.extend(unneeded.map(|task| Action::Remove(task.id)));
    }
}

/// Whether the task's node was removed, so that no final status will arrive.
fn is_forgotten(view: &Tables, task: &Task) -> bool {
    is_lost(view, task) && task.node_id.is_some_and(|node| view.nodes().get(node).is_none())
}
