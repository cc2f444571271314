//! Two to five machines, their gossip and a router, under faults drawn from a seed. `MESH_SEED` replays one, and prints its states.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 200));
const TICK: Duration = Duration::from_millis(100);
/// Times in ticks: until gossip misses a node, until a probe has its result, and the restart grace.
const DETECTION: u32 = 6;
const PROBE: u32 = 3;
const GRACE: u32 = 600;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Condition {
    #[default]
    Sound,
    Off,
    /// Its daemon is stopped since this tick.
    Away(u32),
    Mute,
    Deaf,
}

#[derive(Default)]
struct Node {
    condition: Condition,
    /// Gossip passes only within a side. ARP, pings and clients pass between all.
    side: u8,
    is_drained: bool,
    has_broken_hook: bool,
    machine: Option<Machine>,
    generation: u64,
    is_held: bool,
    offer: Option<Offer>,
    /// For each other node: when it last answered, with its generation and offer.
    heard: [Option<(u32, u64, Option<Offer>)>; 5],
    probes_since: Option<u32>,
    hook_ends_at: Option<u32>,
}

struct World {
    seed: u64,
    chance: StdRng,
    start: Instant,
    tick: u32,
    has_hook: bool,
    nodes: Vec<Node>,
    /// The node without which a side lacks a service.
    database: Option<usize>,
    /// Where the router or the cloud leads the clients, and how often that has changed.
    router: (usize, u32),
}

impl Node {
    fn sends(&self) -> bool {
        !matches!(self.condition, Condition::Off | Condition::Mute)
    }

    fn talks(&self) -> bool {
        self.sends() && self.condition != Condition::Deaf
    }
}

impl World {
    fn settled(seed: u64) -> Self {
        let mut chance = StdRng::seed_from_u64(seed);
        let nodes = Vec::from_iter((0..chance.random_range(2..=5)).map(|_| Node::default()));
        let (has_hook, database) =
            (chance.random(), chance.random::<bool>().then(|| chance.random_range(0..nodes.len())));
        let mut world =
            Self { seed, chance, start: Instant::now(), tick: 0, has_hook, nodes, database, router: (0, 0) };
        world.run(300);
        world
    }

    fn id(&self, at: usize) -> NodeId {
        NodeId::from_u128(u128::from(self.seed) << 8 | at as u128)
    }

    fn run(&mut self, ticks: u32) {
        for _ in 0..ticks {
            self.tick += 1;
            (0..self.nodes.len()).for_each(|at| self.gossip(at));
            (0..self.nodes.len()).for_each(|at| self.step(at));
        }
    }

    /// A node that was taken for dead returns with a new generation.
    fn gossip(&mut self, at: usize) {
        for other in (0..self.nodes.len()).filter(|other| *other != at) {
            let (own, peer) = (&self.nodes[at], &self.nodes[other]);
            let age = own.heard[other].map(|(tick, ..)| self.tick - tick);
            let is_late = age != Some(3) && self.chance.random_ratio(1, 3);
            if own.machine.is_some() && own.talks() && peer.talks() && own.side == peer.side && !is_late {
                self.nodes[other].generation += u64::from(age >= Some(DETECTION));
                self.nodes[at].heard[other] = Some((self.tick, self.nodes[other].generation, self.nodes[other].offer));
            }
        }
    }

    fn others(&self, at: usize) -> Others {
        let mut others = Others { count: self.nodes.len() - 1, ..Others::default() };
        for other in (0..self.nodes.len()).filter(|other| *other != at) {
            let (node, heard) = (self.id(other), self.nodes[at].heard[other]);
            others.has_unknown |= heard.is_none();
            let Some((tick, generation, offer)) = heard.filter(|(tick, ..)| self.tick - tick < DETECTION) else {
                continue;
            };
            let is_absent = matches!(self.nodes[other].condition, Condition::Away(_));
            others.present.insert((node, generation));
            others.suspects += usize::from(self.tick - tick >= 3);
            others.candidates.extend(offer.filter(|it| it.holds || !is_absent).map(|offer| Candidate {
                node,
                offer,
                is_absent,
            }));
        }
        others
    }

    fn step(&mut self, at: usize) {
        let (tick, now, id) = (self.tick, self.start + TICK * self.tick, self.id(at));
        let answers = |(other, it): (usize, &Node)| {
            other != at && it.is_held && it.talks() && (!self.has_hook || self.router.0 == other)
        };
        let (others, has_rival) = (self.others(at), self.nodes.iter().enumerate().any(answers));
        let has_database =
            self.database.map(|home| home == at || others.present.iter().any(|(node, _)| *node == self.id(home)));
        let node = &mut self.nodes[at];
        if let Condition::Off | Condition::Away(_) = node.condition {
            let lasts = matches!(node.condition, Condition::Away(since) if tick - since < GRACE);
            (node.is_held, node.offer) = (node.is_held && lasts, node.offer.filter(|_| lasts));
            (node.machine, node.heard, node.probes_since, node.hook_ends_at) = Default::default();
            return;
        }
        node.generation += u64::from(node.machine.is_none());
        let result = if node.has_broken_hook || !node.talks() { HookState::Failed(1) } else { HookState::Done };
        let seen = Observation {
            others: &others,
            fitness: Fitness {
                is_reluctant: node.is_drained,
                lacks_service: has_database == Some(false),
                others_lack_service: has_database == Some(true),
                ..Fitness::default()
            },
            has_link: true,
            is_held: node.is_held,
            is_served: true,
            generation: node.generation,
            hears: node.heard.iter().flatten().any(|(heard, ..)| tick - heard < 4),
            gateway: Some(node.talks()),
            rival: node.probes_since.filter(|since| tick - since >= PROBE).map(|_| has_rival && node.talks()),
            hook: node.hook_ends_at.take_if(|end| *end <= tick).map(|_| result),
        };
        let machine = node.machine.get_or_insert_with(|| Machine::new(ADDRESS, id, self.has_hook, now));
        let (before, effects) = (std::mem::discriminant(&machine.state), machine.step(&seen, now));
        if before != std::mem::discriminant(&machine.state) || effects.announces || seen.hook.is_some() {
            trace(format_args!("{tick} node {at}: {:?} {effects:?}", machine.state));
        }
        (node.is_held, node.offer) = (machine.holds(), effects.offer.ok());
        node.probes_since = node.probes_since.or(Some(tick)).filter(|_| effects.probes);
        node.hook_ends_at = match effects.hook {
            HookCommand::Start => Some(tick + self.chance.random_range(1..20)),
            HookCommand::Continue => node.hook_ends_at,
            HookCommand::Stop => None,
        };
        assert!(
            effects.hook != HookCommand::Start || seen.side().is_ge(),
            "seed {}: a minority runs its hook",
            self.seed
        );
        if if self.has_hook { seen.hook == Some(HookState::Done) } else { effects.announces && node.sends() } {
            self.router = (at, self.router.1 + u32::from(self.router.0 != at));
        }
    }

    fn disturb(&mut self) {
        for _ in 0..self.chance.random_range(1..8) {
            let (at, fault) = (self.chance.random_range(0..self.nodes.len()), self.chance.random_range(0..10));
            let node = &mut self.nodes[at];
            match fault {
                0 => node.is_drained ^= true,
                1 => node.has_broken_hook ^= true,
                2..5 => node.side = fault as u8 - 2,
                _ => {
                    node.condition =
                        [Condition::Sound, Condition::Off, Condition::Away(self.tick), Condition::Mute, Condition::Deaf]
                            [fault - 5]
                }
            }
            trace(format_args!("{} node {at}: fault {fault}", self.tick));
            let ticks = 1 << self.chance.random_range(0..9);
            self.run(ticks);
        }
    }

    #[track_caller]
    fn assert_one_holder(&self) {
        let holders = Vec::from_iter((0..self.nodes.len()).filter(|at| self.nodes[*at].is_held));
        assert_eq!(holders, [self.router.0], "seed {}, tick {}", self.seed, self.tick);
    }
}

fn trace(line: std::fmt::Arguments<'_>) {
    if std::env::var_os("MESH_SEED").is_some() {
        println!("{line}");
    }
}

fn worlds() -> impl Iterator<Item = World> {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    number("MESH_SEED").map_or(0..number("MESH_SEEDS").unwrap_or(100), |seed| seed..seed + 1).map(World::settled)
}

#[test]
fn after_any_faults_one_node_holds_and_the_router_points_to_it() {
    for mut world in worlds() {
        world.disturb();
        world.nodes.iter_mut().for_each(|it| (it.condition, it.side, it.has_broken_hook) = Default::default());
        trace(format_args!("{} healed", world.tick));
        // A hook may be in its longest backoff.
        world.run(if world.has_hook { 800 } else { 120 });
        world.assert_one_holder();
    }
}

#[test]
fn under_constant_conditions_moves_end() {
    for mut world in worlds() {
        world.disturb();
        world.run(2000);
        let router = world.router;
        world.run(2000);
        assert_eq!(world.router, router, "seed {}", world.seed);
    }
}

#[test]
fn a_restart_of_a_daemon_moves_nothing_and_a_drain_leaves_no_gap() {
    for mut world in worlds() {
        let (router, at) = (world.router, world.chance.random_range(0..world.nodes.len()));
        for condition in [Condition::Away(world.tick), Condition::Sound] {
            world.nodes[at].condition = condition;
            for _ in 0..world.chance.random_range(1..400) {
                world.run(1);
                world.assert_one_holder();
            }
        }
        assert_eq!(world.router, router, "seed {}", world.seed);
        world.nodes[router.0].is_drained = true;
        for _ in 0..300 {
            world.run(1);
            assert!(world.nodes[world.router.0].is_held, "seed {}, tick {}", world.seed, world.tick);
        }
        world.assert_one_holder();
        assert_ne!(world.router.0, router.0, "seed {}", world.seed);
    }
}

#[test]
fn a_standby_has_the_clients_within_a_second_of_a_power_cut() {
    for mut world in worlds().filter(|world| !world.has_hook) {
        world.nodes[world.router.0].condition = Condition::Off;
        world.run(9);
        world.assert_one_holder();
    }
}

/// It finds the others dead one by one, the holder first, and they still hear its offers.
#[test]
fn no_holder_yields_to_a_deaf_node_without_a_gateway() {
    for mut world in worlds().filter(|world| world.nodes.len() > 2) {
        let (holder, now) = (world.router.0, world.start + TICK * (world.tick + 1));
        let deaf = (holder + 1) % world.nodes.len();
        let ([holder_id, deaf_id], mut others) = ([holder, deaf].map(|at| world.id(at)), world.others(deaf));
        others.present.retain(|(node, _)| *node != holder_id);
        others.candidates.retain(|it| it.node == deaf_id);
        others.suspects = 0;
        let seen = Observation {
            others: &others,
            fitness: Fitness::default(),
            has_link: true,
            is_held: false,
            is_served: true,
            generation: world.nodes[deaf].generation,
            hears: false,
            gateway: None,
            rival: None,
            hook: None,
        };
        let offer = world.nodes[deaf].machine.as_mut().unwrap().step(&seen, now).offer.unwrap();
        let offers = [(holder_id, world.nodes[holder].offer.unwrap()), (deaf_id, offer)];
        let candidates = offers.map(|(node, offer)| Candidate { node, offer, is_absent: false });
        assert_eq!(decide(ADDRESS, holder_id, &candidates), Decision::Hold, "seed {}", world.seed);
    }
}
