//! Tests of slots with a local volume.

use mesh_model::container::{MountKind, VolumeOptions};
use mesh_model::home::VOLUMES_LABEL;
use mesh_model::node::Availability;
use mesh_model::problem::{DISK_FULL, Problem};
use mesh_model::service::{FailureAction, REBALANCE_LABEL, UpdateConfig};
use mesh_model::standby::STANDBY_LABEL;

use super::*;

pub(super) fn policy(value: &str) -> impl Fn(&mut ServiceSpec) + '_ {
    move |spec| drop(spec.annotations.labels.insert(VOLUMES_LABEL.to_owned(), value.to_owned()))
}

/// Three nodes, and a database on the last, which the scheduler would not choose again.
pub(super) fn database(change: impl Fn(&mut ServiceSpec)) -> Fixture {
    let mut world = Fixture::new(3);
    [1, 2].into_iter().for_each(|number| set(&mut world, number, Availability::Pause));
    world.with_service(|spec| {
        volume(spec);
        change(spec);
    });
    [1, 2].into_iter().for_each(|number| set(&mut world, number, Availability::Active));
    world
}

fn volume_for_each_slot(spec: &mut ServiceSpec) {
    spec.task.container.mounts[0].source.push_str("-{{.Task.Slot}}");
}

/// A volume that its slot may leave.
pub(super) fn cache(spec: &mut ServiceSpec) {
    volume(spec);
    policy("move")(spec);
}

pub(super) fn set(world: &mut Fixture, number: u128, availability: Availability) {
    world.on_node(number, |node| node.spec.availability = availability);
}

/// The node and the notice of the running task.
pub(super) fn place(world: &Fixture) -> (u128, String) {
    let task = &world.running()[0];
    (task.node_id.unwrap().to_u128(), task.notice.clone().unwrap_or_default())
}

/// Why a task waits, without the advice.
pub(super) fn pending(world: &Fixture) -> String {
    let waiting = world.tasks().into_iter().find(|task| task.status.state == TaskState::Pending).unwrap();
    waiting.status.err.split("; ").next().unwrap().to_owned()
}

/// Marks the present state as that of a backup.
pub(super) fn restore(world: &mut Fixture) {
    world.runtime.block_on(mesh_volume::doubt_all(&world.store, world.now())).unwrap();
}

#[test]
fn a_slot_returns_to_its_node_after_an_update_a_crash_loop_and_a_scale_to_zero() {
    // The stopping task holds the memory that its successor needs.
    let mut world = database(|spec| spec.task.resources.reservations.memory_bytes = 6 << 30);
    let old = world.running()[0].id;
    world.stops_hang = true;
    world.change(image("new"));
    let new = world.tasks().into_iter().find(|task| task.id != old).unwrap();
    assert_eq!((new.node_id, new.status.state), (Some(NodeId::from_u128(3)), TaskState::Ready));
    world.stops_hang = false;
    world.end(old, TaskState::Shutdown);
    world.pass_time(6.0);
    for _ in 0..7 {
        world.end(world.running()[0].id, TaskState::Failed);
        world.pass_time(5.1);
    }
    assert_eq!(place(&world), (3, String::new()));
    world.change(replicas(0));
    assert!(world.tasks().is_empty());
    world.new_leader();
    world.change(replicas(1));
    assert_eq!(place(&world), (3, String::new()));
}

#[test]
fn an_update_that_cannot_be_placed_or_prepared_leaves_the_task_running() {
    let changes: [&dyn Fn(&mut ServiceSpec); 3] =
        [&image(MISSING), &|spec| spec.task.resources.reservations.memory_bytes = 900 << 30, &|spec| {
            spec.task.placement.constraints = vec!["node.labels.none==1".to_owned()]
        }];
    for (number, change) in changes.into_iter().enumerate() {
        let mut world = database(|spec| spec.task.resources.reservations.memory_bytes = 6 << 30);
        let (old, spec) = (world.running()[0].id, world.store.view().services().get(SERVICE).unwrap().spec.clone());
        world.change(change);
        world.pass_time(20.0);
        assert_eq!(world.running().iter().map(|task| task.id).collect::<Vec<_>>(), [old], "{number}");
        world.change(|next| {
            *next = spec.clone();
            image("new")(next);
        });
        world.pass_time(10.0);
        assert_eq!((&*world.running()[0].spec.container.image, place(&world)), ("new", (3, String::new())), "{number}");
        assert_eq!(world.update_state(), Some(UpdateState::Completed));
    }
}

#[test]
fn a_task_that_ends_during_an_update_that_cannot_work_returns_with_its_spec() {
    let changes: [&dyn Fn(&mut ServiceSpec); 2] =
        [&image(MISSING), &|spec| spec.task.resources.reservations.memory_bytes = 900 << 30];
    let ends: [&dyn Fn(&mut Fixture); 4] = [
        &|world| world.end(world.running()[0].id, TaskState::Failed),
        &|world| {
            let crashed = world.running()[0].clone();
            world.end(crashed.id, TaskState::Failed);
            let is_restart = |task: &&Arc<Task>| task.desired_state == TaskState::Ready && task.spec == crashed.spec;
            world.end(world.tasks().iter().find(is_restart).unwrap().id, TaskState::Rejected);
            world.pass_time(6.0);
        },
        &|world| [Availability::Drain, Availability::Active].into_iter().for_each(|to| set(world, 3, to)),
        &|world| {
            [NodeState::Down, NodeState::Ready].into_iter().for_each(|to| world.on_node(3, |it| it.status.state = to))
        },
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut world = database(|spec| {
            policy("wait")(spec);
            spec.task.resources.reservations.memory_bytes = 6 << 30;
        });
        let spec = world.running()[0].spec.clone();
        world.change(change);
        for (way, end) in ends.iter().cycle().take(8).enumerate() {
            end(&mut world);
            world.pass_time(6.0);
            let running: Vec<_> = world.running().iter().map(|task| task.spec.clone()).collect();
            assert!(running == [spec.clone()], "{number} {way}: {:?}", world.states());
        }
        world.change(|next| {
            next.task = spec.clone();
            image("new")(next);
        });
        assert_eq!((&*world.running()[0].spec.container.image, place(&world)), ("new", (3, String::new())));
    }
}

#[test]
fn an_update_that_cannot_work_leaves_a_slot_that_waits_for_its_node_with_its_spec() {
    let mut world = database(policy("wait"));
    set(&mut world, 3, Availability::Drain);
    world.change(image(MISSING));
    set(&mut world, 3, Availability::Active);
    world.pass_time(6.0);
    assert_eq!((&*world.running()[0].spec.container.image, place(&world).0), ("", 3));
}

#[test]
fn a_change_of_a_label_does_not_stall_an_update() {
    let mut world = database(|_| ());
    world.change(|spec| {
        image("new")(spec);
        spec.task.placement.constraints = vec!["node.labels.fast==y".to_owned()];
    });
    world.change(policy("move"));
    world.on_node(3, |node| drop(node.spec.annotations.labels.insert("fast".to_owned(), "y".to_owned())));
    assert_eq!(world.running()[0].spec.container.image, "new");
}

#[test]
fn a_task_without_the_volume_moves_no_home() {
    let mut world = database(policy("wait"));
    world.change(|spec| spec.task.container.mounts.clear());
    assert_eq!(place(&world).0, 1);
    world.change(volume);
    assert_eq!(place(&world), (3, String::new()));
}

fn constraint(text: &str) -> impl Fn(&mut ServiceSpec) + '_ {
    move |spec| spec.task.placement.constraints = vec![text.to_owned()]
}

#[test]
fn a_constraint_that_replaced_no_task_holds_during_an_update_that_cannot_work() {
    for is_pinned_first in [true, false] {
        let mut world = database(|_| ());
        let changes: [&dyn Fn(&mut ServiceSpec); 2] = [&constraint("node.hostname==node3"), &image(MISSING)];
        for at in if is_pinned_first { [0, 1] } else { [1, 0] } {
            world.change(changes[at]);
            world.pass_time(6.0);
        }
        set(&mut world, 3, Availability::Drain);
        world.pass_time(6.0);
        assert!(world.running().is_empty(), "it has left its data");
        set(&mut world, 3, Availability::Active);
        world.pass_time(6.0);
        assert_eq!(place(&world), (3, String::new()));
    }
}

#[test]
fn a_task_stays_when_its_node_loses_a_label_that_the_service_no_longer_needs() {
    let mut world = database(|_| ());
    world.on_node(3, |node| node.spec.annotations.labels = ["old", "new"].map(|it| (it.into(), "1".into())).into());
    world.change(|spec| {
        constraint("node.labels.old==1")(spec);
        image("second")(spec);
    });
    world.pass_time(6.0);
    let task = world.running()[0].id;
    world.change(constraint("node.labels.new==1"));
    world.on_node(3, |node| drop(node.spec.annotations.labels.remove("old")));
    world.pass_time(6.0);
    assert_eq!(world.running()[0].id, task);
}

#[test]
fn an_update_that_cannot_work_keeps_the_prepared_task_of_the_one_before() {
    let mut world = database(|_| ());
    let old = world.running()[0].id;
    world.stops_hang = true;
    world.change(image("good"));
    world.change(image(MISSING));
    world.end(old, TaskState::Shutdown);
    assert_eq!(world.running()[0].spec.container.image, "good");
}

#[test]
fn an_update_waits_while_the_disk_of_the_home_is_full() {
    let mut world = database(|_| ());
    let old = world.running()[0].id;
    world.on_node(3, |node| node.description.as_mut().unwrap().problems = vec![Problem::new(DISK_FULL, "")]);
    world.change(image("new"));
    assert_eq!(world.running()[0].id, old);
    assert!(world.tasks().iter().any(|task| task.status.err == "waits for free space on the node's disk"));
    for state in [NodeState::Unknown, NodeState::Ready] {
        world.on_node(3, |node| node.status.state = state);
        assert_eq!(world.running()[0].id, old, "while its node is {state:?}");
    }
    world.on_node(3, |node| node.description.as_mut().unwrap().problems.clear());
    assert_eq!(world.running()[0].spec.container.image, "new");
}

#[test]
fn a_crash_does_not_give_the_room_of_a_slot_to_a_waiting_service() {
    let mut world = database(|spec| spec.task.resources.reservations.memory_bytes = 6 << 30);
    let mut hog = ServiceSpec { annotations: Annotations::named("hog"), ..ServiceSpec::default() };
    hog.task.resources.reservations.memory_bytes = 6 << 30;
    hog.task.placement.constraints = vec!["node.hostname==node3".to_owned()];
    world.write(|tx| tx.create(Service::new(ServiceId::from_u128(2), hog.clone())));
    world.settle();
    world.end(world.running()[0].id, TaskState::Failed);
    world.pass_time(6.0);
    assert_eq!((world.running()[0].service_id, place(&world)), (Some(SERVICE), (3, String::new())));
}

#[test]
fn the_label_also_keeps_a_slot_with_its_bind_mount() {
    let mut world = database(|spec| {
        policy("wait")(spec);
        (spec.task.container.mounts[0].kind, spec.task.container.mounts[0].source) =
            (MountKind::Bind, "/srv".to_owned());
    });
    set(&mut world, 3, Availability::Drain);
    assert_eq!(pending(&world), "waits for node node3, which has its data: the node is drained or paused");
}

#[test]
fn a_slot_that_must_move_says_so_and_avoids_older_copies() {
    let mut world = database(policy("move"));
    set(&mut world, 3, Availability::Drain);
    let moved = (1, "data stayed on node node3: the volume here started without it".to_owned());
    assert_eq!(place(&world), moved);
    set(&mut world, 3, Availability::Active);
    world.end(world.running()[0].id, TaskState::Failed);
    world.pass_time(6.0);
    assert_eq!(place(&world), moved, "a restart neither returns nor forgets");
    world.change(|spec| spec.task.force_update += 1);
    assert_eq!(place(&world), (1, String::new()), "a forced update acknowledges the move");
    set(&mut world, 1, Availability::Drain);
    set(&mut world, 1, Availability::Active);
    world.write(|tx| tx.create(node(4)));
    set(&mut world, 2, Availability::Drain);
    assert_eq!(place(&world).0, 4, "1 and 3 have older copies");
    set(&mut world, 4, Availability::Drain);
    assert_eq!(
        place(&world),
        (1, "back on its earlier volume: what it wrote in between stayed on node node4".to_owned())
    );
}

#[test]
fn a_notice_of_the_managers_or_the_node_lasts_until_a_forced_update() {
    for is_of_node in [false, true] {
        let mut world = database(policy("move"));
        if is_of_node {
            let task = world.running()[0].id;
            world.write(|tx| tx.modify::<Task>(task, |task| task.notice = Some("emptied".to_owned())));
            world.end(task, TaskState::Failed);
        } else {
            set(&mut world, 3, Availability::Drain);
        }
        world.pass_time(6.0);
        let noticed = place(&world);
        assert_ne!(noticed.1, "");
        let force = |spec: &mut ServiceSpec| spec.task.force_update += 1;
        let changes: [&dyn Fn(&mut ServiceSpec); 5] =
            [&image("next"), &image(MISSING), &image("new"), &replicas(0), &replicas(1)];
        for (step, change) in changes.into_iter().enumerate() {
            world.change(change);
            world.pass_time(10.0);
            assert!(step == 3 || place(&world) == noticed, "{is_of_node} {step}");
        }
        world.change(force);
        world.pass_time(10.0);
        assert_eq!(place(&world), (noticed.0, String::new()));
        let view = world.store.view();
        assert!(view.volumes().iter().flat_map(|it| &it.claims).all(|it| it.notice.is_none()), "an heir would get it");
    }
}

#[test]
fn a_slot_that_never_ran_elsewhere_returns_with_its_node() {
    let mut world = database(|_| ());
    world.fails.lock().insert(String::new());
    world.on_node(3, |node| node.status.state = NodeState::Down);
    world.pass_time(6.0);
    world.on_node(3, |node| node.status.state = NodeState::Ready);
    world.pass_time(6.0);
    world.fails.lock().clear();
    world.pass_time(6.0);
    assert_eq!(place(&world), (3, String::new()));
}

#[test]
fn with_the_label_a_slot_waits_for_its_node() {
    let mut world = database(policy("wait"));
    world.on_node(3, |node| node.status.state = NodeState::Down);
    world.pass_time(10.0);
    assert_eq!(pending(&world), "waits for node node3, which has its data: the node is down");
    world.on_node(3, |node| node.spec.annotations.name = "new".to_owned());
    world.pass_time(10.0);
    assert_eq!(pending(&world), "waits for node new, which has its data: the node is down");
    world.on_node(3, |node| node.spec.annotations.name = "node3".to_owned());
    world.on_node(3, |node| node.status.state = NodeState::Ready);
    assert_eq!(place(&world), (3, String::new()));
    set(&mut world, 3, Availability::Drain);
    assert!(pending(&world).ends_with("the node is drained or paused"));
    world.write(|tx| tx.remove::<Node>(NodeId::from_u128(3)));
    world.settle();
    assert!(pending(&world).contains("the node was removed"));
    world.change(policy("move"));
    assert!(place(&world).1.starts_with("data stayed on node node3"));
}

#[test]
fn a_task_that_keeps_its_spec_moves_only_where_the_service_may_run_now() {
    for is_restored in [false, true] {
        let mut world = database(policy("wait"));
        world.change(image(MISSING));
        world.pass_time(20.0);
        assert_eq!(world.update_state(), Some(UpdateState::Paused));
        if is_restored {
            restore(&mut world);
            world.end(world.running()[0].id, TaskState::Failed);
        } else {
            set(&mut world, 3, Availability::Drain);
        }
        world.change(|spec| {
            policy("move")(spec);
            spec.task.placement.constraints = vec!["node.hostname==node2".to_owned()];
        });
        world.pass_time(20.0);
        assert_eq!(place(&world), (2, "data stayed on node node3: the volume here started without it".to_owned()));
    }
}

#[test]
fn the_label_reaches_a_running_task() {
    let mut world = database(|_| ());
    let task = world.running()[0].id;
    for (value, is_exclusive) in [("wait", true), ("move", false)] {
        world.change(policy(value));
        assert_eq!((world.running()[0].id, world.running()[0].is_exclusive()), (task, is_exclusive));
    }
    world.change(|spec| spec.annotations.labels = [(STANDBY_LABEL.to_owned(), "1m".to_owned())].into());
    assert!(world.running()[0].id == task && world.running()[0].guards_files() && !world.running()[0].is_exclusive());
    world.change(|spec| spec.annotations.labels.clear());
    assert!(!world.running()[0].guards_files());
}

#[test]
fn scaling_down_keeps_a_slot_that_waits_for_its_node() {
    let mut world = database(volume_for_each_slot);
    set(&mut world, 3, Availability::Drain);
    world.change(replicas(2));
    world.change(replicas(1));
    set(&mut world, 3, Availability::Active);
    assert_eq!((world.running().len(), place(&world)), (1, (3, String::new())));
}

#[test]
fn scaling_down_keeps_a_slot_with_data_while_it_restarts() {
    let mut world = database(volume_for_each_slot);
    let first = world.running()[0].id;
    world.change(replicas(2));
    world.end(first, TaskState::Failed);
    world.change(replicas(1));
    world.pass_time(5.1);
    assert_eq!((world.running().len(), place(&world)), (1, (3, String::new())));
}

#[test]
fn a_restart_of_the_daemon_moves_no_slot() {
    let mut world = database(|_| ());
    world.on_node(3, |node| node.status.state = NodeState::Disconnected);
    world.change(image("new"));
    world.on_node(3, |node| node.status.state = NodeState::Ready);
    assert_eq!(place(&world), (3, String::new()));
}

#[test]
fn only_data_on_a_node_ties_a_slot_to_it() {
    for (source, options, label, stays) in [
        ("data", "", "move", true),
        ("data-{{.Task.Slot}}", "", "move", true),
        ("data", "type=none device=/srv o=ro,bind", "move", true),
        ("data", "", "ignore", false),
        ("", "", "wait", false),
        ("data-{{.Task.ID}}", "", "wait", false),
        ("data", "type=nfs device=:/export o=addr=192.0.2.9", "move", false),
        ("data", "type=nfs device=:/export o=addr=192.0.2.9", "wait", true),
        ("data", "type=ext4 device=/dev/sdb", "wait", true),
        ("data", "type=tmpfs device=tmpfs", "move", false),
    ] {
        let pairs = options.split(' ').filter_map(|option| option.split_once('='));
        let driver_options = pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        let options = VolumeOptions { driver_options, ..VolumeOptions::default() };
        let mut world = database(|spec| {
            policy(label)(spec);
            let mount = &mut spec.task.container.mounts[0];
            (mount.source, mount.volume) = (source.to_owned(), Some(options.clone()));
        });
        world.change(image("new"));
        assert_eq!(place(&world), (if stays { 3 } else { 1 }, String::new()), "{source} {options:?} {label}");
    }
}

#[test]
fn rebalancing_leaves_slots_with_their_data() {
    let mut world = database(|spec| {
        replicas(4)(spec);
        spec.annotations.labels.insert(REBALANCE_LABEL.to_owned(), "1".to_owned());
    });
    world.pass_time(10.0);
    assert_eq!(world.on_nodes(), BTreeMap::from([(3, 4)]));
}

#[test]
fn an_update_does_not_roll_back_to_a_volume_that_a_database_has_left() {
    for (label, is_exchanged, starts, is_rolled_back) in [
        ("wait", true, true, false),
        ("wait", true, false, true),
        ("wait", false, true, true),
        ("move", true, true, true),
    ] {
        let mut world = database(|spec| {
            policy(label)(spec);
            let monitor = Duration::from_secs(30);
            spec.update = Some(UpdateConfig { failure_action: FailureAction::Rollback, monitor, ..Default::default() });
        });
        world.change(|spec| {
            image(if starts { "next" } else { MISSING })(spec);
            spec.task.container.mounts[0].source.extend(is_exchanged.then_some('2'));
        });
        world.pass_time(10.0);
        if starts {
            world.end(world.running()[0].id, TaskState::Failed);
        }
        world.pass_time(20.0);
        let runs = &world.running()[0].spec.container.image;
        assert_eq!(runs == "next", !is_rolled_back, "{label} {is_exchanged} {starts}");
    }
}

#[test]
fn a_restore_marks_more_volumes_and_tasks_than_fit_one_transaction() {
    let count = mesh_store::MAX_CHANGES + 1;
    let mut world = database(|spec| {
        replicas(count as u64)(spec);
        spec.task.container.mounts[0].source = "data-{{.Task.Slot}}".to_owned();
    });
    restore(&mut world);
    assert_eq!(world.store.view().volumes().iter().filter(|it| it.claims[0].state.is_in_doubt()).count(), count);
    assert_eq!(world.tasks().iter().filter(|task| task.restored_at.is_some()).count(), count);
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
