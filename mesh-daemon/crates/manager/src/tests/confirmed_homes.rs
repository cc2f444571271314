//! Tests of what ends the doubt about a restored home for good.

use mesh_model::service::{FailureAction, UpdateConfig};

use super::found_volumes::{force, found};
use super::homes::{database, pending, place, policy};
use super::restore::{DIVERGED, restore};
use super::*;

#[test]
fn a_rollback_does_not_undo_a_release() {
    let mut world = database(|spec| {
        policy("wait")(spec);
        spec.update = Some(UpdateConfig { failure_action: FailureAction::Rollback, ..UpdateConfig::default() });
    });
    restore(&mut world);
    world.end(world.running()[0].id, TaskState::Failed);
    world.pass_time(10.0);
    assert!(pending(&world).starts_with("waits after a restore"));
    world.change(|spec| {
        force(spec);
        image(MISSING)(spec);
    });
    world.pass_time(30.0);
    assert_eq!((place(&world), world.running()[0].spec.force_update), ((3, String::new()), 0));
}

#[test]
fn a_lower_count_confirms_only_a_home_that_a_forced_update_has_led_a_slot_to() {
    for (counts, slots, is_removed, is_confirmed) in [
        ((2, 1), 1, false, true),
        ((2, 0), 1, false, true),
        ((1, 0), 1, false, false),
        ((1, 2), 1, false, false),
        ((3, 2), 1, false, false),
        ((2, 1), 0, false, false),
        ((2, 1), 1, true, false),
    ] {
        let mut world = database(force);
        restore(&mut world);
        if is_removed {
            world.write(|tx| tx.remove::<Node>(NodeId::from_u128(3)));
        }
        let view = world.store.view();
        let mut service = Service::clone(view.services().get(SERVICE).unwrap());
        let mut before = service.spec.clone();
        replicas(slots)(&mut before);
        (before.task.force_update, service.spec.task.force_update) = counts;
        mesh_store::keep_release(&view, &before, &mut service);
        assert_eq!(service.homes[&1].restored.is_none(), is_confirmed, "{counts:?} {slots} {is_removed}");
    }
}

#[test]
fn a_slot_restarts_once_the_nodes_have_shown_that_the_backups_task_runs_on_its_only_copy() {
    for obstacle in ["", "unverified", "ended", "another task", "successor", "absent host", "update"] {
        let mut world = database(policy("wait"));
        restore(&mut world);
        let task = world.running()[0].id;
        world.write(|tx| tx.modify::<Task>(task, |it| it.is_unverified = obstacle == "unverified"));
        let user = if obstacle == "another task" { "SELF.1.a@1".to_owned() } else { format!("SELF.1.{task}@1") };
        let mut found = found(&world, &[(3, &*user, 9), DIVERGED[1]][..1 + usize::from(obstacle == "successor")]);
        let own = found.get_mut(&NodeId::from_u128(3)).unwrap().iter_mut().flat_map(|copy| &mut copy.uses);
        own.filter(|_| obstacle != "ended").for_each(|it| it.end = Timestamp::MAX);
        let newer_nodes = Vec::from_iter((obstacle == "absent host").then(|| [198, 51, 100, 9].into()));
        let recovery = mesh_model::cluster::Recovery { at: world.now(), former_managers: Vec::new(), newer_nodes };
        world.write(|tx| tx.modify::<Cluster>(ClusterId::from_u128(1), |it| it.recovery = Some(recovery.clone())));
        if obstacle == "update" {
            world.change(image("next"));
        }
        for task in mesh_store::confirming_tasks(&world.store.view(), &found) {
            world.write(|tx| mesh_store::confirm_home(tx, task));
        }
        world.end(task, TaskState::Failed);
        world.pass_time(10.0);
        assert_eq!(world.running().len(), usize::from(obstacle.is_empty()), "{obstacle}");
    }
}

#[test]
fn a_slot_that_has_started_without_the_label_does_not_wait_again() {
    let mut world = database(policy("wait"));
    restore(&mut world);
    for label in ["move", "wait"] {
        world.end(world.running()[0].id, TaskState::Failed);
        world.change(policy(label));
        world.pass_time(10.0);
        world.change(policy("wait"));
    }
    assert_eq!(place(&world).0, 3);
}
