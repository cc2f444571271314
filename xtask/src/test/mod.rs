//! Runs the tests, layer by layer, and checks that they leave the machine as they found it.
//!
//! The test runner is `cargo test`. Its own summary lines are
//! the last thing printed.
//!
//! nextest takes minutes to compile on a fresh machine and runs no doctests. Instead:
//!
//! - Tests enter namespaces per thread. They must not change the working directory, environment or signal handlers. An abort ends
//!   all tests of that binary.
//! - Every wait has a deadline. xtask kills a command's process group after a timeout.
//! - xtask reaps orphans and compares namespaces, links, BPF objects, pins, mounts, firewall tables and processes before and
//!   after each privileged layer. A leftover fails the layer.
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
use std::thread;
use std::time::{Duration, Instant};

/// A command of a layer that takes longer than this hangs. On a slow machine one has taken twenty minutes.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(40 * 60);

/// The same with `--long`, where the layer netns takes most of an hour.
const LONG_COMMAND_TIMEOUT: Duration = Duration::from_secs(120 * 60);

/// Arguments of `cargo xtask test`.
#[derive(Args, Default)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Test {
    /// Layers to run whole (default: a selection of all).
    layers: Vec<Layer>,
    /// Report changes to the machine without failing; for machines that others use too.
    #[arg(long)]
    shared_machine: bool,
    /// Run each layer whole, and also the tests that take minutes each. Use it after changing the code they cover.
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
    /// Upgrade a swarm from an earlier version, node by node, under load.
    Upgrade {
        /// A commit of this repository; its daemon is built first.
        #[arg(default_value = "f8e7b47")]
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
    const fn is_failed(&self) -> bool {
        self.summary.failed > 0 || !self.failures.is_empty()
    }

    /// A line for each thing that failed.
    fn brief(&self) -> Vec<String> {
        let others = self.failures.iter().map(|failure| failures::line(self.layer.name(), failure));
        self.summary.failures.brief().into_iter().chain(others).collect()
    }
}

/// Runs all layers for CI, and reports the durations of earlier steps with theirs.
pub(crate) fn all(steps: Vec<Step>) -> Result<()> {
    Test::default().run_after(steps)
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
        self.run_after(Vec::new())
    }

    fn run_after(mut self, mut steps: Vec<Step>) -> Result<()> {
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
        let outcomes = self.run_layers(layers)?;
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
    fn run_layers(&self, layers: &[Layer]) -> Result<Vec<Outcome>> {
        let mut lanes = layers::lanes(layers, self.scope()).into_iter();
        let first = lanes.next().unwrap_or_default();
        let before = layers.iter().any(|layer| layer.is_privileged()).then(Snapshot::take).transpose()?;
        let buffered = |layer| {
            let mut shown = Vec::new();
            let outcome = self.run_layer(layer, &mut shown);
            io::stdout().write_all(&shown).context("print a layer's output")?;
            outcome
        };
        let mut outcomes = thread::scope(|scope| {
            let others =
                Vec::from_iter(lanes.map(|lane| scope.spawn(|| Vec::from_iter(lane.into_iter().map(buffered)))));
            let mut outcomes = Vec::from_iter(first.into_iter().map(|layer| self.run_layer(layer, &mut io::stdout())));
            for lane in others {
                outcomes.extend(lane.join().map_err(|_| anyhow!("the thread of a lane panicked"))?);
            }
            outcomes.into_iter().collect::<Result<Vec<_>>>()
        })?;
        outcomes.sort_by_key(|outcome| layers.iter().position(|layer| *layer == outcome.layer));
        if let (Some(before), Some(last)) = (before, outcomes.last_mut()) {
            self.compare(&before, last)?;
        }
        Ok(outcomes)
    }

    fn run_layer(&self, layer: Layer, out: &mut impl Write) -> Result<Outcome> {
        writeln!(out, "\nlayer {}", layer.name())?;
        let before = layer.changes_machine().then(Snapshot::take).transpose()?;
        let start = Instant::now();
        let mut outcome = Outcome { layer, took: Duration::ZERO, summary: Summary::default(), failures: Vec::new() };
        for mut command in layer.commands(&self.passed, self.scope()) {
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
                outcome.failures.push(format!("{error:#}"));
            }
            outcome.summary.add(summary);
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
    // The runner's words, less those of programs that hold no test.
    let ran = |line: &&String| !line.starts_with("test result: ok. 0 passed; 0 failed; 0 ignored;");
    for line in outcomes.iter().flat_map(|outcome| &outcome.summary.lines).filter(ran) {
        println!("{line}");
    }
}
