//! Finds the tasks whose node no longer has the resources that they reserve. They leave as in a drain.

use std::collections::{BTreeMap, BTreeSet};

use mesh_model::id::{NodeId, TaskId};
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::{Key, Tables};

use super::slot::is_live;

/// The tasks in excess on each node that one plan has looked at.
#[derive(Default)]
pub(super) struct Reservations(BTreeMap<NodeId, BTreeSet<TaskId>>);

impl Reservations {
    /// Whether the task's node has its resources, after those of older tasks.
    pub(super) fn holds(&mut self, view: &Tables, task: &Task) -> bool {
        let reserved = &task.spec.resources.reservations;
        let node = task.node_id.filter(|_| reserved.nano_cpus > 0 || reserved.memory_bytes > 0);
        node.is_none_or(|node| !self.0.entry(node).or_insert_with(|| in_excess(view, node)).contains(&task.id))
    }
}

fn in_excess(view: &Tables, node: NodeId) -> BTreeSet<TaskId> {
    let Some(description) = view.nodes().get(node).and_then(|node| node.description.as_ref()) else {
        return BTreeSet::new();
    };
    let (mut cpus, mut memory) = (description.resources.nano_cpus, description.resources.memory_bytes);
    let on_node = view.tasks().by_key(Key::Node(node));
    // A task that waits in `Ready` has been given the resources of its predecessor.
    let uses = |task: &Task| task.status.state.is_on_node() && is_live(task) && task.desired_state > TaskState::Ready;
    let mut tasks: Vec<_> = on_node.filter(|task| uses(task)).collect();
    tasks.sort_by_key(|task| (task.meta.created_at, task.id));
    let mut excess = BTreeSet::new();
    for task in tasks {
        let reserved = &task.spec.resources.reservations;
        if reserved.nano_cpus <= cpus && reserved.memory_bytes <= memory {
            cpus -= reserved.nano_cpus;
            memory -= reserved.memory_bytes;
        } else {
            excess.insert(task.id);
        }
    }
    excess
}
