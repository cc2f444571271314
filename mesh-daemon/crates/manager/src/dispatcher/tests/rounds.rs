//! Rounds share their work among the nodes, and leave each with its whole set.

use std::collections::BTreeSet;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::*;
use crate::dispatcher::rounds::{MAX_EARLY_UPDATES, PAUSE_PER_NODE, Request, Rounds};
use crate::dispatcher::updates::{Encoder, MIN_SHARED_CHANGES, Reader, Update};

/// The size of the swarm that the rounds are planned for.
const NODES: usize = 1000;
const PAUSE: Duration = PAUSE_PER_NODE.saturating_mul(NODES as u32);
const BURST: u128 = MIN_SHARED_CHANGES as u128;

/// The sessions of some nodes, on a clock of their own.
struct Swarm {
    world: Fixture,
    rounds: Rounds,
    now: Instant,
    /// The nodes that wait for an answer.
    asking: BTreeMap<NodeId, oneshot::Receiver<Update>>,
    encoded: usize,
    /// The bytes that each node has received.
    received: BTreeMap<NodeId, usize>,
}

impl Swarm {
    /// Each node has a task of a service of its own, and has had a round just now. Those with odd numbers are of version 0.4.
    fn new(nodes: u128) -> Self {
        let mut world = Fixture::new();
        for number in 1..=nodes {
            world.known.insert(node_id(number), Default::default());
            if number > 2 {
                world.write(|tx| tx.create(Node::new(node_id(number), Role::Worker)));
            }
            world.service(number, number, 0);
            world.replica(number, number, number);
        }
        let (rounds, asking, received) = Default::default();
        let mut swarm = Self { world, rounds, now: Instant::now(), asking, encoded: 0, received };
        swarm.settle();
        (swarm.encoded, swarm.received) = Default::default();
        swarm
    }

    fn ask(&mut self, node: NodeId) {
        self.asking.entry(node).or_insert_with(|| {
            let (reply, answer) = oneshot::channel();
            let reader =
                Reader { node, since: self.world.known[&node].0, reads_zstd: node.to_u128().is_multiple_of(2) };
            self.rounds.request(1, Request { reader, reply });
            answer
        });
    }

    fn ask_all(&mut self) {
        Vec::from_iter(self.world.known.keys().copied()).into_iter().for_each(|node| self.ask(node));
    }

    /// Returns the numbers of the nodes that are answered after this time.
    fn wait(&mut self, time: Duration) -> Vec<u128> {
        self.now += time;
        let touched = self.world.assignment_set.take_touched();
        let (feed, mut encoder) = (self.world.assignment_set.feed(), Encoder::default());
        self.rounds.plan(feed, touched, NODES, self.now);
        let mut answered = Vec::new();
        while let Some(Request { reader, .. }) = self.rounds.take_ready() {
            let Update { version, is_complete, chunks } = encoder.update(feed, reader);
            let (since, assignments) = self.world.known.get_mut(&reader.node).unwrap();
            if is_complete {
                *assignments = Assignments::default();
            }
            for (at, body) in chunks.iter().cloned().enumerate() {
                *self.received.entry(reader.node).or_default() += body.len();
                let (batch, _) =
                    Batch::read(&if reader.reads_zstd { rpc::decompress(body).unwrap() } else { body }).unwrap();
                assert_eq!(batch.more, at + 1 < chunks.len());
                assignments.apply(batch);
            }
            *since = version;
            self.asking.remove(&reader.node);
            answered.push(reader.node.to_u128());
        }
        self.encoded += encoder.encoded;
        answered
    }

    fn settle(&mut self) {
        self.ask_all();
        self.wait(PAUSE);
        self.ask_all();
    }

    fn stop(&mut self, task: u128) {
        self.world.change(task, |task| task.desired_state = TaskState::Shutdown);
    }
}

#[test]
fn a_burst_is_encoded_once_for_all_nodes_and_compressed_for_those_that_read_it() {
    let mut swarm = Swarm::new(50);
    (100..200).for_each(|number| swarm.world.task(number, 1, TaskState::Running));
    swarm.settle();
    assert_eq!(swarm.encoded, 200, "each backend once, and each task for its node");
    let [plain, compressed] = [3, 4].map(|number| swarm.received[&node_id(number)]);
    assert!(compressed < plain / 5, "{compressed} of {plain} bytes");
}

#[test]
fn only_the_progress_of_its_tasks_reaches_a_node_before_the_round() {
    let mut swarm = Swarm::new(4);
    swarm.stop(1);
    swarm.stop(2);
    swarm.world.task(102, 2, TaskState::Assigned);
    swarm.world.task(103, 3, TaskState::Assigned);
    assert_eq!(swarm.wait(PAUSE / 2), [1], "peers must learn the address of a new task first");
    swarm.ask_all();
    assert_eq!(swarm.wait(PAUSE / 2), [2, 3, 4]);
}

#[test]
fn a_node_that_has_missed_a_round_does_not_wait_for_the_next() {
    let mut swarm = Swarm::new(2);
    swarm.stop(1);
    assert_eq!(swarm.wait(Duration::ZERO), [1]);
    swarm.stop(2);
    assert_eq!(swarm.wait(PAUSE), [2]);
    swarm.ask_all();
    assert_eq!(swarm.wait(Duration::ZERO), [1]);
}

#[test]
fn few_nodes_are_answered_between_two_rounds() {
    let mut swarm = Swarm::new(50);
    (1..=50).for_each(|task| swarm.stop(task));
    assert_eq!([Duration::ZERO, PAUSE].map(|time| swarm.wait(time).len()), [MAX_EARLY_UPDATES, 50 - MAX_EARLY_UPDATES]);
}

#[test]
fn the_ends_of_drains_hold_no_change_back_for_longer_than_a_pause() {
    let mut swarm = Swarm::new(2);
    swarm.wait(10 * PAUSE);
    swarm.world.task(100, 1, TaskState::Assigned);
    let answered = [0, 1, 1, 1, 1].map(|quarters| {
        swarm.rounds.note_drained(swarm.now);
        swarm.wait(quarters * PAUSE / 4).len()
    });
    assert_eq!(answered, [0, 0, 0, 0, 2]);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn each_node_has_its_whole_set_after_each_update(
        steps in prop::collection::vec((0..9_u8, 1..5_u128, 1..5_u128, 0..4_u128), 0..40),
    ) {
        let (mut swarm, mut tasks) = (Swarm::new(4), BTreeSet::new());
        (1..4).for_each(|service| swarm.world.service(service, service, 1));
        for (what, service, node, group) in steps {
            let first = 10 + group * BURST;
            match what {
                0 => swarm.world.service(service, node, usize::from(group > 0)),
                1 | 2 => swarm.ask(node_id(node)),
                3 => swarm.ask_all(),
                4 if tasks.contains(&first) => swarm.stop(first),
                5 => swarm.world.assignment_set.let_stop(TaskId::from_u128(first)),
                _ => for number in first..first + if what == 6 { 1 } else { BURST } {
                    if tasks.insert(number) {
                        swarm.world.replica(number, service, node);
                    } else {
                        tasks.remove(&number);
                        swarm.world.write(|tx| tx.remove::<Task>(TaskId::from_u128(number)));
                    }
                },
            }
            for node in swarm.wait(PAUSE / 3).into_iter().map(node_id) {
                let whole = swarm.world.assignment_set.changes_since(node, 0).set;
                let has = swarm.world.known[&node].1.clone().into_items().map(|item| item.hash());
                prop_assert_eq!(Vec::from_iter(has), Vec::from_iter(whole.iter().map(|item| item.hash())));
            }
        }
        swarm.settle();
        let version = swarm.world.assignment_set.version();
        prop_assert!(swarm.world.known.values().all(|(since, _)| *since == version));
    }
}
