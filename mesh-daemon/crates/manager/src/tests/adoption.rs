//! Tests of the adoption of tasks that are newer than a backup.

use mesh_model::assignment::Inventory;
use mesh_model::container::{FileTarget, SecretReference};
use mesh_model::id::SecretId;
use mesh_model::node::Availability;
use mesh_model::payload::{PayloadSpec, Secret};
use mesh_model::service::{Port, PublishMode};

use super::homes::{database, pending, policy, restore};
use super::*;

/// Two replicas of `old` with a published port, on nodes 1 and 2.
fn backup() -> Fixture {
    let mut world = Fixture::new(2);
    world.with_service(|spec| {
        replicas(2)(spec);
        image("old")(spec);
        publish(spec);
    });
    world
}

fn publish(spec: &mut ServiceSpec) {
    spec.endpoint.ports = vec![Port { published_port: 8080, target_port: 80, ..Port::default() }];
}

/// A task that has replaced this one on its node, and that the store lacks.
fn successor(task: &Task) -> Task {
    let mut newer = Task { id: task_id(100 + u128::from(task.slot)), ..task.clone() };
    newer.spec.force_update += 1;
    for cidr in newer.networks.iter_mut().flat_map(|network| &mut network.addresses) {
        let std::net::IpAddr::V4(address) = cidr.address else { panic!("{cidr}") };
        cidr.address = std::net::Ipv4Addr::from(u32::from(address) + 2).into();
    }
    newer
}

/// Each of the `answering` nodes says that it runs these tasks and no others. The controllers then begin.
fn adopt(world: &mut Fixture, answering: &[u128], tasks: &[Task]) {
    let view = world.store.view();
    let inventory = |node| {
        let own = tasks.iter().filter(move |task| task.node_id == Some(node));
        let unknown =
            own.clone().filter(|task| view.tasks().get(task.id).is_none_or(|it| it.status.state < TaskState::Running));
        (node, Inventory { present: own.map(|task| task.id).collect(), tasks: unknown.cloned().collect() })
    };
    let inventories = answering.iter().map(|node| inventory(NodeId::from_u128(*node))).collect();
    let (actions, now) = (crate::adoption::plan(&view, &inventories), world.now());
    world.runtime.block_on(world.store.batch(None, &actions, |tx, action| action.apply(tx, now))).unwrap();
    world.new_leader();
}

fn running(world: &Fixture) -> Vec<TaskId> {
    world.running().iter().map(|task| task.id).collect()
}

#[test]
fn newer_tasks_of_the_same_spec_stay_and_keep_their_addresses() {
    for answering in [&[1, 2][..], &[2]] {
        let mut world = backup();
        let on_second = |task: &Arc<Task>| Task { node_id: Some(NodeId::from_u128(2)), ..successor(task) };
        let newer: Vec<_> = world.running().iter().map(on_second).collect();
        adopt(&mut world, answering, &newer);
        world.pass_time(30.0);
        assert_eq!(running(&world), [newer[0].id, newer[1].id], "{answering:?}");
        world.change(replicas(6));
        let addresses: BTreeSet<_> = world.running().iter().map(|task| task.networks[0].addresses[0].address).collect();
        assert_eq!(addresses.len(), 6);
    }
}

#[test]
fn a_newer_task_of_another_spec_serves_until_a_lost_replica_is_back() {
    let mut world = backup();
    let mut newer = successor(&world.running()[1]);
    "new".clone_into(&mut newer.spec.container.image);
    world.last_state = Some(TaskState::Starting);
    adopt(&mut world, &[1, 2], std::slice::from_ref(&newer));
    world.pass_time(30.0);
    assert_eq!(running(&world), [newer.id], "the task of the first slot has ended, and its successor starts");
    world.last_state = None;
    world.pass_time(30.0);
    let images: Vec<_> = world.running().iter().map(|task| task.spec.container.image.clone()).collect();
    assert_eq!(images, ["old", "old"]);
}

#[test]
fn a_newer_task_takes_its_address_from_any_task_that_no_node_has_confirmed() {
    type Change = fn(&mut Task);
    let rows: [(&str, &[u128], Change); 5] = [
        ("a running one", &[1, 2], |_| {}),
        ("one of a silent node", &[2], |_| {}),
        ("a stopping one", &[1, 2], |task| task.desired_state = TaskState::Shutdown),
        ("an unassigned one", &[1, 2], |task| (task.status.state, task.node_id) = (TaskState::Pending, None)),
        ("one with data", &[1, 2], |task| {
            task.spec.container.mounts = vec![Mount { source: "v".into(), ..Mount::default() }]
        }),
    ];
    for (holder, answering, change) in rows {
        let mut world = backup();
        let mut old = Task::clone(&world.running()[0]);
        let newer = Task { networks: old.networks.clone(), ..successor(&world.running()[1]) };
        change(&mut old);
        world.write(|tx| tx.remove::<Task>(old.id));
        world.write(|tx| tx.create(old.clone()));
        adopt(&mut world, answering, std::slice::from_ref(&newer));
        world.change(replicas(6));
        assert!(running(&world).contains(&newer.id), "{holder}");
        let addresses: BTreeSet<_> = world.running().iter().map(|task| task.networks[0].addresses[0].address).collect();
        assert_eq!(addresses.len(), 6, "{holder}");
    }
}

#[test]
fn a_node_gains_nothing_that_the_scheduler_could_not_have_given_it() {
    fn secret(task: &mut Task, number: u128) {
        let (secret_id, file) = (SecretId::from_u128(number), FileTarget::default());
        task.spec.container.secrets = vec![SecretReference { secret_id, secret_name: String::new(), file }];
    }
    type Change = fn(&mut Fixture, &mut Task);
    let rows: [(&str, bool, Change); 11] = [
        ("a secret that is newer than the backup", true, |_, task| secret(task, 2)),
        ("the secret of another service", true, |_, task| secret(task, 1)),
        ("another service", false, |_, task| task.service_id = Some(ServiceId::from_u128(2))),
        ("no slot", false, |_, task| task.slot = 0),
        ("a slot whose task still runs", false, |_, task| task.slot = 1),
        ("a taken address", false, |world, task| task.networks.clone_from(&world.running()[0].networks)),
        ("a foreign network", false, |_, task| task.networks[0].network_id = NetworkId::from_u128(2)),
        ("a host port", false, |_, task| {
            task.endpoint.as_mut().unwrap().spec.ports.push(Port { publish_mode: PublishMode::Host, ..Port::default() })
        }),
        ("a volume", false, |_, task| {
            task.spec.container.mounts = vec![Mount { source: "v".into(), ..Mount::default() }]
        }),
        ("a paused node", false, |world, task| {
            world.on_node(task.node_id.unwrap().to_u128(), |node| node.spec.availability = Availability::Pause);
            task.slot = 3;
        }),
        ("an excluded node", false, |world, task| {
            world.change(|spec| spec.task.placement.constraints = vec![format!("node.id!={}", task.node_id.unwrap())]);
            task.slot = 3;
        }),
    ];
    for (what, is_adopted, change) in rows {
        let mut world = backup();
        world.write(|tx| {
            let spec = PayloadSpec { annotations: Annotations::named("other"), ..PayloadSpec::default() };
            tx.create(Secret::new(SecretId::from_u128(1), spec))?;
            let spec = NetworkSpec { annotations: Annotations::named("other"), ..NetworkSpec::default() };
            tx.create(Network::new(NetworkId::from_u128(2), spec))
        });
        world.settle();
        let (kept, mut newer) = (Task::clone(&world.running()[0]), successor(&world.running()[1]));
        change(&mut world, &mut newer);
        adopt(&mut world, &[1, 2], &[kept.clone(), newer.clone()]);
        assert_eq!(world.store.view().tasks().get(newer.id).is_some(), is_adopted, "{what}");
        assert_eq!(running(&world)[0], kept.id, "{what}");
        let users = world.store.view().tasks().by_key(mesh_store::Key::Secret(SecretId::from_u128(1))).count();
        assert_eq!(users, 0, "{what}");
    }
}

#[test]
fn a_database_is_adopted_only_with_the_spec_and_on_the_node_of_the_backup() {
    for (node, image, is_adopted) in [(3, "", true), (2, "", false), (3, "newer", false)] {
        let mut world = database(|spec| {
            policy("wait")(spec);
            publish(spec);
        });
        restore(&mut world);
        world.disks.mute.insert("node1".to_owned());
        let old = Arc::clone(&world.running()[0]);
        let (node_id, networks) = (Some(NodeId::from_u128(node)), old.networks.clone());
        assert!(!networks.is_empty(), "the newer task has the same address");
        let mut newer = Task { node_id, networks, ..successor(&old) };
        image.clone_into(&mut newer.spec.container.image);
        adopt(&mut world, &[1, 2, 3], std::slice::from_ref(&newer));
        assert_eq!(running(&world), [if is_adopted { newer.id } else { old.id }], "{node} {image}");
        assert!(world.running()[0].is_unverified, "another node may have later data");
        world.end(world.running()[0].id, TaskState::Failed);
        world.pass_time(10.0);
        assert!(pending(&world).starts_with("waits after a restore"));
    }
}

#[test]
fn a_database_that_has_restarted_during_an_update_that_cannot_work_is_adopted() {
    let changes: [fn(&mut ServiceSpec); 2] = [
        |spec| MISSING.clone_into(&mut spec.task.container.image),
        |spec| spec.task.placement.constraints = vec!["node.hostname==typo".to_owned()],
    ];
    for change in changes {
        let mut world = database(policy("wait"));
        world.change(change);
        world.pass_time(10.0);
        restore(&mut world);
        let newer = successor(&world.running()[0]);
        adopt(&mut world, &[1, 2, 3], std::slice::from_ref(&newer));
        world.pass_time(200.0);
        assert_eq!(running(&world), [newer.id]);
    }
}

#[test]
fn a_task_that_was_prepared_in_the_backup_runs_before_any_node_is_told_of_it() {
    let mut world = database(policy("wait"));
    world.end(world.running()[0].id, TaskState::Failed);
    restore(&mut world);
    let mut started = Task::clone(world.tasks().last().unwrap());
    assert_eq!((started.desired_state, started.status.state), (TaskState::Ready, TaskState::Ready));
    (started.status.state, world.last_state) = (TaskState::Running, Some(TaskState::Ready));
    adopt(&mut world, &[1, 2, 3], std::slice::from_ref(&started));
    assert_eq!(running(&world), [started.id]);
}
