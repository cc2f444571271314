//! Which ends of new tasks fail an update.

use std::time::Duration;

use mesh_model::service::{Service, UpdateConfig, UpdateOrder, UpdateState};
use mesh_model::state::TaskState;

use super::{Fixture, SERVICE, image, replicas};

#[test]
fn a_periodic_run_that_ends_well_does_not_fail_its_update() {
    for (delay, end, expected) in [
        (3600, TaskState::Complete, UpdateState::Completed),
        (3600, TaskState::Failed, UpdateState::Paused),
        (59, TaskState::Complete, UpdateState::Paused),
    ] {
        for order in [UpdateOrder::StopFirst, UpdateOrder::StartFirst] {
            let mut world = Fixture::new(2);
            world.with_service(|spec| {
                replicas(3)(spec);
                spec.task.restart.delay = Duration::from_secs(delay);
                spec.update = Some(UpdateConfig { order, delay: Duration::from_secs(2), ..UpdateConfig::default() });
            });
            world.running().iter().for_each(|task| world.end(task.id, TaskState::Complete));
            world.change(image("new"));
            for second in 0..20 {
                world.running().iter().for_each(|task| world.end(task.id, end));
                // A change that replaces no task, while the first slot waits for its next run.
                if second == 1 && expected == UpdateState::Completed {
                    world.change(|spec| drop(spec.annotations.labels.insert("a".into(), "b".into())));
                }
                world.pass_time(1.0);
            }
            let runs =
                world.tasks().iter().filter(|it| it.spec.container.image == "new" && it.status.state == end).count();
            assert!(runs == 3 || expected == UpdateState::Paused, "{order:?}: {:#?}", world.states());
            assert_eq!(world.update_state(), Some(expected), "{delay} {order:?}: {:#?}", world.states());
        }
    }
}

#[test]
fn an_update_that_goes_on_under_a_new_version_still_monitors_its_tasks() {
    let mut world = Fixture::new(2);
    world.with_service(|spec| {
        replicas(2)(spec);
        spec.update = Some(UpdateConfig { delay: Duration::from_secs(10), ..UpdateConfig::default() });
    });
    world.change(image("new"));
    world.pass_time(1.0);
    world.write(|tx| {
        tx.modify::<Service>(SERVICE, |it| drop(it.spec.annotations.labels.insert("a".into(), "b".into())))
    });
    world.pass_time(1.0);
    let new = Vec::from_iter(world.running().into_iter().filter(|task| task.spec.container.image == "new"));
    assert_eq!(new.len(), 1, "the delay holds: {:#?}", world.states());
    world.end(new[0].id, TaskState::Failed);
    world.pass_time(1.0);
    assert_eq!(world.update_state(), Some(UpdateState::Paused));
}
