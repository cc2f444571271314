//! Generated histories of deployments, with the real store and controllers and a model of the agents. Each is run once undisturbed, and
//! again with a client or leader that dies after its writes, with rival leaders, and with the texts of all tasks scrambled.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};
use std::time::Duration;

use futures_util::FutureExt as _;
use jiff::Timestamp;
use mesh_api_types::{DeploymentState, ServiceState};
use mesh_base::access_rule::ALLOW_LABEL;
use mesh_base::finding::Level;
use mesh_control::deployments::step::Driver;
use mesh_control::{Error, deployments};
use mesh_diagnosis::Examined;
use mesh_model::clock::Clock;
use mesh_model::cluster::{Cluster, Recovery};
use mesh_model::deployment::DeploymentPart;
use mesh_model::id::{ClusterId, DeploymentId, DeploymentPartId, NetworkId, NodeId, TaskId};
use mesh_model::meta::Version;
use mesh_model::network::Network;
use mesh_model::node::{Node, NodeState, Role};
use mesh_model::reason::Reason;
use mesh_model::service::STACK_LABEL;
use mesh_model::state::TaskState;
use mesh_model::task::Task;
use mesh_store::{Pending, Proposal, ProposeError, Proposer, Rejection, Replica, Store, Tx};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, from_value, json};

use crate::Controllers;
use crate::leader::Term;

const SEEDS: u64 = 60;

struct Swarm {
    store: Store,
    raft: Arc<FakeRaft>,
    seconds: Arc<AtomicI64>,
    random: RefCell<StdRng>,
    controllers: Controllers,
    drivers: BTreeMap<DeploymentId, Driver>,
    is_disturbed: bool,
    /// The tasks of the migration by image, and the images whose migration is complete.
    runs: BTreeMap<String, BTreeSet<TaskId>>,
    migrated: BTreeSet<String>,
}

/// Commits at once, and refuses what is fenced to another term, as Raft does.
struct FakeRaft {
    replica: Replica,
    term: AtomicU64,
}

impl Proposer for FakeRaft {
    fn propose(&self, proposal: Proposal) -> Pending<'_, Result<Version, ProposeError>> {
        Box::pin(async move {
            match proposal.fence.filter(|term| *term != self.term.load(Relaxed)) {
                Some(term) => Err(Rejection::TermEnded { term }.into()),
                None => Ok(self.replica.apply(&proposal)?),
            }
        })
    }

    fn barrier(&self) -> Pending<'_, Result<(), ProposeError>> {
        Box::pin(async { Ok(()) })
    }
}

/// A database, a migration, and two clients of which one waits for it. The seed renames them, moves a port, and breaks one service.
fn release(version: u64, seed: u64) -> Value {
    let mut random = StdRng::seed_from_u64(seed * 8 + version);
    let [web, side] = ["web", "side"].map(|name| format!("{name}{}", random.random_range(0..2)));
    let (broken, fault) = (if version == 1 { 9 } else { random.random_range(0..7) }, random.random_range(0..3));
    let (mut services, holder) = (json!({}), random.random_range(2..4));
    for (at, name) in ["db", "job", &web, &side].into_iter().enumerate() {
        let container = json!({"Image": format!("i{at}:{version}"), "Hostname": if at == broken && fault > 0 { "crashes" } else { "" }});
        let constraints = Vec::from_iter((at == broken && fault == 0).then_some("node.role==worker"));
        let restart = json!({"Condition": if name == "job" { "none" } else { "any" }, "Delay": 1});
        let sources = [format!("job,{web},{side}"), String::new(), side.clone(), web.clone()];
        services[name] = json!({
            "Name": name,
            "Labels": {STACK_LABEL: "s", ALLOW_LABEL: sources[at]},
            "Mode": {if name == "job" { "ReplicatedJob" } else { "Replicated" }: {}},
            "TaskTemplate": {"ContainerSpec": container, "RestartPolicy": restart, "Placement": {"Constraints": constraints}},
            "EndpointSpec": {"Ports": Vec::from_iter((at == holder).then(|| json!({"PublishedPort": 80, "TargetPort": 80})))},
        });
    }
    let on = |name| json!([{"Service": name, "IsAwaited": true, "IsRequired": true}]);
    json!({"Services": services, "Dependencies": {"job": on("db"), web: on("job")}, "Kept": []})
}

impl Swarm {
    /// A swarm that runs the first release.
    fn new(seed: u64) -> Self {
        let (seconds, mut ids) = (Arc::new(AtomicI64::new(1)), 1..);
        let clock = Arc::clone(&seconds);
        let raft = Arc::new(FakeRaft { replica: Replica::default(), term: AtomicU64::new(1) });
        let clock = Clock::new(move || Timestamp::from_second(clock.load(Relaxed)).unwrap());
        let store = Store::new(raft.replica.clone(), Arc::clone(&raft) as _, clock);
        let controllers = Controllers::new(Box::new(move || TaskId::from_u128(ids.next().unwrap())));
        let (random, (drivers, runs, migrated)) = (StdRng::seed_from_u64(seed).into(), Default::default());
        let mut swarm =
            Self { store, raft, seconds, random, controllers, drivers, is_disturbed: false, runs, migrated };
        let mut node = Node::new(NodeId::from_u128(1), Role::Manager);
        node.status.state = NodeState::Ready;
        let ingress = from_value(json!({"annotations": {"name": "ingress"}, "ingress": true})).unwrap();
        let ingress = Network::new(NetworkId::from_u128(9), ingress);
        swarm
            .write(|tx| {
                Ok(tx
                    .create(Cluster::new(ClusterId::from_u128(1)))
                    .and(tx.create(node.clone()))
                    .and(tx.create(ingress.clone()))?)
            })
            .unwrap();
        swarm.submit(1, seed);
        assert_eq!(swarm.finish(1), DeploymentState::Succeeded, "{}", swarm.log(1));
        swarm
    }

    fn now(&self) -> Timestamp {
        Timestamp::from_second(self.seconds.load(Relaxed)).unwrap()
    }

    fn draw(&self) -> u128 {
        self.random.borrow_mut().random()
    }

    fn write(&self, run: impl Fn(&mut Tx) -> Result<(), Error>) -> Result<(), mesh_store::Error> {
        let update = self.store.update(|tx| run(tx).map_err(|error| mesh_store::Error::Refused(error.to_string())));
        tokio::task::unconstrained(update).now_or_never().unwrap()
    }

    /// A disturbed client dies after each of its writes, and begins again with the same request.
    fn submit(&mut self, version: u64, seed: u64) {
        let fallback = json!({"Services": release(1, seed)["Services"], "Kept": [], "ReturnsTo": 1});
        let fallback = (version > 1 && seed.is_multiple_of(2)).then_some(fallback);
        let request =
            json!({"Release": release(version, seed), "Fallback": fallback, "IsWatched": seed % 4 != 1}).to_string();
        let (id, before) = (DeploymentId::from_u128(version.into()), self.services());
        for writes in if self.is_disturbed { vec![1, 2, 3, 3] } else { vec![3] } {
            let mut parts = Vec::new();
            for data in request.as_bytes().chunks(request.len().div_ceil(2)).take(writes) {
                let (id, data) =
                    (DeploymentPartId::from_u128(self.draw()), mesh_model::payload::Payload(data.to_vec()));
                self.write(|tx| Ok(tx.create(DeploymentPart { id, meta: Default::default(), data: data.clone() })?))
                    .unwrap();
                parts.push(id);
            }
            if writes == 3 {
                self.write(|tx| deployments::activate(tx, id, "s", &parts)).unwrap();
            } else if version == 2 {
                self.tick();
                assert_eq!(self.services(), before, "a service has changed before the activation");
            }
        }
        assert_eq!(self.store.view().deployments().len() as u64, version);
    }

    fn tick(&mut self) {
        let (elapsed, view) =
            (Duration::from_secs(self.seconds.fetch_add(1, Relaxed).unsigned_abs()), self.store.view());
        let (now, mut steps) = (self.now(), 0);
        for deployment in view.deployments().iter().filter(|it| it.is_open) {
            let mut driver = self.drivers.remove(&deployment.id).unwrap_or_default();
            if let Some(mut step) = driver.plan(&view, deployment, now, elapsed).unwrap() {
                step.changes.truncate(if self.is_disturbed { 1 } else { usize::MAX });
                self.write(|tx| step.commit(tx, &|| self.draw(), now)).unwrap();
                steps += 1;
                if self.is_disturbed {
                    assert!(
                        self.write(|tx| step.commit(tx, &|| self.draw(), now)).is_err(),
                        "a rival has repeated a step"
                    );
                    continue;
                }
            }
            self.drivers.insert(deployment.id, driver);
        }
        assert!(steps <= 1, "two deployments are active");
        self.controllers.resync(&self.store.view());
        for action in self.controllers.pass(&self.store.view(), now).actions {
            self.write(|tx| Ok(action.apply(tx, now)?)).unwrap();
        }
        self.store.view().tasks().iter().for_each(|task| self.run_task(task));
        self.check();
    }

    fn run_task(&mut self, before: &Task) {
        let (mut task, container) = (before.clone(), &before.spec.container);
        let (state, reason) = match (task.status.state, task.desired_state) {
            (state, _) if !state.is_on_node() => (state, None),
            (_, desired) if desired > TaskState::Complete => (TaskState::Shutdown, None),
            (_, TaskState::Ready) => (TaskState::Ready, None),
            _ if container.hostname == "crashes" => (TaskState::Failed, Some(Reason::Exited(1))),
            (TaskState::Running, TaskState::Complete) => (TaskState::Complete, None),
            _ => (TaskState::Running, None),
        };
        if state != task.status.state {
            (task.status.state, task.status.timestamp) = (state, self.now());
            task.status.set_reason(reason);
        }
        if self.is_disturbed && task.status.reason.is_some() {
            let texts = [
                "no suitable node",
                "waits for node n, which has its data: the node is down",
                mesh_model::reason::LOST,
            ];
            texts[(self.draw() % 3) as usize].clone_into(&mut task.status.err);
        }
        if task.service_name == "job" {
            self.runs.entry(container.image.clone()).or_default().insert(task.id);
            self.migrated.extend((state == TaskState::Complete).then(|| container.image.replace("i1", "i2")));
        }
        self.write(|tx| if task == *before { Ok(()) } else { Ok(tx.update(task.clone())?) }).unwrap();
    }

    /// What holds after every write.
    fn check(&self) {
        let (view, inspections) = (self.store.view(), Default::default());
        assert!(self.runs.values().all(|tasks| tasks.len() == 1), "a migration has run twice");
        assert!(view.revisions().iter().filter(|it| it.description != "deploy").count() < view.deployments().len());
        for service in view.services().iter() {
            let image = &service.spec.task.container.image;
            assert!(!image.starts_with("i2") || self.migrated.contains(image), "{image} runs before its migration");
            let all = Vec::from_iter(view.tasks().by_key(mesh_store::Key::Service(service.id)).cloned());
            let seen = Examined::new(&view, service, &all, &inspections, self.now());
            let level = seen.tasks().into_iter().chain(seen.update()).map(|it| it.level).max();
            assert_eq!(
                level == Some(Level::Broken),
                seen.condition.state == ServiceState::Failed,
                "{:?}",
                seen.condition
            );
            assert!(
                seen.condition.state != ServiceState::Degraded || level == Some(Level::Warning),
                "{:?}",
                seen.condition
            );
        }
    }

    fn log(&self, version: u128) -> String {
        self.store.view().deployments().get(DeploymentId::from_u128(version)).unwrap().progress.clone()
    }

    /// Runs until all deployments have ended, and checks what the last has left.
    fn finish(&mut self, version: u128) -> DeploymentState {
        while self.store.view().deployments().iter().any(|it| it.is_open) {
            self.tick();
            assert!(self.seconds.load(Relaxed) < 1000, "{}", self.log(version));
        }
        let view = self.store.view();
        let (state, log) =
            (deployments::latest(&view).next().unwrap().state, String::from_iter((1..=version).map(|it| self.log(it))));
        let is_whole = matches!(state, DeploymentState::Succeeded | DeploymentState::RolledBack);
        for service in view.services().iter().filter(|it| !it.spec.mode.is_job()) {
            let (name, rule) = (&service.spec.annotations.name, &service.spec.annotations.labels[ALLOW_LABEL]);
            let is_wide = rule.split(',').count() > if name == "db" { 3 } else { 1 };
            assert!(
                !is_wide || !is_whole && log.contains(&format!("service {name} keeps {ALLOW_LABEL}={rule},")),
                "{rule} {log}"
            );
            assert!(
                !is_whole || mesh_deployment::condition::of(&view, service, self.now()).state.has_converged(),
                "{log}"
            );
        }
        assert!(
            view.services().iter().any(|it| it.publishes()) || !is_whole && log.contains("ports are closed"),
            "{log}"
        );
        self.write(|tx| deployments::collect(tx, self.now() + Duration::from_mins(6))).unwrap();
        assert!(self.store.view().deployment_parts().is_empty());
        state
    }

    fn services(&self) -> BTreeMap<String, Value> {
        self.store.view().services().iter().map(|it| (it.spec.annotations.name.clone(), json!(it.spec))).collect()
    }
}

#[tokio::test]
async fn a_deployment_ends_alike_although_its_client_and_leader_die_after_every_write() {
    let mut ends = BTreeSet::new();
    for seed in 0..SEEDS {
        let [calm, disturbed] = [false, true].map(|is_disturbed| {
            let mut swarm = Swarm { is_disturbed, ..Swarm::new(seed) };
            swarm.submit(2, seed);
            (
                swarm.finish(2),
                swarm.services(),
                BTreeMap::from_iter(swarm.store.view().revisions().iter().map(|it| (it.number, it.outcome))),
            )
        });
        assert_eq!(calm, disturbed, "seed {seed}");
        ends.insert(format!("{:?}", calm.0));
    }
    assert_eq!(Vec::from_iter(ends), ["Failed", "RolledBack", "Succeeded"]);
}

#[tokio::test]
async fn a_second_deployment_a_cancellation_or_a_restore_may_come_at_any_time() {
    for seed in 0..2 * SEEDS {
        let mut swarm = Swarm { is_disturbed: true, ..Swarm::new(seed) };
        swarm.submit(2, seed);
        (0..swarm.draw() % 40).for_each(|_| swarm.tick());
        let second = Arc::clone(swarm.store.view().deployments().get(DeploymentId::from_u128(2)).unwrap());
        if seed % 3 == 0 {
            let recovery = Recovery { at: swarm.now(), former_managers: Vec::new(), newer_nodes: Vec::new() };
            swarm
                .write(|tx| {
                    Ok(tx.modify::<Cluster>(ClusterId::from_u128(1), |it| it.recovery = Some(recovery.clone()))?)
                })
                .unwrap();
            (0..20).for_each(|_| swarm.tick());
            assert_eq!(swarm.log(2), second.progress, "seed {seed}: it has gone on after a restore");
        }
        if seed % 5 < 2 {
            let images = |swarm: &Swarm| Vec::from_iter(swarm.services().into_values().map(|it| it["task"].clone()));
            let before = images(&swarm);
            swarm.write(|tx| deployments::stop(tx, &second, DeploymentState::Cancelled, "")).unwrap();
            swarm.finish(2);
            assert_eq!(images(&swarm), before, "seed {seed}");
        } else {
            swarm.submit(3, seed);
            let is_sound = ["crashes", "worker"].iter().all(|fault| !release(3, seed).to_string().contains(fault));
            assert_eq!(swarm.finish(3) == DeploymentState::Succeeded, is_sound, "seed {seed}: {}", swarm.log(3));
        }
    }
}

/// The deposed leader has not heard of its successor, and its replica is up to date, so only the fence can stop it.
#[tokio::test(start_paused = true)]
async fn the_deployment_of_a_deposed_leader_writes_nothing_and_its_successor_goes_on() {
    for seed in 0..SEEDS / 4 {
        let mut swarm = Swarm::new(seed);
        swarm.submit(2, seed);
        let term_of = |swarm: &Swarm, number| {
            let now = swarm.now();
            Term::alone(number, &swarm.store, Clock::new(move || now))
        };
        let (mut number, mut refusals) = (1, 0);
        while swarm.store.view().deployments().iter().any(|deployment| deployment.is_open) {
            let (deposed, before) = (term_of(&swarm, number), swarm.store.version());
            number += 1;
            swarm.raft.term.store(number, Relaxed);
            let ended = tokio::time::timeout(Duration::from_secs(1), super::lead(&deposed)).await;
            assert_eq!(swarm.store.version(), before, "seed {seed}");
            let _still_leads =
                tokio::time::timeout(Duration::from_secs(1), super::lead(&term_of(&swarm, number))).await;
            if let Ok(ended) = ended {
                assert_eq!(ended, Err(Error::TermEnded { term: deposed.number }));
                assert!(swarm.store.version() > before, "seed {seed}: the successor has not taken the step");
                refusals += 1;
            }
            swarm.tick();
            assert!(number < 1000, "seed {seed}: {}", swarm.log(2));
        }
        assert!(refusals > 0, "seed {seed}");
    }
}
