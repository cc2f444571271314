//! Tests of slots whose homes are known from the volumes that nodes report.

use mesh_store::{FoundUse, FoundVolume, FoundVolumes, UncertainData, add_found_homes};

use super::homes::{database, place, policy};
use super::*;

/// Updates the service as the API does, after a search that has found these uses of copies: node, user, and the second of its end.
/// A user `VOLUME:NAME` has had another volume, and `NAME@SECOND` was created then. The user `empty` has left no files, and
/// `created` stands for `docker volume create`. One letter stands for the id of a task.
pub(super) fn update(world: &mut Fixture, copies: &[(u128, &str, i64)], change: impl Fn(&mut ServiceSpec)) {
    try_update(world, copies, change).unwrap();
}

pub(super) fn try_update(
    world: &mut Fixture,
    copies: &[(u128, &str, i64)],
    change: impl Fn(&mut ServiceSpec),
) -> Result<(), UncertainData> {
    let (view, now) = (world.store.view(), world.now());
    let mut service = Service::clone(view.services().get(SERVICE).unwrap());
    let found = found(world, copies);
    change(&mut service.spec);
    service.trust_search();
    add_found_homes(&view, &mut service, &found, now)?;
    world.write(|tx| tx.update(service.clone()));
    world.pass_time(10.0);
    Ok(())
}

pub(super) fn found(world: &Fixture, copies: &[(u128, &str, i64)]) -> FoundVolumes {
    let view = world.store.view();
    let service = view.services().get(SERVICE).unwrap();
    let (name, volume) = (&service.spec.annotations.name, &service.spec.task.container.mounts[0].source);
    let mut found: FoundVolumes = view.nodes().iter().map(|node| (node.id, Vec::new())).collect();
    for (node, user, second) in copies {
        let (user, copy) = (user.replace("SELF", name), found.entry(NodeId::from_u128(*node)).or_default());
        let (volume, user) =
            user.split_once(':').map_or((volume.clone(), user.clone()), |(it, by)| (it.into(), by.into()));
        let mut uses = copy.pop_if(|earlier| earlier.name == volume).map(|earlier| earlier.uses).unwrap_or_default();
        let created = user.split_once('@').map(|(_, at)| Timestamp::from_second(at.parse().unwrap()).unwrap());
        let user = user.split('@').next().unwrap();
        let user = match user.rsplit_once('.') {
            Some((slot, id)) if id.len() == 1 => format!("{slot}.{id:0>25}"),
            _ => user.to_owned(),
        };
        uses.push(FoundUse { user: user.clone(), created, end: Timestamp::from_second(*second).unwrap() });
        let (is_empty, is_remote) = (user == "empty" || user == "created", user == "share");
        let user = if user == "created" { String::new() } else { user };
        copy.push(FoundVolume { name: volume, is_idle: true, is_empty, is_remote, user, uses });
    }
    found
}

/// Scales to 1 on a node.
pub(super) fn on(node: u128) -> impl Fn(&mut ServiceSpec) {
    move |spec| {
        replicas(1)(spec);
        spec.task.placement.constraints = vec![format!("node.hostname==node{node}")];
    }
}

pub(super) fn force(spec: &mut ServiceSpec) {
    spec.task.force_update += 1;
}

/// A service with the label that has never run.
pub(super) fn unused() -> Fixture {
    database(|spec| {
        policy("wait")(spec);
        replicas(0)(spec);
    })
}

#[test]
fn a_slot_finds_data_that_was_copied_to_a_node_while_it_had_no_task() {
    let mut world = unused();
    update(&mut world, &[(2, "import", 1)], replicas(1));
    assert_eq!(place(&world), (2, String::new()));
    for (from, to) in [(2, 3), (3, 2)] {
        world.change(replicas(0));
        update(&mut world, &[(to, "import", 2)], on(to));
        assert_eq!(place(&world), (to, format!("its data was not on node node{from}: check the volume here")));
    }
}

#[test]
fn a_slot_whose_home_is_empty_takes_no_older_copy() {
    for user in ["SELF.1.x", "SELF.2.x"] {
        let mut world = database(policy("wait"));
        world.change(replicas(0));
        update(&mut world, &[(2, "import", 1)], on(2));
        world.change(|spec| {
            (spec.mode, spec.task.placement.constraints) = (ServiceMode::Replicated { replicas: 0 }, Vec::new())
        });
        update(&mut world, &[(3, user, 1), (2, "empty", 2)], replicas(1));
        assert_eq!(place(&world).0, 2, "{user}");
    }
}

#[test]
fn a_first_placement_names_another_copy() {
    let mut world = unused();
    update(&mut world, &[(1, "container", 1), (2, "import", 2), (3, "empty", 3)], replicas(1));
    assert_eq!(place(&world), (2, "node node1 has another copy; check the volume here".to_owned()));
}

#[test]
fn a_first_placement_warns_of_a_node_that_has_not_answered() {
    let (world, mut found) = (unused(), FoundVolumes::from([1, 3].map(|node| (NodeId::from_u128(node), Vec::new()))));
    let view = world.store.view();
    let mut service = Service::clone(view.services().get(SERVICE).unwrap());
    replicas(1)(&mut service.spec);
    let warning = add_found_homes(&view, &mut service, &found, world.now()).unwrap().unwrap();
    assert!(warning.starts_with("WARNING: node node2 has not answered: if volume"), "{warning}");
    found.insert(NodeId::from_u128(2), Vec::new());
    assert_eq!(add_found_homes(&view, &mut service, &found, world.now()).unwrap(), None);
}

#[test]
fn another_copy_does_not_silence_the_warning_of_a_node_that_has_not_answered() {
    for (world, user, warns) in [
        (unused(), "SELF.1.a", true),
        (database(policy("wait")), "look.1.a", true),
        (database(policy("wait")), "SELF.1.a", false),
    ] {
        let (view, mut found) = (world.store.view(), found(&world, &[(3, user, 1)]));
        found.remove(&NodeId::from_u128(2));
        let mut new = Service { id: ServiceId::from_u128(2), ..Service::clone(view.services().get(SERVICE).unwrap()) };
        replicas(1)(&mut new.spec);
        assert_eq!(add_found_homes(&view, &mut new, &found, world.now()).unwrap().is_some(), warns, "{user}");
    }
}

#[test]
fn only_a_constraint_leads_a_slot_from_its_home_to_a_copy() {
    for copies in [[(2, "import", 1), (1, "empty", 2)], [(2, "import", 1), (3, "empty", 2)]] {
        for node in [2, 3] {
            let mut world = database(policy("wait"));
            world.change(replicas(0));
            let refusal = try_update(&mut world, &copies, replicas(1)).unwrap_err().to_string();
            assert!(refusal.contains("on node node3, where its data was, and node node2 has a copy"), "{refusal}");
            update(&mut world, &copies, on(node));
            assert_eq!(place(&world).0, node, "{copies:?}");
        }
    }
    let mut world = database(policy("wait"));
    world.change(replicas(0));
    update(&mut world, &[(2, "empty", 2), (3, "empty", 1)], replicas(1));
    assert_eq!(place(&world).0, 3);
}

#[test]
fn a_slot_finds_data_that_was_moved_to_the_node_of_a_removed_slot() {
    let mut world = database(policy("wait"));
    for count in [3, 1, 0] {
        world.change(replicas(count));
        world.pass_time(10.0);
    }
    update(&mut world, &[(1, "SELF.3.x", 1), (2, "import", 2)], on(2));
    let notice = "its data was not on node node3: node node1 has another copy; check the volume here";
    assert_eq!(place(&world), (2, notice.to_owned()));
    world.change(|spec| {
        (spec.mode, spec.task.placement.constraints) = (ServiceMode::Replicated { replicas: 3 }, Vec::new())
    });
    world.pass_time(10.0);
    assert_eq!(world.running().iter().map(|task| task.node_id).collect::<std::collections::BTreeSet<_>>().len(), 3);
}

#[test]
fn a_slot_whose_volume_is_gone_does_not_start_until_all_nodes_have_answered() {
    let mut world = database(policy("wait"));
    world.change(replicas(0));
    let view = world.store.view();
    let mut service = Service::clone(view.services().get(SERVICE).unwrap());
    replicas(1)(&mut service.spec);
    let found = [1, 3].map(|node| (NodeId::from_u128(node), Vec::new())).into();
    let refusal = add_found_homes(&view, &mut service, &found, world.now()).unwrap_err().to_string();
    assert!(refusal.contains("no longer on node node3, and node node2, which may have it, has not"), "{refusal}");
}

#[test]
fn a_new_service_says_that_the_volume_of_its_predecessor_was_gone() {
    let mut world = database(policy("wait"));
    world.change(replicas(0));
    let (view, now) = (world.store.view(), world.now());
    let spec = view.services().get(SERVICE).unwrap().spec.clone();
    let mut heir = Service::new(ServiceId::from_u128(2), spec);
    (heir.spec.annotations.name, heir.spec.mode) = ("heir".to_owned(), ServiceMode::Replicated { replicas: 1 });
    heir.homes = mesh_store::inherited_homes(&view, &heir.spec, now);
    add_found_homes(&view, &mut heir, &view.nodes().iter().map(|node| (node.id, Vec::new())).collect(), now).unwrap();
    world.write(|tx| tx.create(heir.clone()));
    world.pass_time(10.0);
    assert_eq!(place(&world), (3, "its data was not on node node3: it started with an empty volume".to_owned()));
}

#[test]
fn a_home_does_not_lose_a_disk_with_its_volume() {
    let mut world = database(|spec| {
        policy("wait")(spec);
        let options = serde_json::json!({"driver_options": {"type": "ext4", "device": "/dev/sdb"}});
        spec.task.container.mounts[0].volume = serde_json::from_value(options).unwrap();
    });
    world.change(replicas(0));
    update(&mut world, &[(2, "import", 1)], replicas(1));
    assert_eq!(place(&world), (3, String::new()));
}

#[test]
fn a_share_that_another_node_has_mounted_is_not_a_copy() {
    let mut world = unused();
    update(&mut world, &[(3, "share", 1)], on(2));
    assert_eq!(place(&world), (2, String::new()));
}

#[test]
fn a_slot_does_not_start_if_its_constraints_exclude_the_only_or_latest_copy() {
    let mut world = unused();
    let older = try_update(&mut world, &[(2, "SELF.1.a", 1), (3, "SELF.1.b", 2)], on(2));
    assert!(matches!(older, Err(UncertainData::Outdated { own, .. }) if own == "node3"));
    let refusal = try_update(&mut world, &[(3, "import", 1)], on(2)).unwrap_err();
    assert!(refusal.to_string().contains("has data on node node3, which the service's constraints exclude"));
    update(&mut world, &[(3, "import", 1), (2, "created", 2)], on(2));
    assert_eq!(place(&world), (2, "node node3 has another copy; check the volume here".to_owned()));
}

#[test]
fn a_look_at_a_volume_is_no_decision_for_it() {
    let older = [(2, "SELF.1.a", 1), (3, "SELF.1.b", 2), (2, "look", 3)];
    let missing = [(3, "SELF.1.b", 2), (2, "empty", 3)];
    assert!(matches!(try_update(&mut unused(), &older, on(2)), Err(UncertainData::Outdated { .. })));
    assert!(matches!(try_update(&mut unused(), &missing, on(2)), Err(UncertainData::Excluded { .. })));
    let renamed = [(2, "former.1.a", 1), (3, "former.1.b", 2), (2, "look", 3)];
    for copies in [&older[..], &missing, &renamed] {
        let mut world = unused();
        update(&mut world, copies, replicas(1));
        assert_eq!(place(&world).0, 3);
    }
    for decision in ["import", "created"] {
        let mut world = unused();
        update(&mut world, &[(3, "SELF.1.b", 2), (2, decision, 3)], on(2));
        assert_eq!(place(&world).0, 2);
    }
}

#[test]
fn only_the_name_of_a_node_decides_between_the_slots_copy_and_a_later_one() {
    let copies = [(2, "SELF.1.b", 5), (3, "look", 6)];
    for (is_restored, node) in [(false, 2), (false, 3), (true, 2), (true, 3)] {
        let mut world = if is_restored { database(policy("wait")) } else { unused() };
        if is_restored {
            super::restore::restore(&mut world);
            world.end(world.running()[0].id, TaskState::Failed);
        }
        let label = |node: &mut Node| drop(node.spec.annotations.labels.insert("db".to_owned(), "true".to_owned()));
        world.write(|tx| tx.modify(NodeId::from_u128(3), label));
        let mut release = |constraint: &str| {
            try_update(&mut world, &copies, |spec| {
                force(spec);
                replicas(1)(spec);
                spec.task.placement.constraints = vec![constraint.to_owned()];
            })
        };
        for vague in ["node.hostname!=node1", "node.labels.db==true"] {
            assert!(matches!(release(vague), Err(UncertainData::Outdated { .. })), "{is_restored} {vague}");
        }
        release(&format!("node.hostname==node{node}")).unwrap();
        assert_eq!(place(&world).0, node);
    }
}

#[test]
fn a_slot_keeps_to_its_copy_although_it_has_inherited_another_home() {
    let mut world = database(policy("wait"));
    world.change(replicas(0));
    update(&mut world, &[(3, "SELF.1.a", 1), (2, "SELF.1.b", 2), (3, "look.1.c", 3)], replicas(1));
    assert_eq!(place(&world), (2, "node node3 has another copy; check the volume here".to_owned()));
}

#[test]
fn a_look_does_not_swap_the_copies_of_slots() {
    let mut world = unused();
    update(&mut world, &[(1, "SELF.1.a", 1), (2, "SELF.2.a", 1), (2, "look", 2), (3, "import", 3)], replicas(3));
    assert_eq!(world.running().len(), 3);
    assert!(world.running().iter().all(|task| task.node_id == Some(NodeId::from_u128(task.slot.into()))));
}

#[test]
fn a_slot_does_not_start_empty_because_its_copy_is_in_use() {
    for (user, home) in
        [("look", None), ("pg.15.old", None), ("SELF.1.old", None), ("sidecar.1.a", Some(NodeId::from_u128(2)))]
    {
        let world = unused();
        let (view, mut found) = (world.store.view(), found(&world, &[(2, "SELF.1.a", 1), (2, user, 2)]));
        found.values_mut().flatten().for_each(|copy| copy.is_idle = false);
        let mut service = Service::clone(view.services().get(SERVICE).unwrap());
        replicas(1)(&mut service.spec);
        let placed = add_found_homes(&view, &mut service, &found, world.now());
        assert_eq!(placed.ok().map(|_| service.homes[&1].node), home);
    }
}

#[test]
fn a_renamed_service_does_not_guess_between_the_copies_of_different_users() {
    let by_service = [(2, "former.1.a", 1), (3, "former.1.b", 2), (2, "look.1.c", 3)];
    let cut_off = [(3, "former.1.a@1", 9), (2, "former.1.b@2", 8)];
    let named_back = [(3, "SELF.1.a@1", 9), (2, "former.1.b@2", 8)];
    for copies in [&by_service[..], &cut_off, &named_back, &[(3, "former.1.b", 2), (2, "look", 3)]] {
        for node in [2, 3] {
            let mut world = unused();
            assert!(matches!(try_update(&mut world, copies, replicas(1)), Err(UncertainData::Unrelated { .. })));
            update(&mut world, copies, on(node));
            assert_eq!(place(&world).0, node);
        }
    }
}
