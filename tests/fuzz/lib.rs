//! Runs a fuzz target. The targets are tests in modules named `fuzz`, beside their parsers; only tests link this crate.
//!
//! | Variable | The target gets |
//! |---|---|
//! | none | its seeds, then a fixed number of mutations of them |
//! | `MESH_SEED=N` | other mutations |
//! | `MESH_FUZZ_INPUT=FILE` | its seeds, then that file |
//! | `MESH_FUZZ_CORPUS=DIRECTORY` | what libFuzzer generates; `cargo xtask fuzz` links it and sets `MESH_FUZZ_OPTIONS` |
//!
//! A target gives [`Target`] a few seeds and a check that panics when a property is broken. It opens no socket, and reads only
//! files that it wrote. The eBPF programs and mesh's own parsers have targets; TLS, HTTP and Raft messages are parsed by
//! libraries and have none.
//!
//! An eBPF target keeps flows between inputs, and a replay has only those of the seeds.
#![expect(clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod heap;
mod libfuzzer;
mod mutation;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::{env, fs, process};

use rand::SeedableRng as _;
use rand::rngs::StdRng;

pub use heap::peak_heap_bytes;
pub use libfuzzer::observe;

/// The seeds and limits of a fuzz target.
#[must_use]
pub struct Target {
    seeds: Vec<Vec<u8>>,
    mutations: u32,
    max_heap_bytes: usize,
}

impl Target {
    /// A target with 2,000 mutations, whose inputs may each take 1 MiB of heap.
    pub fn new(seeds: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Self {
        let seeds = seeds.into_iter().map(|seed| seed.as_ref().to_vec()).collect();
        Self { seeds, mutations: 2000, max_heap_bytes: 1 << 20 }
    }

    /// Sets the number of mutations in the short run.
    pub fn mutations(self, mutations: u32) -> Self {
        Self { mutations, ..self }
    }

    /// Sets how much heap one input may take at its peak, including that of the check.
    pub fn max_heap_bytes(self, max_heap_bytes: usize) -> Self {
        Self { max_heap_bytes, ..self }
    }

    /// As [`Self::run`], for a parser of text. Invalid UTF-8 becomes U+FFFD.
    pub fn run_text(self, mut check: impl FnMut(&str) + 'static) {
        self.run(move |input| check(&String::from_utf8_lossy(input)));
    }

    /// Calls `check` with every input.
    ///
    /// # Panics
    /// If `check` panics or takes too much heap. The input is saved, and the message names the file.
    pub fn run(self, mut check: impl FnMut(&[u8]) + 'static) {
        let Self { seeds, mutations, max_heap_bytes } = self;
        let mut check = move |input: &[u8]| {
            let peak = peak_heap_bytes(|| check(input));
            assert!(peak <= max_heap_bytes, "{} bytes of input took {peak} bytes of heap", input.len());
        };
        // Always first: a target with state, such as conntrack, gets it from its seeds.
        seeds.iter().for_each(|seed| check_or_save(&mut check, seed));
        if let Some(file) = env::var_os("MESH_FUZZ_INPUT") {
            return check(&fs::read(file).expect("read MESH_FUZZ_INPUT"));
        }
        if let Some(corpus) = env::var_os("MESH_FUZZ_CORPUS") {
            return libfuzzer::run(Path::new(&corpus), &seeds, Box::new(check));
        }
        let seed = env::var("MESH_SEED").map_or(0, |seed| seed.parse().expect("MESH_SEED is a number"));
        let mut rng = StdRng::seed_from_u64(seed);
        for _ in 0..mutations {
            check_or_save(&mut check, &mutation::generate(&seeds, &mut rng));
        }
    }
}

fn check_or_save(check: &mut impl FnMut(&[u8]), input: &[u8]) {
    if catch_unwind(AssertUnwindSafe(|| check(input))).is_ok() {
        return;
    }
    let thread = std::thread::current();
    let target = thread.name().and_then(|name| name.rsplit("::").next()).unwrap_or_default();
    let file = env::temp_dir().join(format!("mesh-fuzz-{}-{target}", process::id()));
    fs::write(&file, input).expect("save the input");
    panic!("the input was b\"{}\"\nreplay it with MESH_FUZZ_INPUT={}", input.escape_ascii(), file.display());
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    /// The input that a failed run saved.
    fn failing_input(target: Target, check: fn(&[u8])) -> Vec<u8> {
        let message = catch_unwind(|| target.run(check)).unwrap_err().downcast::<String>().unwrap();
        let (_, file) = message.rsplit_once('=').unwrap();
        let input = fs::read(file).unwrap();
        fs::remove_file(file).unwrap();
        input
    }

    #[test]
    fn a_slice_inside_a_character_is_found_and_saved() {
        let slice =
            |input: &[u8]| drop(str::from_utf8(input).map(|text| text.split_at(text.len().min(1)).0.to_owned()));
        assert!(!failing_input(Target::new(["ascii"]), slice).is_ascii());
    }

    #[test]
    fn an_allocation_by_an_announced_length_is_found() {
        let allocate = |input: &[u8]| {
            let announced = usize::from(input.first().copied().unwrap_or(0)) << 16;
            std::hint::black_box(vec![0_u8; announced]);
        };
        assert!(failing_input(Target::new([[1, 0]]), allocate)[0] > 16);
    }

    #[test]
    fn every_short_run_has_the_same_inputs() {
        let inputs = || {
            let (sender, receiver) = mpsc::channel();
            Target::new(["one", "two"]).mutations(50).run(move |input| sender.send(input.to_vec()).unwrap());
            Vec::from_iter(receiver)
        };
        assert_eq!((inputs().len(), inputs()), (52, inputs()));
    }
}
