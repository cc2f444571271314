//! Tests of when a task follows its predecessor, and of what the predecessor keeps until then.

use mesh_model::node::Availability;
use mesh_model::service::{FailureAction, Port, UpdateConfig, UpdateOrder};
use mesh_model::task::RestartCondition;

use super::homes::{cache, policy};
use super::*;

/// A cluster whose one task will not stop.
fn hanging(change: impl Fn(&mut ServiceSpec)) -> Fixture {
    let mut world = Fixture { stops_hang: true, ..Fixture::new(2) };
    world.with_service(change);
    world
}

fn processes(world: &Fixture) -> usize {
    world.tasks().iter().filter(|task| task.status.state == TaskState::Running).count()
}

fn skip(world: &mut Fixture, seconds: i64) {
    world.clock.fetch_add(seconds * 1000, Ordering::Relaxed);
    world.settle();
}

#[test]
fn a_successor_waits_for_the_grace_period_of_its_predecessor() {
    let mut world = hanging(|spec| spec.task.container.stop_grace = Some(Duration::from_secs(300)));
    world.change(|spec| spec.task.container.stop_grace = None);
    // For direct clients, for requests, and after the signal.
    skip(&mut world, 35 + 300 + 300 + 59);
    assert_eq!(processes(&world), 1);
    skip(&mut world, 2);
    assert_eq!(processes(&world), 2, "it writes no files, and its node has had a minute to kill it");
}

#[test]
fn a_task_that_writes_files_is_awaited_however_its_slot_is_refilled() {
    let again = |world: &mut Fixture| {
        let spec = world.store.view().services().get(SERVICE).unwrap().spec.clone();
        world.write(|tx| tx.remove::<Service>(SERVICE));
        world.write(|tx| tx.create(Service::new(ServiceId::from_u128(2), spec.clone())));
    };
    let shrink = |world: &mut Fixture| {
        let node = world.running()[0].node_id.unwrap();
        let shrink = |node: &mut Node| node.description.as_mut().unwrap().resources.memory_bytes = 1 << 20;
        world.write(|tx| tx.modify(node, shrink));
    };
    type Way<'a> = (&'a str, &'a dyn Fn(&mut Fixture));
    let ways: [Way<'_>; 4] = [
        ("update", &|world| world.change(image("new"))),
        ("scale", &|world| [0, 1].into_iter().for_each(|count| world.change(replicas(count)))),
        ("remove and create", &again),
        ("node too small", &shrink),
    ];
    for (name, way) in ways {
        let mut world = hanging(|spec| {
            if name == "node too small" {
                cache(spec)
            } else {
                volume(spec)
            }
            spec.task.resources.reservations.memory_bytes = 1 << 30;
        });
        let old = world.running()[0].id;
        way(&mut world);
        skip(&mut world, 0);
        skip(&mut world, 3600);
        assert_eq!((processes(&world), world.running().len()), (1, 0), "{name}");
        let why = if name == "node too small" {
            "a task there has to end first".to_owned()
        } else {
            format!("task {old} to end")
        };
        let says_why = |task: &Arc<Task>| task.status.err.starts_with("waits for ") && task.status.err.ends_with(&why);
        assert!(world.tasks().iter().any(says_why), "{name}");
        world.end(old, TaskState::Shutdown);
        assert_eq!(world.running().len(), 1, "{name}");
    }
}

#[test]
fn a_task_of_a_removed_service_is_awaited_by_whichever_writes_to_its_volume() {
    let modes = [ServiceMode::Global, ServiceMode::Replicated { replicas: 1 }];
    for (before, after, name) in [(0, 1, "same"), (1, 0, "same"), (1, 1, "other"), (0, 0, "other")] {
        let mut world = Fixture { stops_hang: true, ..Fixture::new(1) };
        world.with_service(|spec| {
            volume(spec);
            (spec.mode, spec.annotations.name) = (modes[before], "same".to_owned());
        });
        let (old, mut spec) = (world.running()[0].id, world.store.view().services().get(SERVICE).unwrap().spec.clone());
        (spec.mode, spec.annotations.name) = (modes[after], name.to_owned());
        world.write(|tx| tx.remove::<Service>(SERVICE));
        world.write(|tx| tx.create(Service::new(ServiceId::from_u128(2), spec.clone())));
        skip(&mut world, 3600);
        assert_eq!((processes(&world), world.running().len()), (1, 0), "{before} {after} {name}");
        world.end(old, TaskState::Shutdown);
        assert_eq!(world.running().len(), 1, "{before} {after} {name}");
    }
}

#[test]
fn a_task_is_awaited_by_the_service_that_takes_over_its_volume_after_an_update() {
    let mut world = hanging(volume);
    let (old, mut spec) = (world.running()[0].id, world.store.view().services().get(SERVICE).unwrap().spec.clone());
    spec.annotations.name = "heir".to_owned();
    world.change(|spec| spec.task.container.mounts[0].source = "elsewhere".to_owned());
    world.write(|tx| tx.create(Service::new(ServiceId::from_u128(2), spec.clone())));
    skip(&mut world, 3600);
    assert_eq!((processes(&world), world.running().len()), (1, 0));
    change_other(&mut world, image("new"));
    assert_eq!((processes(&world), world.running().len()), (1, 0), "a task that was cancelled has shared nothing");
    world.end(old, TaskState::Shutdown);
    assert_eq!(world.running().len(), 2);
}

fn change_other(world: &mut Fixture, change: impl Fn(&mut ServiceSpec)) {
    world.change_service(ServiceId::from_u128(2), change);
}

#[test]
fn an_update_onto_the_volume_of_another_stops_its_task_only_once_that_makes_way() {
    let mut world = Fixture::new(2);
    world.with_service(volume);
    let mut spec = world.store.view().services().get(SERVICE).unwrap().spec.clone();
    (spec.annotations.name, spec.task.container.mounts[0].source) = ("other".to_owned(), "second".to_owned());
    world.write(|tx| tx.create(Service::new(ServiceId::from_u128(2), spec.clone())));
    world.settle();
    let running = |world: &Fixture| world.running().iter().map(|task| task.id).collect::<Vec<_>>();
    let before = running(&world);
    world.change(|spec| {
        image(MISSING)(spec);
        spec.task.container.mounts[0].source = "second".to_owned();
    });
    change_other(&mut world, |spec| spec.task.container.mounts[0].source = "data".to_owned());
    skip(&mut world, 3600);
    assert_eq!(running(&world), before);
    world.change(image("new"));
    skip(&mut world, 60);
    assert_eq!(running(&world), before, "each waits for the other");
    for count in [0, 1] {
        change_other(&mut world, replicas(count));
        skip(&mut world, 60);
    }
    let after = running(&world);
    assert!(after.len() == 2 && after.iter().all(|task| !before.contains(task)), "they have swapped their volumes");
}

/// Adds a service like the first, and returns the first's task.
fn with_other(world: &mut Fixture, change: impl Fn(&mut ServiceSpec)) -> TaskId {
    let (first, mut spec) = (world.running()[0].id, world.store.view().services().get(SERVICE).unwrap().spec.clone());
    spec.annotations.name = "other".to_owned();
    change(&mut spec);
    world.write(|tx| tx.create(Service::new(ServiceId::from_u128(2), spec.clone())));
    world.settle();
    first
}

fn sources(all: &'static [&str]) -> impl Fn(&mut ServiceSpec) {
    let mount =
        |source: &&str| Mount { source: (*source).to_owned(), target: format!("/{source}"), ..Mount::default() };
    move |spec| spec.task.container.mounts = all.iter().map(mount).collect()
}

/// The tasks with processes that `fits` selects.
fn started(world: &Fixture, fits: impl Fn(&Task) -> bool) -> Vec<TaskId> {
    let tasks = world.tasks();
    tasks.iter().filter(|task| task.status.state == TaskState::Running && fits(task)).map(|task| task.id).collect()
}

fn on_data(task: &Task) -> bool {
    task.spec.container.mounts.iter().any(|mount| mount.source == "data")
}

fn is_new(task: &Task) -> bool {
    task.spec.container.image == "new"
}

#[test]
fn a_rollback_does_not_start_the_task_that_waited_for_a_volume() {
    let mut world = hanging(volume);
    let old = with_other(&mut world, sources(&["second"]));
    let own = started(&world, |task| !on_data(task))[0];
    world.write(|tx| tx.remove::<Service>(SERVICE));
    change_other(&mut world, sources(&["data"]));
    world.end(own, TaskState::Shutdown);
    change_other(&mut world, sources(&["second"]));
    assert_eq!(started(&world, on_data), [old]);
}

#[test]
fn a_changed_task_waits_for_a_volume_that_its_service_has_shared_and_the_old_one_stays_until_then() {
    for mounts in [&["logs"][..], &["logs", "data"]] {
        let mut world = hanging(sources(&["logs", "data"]));
        let old = with_other(&mut world, sources(mounts));
        let own = started(&world, |task| task.id != old)[0];
        world.write(|tx| tx.remove::<Service>(SERVICE));
        change_other(&mut world, |spec| {
            sources(&["logs", "data"])(spec);
            image("new")(spec);
        });
        skip(&mut world, 3600);
        assert_eq!(world.running().iter().map(|task| task.id).collect::<Vec<_>>(), [own]);
        world.end(own, TaskState::Failed);
        skip(&mut world, 60);
        assert_eq!((world.running().len(), started(&world, is_new).len()), (1, 0), "it is restarted as it was");
        world.stops_hang = false;
        world.end(old, TaskState::Shutdown);
        assert_eq!((processes(&world), started(&world, is_new).len()), (1, 1));
    }
}

#[test]
fn a_service_that_shares_a_volume_restarts_and_grows_during_the_paused_update_of_another() {
    let mut world = Fixture::new(2);
    world.with_service(volume);
    let old = with_other(&mut world, |_| {});
    let own = started(&world, |task| task.id != old)[0];
    world.change(|spec| {
        image(MISSING)(spec);
        sources(&["elsewhere"])(spec);
    });
    change_other(&mut world, |spec| spec.task.force_update += 1);
    assert_eq!(started(&world, |task| task.id != own).len(), 2);
    change_other(&mut world, |spec| (policy("move")(spec), replicas(2)(spec)).1);
    change_other(&mut world, image("new"));
    assert_eq!((world.running().len(), started(&world, is_new).len()), (3, 0));
}

#[test]
fn a_service_that_has_ended_before_another_came_has_shared_nothing_with_it() {
    let mut world = hanging(|spec| {
        volume(spec);
        spec.task.restart.condition = RestartCondition::None;
    });
    let mut spec = world.store.view().services().get(SERVICE).unwrap().spec.clone();
    spec.annotations.name = "other".to_owned();
    world.end(world.running()[0].id, TaskState::Failed);
    skip(&mut world, 60);
    world.write(|tx| tx.create(Service::new(ServiceId::from_u128(2), spec.clone())));
    world.settle();
    let other = started(&world, on_data);
    world.write(|tx| tx.remove::<Service>(ServiceId::from_u128(2)));
    world.change(|spec| spec.task.force_update += 1);
    skip(&mut world, 3600);
    assert_eq!((other.len(), started(&world, on_data)), (1, other));
}

#[test]
fn volumes_are_compared_after_their_templates() {
    let cases: [(&[&str], &[&str], bool); 6] = [
        (&["db-{{.Node.Platform.OS}}"], &["db-{{.Node.Platform.OS}}"], true),
        (&["db-node1"], &["db-{{.Node.Hostname}}"], true),
        (&["db-{{.Task.Slot}}"], &["db-1"], true),
        (&["db-1"], &["db-{{.Task.Slot}}"], true),
        (&["db-2"], &["db-{{.Task.Slot}}"], false),
        (&["{{.Service.Name}}"], &["{{.Service.Name}}"], false),
    ];
    for (before, after, waits) in cases {
        let mut world = Fixture { stops_hang: true, ..Fixture::new(1) };
        world.with_service(sources(before));
        let old = with_other(&mut world, |spec| {
            sources(after)(spec);
            replicas(0)(spec);
        });
        world.write(|tx| tx.remove::<Service>(SERVICE));
        change_other(&mut world, replicas(1));
        assert_eq!(world.running().is_empty(), waits, "{before:?} {after:?}");
        world.end(old, TaskState::Shutdown);
        assert_eq!(world.running().len(), 1, "{before:?} {after:?}");
    }
}

#[test]
fn the_task_of_another_service_is_awaited_until_its_node_is_down() {
    let mut world = hanging(volume);
    let node = world.running()[0].node_id.unwrap().to_u128();
    with_other(&mut world, |spec| (policy("move")(spec), replicas(0)(spec)).1);
    world.write(|tx| tx.remove::<Service>(SERVICE));
    world.on_node(node, |node| node.status.state = NodeState::Disconnected);
    change_other(&mut world, replicas(1));
    assert!(world.running().is_empty());
    world.on_node(node, |node| node.status.state = NodeState::Down);
    assert_eq!(world.running().len(), 1);
}

#[test]
fn a_global_task_waits_for_the_one_that_its_returning_node_still_runs() {
    let mut world = hanging(|spec| spec.mode = ServiceMode::Global);
    world.on_node(1, |node| node.status.state = NodeState::Down);
    // Drained, so that the task is not reinstated.
    world.on_node(1, |node| (node.status.state, node.spec.availability) = (NodeState::Ready, Availability::Drain));
    world.on_node(1, |node| node.spec.availability = Availability::Active);
    assert_eq!((processes(&world), world.on_nodes()), (2, BTreeMap::from([(2, 1)])));
    world.stops_hang = false;
    world.settle();
    assert_eq!(world.running().len(), 2);
}

#[test]
fn a_task_whose_daemon_is_away_is_awaited_until_its_node_is_down() {
    let mut world = hanging(replicas(1));
    world.on_node(1, |node| node.status.state = NodeState::Disconnected);
    world.change(image("new"));
    skip(&mut world, 600);
    assert!(world.running().is_empty());
    world.on_node(1, |node| node.status.state = NodeState::Down);
    assert_eq!(world.on_nodes(), BTreeMap::from([(2, 1)]));
}

#[test]
fn a_service_that_starts_first_waits_for_no_stop() {
    let mut world =
        hanging(|spec| spec.update = Some(UpdateConfig { order: UpdateOrder::StartFirst, ..Default::default() }));
    [0, 1].into_iter().for_each(|count| world.change(replicas(count)));
    assert!(world.running()[0].starts_first);
}

#[test]
fn a_removed_network_keeps_its_vni_until_its_last_task_has_ended() {
    let network = |number| {
        Network::new(
            NetworkId::from_u128(number),
            NetworkSpec { annotations: Annotations::named("net"), ..Default::default() },
        )
    };
    let mut world = hanging(|spec| spec.endpoint.ports = vec![Port { target_port: 80, ..Port::default() }]);
    let (task, old) = (world.running()[0].clone(), NetworkId::from_u128(1));
    let retired = Network::clone(world.store.view().networks().get(old).unwrap());
    assert_eq!(task.networks[0].network_id, old);
    world.write(|tx| {
        tx.remove::<Service>(SERVICE)?;
        tx.remove::<Network>(old)?;
        tx.modify::<Cluster>(ClusterId::from_u128(1), |cluster| cluster.retired_networks = vec![retired.clone()])?;
        tx.create(network(2))
    });
    world.new_leader();
    let view = world.store.view();
    assert_ne!(view.networks().get(NetworkId::from_u128(2)).unwrap().vni, retired.vni);
    assert_eq!(view.cluster().unwrap().retired_networks, [retired]);
    world.end(task.id, TaskState::Shutdown);
    assert_eq!(world.store.view().cluster().unwrap().retired_networks, []);
}

#[test]
fn a_start_first_update_that_continues_after_failures_keeps_the_restart_delay() {
    let mut world = Fixture::new(1);
    let (order, failure_action) = (UpdateOrder::StartFirst, FailureAction::Continue);
    world.with_service(|spec| spec.update = Some(UpdateConfig { order, failure_action, ..Default::default() }));
    world.change(image(MISSING));
    world.pass_time(12.0);
    assert_eq!((world.running().len(), world.tasks().len()), (1, 4));
}

#[test]
fn a_start_first_drain_whose_new_task_fails_tries_again_after_the_restart_delay() {
    let mut world = Fixture::new(2);
    world.with_service(|spec| {
        spec.update = Some(UpdateConfig { order: UpdateOrder::StartFirst, ..UpdateConfig::default() });
        spec.task.restart.delay = Duration::from_secs(5);
    });
    let old = world.running().remove(0);
    world.fails.lock().insert(old.spec.container.image.clone());
    world.write(|tx| tx.modify::<Node>(old.node_id.unwrap(), |node| node.spec.availability = Availability::Drain));
    world.pass_time(12.0);
    let failed = world.log.iter().filter(|(_, state)| *state == TaskState::Failed).map(|(task, _)| task);
    assert_eq!((failed.collect::<BTreeSet<_>>().len(), world.running()[0].id), (3, old.id));
    world.fails.lock().clear();
    world.pass_time(5.0);
    assert_ne!(world.running()[0].node_id, old.node_id);
}

#[test]
fn a_drain_during_a_failing_start_first_update_gets_one_task_per_restart_delay() {
    let mut world = Fixture::new(2);
    let (order, failure_action) = (UpdateOrder::StartFirst, FailureAction::Continue);
    world.with_service(|spec| spec.update = Some(UpdateConfig { order, failure_action, ..Default::default() }));
    let old = world.running().remove(0);
    world.change(image(MISSING));
    world.on_node(old.node_id.unwrap().to_u128(), |node| node.spec.availability = Availability::Drain);
    world.pass_time(12.0);
    assert_eq!((world.running()[0].id, world.tasks().len()), (old.id, 4));
}

/// Two replicas on the first node, beside an empty one.
fn crowded() -> Fixture {
    let mut world = Fixture::new(2);
    world.on_node(2, |node| node.spec.availability = Availability::Pause);
    world.with_service(replicas(2));
    world.on_node(2, |node| node.spec.availability = Availability::Active);
    world
}

#[test]
fn a_drain_stops_the_last_replica_once_another_runs_or_takes_too_long() {
    let mut world = crowded();
    let (last, since) = (world.running()[0].id, world.log.len());
    world.on_node(1, |node| node.spec.availability = Availability::Drain);
    let at = |is: &dyn Fn(&(TaskId, TaskState)) -> bool| world.log[since..].iter().position(is).unwrap();
    assert!(at(&|(_, state)| *state == TaskState::Running) < at(&|it| *it == (last, TaskState::Shutdown)));
    assert_eq!(world.on_nodes(), [(2, 2)].into());

    let mut world = Fixture { stops_hang: true, ..crowded() };
    world.on_node(1, |node| node.spec.availability = Availability::Drain);
    let wanted = |world: &Fixture| world.tasks().iter().filter(|it| it.desired_state == TaskState::Running).count();
    skip(&mut world, 44);
    assert_eq!(wanted(&world), 1);
    skip(&mut world, 2);
    assert_eq!(wanted(&world), 0);
}

#[test]
fn a_drain_keeps_the_only_running_task_of_a_global_service_while_another_starts() {
    let mut world = Fixture::new(2);
    world.on_node(2, |node| node.spec.availability = Availability::Pause);
    world.with_service(|spec| spec.mode = ServiceMode::Global);
    world.last_state = Some(TaskState::Starting);
    world.write(|tx| tx.modify::<Node>(NodeId::from_u128(2), |node| node.spec.availability = Availability::Active));
    world.on_node(1, |node| node.spec.availability = Availability::Drain);
    skip(&mut world, 40);
    assert_eq!(world.on_nodes(), [(1, 1)].into());
    world.last_state = None;
    world.settle();
    assert_eq!(world.on_nodes(), [(2, 1)].into());
}

#[test]
fn a_replica_that_an_absent_daemon_has_not_taken_goes_elsewhere_unless_it_writes_files() {
    for (writes, state, moves) in
        [(false, TaskState::Assigned, true), (true, TaskState::Assigned, false), (false, TaskState::Starting, false)]
    {
        let mut world = Fixture { last_state: Some(state), ..Fixture::new(2) };
        world.with_service(|spec| {
            if writes {
                volume(spec)
            }
        });
        let old = world.tasks().remove(0);
        world.last_state = None;
        world.on_node(old.node_id.unwrap().to_u128(), |node| node.status.state = NodeState::Disconnected);
        assert_eq!(world.running().iter().any(|task| task.node_id != old.node_id), moves, "{writes} {state}");
    }
}

#[test]
fn a_new_replica_of_an_autoscaled_service_waits_for_none_that_was_removed() {
    let range = |range: &'static str| {
        move |spec: &mut ServiceSpec| {
            drop(spec.annotations.labels.insert("mesh.autoscale.replicas".into(), range.into()))
        }
    };
    let mut world = hanging(range("3-3"));
    world.change(range("2-2"));
    world.change(range("3-3"));
    assert_eq!(processes(&world), 4);
}
