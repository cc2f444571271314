//! Generated histories of a service: clients, the rule of avoidance at several ingress nodes, and that of ejection. Time passes in steps of
//! a millisecond.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use mesh_datapath::responses::{Responses, time_of};
use mesh_model::ailment::{Ailment, AilmentKind};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::examination::EXAMINATION_TIMEOUT;
use super::rule::{Doubt, Record, ejected};

const PORT: u16 = 80;
const WORKERS: usize = 4;
const SERVICE_MS: u64 = 5;
const CLIENT_TIMEOUT_MS: u64 = 1000;
const GOSSIP_MS: u64 = 100;
const SEEDS: u64 = 24;

/// What a task does with a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Conduct {
    Takes(u64),
    /// It has a worker for each, and keeps this share of requests for ever: long polls, half requests, or a sink.
    Holds {
        percent: u32,
    },
    Stuck,
    Closed,
}

const SOUND: Conduct = Conduct::Takes(SERVICE_MS);

#[derive(Clone, Copy)]
struct Request {
    ingress: usize,
    at: u64,
}

struct Task {
    conduct: Conduct,
    queue: VecDeque<Request>,
    /// With the times at which they are answered.
    served: Vec<(u64, Request)>,
    /// What each ingress node has seen, and last its own node.
    seen: Vec<Responses>,
    record: Record,
    examination: Option<(u64, Option<AilmentKind>)>,
}

#[derive(Debug, Default)]
struct Tally {
    sent: Vec<u32>,
    answered: u32,
    waited_ms: u64,
    ejected: BTreeSet<usize>,
}

impl Tally {
    fn failed(&self) -> u32 {
        self.sent.iter().sum::<u32>() - self.answered
    }

    /// The share of a task, in percent of an even one.
    fn share(&self, task: usize) -> usize {
        100 * self.sent.len() * self.sent[task] as usize / self.sent.iter().sum::<u32>() as usize
    }
}

struct World {
    random: StdRng,
    now: u64,
    ingresses: usize,
    tasks: Vec<Task>,
    out: BTreeSet<usize>,
}

fn clock(ms: u64) -> u32 {
    time_of(Duration::from_millis(ms))
}

impl Task {
    fn each_view(&mut self, request: Request, change: impl Fn(&mut Responses)) {
        let own = self.seen.len() - 1;
        [request.ingress, own].into_iter().for_each(|node| change(&mut self.seen[node]));
    }

    fn work(&mut self, now: u64, tally: &mut Tally, begun: u64) {
        for (_, request) in Vec::from_iter(self.served.extract_if(.., |(due, _)| *due <= now)) {
            self.each_view(request, |seen| {
                seen.waits.answer(clock(request.at), clock(now));
                seen.answered += 1;
            });
            if request.at >= begun && now - request.at <= CLIENT_TIMEOUT_MS {
                (tally.answered, tally.waited_ms) = (tally.answered + 1, tally.waited_ms + now - request.at);
            }
        }
        let Conduct::Takes(time) = self.conduct else { return };
        let free = WORKERS.saturating_sub(self.served.len()).min(self.queue.len());
        self.served.extend(self.queue.drain(..free).map(|request| (now + time, request)));
    }

    fn watch(&mut self, now: u64) {
        let time = Duration::from_millis(now);
        if let Some((_, found)) = self.examination.take_if(|(due, _)| *due <= now) {
            self.record.conclude(found.map(|kind| Ailment { kind, port: PORT }), time);
        }
        let own = || BTreeMap::from([(PORT, Vec::from_iter(self.seen.last().copied()))]);
        if now.is_multiple_of(200) && self.record.observe(&own(), time).is_some() {
            let timeout = EXAMINATION_TIMEOUT.as_millis() as u64;
            self.examination = Some(match self.conduct {
                Conduct::Closed => (now, Some(AilmentKind::Refuses)),
                Conduct::Stuck => (now + timeout, Some(AilmentKind::AnswersNothing)),
                Conduct::Takes(_) if !self.queue.is_empty() => (now + timeout, Some(AilmentKind::AcceptsNothing)),
                Conduct::Takes(_) | Conduct::Holds { .. } => (now, None),
            });
        }
    }
}

impl World {
    /// A sound service that has had clients. The clock of the programs wraps in some histories.
    fn new(seed: u64, tasks: usize, ingresses: usize) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let task = || Task {
            conduct: SOUND,
            queue: VecDeque::new(),
            served: Vec::new(),
            seen: vec![Responses::ZERO; ingresses + 1],
            record: Record::default(),
            examination: None,
        };
        let now = (1 << 32) / 1000 - random.random_range(0..40_000);
        let tasks = std::iter::repeat_with(task).take(tasks).collect();
        let mut world = Self { random, now, ingresses, tasks, out: BTreeSet::new() };
        world.run(3, 100);
        world
    }

    fn generated(seed: u64) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        Self::new(seed, random.random_range(2..=10), random.random_range(1..=3))
    }

    fn set(&mut self, tasks: impl IntoIterator<Item = usize>, conduct: Conduct) {
        tasks.into_iter().for_each(|task| self.tasks[task].conduct = conduct);
    }

    fn draw(&mut self, beside: &[usize]) -> Option<usize> {
        let others = Vec::from_iter((0..self.tasks.len()).filter(|it| !self.out.contains(it) && !beside.contains(it)));
        others.get(self.random.random_range(0..others.len().max(1))).copied()
    }

    fn balance(&mut self, ingress: usize) -> usize {
        let (first, now) = (self.draw(&[]).unwrap(), clock(self.now));
        let Some(second) = self.draw(&[first]) else { return first };
        let third = self.draw(&[first, second]);
        let waits = |task: Option<usize>| task.map_or(Responses::ZERO, |task| self.tasks[task].seen[ingress]).waits;
        let own = waits(Some(first));
        if !own.is_behind(now) || !own.gives_way(&waits(Some(second)), &waits(third), now) {
            return first;
        }
        self.tasks[first].seen[ingress].waits.avoided_at = now;
        second
    }

    fn send(&mut self, tally: &mut Tally) {
        let request = Request { ingress: self.random.random_range(0..self.ingresses), at: self.now };
        let number = self.balance(request.ingress);
        let task = &mut self.tasks[number];
        tally.sent[number] += 1;
        task.each_view(request, |seen| seen.waits.open(clock(request.at)));
        match task.conduct {
            Conduct::Closed => task.each_view(request, |seen| {
                seen.waits.refuse();
                seen.refused += 1;
            }),
            Conduct::Holds { percent } if self.random.random_ratio(percent, 100) => {}
            Conduct::Holds { .. } => task.served.push((self.now + SERVICE_MS, request)),
            Conduct::Takes(_) => task.queue.push_back(request),
            Conduct::Stuck => {}
        }
    }

    fn gossip(&mut self) {
        let doubts = Vec::from_iter(self.tasks.iter().map(|task| task.record.doubt(Duration::from_millis(self.now))));
        let sick = (0..doubts.len()).filter(|task| matches!(doubts[*task], Some(Doubt::Sick(_)))).collect();
        self.out = ejected(sick, doubts.iter().filter(|it| **it == Some(Doubt::Suspect)).count(), doubts.len());
        assert!(2 * self.out.len() <= self.tasks.len());
    }

    /// Sends so many requests a second for each task, and then waits for the last answers.
    fn run(&mut self, seconds: u64, rate: u32) -> Tally {
        let (begun, mut tally) = (self.now, Tally { sent: vec![0; self.tasks.len()], ..Tally::default() });
        while self.now < begun + 1000 * seconds + 300 {
            for _ in 0..self.tasks.len() {
                if self.now < begun + 1000 * seconds && self.random.random_ratio(rate, 1000) {
                    self.send(&mut tally);
                }
            }
            for task in &mut self.tasks {
                task.work(self.now, &mut tally, begun);
                task.watch(self.now);
            }
            if self.now.is_multiple_of(GOSSIP_MS) {
                self.gossip();
                tally.ejected.extend(&self.out);
            }
            self.now += 1;
        }
        tally
    }
}

#[test]
fn a_task_that_refuses_or_stalls_costs_a_few_requests_and_returns() {
    for (seed, conduct) in (0..SEEDS).zip([Conduct::Stuck, Conduct::Closed].into_iter().cycle()) {
        let mut world = World::generated(seed);
        world.set([0], conduct);
        let tally = world.run(10, 100);
        let most = 6 + 3 * world.ingresses as u32;
        assert!(tally.failed() <= most && tally.ejected == [0].into(), "seed {seed}: {conduct:?} {tally:?}");
        world.set([0], SOUND);
        world.run(5, 100);
        let tally = world.run(5, 100);
        assert!(tally.failed() == 0 && tally.ejected.is_empty() && tally.share(0) > 80, "seed {seed}: {tally:?}");
    }
}

#[test]
fn a_slow_task_gets_few_clients_and_is_not_ejected() {
    for seed in 0..SEEDS {
        let mut world = World::generated(seed);
        world.set([0], Conduct::Takes(10 * SERVICE_MS));
        let tally = world.run(10, 100);
        assert!(tally.failed() == 0 && tally.ejected.is_empty() && tally.share(0) < 55, "seed {seed}: {tally:?}");
    }
}

#[test]
fn a_task_that_answers_errors_at_once_gains_no_clients() {
    for seed in 0..SEEDS {
        let mut world = World::generated(seed);
        let all = 0..world.tasks.len();
        world.set(all.clone(), Conduct::Takes(20));
        world.run(5, 50);
        world.set(all.take(1 + seed as usize % 2).take(world.tasks.len() - 1), Conduct::Takes(0));
        let tally = world.run(10, 100);
        assert!(tally.share(0) < 112, "seed {seed}: {tally:?}");
    }
}

#[test]
fn what_befalls_all_tasks_ejects_none_and_leaves_the_shares_even() {
    let conducts = [
        Conduct::Takes(200),
        Conduct::Takes(3000),
        Conduct::Holds { percent: 50 },
        Conduct::Holds { percent: 100 },
        Conduct::Stuck,
    ];
    for (seed, conduct) in (0..2 * SEEDS).zip(conducts.into_iter().cycle()) {
        let mut world = World::generated(seed);
        world.set(0..world.tasks.len(), conduct);
        let tally = world.run(30, 50);
        let is_even = (0..world.tasks.len()).all(|task| (60..140).contains(&tally.share(task)));
        assert!(tally.ejected.is_empty() && is_even, "seed {seed}: {conduct:?} {tally:?}");
    }
}

#[test]
fn a_busy_service_keeps_its_capacity_and_an_idle_one_its_even_shares() {
    for seed in 0..SEEDS / 4 {
        let mut world = World::generated(seed);
        for (seconds, rate) in [(5, 700), (200, 2)] {
            let tally = world.run(seconds, rate);
            let is_even = (0..world.tasks.len()).all(|task| (80..120).contains(&tally.share(task)));
            let is_quick = tally.waited_ms < 2 * SERVICE_MS * u64::from(tally.answered);
            assert!(tally.failed() == 0 && is_even && is_quick, "seed {seed}: {rate} a second, {tally:?}");
        }
    }
}

#[test]
fn whatever_has_happened_only_the_sick_are_ejected_and_all_return() {
    let conducts =
        [SOUND, Conduct::Holds { percent: 100 }, Conduct::Holds { percent: 30 }, Conduct::Stuck, Conduct::Closed];
    for seed in 0..SEEDS {
        let (mut world, mut were_sick) = (World::generated(seed), BTreeSet::new());
        for _ in 0..12 {
            let (task, conduct) = (world.draw(&[]).unwrap(), conducts[world.random.random_range(0..conducts.len())]);
            were_sick.extend(matches!(conduct, Conduct::Stuck | Conduct::Closed).then_some(task));
            world.set([task], conduct);
            let (seconds, rate) = (world.random.random_range(0..4), world.random.random_range(1..100));
            assert!(world.run(seconds, rate).ejected.is_subset(&were_sick), "seed {seed}");
        }
        world.set(0..world.tasks.len(), SOUND);
        world.run(65, 5);
        let tally = world.run(3, 100);
        let is_even = (0..world.tasks.len()).all(|task| tally.share(task) > 75);
        assert!(tally.failed() == 0 && tally.ejected.is_empty() && is_even, "seed {seed}: {tally:?}");
    }
}
