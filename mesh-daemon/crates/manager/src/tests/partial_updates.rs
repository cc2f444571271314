//! Tests of updates that go on although a slot fails or cannot follow.

use mesh_model::node::Availability;
use mesh_model::service::{FailureAction, UpdateConfig, UpdateOrder};
use mesh_model::task::RestartCondition;

use super::*;

#[test]
fn a_broken_change_goes_on_if_it_is_to() {
    let mut world = Fixture::new(3);
    world.fails.lock().insert("broken".into());
    world.with_service(|spec| {
        replicas(2)(spec);
        spec.task.restart.condition = RestartCondition::None;
        spec.update = Some(UpdateConfig { failure_action: FailureAction::Continue, ..UpdateConfig::default() });
    });
    world.change(image("broken"));
    world.pass_time(40.0);
    assert_eq!(world.update_state(), Some(UpdateState::Completed));
    assert_eq!(world.running().len(), 0);
}

#[test]
fn a_slot_that_keeps_failing_counts_once_and_holds_up_no_other() {
    use {
        FailureAction::{Continue, Rollback},
        UpdateOrder::{StartFirst, StopFirst},
    };
    for (failure_action, order, state) in [
        (Continue, StopFirst, UpdateState::Completed),
        (Rollback, StopFirst, UpdateState::Completed),
        (Rollback, StartFirst, UpdateState::Updating),
    ] {
        let mut world = Fixture::new(2);
        let update = UpdateConfig { failure_action, order, max_failure_ratio: 0.3, ..UpdateConfig::default() };
        world.with_service(|spec| {
            replicas(4)(spec);
            spec.update = Some(update.clone());
        });
        world.fails.lock().insert("new".into());
        world.fails_in_slot = Some(2);
        world.change(image("new"));
        world.pass_time(90.0);
        let updated = world.running().into_iter().filter(|task| task.spec.container.image == "new");
        let mut slots: Vec<_> = updated.map(|task| task.slot).collect();
        slots.sort_unstable();
        assert_eq!((slots, world.update_state()), (vec![1, 3, 4], Some(state)), "{update:?}");
    }
}

#[test]
fn an_update_leaves_the_task_of_a_paused_node_until_that_is_active() {
    let mut world = Fixture::new(2);
    world.with_service(|spec| spec.mode = ServiceMode::Global);
    world.on_node(1, |node| node.spec.availability = Availability::Pause);
    world.change(image("new"));
    for updated in [1, 2] {
        world.pass_time(30.0);
        let new = world.running().iter().filter(|task| task.spec.container.image == "new").count();
        assert_eq!((world.running().len(), new, world.update_state()), (2, updated, Some(UpdateState::Completed)));
        world.on_node(1, |node| node.spec.availability = Availability::Active);
    }
}

#[test]
fn slots_at_their_limit_of_attempts_are_updated_like_any_other() {
    for (name, running, state) in [("new", 3, UpdateState::Completed), ("worse", 0, UpdateState::Paused)] {
        let mut world = Fixture::new(1);
        world.fails.lock().extend(["bad".into(), "worse".into()]);
        world.with_service(|spec| {
            replicas(3)(spec);
            image("bad")(spec);
            spec.task.restart.max_attempts = 1;
        });
        world.pass_time(30.0);
        world.change(image(name));
        world.pass_time(30.0);
        assert_eq!((world.running().len(), world.update_state()), (running, Some(state)));
    }
}

#[test]
fn an_update_of_ports_in_host_mode_takes_one_slot_at_a_time() {
    use mesh_model::service::{Port, PublishMode};
    for mode in [ServiceMode::Replicated { replicas: 2 }, ServiceMode::Global] {
        let mut world = Fixture::new(2);
        world.with_service(|spec| {
            let port = Port { published_port: 80, target_port: 80, publish_mode: PublishMode::Host, ..Port::default() };
            (spec.mode, spec.endpoint.ports) = (mode, vec![port]);
        });
        (world.stops_hang, world.last_state) = (true, Some(TaskState::Starting));
        world.change(image("new"));
        assert!(world.tasks().iter().all(|it| it.status.state.is_on_node()), "{:#?}", world.states());
        world.stops_hang = false;
        world.pass_time(10.0);
        assert_eq!(world.running().len(), 1, "{:#?}", world.states());
    }
}
