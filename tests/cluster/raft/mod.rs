//! Managers in one process, with a virtual clock and seeded disk and network faults.
//!
//! A run that fails prints its seed; `MESH_SEED=N cargo test -p mesh-tests --test cluster raft` plays it again (as far
//! as tokio wakes tasks in the same order). `MESH_SEEDS=N` plays so many; with `--release` that is many times as fast.

mod disk;
mod divergence;
mod faults;
mod history;
mod net;
mod simulation;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

/// Chance of a simulation.
#[derive(Clone)]
struct SeededRng(Arc<Mutex<StdRng>>);

impl SeededRng {
    fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(StdRng::seed_from_u64(seed))))
    }

    /// One of these numbers.
    fn of(&self, range: std::ops::Range<u64>) -> u64 {
        self.0.lock().unwrap().random_range(range)
    }

    /// Whether it happens, of a hundred times so often.
    fn percent(&self, often: u64) -> bool {
        self.of(0..100) < often
    }

    /// One of these things.
    fn pick<T: Copy>(&self, things: &[T]) -> Option<T> {
        things.choose(&mut *self.0.lock().unwrap()).copied()
    }

    fn shuffle<T>(&self, things: &mut [T]) {
        things.shuffle(&mut *self.0.lock().unwrap());
    }
}

/// Runs a simulation on one thread, on a clock that jumps to the next thing that happens.
fn simulate<F: Future<Output = ()>>(seed: u64, run: impl FnOnce(SeededRng) -> F) {
    println!("MESH_SEED={seed}");
    mesh_daemon::cluster::raft::seed_this_thread(seed);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    runtime.block_on(run(SeededRng::new(seed)));
}

/// Which seeds to play: the one that is asked for, or as many as are, or as fit the time that is given.
fn seeds(within: Duration) -> impl Iterator<Item = u64> {
    let asked = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let one = asked("MESH_SEED");
    let many = asked("MESH_SEEDS");
    let first = one.unwrap_or_else(|| rand::rng().random_range(0..1 << 32));
    let started = Instant::now();
    let more = move |number: &u64| match (one, many) {
        (Some(_), _) => *number == 0,
        (None, Some(many)) => *number < many,
        (None, None) => *number == 0 || started.elapsed() < within,
    };
    (0..).take_while(more).map(move |number| first + number)
}

/// Plays seeds on all processors; what came of each. All are played to their end, and those that failed are named.
fn play_seeds<T: Send>(within: Duration, play: impl Fn(u64) -> T + Sync) -> Vec<T> {
    let (seeds, played, failed) = (Mutex::new(seeds(within)), Mutex::new(Vec::new()), Mutex::new(Vec::new()));
    let work = || {
        loop {
            let Some(seed) = seeds.lock().unwrap().next() else { return };
            match catch_unwind(AssertUnwindSafe(|| play(seed))) {
                Ok(result) => played.lock().unwrap().push(result),
                Err(_) => failed.lock().unwrap().push(seed),
            }
        }
    };
    let processors = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    std::thread::scope(|scope| (0..processors).for_each(|_| drop(scope.spawn(work))));
    let failed = failed.into_inner().unwrap();
    assert!(failed.is_empty(), "seeds {failed:?} failed: MESH_SEED=N cargo test -p mesh-tests --test cluster raft");
    played.into_inner().unwrap()
}
