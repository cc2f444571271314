//! Tells the leader of a recovered swarm what this node runs.

use std::collections::BTreeSet;

use mesh_model::assignment::{Assignments, Inventory};
use mesh_model::id::TaskId;
use mesh_model::state::TaskState;
use mesh_model::task::{Task, TaskSpec};

/// The JSON of the offered tasks, of which a manager accepts 4 MiB with the rest. Further ones are left out.
const MAX_BYTES: usize = 3 << 20;

/// `running` has the tasks whose containers run. It counts too, because the saved assignments may be lost.
pub(super) fn of(assignments: &Assignments, running: BTreeSet<TaskId>) -> Inventory {
    let assigned = || assignments.tasks.values().map(|assigned| &assigned.task);
    let serves = |task: &&Task| {
        (task.desired_state, task.status.state) == (TaskState::Running, TaskState::Running)
            && task.service_id.is_some()
            && running.contains(&task.id)
    };
    let offered = assigned().filter(serves).map(|task| {
        let spec = TaskSpec { registry_auth: None, docker: None, ..task.spec.clone() };
        Task { spec, ..task.clone() }
    });
    let mut bytes = 0;
    let fits = |task: &Task| {
        bytes += serde_json::to_vec(task).map_or(MAX_BYTES, |json| json.len());
        bytes <= MAX_BYTES
    };
    let tasks = offered.take_while(fits).collect();
    let mut present = running;
    present.extend(assigned().filter(|task| task.status.state.is_on_node()).map(|task| task.id));
    Inventory { present, tasks }
}
