//! Runs the tests, layer by layer, and checks that they leave the machine as they found it.
//!
//! The test runner is `cargo test`. The sum of its counts is the last thing printed.
//!
//! nextest takes minutes to compile on a fresh machine and runs no doctests. Instead:
//!
//! - Tests enter namespaces per thread. They must not change the working directory, environment or signal handlers. An abort ends
//!   all tests of that binary.
//! - Every wait has a deadline. xtask kills a command's process group after a timeout.
//! - xtask reaps orphans and compares namespaces, links, BPF objects, pins, mounts, firewall tables and processes before and
//!   after each privileged layer. A leftover fails the layer.
//! - A whole-swarm test that fails by a timeout runs once more alone. If it passes then, the summary calls it flaky.
//! - In CI, a layer that has tests but runs none fails.

mod boot;
mod failures;
mod layers;
mod leftovers;
mod mutants;
pub(crate) mod released;
mod runner;
mod scope;

use crate::programs::{self, Programs};
use crate::setup::Purpose;
use crate::steps::{Step, slowest};
use crate::{bpffs, command, setup, workspace};
use anyhow::{Context as _, Result, anyhow, bail};
use clap::{Args, Subcommand};
use layers::Layer;
use leftovers::Snapshot;
use nix::unistd::Uid;
use runner::Summary;
use scope::Scope;
use std::env;
use std::ffi::OsStr;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

/// A command of a layer that takes longer than this hangs. The layer netns takes half an hour.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60 * 60);

/// More timeouts than this in one run are no accident, and none of them is repeated.
const MAX_REPETITIONS: usize = 5;

/// The same with `--long`, where the layer netns takes hours.
const LONG_COMMAND_TIMEOUT: Duration = Duration::from_secs(240 * 60);

/// Arguments of `cargo xtask test`.
#[derive(Args, Default)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Test {
    /// Layers to run whole (default: a selection of all).
    layers: Vec<Layer>,
    /// Report changes to the machine without failing; for machines that others use too.
    #[arg(long)]
    shared_machine: bool,
    /// Run each layer whole, and also the slow tests and variants. Use it after changing the code they cover.
    #[arg(long)]
    long: bool,
    #[command(flatten)]
    programs: Programs,
    /// The directory of those programs, once they are built.
    #[arg(skip)]
    bin_dir: PathBuf,
    /// The daemon of an earlier version, for the tests that upgrade it.
    #[arg(skip)]
    released: Option<PathBuf>,
    #[command(subcommand)]
    apart: Option<ExtraSuite>,
    /// Passed to each test program: a filter, `--nocapture`, ...
    #[arg(last = true)]
    passed: Vec<String>,
}

/// Tests outside the layers.
#[derive(Subcommand)]
enum ExtraSuite {
    /// Upgrade a swarm from the previous release, node by node, under load.
    Upgrade {
        /// A commit of this repository; its daemon is built first.
        #[arg(default_value = "a1d7c576")]
        revision: String,
    },
    /// Install, upgrade and purge the package in a Debian VM, with a power cut and a reboot.
    Boot,
    /// Remove each manager membership rule from a copy of the code, and check that the simulation fails.
    Mutants {
        /// Only these rules, by their numbers.
        #[arg(value_parser = clap::value_parser!(u8).range(1..=5))]
        rules: Vec<u8>,
    },
}

/// The result of one layer.
#[derive(Clone)]
struct Outcome {
    layer: Layer,
    took: Duration,
    summary: Summary,
    /// Failures other than failed tests.
    failures: Vec<String>,
}

impl Outcome {
    fn new(layer: Layer) -> Self {
        Self { layer, took: Duration::ZERO, summary: Summary::default(), failures: Vec::new() }
    }

    fn add(&mut self, other: Self) {
        self.took += other.took;
        self.summary.add(other.summary);
        self.failures.extend(other.failures);
    }

    const fn is_failed(&self) -> bool {
        self.summary.failed > 0 || !self.failures.is_empty()
    }

    /// A line for each thing that failed.
    fn brief(&self) -> Vec<String> {
        let others = self.failures.iter().map(|failure| failures::line(self.layer.name(), failure));
        self.summary.failures.brief().into_iter().chain(others).collect()
    }
}

/// Runs the selection and then the rest for CI, and reports the durations of earlier steps with theirs.
pub(crate) fn all(steps: Vec<Step>) -> Result<()> {
    Test::default().run_after(steps, &[Scope::Selection, Scope::Rest])
}

impl Test {
    pub(crate) fn run(mut self) -> Result<()> {
        match &self.apart {
            Some(ExtraSuite::Upgrade { revision }) => {
                setup::ensure(Purpose::Test)?;
                self.released = Some(released::meshd(revision)?);
                self.layers = vec![Layer::Netns];
                // The test of an encrypted network fails on a kernel without ESP, and is run by hand.
                self.passed
                    .splice(..0, ["--ignored", layers::UPGRADE, "--skip", "an_encrypted_network"].map(str::to_owned));
            }
            Some(ExtraSuite::Boot) => return boot::run(self.programs.package()?),
            Some(ExtraSuite::Mutants { rules }) => return mutants::run(rules),
            None => {}
        }
        let scope = self.scope();
        self.run_after(Vec::new(), &[scope])
    }

    fn run_after(mut self, mut steps: Vec<Step>, scopes: &[Scope]) -> Result<()> {
        let layers = if self.layers.is_empty() { Layer::ALL } else { &self.layers };
        if !Uid::effective().is_root()
            && let Some(layer) = layers.iter().find(|layer| layer.is_privileged())
        {
            bail!("layer {} needs root: `sudo -E env PATH=\"$PATH\" cargo xtask test`", layer.name());
        }
        let privileged = layers.iter().any(|layer| layer.is_privileged());
        setup::ensure(if privileged { Purpose::Test } else { Purpose::Build })?;
        if self.long && layers.contains(&Layer::Netns) {
            setup::ANSIBLE.ensure()?;
        }
        leftovers::become_reaper()?;
        if privileged {
            bpffs::ensure()?;
        }
        println!("building the tests and their programs");
        let start = Instant::now();
        self.bin_dir = self.programs.build(&[])?;
        // Tests that do not compile fail their layer alone, which says so.
        let _ = command::run(&mut layers::build(layers));
        steps.push(Step::since(start, "build of the tests"));
        let mut outcomes = Vec::from_iter(layers.iter().copied().map(Outcome::new));
        for &scope in scopes {
            outcomes.iter_mut().zip(self.run_layers(layers, scope)?).for_each(|(sum, part)| sum.add(part));
        }
        report(&outcomes, steps);
        let failed: Vec<_> = outcomes.iter().filter(|outcome| outcome.is_failed()).collect();
        if failed.is_empty() {
            return Ok(());
        }
        // The last lines are all that some see of a run: they tell why, too.
        let why: Vec<_> = failed.iter().flat_map(|outcome| outcome.brief()).collect();
        let names: Vec<_> = failed.iter().map(|outcome| outcome.layer.name()).collect();
        bail!("failed: {}\n{}", names.join(", "), why.join("\n"))
    }

    fn scope(&self) -> Scope {
        match (self.long, self.layers.is_empty() && self.passed.is_empty()) {
            (true, _) => Scope::Long,
            (false, true) => Scope::Selection,
            (false, false) => Scope::Whole,
        }
    }

    /// Runs the lanes. The output of the first is shown as it comes, that of the others after each layer.
    fn run_layers(&self, layers: &[Layer], scope: Scope) -> Result<Vec<Outcome>> {
        let mut lanes = layers::lanes(layers, scope).into_iter();
        let first = lanes.next().unwrap_or_default();
        let before = layers.iter().any(|layer| layer.is_privileged()).then(Snapshot::take).transpose()?;
        let buffered = |layer| {
            let mut shown = Vec::new();
            let outcome = self.run_layer(layer, scope, &mut shown);
            io::stdout().write_all(&shown).context("print a layer's output")?;
            outcome
        };
        let mut outcomes = thread::scope(|threads| {
            let others =
                Vec::from_iter(lanes.map(|lane| threads.spawn(|| Vec::from_iter(lane.into_iter().map(buffered)))));
            let mut outcomes =
                Vec::from_iter(first.into_iter().map(|layer| self.run_layer(layer, scope, &mut io::stdout())));
            for lane in others {
                outcomes.extend(lane.join().map_err(|_| anyhow!("the thread of a lane panicked"))?);
            }
            outcomes.into_iter().collect::<Result<Vec<_>>>()
        })?;
        outcomes.sort_by_key(|outcome| layers.iter().position(|layer| *layer == outcome.layer));
        outcomes.iter_mut().for_each(|outcome| self.repeat_timeouts(outcome));
        if let (Some(before), Some(last)) = (before, outcomes.last_mut()) {
            self.compare(&before, last)?;
        }
        Ok(outcomes)
    }

    /// Runs the tests that have timed out once more, one at a time. All lanes have ended by then.
    fn repeat_timeouts(&self, outcome: &mut Outcome) {
        let (names, start) = (outcome.summary.failures.timed_out(), Instant::now());
        if names.len() > MAX_REPETITIONS {
            return outcome.failures.push(format!("more than {MAX_REPETITIONS} tests timed out, so none was repeated"));
        }
        for name in names {
            let Some(command) = outcome.layer.repetition(&name) else { continue };
            println!("\n{name} timed out, and runs once more alone");
            let second = self.run_command(command, &mut io::stdout(), &mut outcome.failures);
            outcome.summary.add_repetition(&name, second);
        }
        outcome.took += start.elapsed();
    }

    /// Adds to `failures` if the command fails for another reason than a failed test.
    fn run_command(&self, mut command: Command, out: &mut impl Write, failures: &mut Vec<String>) -> Summary {
        command.env("MESH_BIN_DIR", &self.bin_dir).env("MESH_DYNAMIC_DAEMON", programs::built().join("meshd"));
        if env::var_os("CI").is_some_and(|value| value == OsStr::new("true")) {
            // A test that cannot run on this machine must fail there instead of passing by.
            command.env("MESH_CI", "1");
        }
        command.envs(self.released.iter().map(|released| ("MESH_RELEASED", released)));
        let mut summary = Summary::default();
        let timeout = if self.long { LONG_COMMAND_TIMEOUT } else { COMMAND_TIMEOUT };
        let ran = runner::run(command, timeout, out, &mut summary);
        if let (Err(error), 0) = (ran, summary.failed) {
            failures.push(format!("{error:#}"));
        }
        summary
    }

    fn run_layer(&self, layer: Layer, scope: Scope, out: &mut impl Write) -> Result<Outcome> {
        let (mut outcome, commands) = (Outcome::new(layer), layer.commands(&self.passed, scope));
        if commands.is_empty() {
            return Ok(outcome);
        }
        writeln!(out, "\nlayer {}", layer.name())?;
        let before = layer.changes_machine().then(Snapshot::take).transpose()?;
        let start = Instant::now();
        for command in commands {
            outcome.summary.add(self.run_command(command, out, &mut outcome.failures));
        }
        outcome.took = start.elapsed();
        if let Some(before) = before {
            self.compare(&before, &mut outcome)?;
        }
        if self.passed.is_empty() && outcome.summary.passed + outcome.summary.failed == 0 && holds_tests(layer) {
            outcome.failures.push(format!("tests/{} has tests, but none ran", layer.name()));
        }
        Ok(outcome)
    }

    /// Checks that the tests left the machine unchanged.
    fn compare(&self, before: &Snapshot, outcome: &mut Outcome) -> Result<()> {
        let found = before.differences()?;
        let shown = format!("the tests changed the machine (+ leaked, - removed):\n  {}", found.join("\n  "));
        match (found.is_empty(), self.shared_machine) {
            (true, _) => {}
            (false, true) => println!("note: {shown}"),
            (false, false) => outcome.failures.push(shown),
        }
        Ok(())
    }
}

/// Is a test written in the layer's folder?
fn holds_tests(layer: Layer) -> bool {
    fn any(folder: &Path) -> bool {
        fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()).any(|path| {
            path.is_dir() && any(&path) || fs::read_to_string(&path).is_ok_and(|text| text.contains("#[test]"))
        })
    }
    // The unit layer is never empty: this file stands in it. Other kernels get tests of other layers.
    matches!(layer, Layer::Unit | Layer::Kernels) || any(&workspace::root().join("tests").join(layer.name()))
}

fn report(outcomes: &[Outcome], mut steps: Vec<Step>) {
    for outcome in outcomes {
        print!("{}", outcome.summary.failures.shown());
        for failure in &outcome.failures {
            println!("\nFAILED {}: {failure}", outcome.layer.name());
        }
    }
    let layers =
        outcomes.iter().map(|outcome| Step { name: format!("layer {}", outcome.layer.name()), took: outcome.took });
    steps.extend(layers);
    let tests = outcomes.iter().flat_map(|outcome| outcome.summary.tests.clone()).collect();
    println!("\nslowest steps\n{}\nslowest tests\n{}", slowest(steps), slowest(tests));
    println!("{:<10} {:>8} {:>8} {:>8} {:>8}", "layer", "seconds", "passed", "failed", "ignored");
    for outcome in outcomes {
        let Outcome { layer, took, summary, .. } = outcome;
        let note = match (outcome.is_failed(), summary.passed == 0) {
            (true, _) => "  FAILED",
            (false, true) => "  ran no test",
            (false, false) => "",
        };
        let counts = format!("{:>8} {:>8} {:>8}", summary.passed, summary.failed, summary.ignored);
        println!("{:<10} {:>8.1} {counts}{note}", layer.name(), took.as_secs_f64());
    }
    println!();
    for line in outcomes.iter().flat_map(|outcome| outcome.summary.flaky.brief()) {
        println!("FLAKY {line}");
    }
    let sum = |count: fn(&Summary) -> u64| outcomes.iter().map(|outcome| count(&outcome.summary)).sum::<u64>();
    println!("{} passed, {} failed", sum(|summary| summary.passed), sum(|summary| summary.failed));
}
