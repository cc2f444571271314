//! Tests of the agent's storage, payload cache and reporting. Tests with real nodes are in the higher layers.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use imbl::OrdMap;
use mesh_cluster::rpc::{Code, MAX_MESSAGE, PayloadChunk, RpcError, async_trait};
use mesh_model::assignment::{AssignedTask, Assignments};
use mesh_model::container::{ConfigReference, FileTarget};
use mesh_model::id::{ConfigId, TaskId};
use mesh_model::payload::{Payload, PayloadId};
use mesh_model::places::Places;
use mesh_model::state::TaskState;
use mesh_model::task::{Task, TaskSpec, TaskStatus};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::assignments::payloads::{Leader, Payloads, Source};
use super::assignments::storage;
use super::datapath::adoption::Adoption;
use super::session::reporter::StatusReporter;
use super::snapshot::AgentSnapshot;

const CONFIG: ConfigId = ConfigId::from_u128(7);

/// A task that uses a config.
fn task(number: u128) -> AssignedTask {
    let mut spec = TaskSpec::default();
    let file = Some(FileTarget::default());
    spec.container.configs.push(ConfigReference { config_id: CONFIG, config_name: "settings".to_owned(), file });
    let task = Task::new(TaskId::from_u128(number), None, spec);
    AssignedTask { task, drained: false }
}

/// Serves ten bytes per config in chunks of four, and counts requests.
#[derive(Default)]
struct Manager {
    asked: AtomicUsize,
    refuses: Option<Code>,
}

#[async_trait]
impl Source for Manager {
    async fn chunk(&self, _: PayloadId, offset: u64) -> Result<PayloadChunk, RpcError> {
        self.asked.fetch_add(1, Ordering::SeqCst);
        tokio::time::sleep(Duration::from_millis(1)).await;
        if let Some(code) = self.refuses {
            return Err(RpcError::new(code, "no"));
        }
        let data = Payload(b"0123456789"[offset as usize..].iter().copied().take(4).collect());
        Ok(PayloadChunk { data, size: 10, is_template: false })
    }
}

fn payloads(manager: Manager) -> (Payloads, watch::Sender<Leader>, Arc<Manager>) {
    let manager = Arc::new(manager);
    let (leads, leader) = watch::channel(Some(Arc::clone(&manager) as Arc<dyn Source>));
    (Payloads::new(leader), leads, manager)
}

#[tokio::test(start_paused = true)]
async fn a_config_is_fetched_once_for_all_tasks_and_forgotten_with_the_last() {
    let (payloads, _leads, manager) = payloads(Manager::default());
    let mut tasks: OrdMap<TaskId, AssignedTask> =
        (1..=20).map(|number| (TaskId::from_u128(number), task(number))).collect();
    let container = task(1).task.spec.container;
    let need = || async { payloads.of(&container, |_| {}).await.unwrap()[&PayloadId::Config(CONFIG)].data.clone() };
    payloads.follow(&tasks);
    let all = futures_util::future::join_all((0..20).map(|_| need())).await;
    assert!(all.iter().all(|data| data.0 == b"0123456789"));
    assert_eq!(manager.asked.load(Ordering::SeqCst), 3, "pieces of one config");
    for id in (2..=20).map(TaskId::from_u128) {
        tasks[&id].task.status.state = TaskState::Failed;
    }
    payloads.follow(&tasks);
    need().await;
    assert_eq!(manager.asked.load(Ordering::SeqCst), 3, "one task still uses it");
    tasks.clear();
    payloads.follow(&tasks);
    need().await;
    assert_eq!(manager.asked.load(Ordering::SeqCst), 6);
}

#[tokio::test(start_paused = true)]
async fn an_unavailable_payload_is_named_and_unreachable_managers_are_waited_for() {
    let container = task(1).task.spec.container;
    let (payloads, ..) = payloads(Manager { refuses: Some(Code::NotFound), ..Manager::default() });
    let begun = tokio::time::Instant::now();
    let all = futures_util::future::join_all((0..20).map(|_| payloads.of(&container, |_| {}))).await;
    for refused in all {
        assert_eq!(refused.unwrap_err(), "config \"settings\": rpc error: code = NotFound desc = no");
    }
    assert!(begun.elapsed() < Duration::from_secs(5), "they wait together");
    let (payloads, leads, _) = self::payloads(Manager { refuses: Some(Code::Unavailable), ..Manager::default() });
    let minute = Duration::from_mins(1);
    let reports = Mutex::new(Vec::new());
    let report = |trouble: &str| reports.lock().push(trouble.to_owned());
    assert!(tokio::time::timeout(minute, payloads.of(&container, report)).await.is_err(), "it waits");
    assert_eq!(*reports.lock(), ["config \"settings\": rpc error: code = Unavailable desc = no"]);
    leads.send_replace(None);
    assert!(tokio::time::timeout(minute, payloads.of(&container, |_| {})).await.is_err(), "it waits");
}

#[tokio::test]
async fn assignments_are_saved_without_secrets_and_a_torn_file_is_only_lost() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("assignments.json");
    assert_eq!(storage::load(&path).unwrap(), Assignments::default());
    // A file from a version that received secrets and configs inline.
    let stored = include_str!("stored/assignments.json");
    assert!(stored.contains("dG9wIHNlY3JldA=="));
    fs::write(&path, stored).unwrap();
    let assignments = storage::load(&path).unwrap();
    assert_eq!((assignments.networks.len(), assignments.members.len(), assignments.tasks.len()), (3, 2, 2));
    let mut sent = assignments.clone();
    let login = Some(Payload(b"{\"password\":\"hunter2\"}".to_vec()));
    assignments.tasks.keys().for_each(|id| sent.tasks[id].task.spec.registry_auth.clone_from(&login));
    let (changed, changes) = watch::channel(());
    drop(changed);
    storage::save_on_change(path.clone(), watch::channel(sent).1, changes).await;
    let kept = fs::read_to_string(&path).unwrap();
    assert!(!kept.contains("dG9wIHNlY3JldA=="));
    assert_eq!(storage::load(&path).unwrap(), assignments);
    for torn in ["", "{", &kept[..kept.len() / 2], "\0\0\0\0"] {
        fs::write(&path, torn).unwrap();
        assert!(storage::load(&path).is_err(), "{torn}");
    }
}

#[test]
fn changes_are_appended_and_a_torn_one_is_only_lost() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("assignments.json");
    fs::write(&path, include_str!("stored/assignments.json")).unwrap();
    let (mut assignments, mut written, mut rewrites) = (storage::load(&path).unwrap(), None, 0);
    for id in (1..200).map(TaskId::from_u128) {
        let (before, old) = (assignments.clone(), fs::read(&path).unwrap());
        let backend = assignments.backends.remove(before.backends.keys().next().unwrap()).unwrap();
        assignments.backends.entry(id).or_insert(backend).id = id;
        written = Some(storage::save(&path, assignments.clone(), written).unwrap());
        assert_eq!(storage::load(&path).unwrap(), assignments);
        let new = fs::read(&path).unwrap();
        if new.starts_with(&old) {
            fs::write(path.with_extension("torn"), &new[..new.len() - 1]).unwrap();
            assert_eq!(storage::load(&path.with_extension("torn")).unwrap(), before);
        } else {
            rewrites += 1;
        }
    }
    assert!((2..40).contains(&rewrites), "{rewrites}");
    let written = storage::save(&path, assignments.clone(), None).ok();
    let (old, service) = (fs::read(&path).unwrap(), *assignments.services.keys().next().unwrap());
    assignments.services[&service].name.push('2');
    let written = storage::save(&path, assignments.clone(), written).ok();
    assert!(fs::read(&path).unwrap().starts_with(&old) && storage::load(&path).unwrap() == assignments);
    assignments.tasks.clear();
    storage::save(&path, assignments.clone(), written).unwrap();
    assert_eq!(serde_json::from_slice::<Assignments>(&fs::read(&path).unwrap()).unwrap(), assignments);
}

#[tokio::test(start_paused = true)]
async fn packets_flow_as_before_until_it_is_known_whose_the_running_containers_are() {
    let ids = |numbers: &[u128]| numbers.iter().map(|number| TaskId::from_u128(*number)).collect::<BTreeSet<_>>();
    let map = |numbers: &[u128]| ids(numbers).into_iter().map(|id| (id, ())).collect::<BTreeMap<_, _>>();
    let tasks = |numbers: &[u128]| OrdMap::<TaskId, ()>::from(map(numbers));
    let mut adoption = Adoption::new(ids(&[1, 2]));
    assert!(!adoption.is_complete(&tasks(&[]), false, &map(&[])), "nothing is known");
    tokio::time::sleep(Duration::from_hours(1)).await;
    assert!(!adoption.is_complete(&tasks(&[]), false, &map(&[])), "no manager has spoken");
    assert!(!adoption.is_complete(&tasks(&[1]), false, &map(&[1])), "another that runs is not known");
    assert!(!adoption.is_complete(&tasks(&[1]), true, &map(&[])), "its link is looked for");
    assert!(adoption.is_complete(&tasks(&[1]), true, &map(&[1])));
    let mut adoption = Adoption::new(ids(&[1]));
    assert!(!adoption.is_complete(&tasks(&[1]), false, &map(&[])), "known from before");
    adoption.wait_for_timeout().await;
    assert!(adoption.is_complete(&tasks(&[1]), false, &map(&[])), "its link does not come");
    assert!(Adoption::new(ids(&[])).is_complete(&tasks(&[]), false, &map(&[])), "a new node");
}

#[test]
fn a_status_is_reported_again_if_the_managers_lack_a_part_of_it() {
    let status = |state, has_inheritable_volumes| {
        let container = mesh_model::task::ContainerStatus { has_inheritable_volumes, ..Default::default() };
        TaskStatus { state, container: Some(container), ..TaskStatus::default() }
    };
    for (held, is_reported) in [
        (status(TaskState::Starting, true), true),
        (status(TaskState::Running, false), true),
        (status(TaskState::Running, true), false),
        (status(TaskState::Shutdown, false), false),
    ] {
        let (reporter, task) = (StatusReporter::default(), TaskId::from_u128(1));
        reporter.put(task, status(TaskState::Running, true));
        reporter.acknowledge(reporter.report(1).unwrap().0);
        reporter.compare(task, &held);
        assert_eq!(reporter.report(1).is_some(), is_reported, "{held:?}");
    }
}

#[test]
fn reports_fit_into_messages() {
    let reporter = StatusReporter::default();
    let err = "\u{1}".repeat(1 << 20);
    for number in 0..1000 {
        reporter.put(TaskId::from_u128(number), TaskStatus { err: err.clone(), ..TaskStatus::default() });
    }
    let mut reported = 0;
    while let Some((number, report)) = reporter.report(1000) {
        assert!(serde_json::to_vec(&report).unwrap().len() < MAX_MESSAGE);
        reported += report.statuses.len();
        reporter.acknowledge(number);
    }
    assert_eq!(reported, 1000);
}

#[tokio::test]
async fn a_task_enters_its_slot_once_the_unwanted_ones_have_left_it() {
    use futures_util::FutureExt as _;
    let (slots, id) = (super::slots::Slots::default(), TaskId::from_u128);
    let enters = |number, name| slots.enter(id(number), name, &Places::default(), |_| {}).now_or_never().is_some();
    let mut tasks: OrdMap<TaskId, AssignedTask> = (1..=4).map(|number| (id(number), task(number))).collect();
    slots.follow(&tasks);
    assert!(enters(1, "db.1.a") && enters(2, "db.1.b"), "both are wanted");
    tasks.remove(&id(1));
    tasks.get_mut(&id(2)).unwrap().task.desired_state = TaskState::Shutdown;
    slots.follow(&tasks);
    assert!(!enters(3, "db.1.c") && enters(4, "db.11.d"));
    slots.release(id(1));
    assert!(!enters(3, "db.1.c"));
    slots.release(id(2));
    assert!(enters(3, "db.1.c") && !enters(2, "db.1.b"));
}

#[tokio::test]
async fn a_stopping_task_holds_up_the_writers_of_a_volume_that_its_service_has_left() {
    use futures_util::FutureExt as _;
    let (slots, id) = (super::slots::Slots::default(), TaskId::from_u128);
    let writer = |(number, service, source): (u128, u128, &str)| {
        let mut assigned = task(number);
        assigned.task.service_id = Some(mesh_model::id::ServiceId::from_u128(service));
        let mount = mesh_model::container::Mount { source: source.to_owned(), ..Default::default() };
        assigned.task.spec.container.mounts.push(mount);
        (id(number), assigned)
    };
    let enters = |number, name, volume: &str| {
        slots.enter(id(number), name, &Places(vec![volume.into()]), |_| {}).now_or_never().is_some()
    };
    let others = [(3, 3, "data"), (4, 4, "data"), (5, 5, "other")];
    let mut tasks: OrdMap<TaskId, AssignedTask> =
        [(1, 1, "data"), (2, 1, "data")].into_iter().chain(others).map(writer).collect();
    slots.follow(&tasks);
    assert!(enters(1, "db.1.a", "data"));
    tasks.get_mut(&id(1)).unwrap().task.desired_state = TaskState::Shutdown;
    slots.follow(&tasks);
    assert!(enters(3, "backup.1.c", "data"), "services may share a volume on purpose");
    tasks.extend([writer((2, 1, "new"))]);
    slots.follow(&tasks);
    assert!(!enters(4, "pg.1.d", "data"), "the service was updated");
    tasks = tasks.into_iter().filter(|(task, _)| *task > id(2)).collect();
    slots.follow(&tasks);
    assert!(!enters(4, "pg.1.d", "data") && enters(5, "web.1.e", "other"), "the service was removed");
    slots.release(id(1));
    assert!(enters(4, "pg.1.d", "data"));

    let mut tasks = OrdMap::<TaskId, AssignedTask>::from_iter(
        [(6, 6, "v{{.Task.Slot}}"), (7, 6, "v{{.Task.Slot}}"), (8, 8, "v2")].map(writer),
    );
    tasks.get_mut(&id(7)).unwrap().task.slot = 2;
    slots.follow(&tasks);
    assert!(enters(6, "shard.1.f", "v1") && enters(7, "shard.2.g", "v2"));
    tasks.get_mut(&id(7)).unwrap().task.desired_state = TaskState::Remove;
    slots.follow(&tasks);
    assert!(!enters(8, "solo.1.h", "v2"), "the slot that remains has another volume");
}

#[tokio::test]
async fn a_new_daemon_leaves_a_volume_with_the_exclusive_service_that_wrote_last() {
    use futures_util::FutureExt as _;

    use mesh_runtime::{Exit, State};
    let (id, data) = (TaskId::from_u128, Places(vec!["data".into()]));
    let at = jiff::Timestamp::UNIX_EPOCH;
    let exited = State::Exited(Exit { code: 0, oom_killed: false, oom_kills: 0, error: None, at });
    // Tasks 1 and 3 are of one service, 2 and 4 of another. 1 and 2 have ended, 3 and 4 are prepared.
    let writer = |number: u128| {
        let mut assigned = task(number);
        assigned.task.service_id = Some(mesh_model::id::ServiceId::from_u128(number % 2));
        assigned.task.service_labels.insert("mesh.volumes".to_owned(), "wait".to_owned());
        let mount = mesh_model::container::Mount { source: "data".to_owned(), ..Default::default() };
        assigned.task.spec.container.mounts.push(mount);
        assigned.task.desired_state = if number < 3 { TaskState::Shutdown } else { TaskState::Running };
        (id(number), assigned)
    };
    for (exits, waiter, holder) in [([1, 2], 3, 4), ([2, 1], 4, 3)] {
        let slots = super::slots::Slots::default();
        let name = |number: u128| format!("s{}.1.x", number % 2);
        for (number, state) in exits.map(|it| (it, &exited)).into_iter().chain([3, 4].map(|it| (it, &State::Created))) {
            slots.adopt(id(number), &name(number), data.clone(), state);
        }
        slots.follow(&(1..=4).map(writer).collect());
        [3, 4].into_iter().for_each(|number| slots.release(id(number)));
        let enters = |number| slots.enter(id(number), &name(number), &data, |_| {}).now_or_never().is_some();
        assert!(!enters(waiter) && enters(holder) && !enters(waiter), "{exits:?}");
    }
}

#[tokio::test]
async fn replicas_of_an_exclusive_service_share_no_volume() {
    use futures_util::FutureExt as _;

    let (slots, id, data) = (super::slots::Slots::default(), TaskId::from_u128, Places(vec!["data".into()]));
    let writer = |(number, slot): (u128, u64)| {
        let mut assigned = task(number);
        (assigned.task.service_id, assigned.task.slot) = (Some(mesh_model::id::ServiceId::from_u128(1)), slot);
        assigned.task.service_labels.insert("mesh.volumes".to_owned(), "wait".to_owned());
        let mount = mesh_model::container::Mount { source: "data".to_owned(), ..Default::default() };
        assigned.task.spec.container.mounts.push(mount);
        (id(number), assigned)
    };
    let enters = |number, name| slots.enter(id(number), name, &data, |_| {}).now_or_never().is_some();
    let mut tasks = OrdMap::<TaskId, AssignedTask>::from_iter([(1, 2), (2, 1)].map(writer));
    slots.follow(&tasks);
    assert!(enters(1, "db.2.a") && !enters(2, "db.1.b"));
    tasks.get_mut(&id(1)).unwrap().task.desired_state = TaskState::Shutdown;
    tasks.extend([writer((3, 2))]);
    slots.follow(&tasks);
    slots.release(id(1));
    assert!(!enters(2, "db.1.b") && enters(3, "db.2.c"), "a slot keeps the volume over a restart");
    tasks.get_mut(&id(3)).unwrap().task.desired_state = TaskState::Remove;
    slots.follow(&tasks);
    assert!(!enters(2, "db.1.b"));
    slots.release(id(3));
    assert!(enters(2, "db.1.b"), "the other slot was scaled away");
}

#[test]
fn a_drain_waits_while_the_only_other_task_of_a_service_is_starting() {
    use futures_util::FutureExt as _;
    use mesh_model::assignment::{Assignments, Backend};
    use mesh_model::id::{NodeId, ServiceId};

    let backend = |number, is_non_serving| Backend {
        id: TaskId::from_u128(number),
        name: String::new(),
        service: Some(ServiceId::from_u128(9)),
        node: NodeId::from_u128(number),
        networks: Vec::new(),
        draining: false,
        is_non_serving,
        is_unverified: false,
        host_names: Vec::new(),
        guard: None,
        listeners: Vec::new(),
        http_ports: Vec::new(),
        awaits_ports: false,
    };
    for (others_starting, waits) in [(&[][..], false), (&[true], true), (&[false], false), (&[true, false], false)] {
        let all = (1..).zip([false].iter().chain(others_starting)).map(|(number, starts)| backend(number, *starts));
        let snapshot = AgentSnapshot::default();
        let backends = all.map(|backend| (backend.id, backend)).collect();
        snapshot.assignments.writer().send_replace(Assignments { backends, ..Default::default() });
        let is_done = snapshot.until_others_serve(NodeId::from_u128(1)).now_or_never().is_some();
        assert_eq!(!is_done, waits, "{others_starting:?}");
    }
}
