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
    let tasks: Vec<_> = offered.take_while(fits).collect();
    let left_out = assigned().filter(serves).count() - tasks.len();
    if left_out > 0 {
        tracing::warn!(
            left_out,
            limit = MAX_BYTES,
            "not offering all tasks to the recovered swarm: their specs exceed the limit"
        );
    }
    let mut present = running;
    present.extend(assigned().filter(|task| task.status.state.is_on_node()).map(|task| task.id));
    Inventory { present, tasks }
}

#[test]
fn running_replicas_are_offered_up_to_the_limit_and_all_count_as_present() {
    let assigned = |number: u128| {
        let service = Some(mesh_model::id::ServiceId::from_u128(1)).filter(|_| number != 1);
        let mut task = Task::new(TaskId::from_u128(number), service, TaskSpec::default());
        (task.desired_state, task.status.state) = (TaskState::Running, TaskState::Running);
        task.spec.container.image = "x".repeat(MAX_BYTES * 2 / 5);
        (task.id, mesh_model::assignment::AssignedTask { task, drained: false })
    };
    // The first is a standalone container, and that of the second has ended.
    let assignments = Assignments { tasks: (1..=5).map(assigned).collect(), ..Assignments::default() };
    let inventory = of(&assignments, [1, 3, 4, 5, 6].map(TaskId::from_u128).into());
    assert_eq!(Vec::from_iter(inventory.tasks.iter().map(|task| task.id.to_u128())), [3, 4]);
    assert_eq!(inventory.present, (1..=6).map(TaskId::from_u128).collect());
}
