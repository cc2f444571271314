//! A swarm's control plane in one process, on a virtual clock: the proof of the rules in `manager::leader::roles`.
//!
//! Certificates, TLS, RPC, Raft, roles, sessions and controllers are the daemon's own. A seed draws steps, each a command of an
//! operator under a fault; `invariants` says what must hold. `MESH_SEED=N` plays one seed, `MESH_SEEDS=N` N seeds.
//! `cargo xtask test mutants` takes each rule out of the code, and expects this to fail.

mod invariants;
mod machine;
mod net;

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use self::machine::{Console, Machine};
use self::net::{Link, Net};
use crate::model::clock::Clock;
use crate::model::cluster::Cluster;
use crate::model::id::{ConfigId, ServiceId};
use crate::model::meta::Annotations;
use crate::model::node::{Node, Role};
use crate::model::payload::{Config, Payload, PayloadSpec};
use crate::model::service::{Service, ServiceMode, ServiceSpec};

const MACHINES: u8 = 4;
const STEPS: usize = 20;
const REPLICAS: u64 = 3;
/// Minimum duration of a fault, and the timeout of a command. Too short for a node to be marked down.
const FAULT_DURATION: Duration = Duration::from_secs(5);

/// What goes wrong while a command is carried out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    None,
    /// The port of the machine that is to become a manager is closed.
    ClosedPort,
    /// This machine's daemon is stopped.
    Dead(usize),
    /// The leader is partitioned.
    CutLeader,
    /// The leader's daemon dies this many milliseconds after the command.
    LeaderDies(u64),
    /// Followers respond so late that the leader's writes have an unknown outcome.
    SlowFollowers,
}

/// What an operator does, and to which machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Command {
    Join(usize, Role),
    Promote(usize),
    Demote(usize),
    Remove(usize),
    Renew(usize),
    Deploy,
    /// More data than fits into one Raft message.
    LargeConfigs,
}

struct Simulation {
    rng: StdRng,
    net: Arc<Net>,
    clock: Clock,
    machines: Vec<Machine>,
    /// Writes that a manager acknowledged.
    acknowledged: Vec<ConfigId>,
}

impl Simulation {
    async fn new(seed: u64) -> Self {
        let (net, born) = (Arc::default(), Instant::now());
        let clock = Clock::new(move || Timestamp::constant(1_800_000_000, 0) + born.elapsed());
        let mut machines: Vec<_> = (0..MACHINES).map(|number| Machine::new(number + 10, &net, &clock)).collect();
        machines[0].init().await;
        Self { rng: StdRng::seed_from_u64(seed), net, clock, machines, acknowledged: Vec::new() }
    }

    fn consoles(&self) -> impl Iterator<Item = (usize, Console)> {
        self.machines.iter().enumerate().filter_map(|(at, machine)| Some((at, machine.console()?)))
    }

    /// The leader with the highest term.
    fn leader(&self) -> Option<(usize, Console)> {
        let term = |(_, console): &(usize, Console)| console.raft.status().leads();
        self.consoles().filter(|it| term(it).is_some()).max_by_key(term)
    }

    fn draw(&mut self) -> (Command, Fault) {
        let [one, other] = [(); 2].map(|()| self.rng.random_range(0..self.machines.len()));
        let of_one = match (self.machines[one].node, self.machines[one].console()) {
            (None, _) => {
                [Role::Worker, Role::Worker, Role::Manager, Role::Manager].map(|role| Command::Join(one, role))
            }
            (Some(_), None) => {
                [Command::Promote(one), Command::Promote(one), Command::Promote(one), Command::Remove(one)]
            }
            (Some(_), Some(_)) => [Command::Demote(one), Command::Renew(one), Command::Renew(one), Command::Deploy],
        };
        let command =
            *[&of_one[..], &of_one, &[Command::Deploy, Command::LargeConfigs]].concat().choose(&mut self.rng).unwrap();
        let targeted = match command {
            Command::Join(..) | Command::Promote(_) => Fault::ClosedPort,
            Command::Demote(_) => Fault::Dead(other),
            Command::Remove(_) | Command::Renew(_) => Fault::CutLeader,
            Command::Deploy => Fault::SlowFollowers,
            Command::LargeConfigs => Fault::None,
        };
        let dies = Fault::LeaderDies(1 << self.rng.random_range(0..12));
        let faults = [Fault::None, Fault::Dead(other), Fault::CutLeader, dies, Fault::SlowFollowers];
        (command, if self.rng.random_bool(0.5) { targeted } else { *faults.choose(&mut self.rng).unwrap() })
    }

    fn impair(&self, machine: usize, link: Link) {
        self.net.faults.lock().insert(self.machines[machine].address.ip(), link);
    }

    async fn play(&mut self, command: Command, fault: Fault) {
        let (leader, end) = (self.leader().unwrap().0, Instant::now() + FAULT_DURATION);
        let managers = self.consoles().count();
        match (fault, command) {
            (Fault::ClosedPort, Command::Join(machine, _) | Command::Promote(machine)) => {
                self.impair(machine, Link::Closed)
            }
            (Fault::Dead(machine), _) => self.machines[machine].stop().await,
            (Fault::CutLeader, _) => self.impair(leader, Link::Cut),
            _ => {}
        }
        let has_quorum = 2 * self.consoles().count() > managers;
        let asked = self.consoles().collect::<Vec<_>>().choose(&mut self.rng).cloned();
        if let Some((at, console)) = asked {
            // The outcome is checked after convergence.
            let _unknown = timeout(FAULT_DURATION, self.command(command, at, &console)).await;
        }
        if let Fault::LeaderDies(after_ms) = fault {
            sleep(Duration::from_millis(after_ms)).await;
            self.machines[leader].stop().await;
        }
        if fault == Fault::SlowFollowers {
            let late = Link::Slow(Duration::from_millis(self.rng.random_range(400..1500)));
            (0..self.machines.len()).filter(|at| *at != leader).for_each(|at| self.impair(at, late));
        }
        sleep_until(end).await;
        self.check_votes();
        if has_quorum && matches!(fault, Fault::None | Fault::ClosedPort | Fault::Dead(_)) {
            self.check_quorum().await;
        }
        self.net.faults.lock().clear();
        for machine in &mut self.machines {
            machine.start().await;
        }
    }

    async fn command(&mut self, command: Command, at: usize, console: &Console) -> Option<()> {
        let set_role = async |node, role| {
            console.store.update(|tx| tx.modify::<Node>(node, |node| node.spec.role = role)).await.ok()
        };
        match command {
            Command::Join(machine, role) => {
                let (view, manager) = (console.store.view(), self.machines[at].address);
                let tokens = &view.cluster()?.root_ca.join_tokens;
                let token = if role == Role::Manager { &tokens.manager } else { &tokens.worker };
                self.machines[machine].join(manager, token).await;
            }
            Command::Promote(machine) => set_role(self.machines[machine].node?, Role::Manager).await?,
            Command::Demote(machine) => {
                let node = self.machines[machine].node?;
                console.node_streams.check_demotion(node).await.ok()?;
                set_role(node, Role::Worker).await?;
            }
            Command::Remove(machine) => {
                let (node, now) = (self.machines[machine].node?, self.clock.now());
                let removed = console.store.update(|tx| {
                    let (node, cluster) = (tx.find::<Node>(node)?, tx.cluster().unwrap().id);
                    tx.modify::<Cluster>(cluster, |cluster| cluster.remember_removed(&node, now))?;
                    tx.remove::<Node>(node.id)
                });
                removed.await.ok()?;
            }
            Command::Renew(machine) => self.machines[machine].renew(),
            Command::Deploy => {
                let id = ServiceId::random(&mut self.rng);
                let (annotations, mode) =
                    (Annotations::named(id.to_string()), ServiceMode::Replicated { replicas: REPLICAS });
                let service = Service::new(id, ServiceSpec { annotations, mode, ..ServiceSpec::default() });
                console.store.update(|tx| tx.create(service.clone())).await.ok()?;
            }
            Command::LargeConfigs => {
                self.write(console, 400_000).await?;
                self.write(console, 400_000).await?;
            }
        }
        Some(())
    }

    async fn write(&mut self, console: &Console, bytes: usize) -> Option<()> {
        let id = ConfigId::random(&mut rand::rng());
        let (annotations, data) = (Annotations::named(id.to_string()), Payload(vec![7; bytes]));
        let config = Config::new(id, PayloadSpec { annotations, data, ..PayloadSpec::default() });
        console.store.update(|tx| tx.create(config.clone())).await.ok()?;
        self.acknowledged.push(id);
        Some(())
    }
}

async fn play(seed: u64) {
    let mut world = Simulation::new(seed).await;
    world.settle().await;
    // Odd seeds start with a long log and three managers, so that leadership can move; even seeds with a new swarm.
    let opening =
        [Command::Deploy, Command::LargeConfigs, Command::Join(1, Role::Manager), Command::Join(2, Role::Manager)];
    let mut opening = opening.into_iter().take(if seed % 2 == 1 { 4 } else { 1 });
    for step in 0..STEPS {
        let (command, fault) = opening.next().map_or_else(|| world.draw(), |command| (command, Fault::None));
        println!("MESH_SEED={seed}, step {step}: {command:?} under {fault:?}");
        world.play(command, fault).await;
        world.settle().await;
    }
    for machine in &mut world.machines {
        machine.stop().await;
    }
}

#[test]
fn managers_come_and_go_in_any_order_and_the_swarm_keeps_its_rules() {
    let asked = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let first = asked("MESH_SEED").unwrap_or(1);
    let filter = tracing_subscriber::EnvFilter::try_from_default_env();
    let _log = filter
        .map(|filter| tracing::subscriber::set_default(tracing_subscriber::fmt().with_env_filter(filter).finish()));
    for seed in first..first + asked("MESH_SEEDS").unwrap_or(1) {
        crate::cluster::raft::seed_this_thread(seed);
        tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap()
            .block_on(play(seed));
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_port_is_closed_gives_the_lead_away_and_no_task_up() {
    let mut world = Simulation::new(0).await;
    for command in [Command::Join(1, Role::Manager), Command::Join(2, Role::Manager), Command::Deploy] {
        world.settle().await;
        world.play(command, Fault::None).await;
    }
    let closed = world.leader().unwrap().0;
    world.impair(closed, Link::Closed);
    sleep(Duration::from_secs(40)).await;
    assert_ne!(world.leader().unwrap().0, closed);
    world.check_quorum().await;
    world.net.faults.lock().clear();
    world.settle().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_without_a_quorum_sends_its_workers_to_the_next_one() {
    let mut world = Simulation::new(0).await;
    for (machine, role) in [(1, Role::Manager), (2, Role::Manager), (3, Role::Worker)] {
        world.settle().await;
        world.play(Command::Join(machine, role), Fault::None).await;
    }
    let (former, worker) = (world.leader().unwrap().0, &world.machines[3]);
    let status = || world.leader().unwrap().1.store.view().nodes().get(worker.node.unwrap()).unwrap().status.clone();
    let before = status();
    world.impair(former, Link::CutBut(worker.address.ip()));
    sleep(Duration::from_secs(30)).await;
    assert_ne!(world.leader().unwrap().0, former);
    assert_eq!(status(), before);
}
