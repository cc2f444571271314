//! Evicts tasks whose node no longer has their reserved resources. The orchestrator handles violated constraints gracefully.

use crate::model::id::NodeId;
use crate::model::node::Availability;
use crate::model::state::TaskState;
use crate::store::{Key, Tables};

use super::action::Action;

/// The tasks that must leave a node.
pub(super) fn plan(view: &Tables, node: NodeId) -> Vec<Action> {
    let Some(node) = view.nodes().get(node) else { return Vec::new() };
    // The orchestrator empties a drained node gracefully.
    if node.availability() == Availability::Drain {
        return Vec::new();
    }
    let mut tasks: Vec<_> = view
        .tasks()
        .by_key(Key::Node(node.id))
        .filter(|task| task.status.state.is_on_node() && task.desired_state <= TaskState::Complete)
        .collect();
    tasks.sort_by_key(|task| (task.meta.created_at, task.id));
    let (mut cpus, mut memory) = node.description.as_ref().map_or((i64::MAX, i64::MAX), |description| {
        (description.resources.nano_cpus, description.resources.memory_bytes)
    });
    let mut actions = Vec::new();
    for task in tasks {
        let reserved = &task.spec.resources.reservations;
        if reserved.nano_cpus <= cpus && reserved.memory_bytes <= memory {
            cpus -= reserved.nano_cpus;
            memory -= reserved.memory_bytes;
        } else {
            actions
                .push(Action::Evict { task: task.id, reason: "assigned node no longer has the resources".to_owned() });
        }
    }
    actions
}
