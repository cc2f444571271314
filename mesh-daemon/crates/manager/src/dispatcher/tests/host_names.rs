//! The host names that are announced with a task.

use mesh_model::host_names::host_names;
use mesh_model::id::{ServiceId, TaskId};
use mesh_model::node::NodeDescription;
use mesh_model::state::TaskState;

use super::{Fixture, attached};

#[test]
fn a_running_task_is_announced_with_its_host_name_and_short_id() {
    let mut world = Fixture::new();
    world.task(1, 1, TaskState::Running);
    for (hostname, id, expected) in [
        ("rabbit", "0123456789abcdef", &["rabbit", "0123456789ab"][..]),
        ("", "example.com.", &[]),
        (&"a".repeat(254), "", &[]),
    ] {
        world.change(1, |task| {
            task.spec.container.hostname = hostname.to_owned();
            task.status.container.get_or_insert_default().container_id = id.to_owned();
        });
        assert_eq!(world.assignments(2).backends[&TaskId::from_u128(1)].host_names, expected);
    }
    let mut task = attached(2, 1, TaskState::Running);
    (task.slot, task.service_id) = (3, Some(ServiceId::from_u128(1)));
    task.spec.container.hostname = "rabbit-{{.Task.Slot}}".to_owned();
    assert_eq!(host_names(&task, Some(&NodeDescription::default())), ["rabbit-3"]);
}
