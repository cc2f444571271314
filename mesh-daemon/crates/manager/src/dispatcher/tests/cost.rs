//! Session traffic scales with the change, not with the size of the cluster.

use mesh_model::digest::Offer;
use std::borrow::Cow;
use std::collections::BTreeSet;

use mesh_model::assignment::{AssignedTask, Report};
use mesh_model::id::ServiceId;
use mesh_model::service::{Service, ServiceSpec};
use mesh_model::task::{NetworkAttachmentSpec, TaskStatus};

use super::super::chunks;
use super::*;
use crate::dispatcher::status_updates::{DESCRIPTION_INTERVAL, MAX_DESCRIPTION};

impl Fixture {
    /// Makes a service in one network, or changes it.
    pub(super) fn service(&mut self, number: u128, network: u128, ports: usize) {
        let (id, network_id) = (ServiceId::from_u128(number), NetworkId::from_u128(network));
        let mut spec = ServiceSpec { annotations: Annotations::named(id.to_string()), ..ServiceSpec::default() };
        let driver_options = BTreeMap::new();
        spec.task.networks =
            vec![NetworkAttachmentSpec { network_id, aliases: vec![], driver_options, addresses: vec![] }];
        spec.endpoint.ports = vec![Port::default(); ports];
        self.write(|tx| match tx.services().get(id) {
            Some(_) => tx.modify::<Service>(id, |service| service.spec = spec.clone()),
            None => tx.create(Service { endpoint: Some(Endpoint::default()), ..Service::new(id, spec.clone()) }),
        });
    }

    /// Creates a running task in the service's current network.
    pub(super) fn replica(&mut self, number: u128, service: u128, node: u128) {
        let (view, service) = (self.store.view(), ServiceId::from_u128(service));
        let mut task = attached(number, node, TaskState::Running);
        task.networks[0].network_id = view.services().get(service).unwrap().spec.networks()[0].network_id;
        task.service_id = Some(service);
        self.write(|tx| tx.create(task.clone()));
    }

    /// The numbers of the services and of the tasks that a node can reach.
    fn reaches(&mut self, node: u128) -> (Vec<u128>, Vec<u128>) {
        let assignments = self.assignments(node);
        (
            assignments.services.keys().map(|id| id.to_u128()).collect(),
            assignments.backends.keys().map(|id| id.to_u128()).collect(),
        )
    }
}

#[test]
fn a_node_receives_its_own_networks_and_the_published_services() {
    let mut world = Fixture::new();
    for (service, network, ports) in [(1, 7, 0), (2, 7, 0), (3, 8, 1)] {
        world.service(service, network, ports);
        world.replica(10 * service, service, 1);
    }
    assert_eq!(world.reaches(2), (vec![3], vec![30]));
    world.replica(11, 1, 1);
    let changes = world.assignment_set.changes_since(node_id(2), world.known[&node_id(2)].0);
    assert!(changes.set.is_empty() && changes.gone.is_empty(), "{changes:?}");
    world.replica(21, 2, 2);
    assert_eq!(world.reaches(2), (vec![1, 2, 3], vec![10, 11, 20, 21, 30]));
    world.write(|tx| tx.remove::<Task>(TaskId::from_u128(21)));
    assert_eq!(world.reaches(2), (vec![3], vec![30]));
    world.service(1, 7, 1);
    world.service(3, 8, 0);
    assert_eq!(world.reaches(2), (vec![1], vec![10, 11]));
}

#[test]
fn removed_tasks_are_forgotten_once_all_nodes_know_of_their_removal() {
    let mut world = Fixture::new();
    world.task(1, 1, TaskState::Running);
    let (before, behind) = (world.assignments(2), world.assignment_set.version());
    for number in 2..200 {
        world.task(number, 1, TaskState::Running);
        world.write(|tx| tx.remove::<Task>(TaskId::from_u128(number)));
    }
    let latest = world.assignment_set.version();
    // Columns: the version that all ready nodes have; removals that a node at `behind` is sent.
    for (applied, removals) in [(latest - 1, 198), (latest, 0)] {
        world.assignment_set.compact(applied);
        let changes = world.assignment_set.changes_since(node_id(2), behind);
        assert_eq!((changes.gone.len(), changes.complete), (removals, removals == 0));
    }
    assert!(!world.assignment_set.changes_since(node_id(1), latest).complete);
    assert_eq!(world.assignments(2).backends, before.backends);
}

#[test]
fn a_leader_that_has_missed_transactions_sends_only_what_they_have_changed() {
    let mut world = Fixture::new();
    [1, 2].into_iter().for_each(|number| world.task(number, 1, TaskState::Running));
    world.send_changes(node_id(2));
    world.is_lagging = true;
    world.write(|tx| tx.remove::<Task>(TaskId::from_u128(2)));
    world.task(3, 1, TaskState::Running);
    world.catch_up();
    let changes = world.assignment_set.changes_since(node_id(2), world.known[&node_id(2)].0);
    let backend = |number| mesh_model::assignment::ItemKey::Backend(TaskId::from_u128(number));
    assert!(!changes.complete);
    assert_eq!(Vec::from_iter(changes.set.iter().map(|item| item.key())), [backend(3)]);
    assert_eq!(changes.gone, [backend(2)]);
}

proptest! {
    #[test]
    fn a_node_that_enters_and_leaves_networks_knows_what_a_new_leader_would_send_it(
        steps in prop::collection::vec((0..6_u8, 1..4_u128, 1..7_u128, 1..3_u128), 0..40),
    ) {
        let (mut world, mut tasks) = (Fixture::new(), BTreeSet::new());
        (1..4).for_each(|service| world.service(service, service, 0));
        for (what, service, number, node) in steps {
            match what {
                0 => world.service(service, 1 + number % 3, usize::from(number == 6)),
                1 => world.send_changes(node_id(node)),
                2 => world.is_lagging = true,
                3 => world.catch_up(),
                _ if tasks.remove(&number) => world.write(|tx| tx.remove::<Task>(TaskId::from_u128(number))),
                _ => {
                    tasks.insert(number);
                    world.replica(number, service, node);
                }
            }
        }
        world.catch_up();
        let followed = [1, 2].map(|node| world.assignments(node));
        world.assignment_set.rebuild(&world.store.view());
        prop_assert_eq!(followed, [1, 2].map(|node| world.assignments(node)));
    }
}

/// A leader of node 2, which has a task with a large spec.
async fn leader() -> (Store, Dispatcher, watch::Sender<Option<u64>>) {
    let store = Store::local(Clock::new(|| jiff::Timestamp::UNIX_EPOCH));
    let mut task = attached(1, 2, TaskState::Assigned);
    task.spec.container.env = vec!["x".repeat(100_000)];
    store
        .update(|tx| tx.create(Node::new(node_id(2), Role::Worker)).and_then(|()| tx.create(task.clone())))
        .await
        .unwrap();
    let (leads, leading) = watch::channel(Some(1));
    (store.clone(), dispatcher(&store, leading), leads)
}

#[tokio::test(start_paused = true)]
async fn a_task_change_is_sent_without_its_spec() {
    let ((store, dispatcher, _leads), id) = (leader().await, TaskId::from_u128(1));
    let story = async {
        let (mut down, mut assignments) =
            (rpc::Dispatcher::session(&dispatcher, worker(2), connect()).await.unwrap(), Assignments::default());
        let mut listen = async || {
            let mut bytes = 0;
            while let Ok(incoming) = tokio::time::timeout(Duration::from_secs(1), down.next()).await {
                if let ManagerMessage::Assignments { body, .. } = incoming.unwrap().unwrap() {
                    assignments.apply(Batch::read(&body).unwrap().0);
                    bytes += body.len();
                }
            }
            bytes
        };
        listen().await;
        store.update(|tx| tx.modify::<Task>(id, |task| task.desired_state = TaskState::Shutdown)).await.unwrap();
        let sent = listen().await;
        assert!((100..1000).contains(&sent), "{sent} bytes");
        let AssignedTask { task, drained, .. } = &assignments.tasks[&id];
        assert_eq!(
            (task.desired_state, *drained, task.spec.container.env[0].len()),
            (TaskState::Shutdown, true, 100_000)
        );
    };
    tokio::select! {
        biased;
        () = dispatcher.run() => panic!("the store is gone"),
        () = story => {}
    }
}

#[tokio::test(start_paused = true)]
async fn what_one_node_makes_managers_keep_and_write_is_bounded() {
    let ((store, dispatcher, _leads), id) = (leader().await, TaskId::from_u128(1));
    let at = |addr: String| Announcement { addr, ..Announcement::default() };
    let session =
        rpc::Dispatcher::session(&dispatcher, worker(2), connect_with(&at("x".repeat(MAX_DESCRIPTION)))).await;
    assert_eq!(session.err().unwrap().code, Code::ResourceExhausted);

    let begun = tokio::time::Instant::now();
    for number in 0..=10 {
        dispatcher.inner.announce(node_id(2), at(number.to_string()), None).await.unwrap();
    }
    assert!(begun.elapsed() >= 10 * DESCRIPTION_INTERVAL);

    let (long, ports) = ("ä".repeat(100_000), vec![Port::default(); 1000]);
    let status =
        TaskStatus { state: TaskState::Failed, err: long.clone(), message: long, ports, ..TaskStatus::default() };
    dispatcher.inner.report(node_id(2), Report { statuses: vec![(id, status)] }).await.unwrap();
    let kept = store.view().tasks().get(id).unwrap().status.clone();
    assert_eq!((kept.state, kept.err.len(), kept.message.len(), kept.ports.len()), (TaskState::Failed, 4096, 256, 0));
}

#[test]
fn a_new_leader_sends_only_the_buckets_that_differ() {
    let mut world = Fixture::new();
    (1..=200).for_each(|number| world.task(number, 1 + number % 2, TaskState::Running));
    let offer = Offer::of(world.assignments(1));
    world.write(|tx| tx.remove::<Task>(TaskId::from_u128(7)));
    world.task(201, 2, TaskState::Running);
    world.change(8, |task| task.desired_state = TaskState::Shutdown);
    // Only the metadata changes.
    [TaskState::Running; 2]
        .into_iter()
        .zip([1, 0])
        .for_each(|(state, run)| world.change(10, |task| (task.status.state, task.status.run) = (state, run)));
    let mut next = AssignmentSet::default();
    next.rebuild(&world.store.view());
    let whole = next.changes_since(node_id(1), 0).set.len();
    let changes = next.feed().first_changes(node_id(1), 0, &offer.digest);
    let (mut batch, _) = Batch::read(&chunks::split(&changes, |item| Cow::Borrowed(item.json()))[0]).unwrap();
    let differing = batch.differing.take().unwrap();
    assert!(differing.len() == 3 && batch.set.len() < whole / 4, "{differing:?}: {} of {whole}", batch.set.len());
    batch.set.extend(offer.kept(&differing));
    let mut got = Assignments::default();
    got.apply(batch);
    let hashes = |assignments: Assignments| Vec::from_iter(assignments.into_items().map(|item| item.hash()));
    assert_eq!(hashes(got), hashes(world.assignments(1)));
    // The comparison follows the changes between two nodes' first updates.
    for number in [202, 203] {
        world.task(number, 2, TaskState::Running);
        let current = Offer::of(world.assignments(1));
        assert_eq!(world.assignment_set.feed().first_changes(node_id(1), 0, &current.digest).differing, Some(vec![]));
    }
}
