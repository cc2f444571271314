//! Tests of slots whose homes are known from a backup.

use mesh_store::{UncertainData, add_found_homes};

use super::found_volumes::{force, found, on, try_update, unused, update};
use super::homes::{database, pending, place, policy};
use super::*;

pub(super) fn restore(world: &mut Fixture) {
    world.runtime.block_on(mesh_store::doubt_homes(&world.store, world.now())).unwrap();
}

#[test]
fn a_restore_marks_more_services_and_tasks_than_fit_one_transaction() {
    let mut world = database(replicas(mesh_store::MAX_CHANGES as u64 + 1));
    let spec = world.store.view().services().get(SERVICE).unwrap().spec.clone();
    for number in 2..=mesh_store::MAX_CHANGES as u128 + 2 {
        let spec = ServiceSpec { annotations: Annotations::named(format!("db{number}")), ..spec.clone() };
        world.write(|tx| tx.create(Service::new(ServiceId::from_u128(number), spec.clone())));
    }
    restore(&mut world);
    assert!(world.store.view().services().iter().all(|service| service.restored.is_some()));
    assert_eq!(world.tasks().iter().filter(|task| task.restored_at.is_some()).count(), mesh_store::MAX_CHANGES + 1);
}

#[test]
fn after_a_restore_a_slot_returns_to_its_home_only_if_it_still_ran_there_or_the_user_says_so() {
    for (lasts, waits) in [(1.0, true), (130.0, false)] {
        let mut world = database(policy("wait"));
        restore(&mut world);
        world.pass_time(lasts);
        world.end(world.running()[0].id, TaskState::Failed);
        world.pass_time(200.0);
        assert_eq!(world.running().is_empty(), waits);
        if waits {
            world.change(replicas(0));
            world.change(replicas(1));
            assert!(pending(&world).starts_with("waits after a restore"));
            world.change(|spec| spec.task.force_update += 1);
            world.pass_time(10.0);
        }
        assert_eq!(place(&world), (3, String::new()));
    }
}

/// The task on node 3 has outlasted its successor.
pub(super) const DIVERGED: &[(u128, &str, i64)] = &[(3, "SELF.1.a@1", 9), (2, "SELF.1.b@2", 8)];

/// Stops replaced tasks as the API does.
fn hold(world: &mut Fixture, copies: &[(u128, &str, i64)]) {
    let now = world.now();
    for task in mesh_store::replaced_tasks(&world.store.view(), &found(world, copies)) {
        world.write(|tx| mesh_store::hold_slot(tx, task, now));
    }
    world.pass_time(200.0);
}

#[test]
fn a_restored_task_stops_if_a_node_shows_its_successor_during_the_recovery() {
    for (other, end, after, stops) in [
        ("SELF.1.b@6", 8, 1.0, true),
        ("SELF.1.b@6", 9, 1.0, true),
        ("SELF.1.b@6", 8, 600.0, true),
        ("SELF.1.b@6", 8, 3601.0, false),
        ("SELF.1.b@4", 9, 1.0, false),
        ("SELF.1.b", 8, 1.0, false),
        ("SELF.2.b@6", 8, 1.0, false),
        ("look@6", 8, 1.0, false),
    ] {
        let mut world = database(policy("wait"));
        restore(&mut world);
        world.pass_time(after);
        update(&mut world, &[(3, "SELF.1.a@5", 9)], |_| {});
        hold(&mut world, &[(3, "SELF.1.a@5", 9), (2, other, end)]);
        assert_eq!(world.running().is_empty(), stops, "{other} {end} {after}");
        assert!(!stops || pending(&world).starts_with("waits after a restore: its data was last seen on node node3"));
    }
}

#[test]
fn a_restored_task_that_runs_for_an_hour_becomes_an_ordinary_one() {
    for label in ["wait", "move"] {
        let mut world = database(policy(label));
        let task = world.running()[0].id;
        restore(&mut world);
        for (seconds, is_marked) in [(3590.0, true), (20.0, false)] {
            world.pass_time(seconds);
            assert_eq!((world.running()[0].id, world.running()[0].restored_at.is_some()), (task, is_marked));
        }
    }
}

#[test]
fn a_restored_task_is_verified_by_its_own_node_and_those_that_answer_in_time() {
    for (copies, silent, after, count) in
        [(1, 0, 1.0, 1), (1, 2, 1.0, 0), (1, 2, 61.0, 1), (1, 3, 61.0, 0), (2, 0, 61.0, 0)]
    {
        let mut world = database(policy("wait"));
        restore(&mut world);
        world.pass_time(after);
        let mut found = found(&world, &DIVERGED[..copies]);
        found.remove(&NodeId::from_u128(silent));
        let verified = mesh_store::verified_tasks(&world.store.view(), &found, world.now());
        assert_eq!(verified.len(), count, "{copies} {silent} {after}");
    }
}

#[test]
fn a_first_placement_after_a_recovery_needs_every_host_that_may_have_its_volume() {
    let mut world = unused();
    let (former_managers, newer_nodes) = (vec![([198, 51, 100, 8], 2377).into()], vec![[198, 51, 100, 9].into()]);
    let recovery = mesh_model::cluster::Recovery { at: world.now(), former_managers, newer_nodes };
    world.write(|tx| tx.modify::<Cluster>(ClusterId::from_u128(1), |it| it.recovery = Some(recovery.clone())));
    let (view, found) = (world.store.view(), [(NodeId::from_u128(1), Vec::new())].into());
    let mut service = Service::clone(view.services().get(SERVICE).unwrap());
    replicas(1)(&mut service.spec);
    let mut refusal = |days: i64, constraints: &str| {
        service.spec.task.placement.constraints = constraints.split_terminator(", ").map(str::to_owned).collect();
        match add_found_homes(&view, &mut service, &found, world.now() + jiff::SignedDuration::from_hours(24 * days)) {
            Err(UncertainData::Forgotten { hosts, constraints, .. }) => Some((hosts, constraints)),
            other => other.map(|_| None).unwrap(),
        }
    };
    let (hosts, advice) = refusal(6, "node.labels.db==true").unwrap();
    assert_eq!(hosts, "node2, node3, 198.51.100.8, 198.51.100.9");
    assert_eq!(refusal(6, "node.hostname!=node2, node.ip!=198.51.100.9").unwrap().0, "node3, 198.51.100.8");
    assert_eq!([refusal(6, &advice), refusal(6, "node.hostname==node1"), refusal(8, "")], [None, None, None]);
}

#[test]
fn a_silent_node_does_not_stop_the_renaming_of_a_database_that_has_run_since_the_recovery() {
    for (label, is_accepted) in [("wait", true), ("move", false)] {
        let mut world = database(policy(label));
        let (at, former_managers, newer_nodes) = (world.now(), Vec::new(), Vec::new());
        let recovery = mesh_model::cluster::Recovery { at, former_managers, newer_nodes };
        world.write(|tx| tx.modify::<Cluster>(ClusterId::from_u128(1), |it| it.recovery = Some(recovery.clone())));
        let spec = world.store.view().services().get(SERVICE).unwrap().spec.clone();
        world.change(replicas(0));
        let (view, mut found) = (world.store.view(), found(&world, &[(3, "SELF.1.a", 2), (1, "stray.1.a", 1)]));
        found.remove(&NodeId::from_u128(2));
        let mut heir = Service::new(ServiceId::from_u128(2), spec);
        heir.spec.annotations.name = "heir".to_owned();
        policy("wait")(&mut heir.spec);
        heir.homes = mesh_store::inherited_homes(&view, &heir.spec, at);
        assert_eq!(add_found_homes(&view, &mut heir, &found, at).is_ok(), is_accepted, "{label}");
    }
}

#[test]
fn a_release_starts_no_task_beside_a_container_that_checks_the_copy() {
    for (user, is_released, is_refused) in [("look", true, true), ("look", false, false), ("side.1.a", true, false)] {
        let mut world = database(policy("wait"));
        restore(&mut world);
        world.end(world.running()[0].id, TaskState::Failed);
        let (view, mut found) = (world.store.view(), found(&world, &[(3, "SELF.1.a", 1), (3, user, 2)]));
        found.values_mut().flatten().for_each(|copy| copy.is_idle = false);
        let mut service = Service::clone(view.services().get(SERVICE).unwrap());
        service.spec.task.force_update += u64::from(is_released);
        let result = add_found_homes(&view, &mut service, &found, world.now());
        assert_eq!(result.err().map(|it| matches!(it, UncertainData::InUse { .. })), is_refused.then_some(true));
    }
}

#[test]
fn giving_up_the_label_after_a_restore_waits_for_a_silent_node() {
    let mut world = database(policy("wait"));
    restore(&mut world);
    world.end(world.running()[0].id, TaskState::Failed);
    let (view, mut found) = (world.store.view(), found(&world, &[]));
    found.remove(&NodeId::from_u128(2));
    let mut service = Service::clone(view.services().get(SERVICE).unwrap());
    policy("move")(&mut service.spec);
    let refused = add_found_homes(&view, &mut service, &found, world.now());
    assert!(matches!(refused, Err(UncertainData::Restored(node)) if node == "node2"));
}

#[test]
fn a_successors_copy_on_an_earlier_home_is_reported() {
    let mut world = database(|_| ());
    for node in [2, 3] {
        world.change(on(node));
        world.pass_time(10.0);
    }
    let view = world.store.view();
    for (copies, expected) in [(DIVERGED, &["node2"][..]), (&[(3, "SELF.1.a@3", 9), (2, "SELF.1.b@1", 2)], &[])] {
        let found = found(&world, copies);
        let strays = mesh_store::stray_copies(&view, view.services().get(SERVICE).unwrap(), &found);
        assert_eq!(Vec::from_iter(strays.iter().map(|(node, _)| node.name())), expected);
    }
}

#[test]
fn only_new_constraints_choose_between_diverged_copies() {
    for (pinned, chosen, other) in [(false, 2, 3), (false, 3, 2), (true, 2, 3), (true, 3, 2)] {
        let mut world = database(|spec| {
            policy("wait")(spec);
            spec.task.placement.constraints.extend(pinned.then(|| "node.hostname==node3".to_owned()));
        });
        restore(&mut world);
        hold(&mut world, DIVERGED);
        update(&mut world, DIVERGED, |_| {});
        let neither = |spec: &mut ServiceSpec| {
            force(spec);
            on(1)(spec);
        };
        for change in [&force as &dyn Fn(&mut ServiceSpec), &policy("move"), &neither] {
            let refused = try_update(&mut world, DIVERGED, change);
            assert!(matches!(refused, Err(UncertainData::Diverged { .. })), "{refused:?}");
        }
        assert!(world.running().is_empty());
        update(&mut world, DIVERGED, |spec| {
            force(spec);
            spec.task.placement.constraints = vec![format!("node.hostname!=node{other}")];
        });
        hold(&mut world, DIVERGED);
        assert_eq!(place(&world), (chosen, format!("node node{other} has another copy; check the volume here")));
    }
}

#[test]
fn a_service_that_is_newer_than_the_backup_does_not_guess_between_diverged_copies() {
    let mut world = unused();
    assert!(matches!(try_update(&mut world, DIVERGED, replicas(1)), Err(UncertainData::Diverged { .. })));
    update(&mut world, DIVERGED, on(2));
    assert_eq!(place(&world).0, 2);
}

#[test]
fn the_user_decides_on_a_copy_that_a_forgotten_service_has_used_later() {
    let mut world = database(policy("wait"));
    restore(&mut world);
    world.end(world.running()[0].id, TaskState::Failed);
    let copies = [(3, "SELF.1.a", 5), (2, "renamed.1.b", 6)];
    assert!(matches!(try_update(&mut world, &copies, force), Err(UncertainData::Diverged { .. })));
    update(&mut world, &copies, |spec| {
        force(spec);
        on(2)(spec);
    });
    assert_eq!(place(&world).0, 2);
}

#[test]
fn a_release_waits_for_a_former_manager_until_it_joins_or_a_constraint_gives_it_up() {
    for joins in [true, false] {
        let (mut world, copies) = (database(policy("wait")), [(3, "SELF.1.a", 5)]);
        let address = std::net::SocketAddr::from(([198, 51, 100, 9], 2377));
        let recovery =
            mesh_model::cluster::Recovery { at: world.now(), former_managers: vec![address], newer_nodes: Vec::new() };
        world.write(|tx| tx.modify::<Cluster>(ClusterId::from_u128(1), |it| it.recovery = Some(recovery.clone())));
        restore(&mut world);
        world.end(world.running()[0].id, TaskState::Failed);
        for release in [&force as &dyn Fn(&mut ServiceSpec), &policy("move")] {
            assert!(matches!(try_update(&mut world, &copies, release), Err(UncertainData::AbsentHosts(_))));
        }
        world.write(|tx| tx.modify::<Node>(NodeId::from_u128(2), |node| node.listens = joins.then_some(address)));
        update(&mut world, &copies, |spec| {
            force(spec);
            spec.task.placement.constraints.extend((!joins).then(|| "node.hostname!=lost".to_owned()));
        });
        assert_eq!(place(&world), (3, String::new()));
    }
}

#[test]
fn a_slot_that_gives_up_the_removed_home_of_a_backup_goes_to_its_copy_with_one_task() {
    for (node, other, at_once) in [(1, 2, true), (2, 1, true), (1, 2, false), (2, 1, false)] {
        let (mut world, copies) = (database(policy("wait")), [(node, "SELF.1.b", 5)]);
        restore(&mut world);
        world.end(world.running()[0].id, TaskState::Failed);
        world.write(|tx| tx.remove::<Node>(NodeId::from_u128(3)));
        world.pass_time(10.0);
        let excluded = try_update(&mut world, &copies, |spec| {
            policy("move")(spec);
            on(other)(spec);
        });
        assert!(matches!(excluded, Err(UncertainData::Excluded { .. })), "{excluded:?}");
        let looked = try_update(&mut world, &[copies[0], (other, "look", 6)], policy("move"));
        assert!(matches!(looked, Err(UncertainData::Outdated { .. })), "{looked:?}");
        if !at_once {
            update(&mut world, &copies, force);
            assert!(world.running().is_empty());
        }
        update(&mut world, &copies, |spec| {
            policy("move")(spec);
            spec.task.force_update = 1;
        });
        assert_eq!(
            place(&world),
            (node, "a restored backup had its data on node node3: check the volume here".to_owned())
        );
        assert_eq!(world.tasks().iter().filter(|task| task.node_id.is_some() && task.restored_at.is_none()).count(), 1);
    }
}

#[test]
fn one_forced_update_ends_the_wait_that_a_new_service_has_inherited_from_a_restore() {
    let mut world = database(policy("wait"));
    let mut spec = world.store.view().services().get(SERVICE).unwrap().spec.clone();
    world.change(|spec| (spec.task.force_update, spec.mode) = (5, ServiceMode::Replicated { replicas: 0 }));
    restore(&mut world);
    spec.annotations.name = "heir".to_owned();
    let homes = mesh_store::inherited_homes(&world.store.view(), &spec, world.now());
    assert_eq!(homes[&1].restored.map(|restored| restored.force_update), Some(0));
}

#[test]
fn the_successor_of_a_released_service_does_not_wait_again() {
    let mut world = database(policy("wait"));
    restore(&mut world);
    world.end(world.running()[0].id, TaskState::Failed);
    update(&mut world, &[(3, "SELF.1.a", 1)], force);
    let (mut heir, now) = (Service::clone(world.store.view().services().get(SERVICE).unwrap()), world.now());
    heir.spec.annotations.name = "heir".to_owned();
    assert!(mesh_store::inherited_homes(&world.store.view(), &heir.spec, now)[&1].restored.is_none());
    // The same if the backup had a service of that name.
    heir.doubt_homes(now);
    world.write(|tx| tx.modify::<Cluster>(ClusterId::from_u128(1), |it| it.keep_homes(&heir, now)));
    assert!(mesh_store::inherited_homes(&world.store.view(), &heir.spec, now)[&1].restored.is_none());
}

#[test]
fn a_constraint_releases_a_slot_that_has_moved_back_since_the_backup() {
    for at_once in [true, false] {
        let (mut world, copies) = (database(policy("wait")), [(3, "SELF.1.c", 5)]);
        world.change(replicas(0));
        update(&mut world, &[(2, "import", 1)], on(2));
        restore(&mut world);
        world.end(world.running()[0].id, TaskState::Failed);
        let unpinned = try_update(&mut world, &copies, |spec| {
            force(spec);
            spec.task.placement.constraints.clear();
        });
        assert!(matches!(unpinned, Err(UncertainData::Copied { other, .. }) if other == "node3"));
        if !at_once {
            update(&mut world, &copies, on(3));
        }
        update(&mut world, &copies, |spec| {
            force(spec);
            on(3)(spec);
        });
        assert_eq!(place(&world).0, 3);
    }
}

#[test]
fn a_forced_update_after_a_restore_needs_the_answers_of_all_nodes() {
    let mut world = database(policy("wait"));
    restore(&mut world);
    let view = world.store.view();
    let mut service = Service::clone(view.services().get(SERVICE).unwrap());
    // The backup's task still counts as running on the third.
    let found = [1, 2].map(|node| (NodeId::from_u128(node), Vec::new())).into();
    add_found_homes(&view, &mut service, &found, world.now()).unwrap();
    force(&mut service.spec);
    let refusal = add_found_homes(&view, &mut service, &found, world.now()).unwrap_err().to_string();
    assert!(refusal.starts_with("node node3 has not answered, and may have data that is later"), "{refusal}");
}

#[test]
fn after_a_restore_a_slot_without_a_home_waits_and_then_finds_its_data() {
    let mut world = unused();
    restore(&mut world);
    update(&mut world, &[], replicas(1));
    assert!(pending(&world).starts_with("waits after a restore: the backup names no node with its data"));
    update(&mut world, &[(2, "SELF.1.x", 1)], force);
    assert_eq!(place(&world), (2, String::new()));
}

#[test]
fn a_scaling_passes_the_wait_after_a_restore_only_once_the_homes_are_confirmed() {
    for (lasts, running) in [(1.0, 1), (130.0, 2)] {
        let mut world = database(policy("wait"));
        restore(&mut world);
        world.pass_time(lasts);
        update(&mut world, &[(3, "SELF.1.x", 1)], replicas(2));
        assert_eq!(world.running().len(), running);
    }
}

#[test]
fn after_a_restore_a_slot_goes_where_it_ran_last() {
    let doubt = "it last ran here, but another container has opened the copy on node node2 since";
    let cases: [(&[_], _, _); 10] = [
        (&[(3, "new:SELF.1.x", 6)], 3, ""),
        (&[(3, "old:SELF.1.w", 4)], 3, ""),
        (&[(2, "SELF.1.y", 6), (2, "new:SELF.1.y", 6)], 2, ""),
        (&[(2, "SELF.1.y", 6)], 2, ""),
        (&[(2, "SELF.1.y", 4)], 3, ""),
        (&[(2, "SELF.2.y", 6)], 3, ""),
        (&[(2, "backup", 6)], 3, doubt),
        (&[(2, "SELF.1.y", 6), (3, "look", 7)], 2, ""),
        (&[(2, "empty", 6)], 3, ""),
        (&[(2, "SELF.1.y", 6), (2, "look", 7)], 2, ""),
    ];
    for ((uses, node, notice), most) in cases.into_iter().flat_map(|case| [(case, 1), (case, 3)]) {
        let mut world = database(policy("wait"));
        for count in [most, 1] {
            world.change(replicas(count));
            world.pass_time(10.0);
        }
        restore(&mut world);
        world.end(world.running()[0].id, TaskState::Failed);
        update(&mut world, &[&[(3, "SELF.1.x", 5)], uses].concat(), force);
        assert_eq!(place(&world), (node, notice.to_owned()), "{uses:?} {most}");
    }
}

#[test]
fn a_release_does_not_return_to_a_volume_that_the_slot_has_left_for_another() {
    let notice = "mounts what a restored backup says: it has used volume new on node node3 later";
    let uses = [(3, "SELF.1.x", 5), (3, "new:SELF.1.y", 6), (3, "wal:SELF.1.y", 6)];
    for (has_second_volume, is_given_up) in [(false, false), (true, false), (true, true)] {
        let mut world = database(|spec| {
            policy("wait")(spec);
            let mounts = &mut spec.task.container.mounts;
            let mut second = mounts[0].clone();
            (second.source, second.target) = ("wal".to_owned(), "/wal".to_owned());
            mounts.extend(has_second_volume.then_some(second));
        });
        let uses = &uses[..2 + usize::from(has_second_volume)];
        restore(&mut world);
        world.end(world.running()[0].id, TaskState::Failed);
        update(&mut world, uses, |_| ());
        let refusal = try_update(&mut world, uses, force).unwrap_err().to_string();
        assert!(refusal.contains("changed to volume new on node node3"), "{refusal}");
        update(&mut world, uses, |spec| {
            force(spec);
            match is_given_up {
                true => policy("move")(spec),
                false => spec.task.container.mounts[0].source = "new".to_owned(),
            }
        });
        assert_eq!(place(&world), (3, if is_given_up { notice } else { "" }.to_owned()));
    }
}

#[test]
fn a_host_that_replaces_the_home_says_that_its_volume_is_a_leftover() {
    let leftover = "its data was on host node3: it uses a volume that spare had before the restore";
    for (user, notice) in [("SELF.1.y", leftover), ("copy", "")] {
        let mut world = database(policy("wait"));
        restore(&mut world);
        world.end(world.running()[0].id, TaskState::Failed);
        let rename = |node: &mut Node| node.description.as_mut().unwrap().hostname = "spare".to_owned();
        world.write(|tx| tx.modify::<Node>(NodeId::from_u128(3), rename));
        update(&mut world, &[(3, user, 6)], force);
        assert_eq!(place(&world), (3, notice.to_owned()));
    }
}

#[test]
fn without_the_label_a_slot_says_that_a_backup_has_placed_it() {
    let mut world = database(|_| ());
    restore(&mut world);
    world.end(world.running()[0].id, TaskState::Failed);
    world.pass_time(10.0);
    let placed = (3, "placed as a restored backup says: another node may have later data".to_owned());
    assert_eq!(place(&world), placed);
    world.pass_time(200.0);
    world.end(world.running()[0].id, TaskState::Failed);
    world.pass_time(10.0);
    assert_eq!(place(&world), placed);
}

#[test]
fn a_slot_follows_a_home_that_has_joined_again_with_its_name_and_its_data() {
    for is_restored in [false, true] {
        let mut world = database(policy("wait"));
        let former = Node::clone(world.store.view().nodes().get(NodeId::from_u128(3)).unwrap());
        if is_restored {
            restore(&mut world);
        }
        world.write(|tx| tx.remove::<Node>(former.id));
        world.write(|tx| tx.create(Node { id: NodeId::from_u128(4), ..former.clone() }));
        world.pass_time(10.0);
        for copies in [&[(1, "SELF.1.a", 9)][..], &[(4, "empty", 9)]] {
            update(&mut world, copies, force);
            let is_told = world.tasks().iter().any(|task| task.status.err.contains("the node was removed"));
            assert!(is_told && world.running().is_empty(), "{copies:?}");
        }
        update(&mut world, &[(1, "SELF.1.a", 5), (4, "SELF.1.b", 9)], force);
        assert_eq!(place(&world), (4, String::new()));
    }
}

#[test]
fn a_slot_starts_empty_on_the_new_host_of_a_restore_only_when_told_to() {
    let mut world = database(policy("wait"));
    restore(&mut world);
    let rename = |node: &mut Node| node.description.as_mut().unwrap().hostname = "fresh".to_owned();
    world.write(|tx| tx.modify(NodeId::from_u128(3), rename));
    world.end(world.running()[0].id, TaskState::Failed);
    let refusal = try_update(&mut world, &[], force).unwrap_err().to_string();
    assert!(refusal.contains("is not on node fresh, where the restored backup expects it"), "{refusal}");
    let refusal = try_update(&mut world, &[(2, "SELF.1.a", 1)], force).unwrap_err().to_string();
    assert!(refusal.contains("gone on node fresh, where its data was"), "{refusal}");
    let elsewhere = |spec: &mut _| {
        force(spec);
        on(1)(spec);
    };
    let refusal = try_update(&mut world, &[(2, "SELF.1.a", 1)], elsewhere).unwrap_err().to_string();
    assert!(refusal.contains("has data on node node2, which the service's constraints exclude"), "{refusal}");
    assert!(matches!(try_update(&mut world, &[(3, "empty", 1)], force), Err(UncertainData::NotRestored { .. })));
    update(&mut world, &[(3, "created", 1)], force);
    assert_eq!(place(&world).0, 3);
    assert_eq!(world.store.view().services().get(SERVICE).unwrap().homes[&1].hostname, "fresh");
}
