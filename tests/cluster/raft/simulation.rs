//! The simulated cluster, its clients and its fault injection.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use jiff::Timestamp;
use mesh_daemon::cluster::ca::{Cipher, DataKey};
use mesh_daemon::cluster::raft::{Raft, RaftId, RaftMember, Status, Storage, Timing, backup};
use mesh_daemon::model::clock::Clock;
use mesh_daemon::model::cluster::Cluster;
use mesh_daemon::model::id::{ClusterId, ConfigId, NodeId, ServiceId};
use mesh_daemon::model::meta::Annotations;
use mesh_daemon::model::payload::{Config, PayloadSpec};
use mesh_daemon::model::service::{Service, ServiceSpec};
use mesh_daemon::store::{Error, Store, View};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::disk::SimDisk;
use super::history::History;
use super::net::Net;
use super::{SeededRng, play_seeds, simulate};

/// The cluster's epoch.
pub(super) const EPOCH: u64 = 42;
/// How long faults are injected. Many short runs find more than a few long ones.
const FAULT_DURATION: Duration = Duration::from_secs(6);
/// The one object that all clients write.
pub(super) const REGISTER: ServiceId = ServiceId::from_u128(1);

/// A manager that is up.
pub(super) struct RunningManager {
    pub(super) raft: Raft,
    pub(super) store: Store,
}

/// The managers, their disks and their network.
pub(super) struct Simulation {
    pub(super) rng: SeededRng,
    pub(super) net: Net,
    pub(super) disks: BTreeMap<RaftId, SimDisk>,
    pub(super) up: BTreeMap<RaftId, RunningManager>,
    pub(super) timing: Timing,
    started_at: Instant,
    starts: u64,
    ending: JoinSet<()>,
}

pub(super) fn member(id: RaftId) -> RaftMember {
    let last = u8::try_from(id).unwrap();
    RaftMember { node_id: NodeId::from_u128(id.into()), addr: ([10, 0, 0, last], 2377).into() }
}

pub(super) fn name(id: RaftId) -> PathBuf {
    format!("/var/lib/mesh/{id}/raft.redb").into()
}

pub(super) fn cipher() -> Arc<Cipher> {
    Arc::new(Cipher::new(vec![DataKey::from_bytes([7; 32])]).unwrap())
}

impl Simulation {
    pub(super) fn new(rng: SeededRng) -> Self {
        let deadline = Duration::from_secs(5);
        let timing = Timing { snapshot_entries: 60, kept_entries: 20, deadline, ..Timing::default() };
        let net = Net::new(rng.clone());
        let (disks, up) = (BTreeMap::new(), BTreeMap::new());
        Self { rng, net, disks, up, timing, started_at: Instant::now(), starts: 0, ending: JoinSet::new() }
    }

    /// A cluster of so many managers that all have a vote, and the register.
    pub(super) async fn with_voters(rng: SeededRng, count: u64) -> Self {
        let mut sim = Self::new(rng);
        for id in 1..=count {
            sim.start(id).await;
        }
        sim.up[&1].raft.bootstrap(member(1), EPOCH).await.unwrap();
        for id in 2..=count {
            sim.up[&1].raft.add(id, member(id)).await.unwrap();
            sim.up[&1].raft.promote(id).await.unwrap();
        }
        let spec = ServiceSpec { annotations: Annotations::named("register"), ..ServiceSpec::default() };
        sim.up[&1].store.update(|tx| tx.create(Service::new(REGISTER, spec.clone()))).await.unwrap();
        sim
    }

    /// Has the swarm reach the newest format, as at the end of an upgrade. From then on the managers compare their histories.
    pub(super) async fn raise_format(&self) {
        let store = &self.up[&self.wait_for_leader().await].store;
        store.update(raise_format).await.unwrap();
    }

    /// Starts a manager on its disk.
    pub(super) async fn start(&mut self, id: RaftId) {
        let disk = self.disks.entry(id).or_insert_with(|| SimDisk::new(self.rng.clone()));
        let handle = disk.open();
        let disk = Storage::simulated(handle.clone(), &name(id), cipher(), Arc::new(handle)).unwrap();
        self.starts += 1;
        let wire = Arc::new(self.net.wire(id, self.starts));
        let raft = Raft::start(id, disk, wire, self.timing.clone()).await.unwrap();
        self.net.plug(raft.clone(), self.starts);
        let store = raft.store(Clock::new(|| Timestamp::UNIX_EPOCH));
        self.up.insert(id, RunningManager { raft, store });
    }

    /// Takes a manager's power.
    pub(super) fn crash(&mut self, id: RaftId) {
        if let Some(up) = self.up.remove(&id) {
            self.net.unplug(id);
            self.disks[&id].crash();
            self.ending.spawn(async move { up.raft.stop().await });
        }
    }

    pub(super) fn statuses(&self) -> impl Iterator<Item = Status> {
        self.up.values().map(|up| up.raft.status())
    }

    /// Who leads: the one of the highest term, if several think so.
    pub(super) fn leader(&self) -> Option<RaftId> {
        self.statuses().filter(|it| it.leads().is_some()).max_by_key(|it| it.term).map(|it| it.id)
    }

    pub(super) async fn wait_for_leader(&self) -> RaftId {
        self.wait("a leader", |sim| sim.leader().is_some()).await;
        self.leader().unwrap()
    }

    pub(super) async fn wait(&self, what: &str, is: impl Fn(&Self) -> bool) {
        let looking = async {
            while !is(self) {
                sleep(Duration::from_millis(10)).await;
            }
        };
        let found = timeout(Duration::from_secs(60), looking).await;
        let statuses: Vec<_> = self.statuses().collect();
        assert!(found.is_ok(), "no {what} in a minute: {statuses:#?}");
    }

    /// Gives all managers a vote again; whatever change of votes broke off is ended first.
    async fn have_all_vote(&self) {
        let raft = &self.up.values().next().unwrap().raft;
        let once = async |id: RaftId| {
            raft.finish_joint_consensus().await?;
            raft.promote(id).await?;
            raft.finish_joint_consensus().await
        };
        for id in self.disks.keys() {
            let mut last = None;
            let given = async {
                while let Err(error) = once(*id).await {
                    last = Some(error);
                    sleep(Duration::from_millis(10)).await;
                }
            };
            let is_given = timeout(Duration::from_secs(60), given).await.is_ok();
            let states: Vec<_> = self.up.values().map(|up| (up.raft.status(), up.raft.followers())).collect();
            assert!(is_given, "manager {id} gets no vote in a minute: {last:?}\n{states:#?}");
        }
    }

    /// Waits until all managers have the same, and agree who leads; returns it.
    pub(super) async fn converge(&self) -> View {
        self.wait("agreement", |sim| {
            let statuses: Vec<_> = sim.statuses().collect();
            let first = &statuses[0];
            assert!(statuses.iter().all(|it| it.stopped.is_none()), "{statuses:#?}");
            first.leader.is_some()
                && statuses.iter().all(|it| {
                    it.leader == first.leader
                        && it.applied == first.last
                        && it.last == first.last
                        && it.voters == first.voters
                })
        })
        .await;
        let contents = |view: &View| {
            let mut bytes = Vec::new();
            backup(view, &mut bytes).unwrap();
            String::from_utf8(bytes).unwrap()
        };
        let views: Vec<View> = self.up.values().map(|up| up.store.view()).collect();
        assert!(views.iter().all(|view| contents(view) == contents(&views[0])), "managers differ");
        views[0].clone()
    }
}

fn raise_format(tx: &mut mesh_daemon::store::Tx) -> Result<(), Error> {
    if tx.cluster().is_some() { Ok(()) } else { tx.create(Cluster::new(ClusterId::from_u128(1))) }
}

pub(super) fn config(number: u128) -> Config {
    let annotations = Annotations::named(format!("op{number}"));
    Config::new(ConfigId::from_u128(number), PayloadSpec { annotations, ..PayloadSpec::default() })
}

/// Writes the register, and an object of its own so that the write can be found again; returns its version.
pub(super) async fn write(store: &Store, number: u128) -> Result<u64, Error> {
    let run = |tx: &mut mesh_daemon::store::Tx| {
        tx.create(config(number))?;
        tx.modify::<Service>(REGISTER, |register| register.allocation_error = format!("op{number}"))
    };
    store.update(run).await?;
    let unseen = || Error::Refused("it has happened, but this manager does not show it".to_owned());
    store.view().configs().get(ConfigId::from_u128(number)).map(|it| it.meta.version.0).ok_or_else(unseen)
}

fn value(view: &View) -> String {
    view.services().get(REGISTER).map_or(String::new(), |register| register.allocation_error.clone())
}

/// One client: writes and reads at whichever manager, until the time is over.
async fn client(sim: Arc<tokio::sync::Mutex<Simulation>>, history: Arc<Mutex<History>>, number: u128, until: Instant) {
    let start = sim.lock().await.started_at;
    let rng = sim.lock().await.rng.clone();
    let mut count = 0;
    while Instant::now() < until {
        sleep(Duration::from_millis(rng.of(1..200))).await;
        let store = {
            let sim = sim.lock().await;
            let ids: Vec<_> = sim.up.keys().copied().collect();
            let id = rng.pick(&ids);
            id.map(|id| (id, sim.up[&id].store.clone()))
        };
        let Some((at, store)) = store else { continue };
        let began = start.elapsed();
        let reads = rng.percent(30);
        if reads {
            if let Ok(view) = store.fresh_view().await {
                history.lock().unwrap().read(began, start.elapsed(), (at, view.version().0), value(&view));
            }
            continue;
        }
        count += 1;
        // The upgrade ends amid the faults, so that managers learn of it by the log and by snapshots.
        if rng.percent(10) {
            let _later = store.update(raise_format).await;
        }
        let operation = number * 1_000_000 + count;
        match write(&store, operation).await {
            Ok(version) => {
                let mut history = history.lock().unwrap();
                history.wrote(began, start.elapsed(), (at, version), format!("op{operation}"));
            }
            Err(Error::Rejected(_)) => {} // surely not happened: others were faster, again and again
            Err(_) => history.lock().unwrap().unknown += 1,
        }
    }
}

/// Does one thing to the cluster.
async fn disturb(sim: &mut Simulation) {
    let rng = sim.rng.clone();
    let roll = rng.of(0..14);
    let all: Vec<RaftId> = sim.disks.keys().copied().collect();
    let one = rng.pick(&all).unwrap();
    let other = rng.pick(&all).unwrap();
    match roll {
        0 => {
            let mut side = all.clone();
            rng.shuffle(&mut side);
            let (left, right) = side.split_at(all.len() / 2);
            for (a, b) in left.iter().flat_map(|a| right.iter().map(move |b| (*a, *b))) {
                sim.net.cut(a, b);
                sim.net.cut(b, a);
            }
        }
        1 => sim.net.cut(one, other),
        2 => {
            sim.net.cut(one, other);
            sim.net.cut(other, one);
        }
        3 => all.iter().for_each(|id| sim.net.cut(one, *id)),
        4 | 5 => sim.net.heal(),
        6 => sim.crash(one),
        7 => {
            let leader = sim.leader().unwrap_or(one);
            sim.crash(leader);
        }
        8 => sim.net.set_conditions(10, 10, 60),
        9 => sim.net.set_conditions(0, 0, 2),
        10 => sim.disks[&one].slow(80),
        11 | 12 => {
            // Who asks, or who leads, may fail before it is done.
            let Some(asked) = sim.up.get(&other).map(|up| up.raft.clone()) else { return };
            let gets_vote = rng.percent(60);
            sim.ending.spawn(async move {
                let change = async { if gets_vote { asked.promote(one).await } else { asked.demote(one).await } };
                let _broken_off = timeout(Duration::from_secs(2), change).await;
            });
        }
        _ => sim.disks.values().for_each(|disk| disk.slow(0)),
    }
    // Who is down comes back, sooner or later.
    let down: Vec<RaftId> = all.into_iter().filter(|id| !sim.up.contains_key(id)).collect();
    for id in down {
        if rng.percent(50) {
            sim.start(id).await;
        }
    }
}

/// Plays one seed to its end.
async fn play(rng: SeededRng) -> (usize, usize) {
    let voters = rng.of(1..3) * 2 + 1;
    let sim = Simulation::with_voters(rng.clone(), voters).await;
    let sim = Arc::new(tokio::sync::Mutex::new(sim));
    let history = Arc::new(Mutex::new(History::default()));
    let until = Instant::now() + FAULT_DURATION;
    let mut clients = JoinSet::new();
    for number in 1..=4 {
        clients.spawn(client(Arc::clone(&sim), Arc::clone(&history), number, until));
    }
    while Instant::now() < until {
        sleep(Duration::from_millis(rng.of(50..800))).await;
        let mut sim = sim.lock().await;
        disturb(&mut sim).await;
        for (term, id) in sim.statuses().filter_map(|it| it.leads().map(|term| (term, it.id))) {
            history.lock().unwrap().leads(term, id);
        }
    }
    {
        let mut sim = sim.lock().await;
        sim.net.heal();
        sim.net.set_conditions(0, 0, 2);
        sim.disks.values().for_each(|disk| disk.slow(0));
        let all: Vec<RaftId> = sim.disks.keys().copied().collect();
        for id in all.into_iter().filter(|id| !sim.up.contains_key(id)).collect::<Vec<_>>() {
            sim.start(id).await;
        }
    }
    while let Some(ended) = clients.join_next().await {
        ended.unwrap();
    }
    let sim = sim.lock().await;
    sim.have_all_vote().await;
    let view = sim.converge().await;
    let history = history.lock().unwrap();
    let values: BTreeMap<u64, String> =
        view.configs().iter().map(|it| (it.meta.version.0, it.spec.annotations.name.clone())).collect();
    for (version, value) in history.acknowledged() {
        assert_eq!(values.get(&version).map(String::as_str), Some(value), "an acknowledged write is lost");
    }
    history.check(&values);
    (history.writes(), history.unknown)
}

#[test]
fn raft_managers_lose_no_acknowledged_write_and_agree_again_whatever_befalls_them() {
    let played = play_seeds(Duration::from_secs(25), |seed| {
        let mut done = (0, 0);
        simulate(seed, |rng| async { done = play(rng).await });
        done
    });
    let (runs, writes) = (played.len(), played.iter().map(|(writes, _)| writes).sum::<usize>());
    let unknown: usize = played.iter().map(|(_, unknown)| unknown).sum();
    println!("{runs} seeds, {writes} writes acknowledged, {unknown} of unknown outcome");
    assert!(writes > 5 * runs, "the clusters hardly worked: {writes} writes in {runs} runs");
}
