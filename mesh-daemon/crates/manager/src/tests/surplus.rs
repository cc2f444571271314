//! Tests of slots with duplicate tasks.

use mesh_model::service::{UpdateConfig, UpdateOrder};

use super::*;

/// Adds a duplicate task to a slot.
fn double(world: &mut Fixture, task: &Task, id: u128, change: impl Fn(&mut Task)) -> TaskId {
    let mut twin = Task { id: TaskId::from_u128(id), ..task.clone() };
    change(&mut twin);
    world.clock.fetch_add(2000, Ordering::Relaxed);
    world.write(|tx| tx.create(twin.clone()));
    twin.id
}

fn ids(world: &Fixture) -> Vec<TaskId> {
    world.running().iter().map(|task| task.id).collect()
}

#[test]
fn a_slot_with_two_tasks_keeps_the_better_one() {
    for mode in [ServiceMode::Replicated { replicas: 3 }, ServiceMode::Global] {
        let mut world = Fixture::new(3);
        world.with_service(|spec| spec.mode = mode);
        let before = ids(&world);
        assert_eq!(before.len(), 3);
        let twins = world.running();
        double(&mut world, &twins[0], 100, |_| ());
        double(&mut world, &twins[1], 101, |twin| twin.status.state = TaskState::Pending);
        double(&mut world, &twins[2], 102, |twin| twin.status.state = TaskState::Starting);
        // A new leader finds them too: an older version may have left them.
        world.new_leader();
        world.pass_time(10.0);
        assert_eq!(ids(&world), before, "{mode:?}: who has been there for longer stays");
        let live = world.tasks().iter().filter(|task| task.desired_state <= TaskState::Complete).count();
        assert_eq!(live, 3, "{:#?}", world.states());
    }
}

#[test]
fn a_change_that_starts_the_new_one_first_has_two_until_that_runs() {
    let mut world = Fixture::new(1);
    world.with_service(|spec| {
        spec.update = Some(UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::default() });
    });
    let old = ids(&world);
    // No node takes the new one yet.
    world.change(|spec| spec.task.resources.reservations.nano_cpus = 9_000_000_000);
    world.pass_time(10.0);
    assert_eq!(ids(&world), old, "{:#?}", world.states());
    assert_eq!(world.tasks().len(), 2);
    world.change(|spec| spec.task.resources.reservations.nano_cpus = 1);
    world.pass_time(10.0);
    assert_eq!(world.running().len(), 1);
    assert_ne!(ids(&world), old);
}
