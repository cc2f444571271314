//! The development commands of mesh, one file each: `cargo xtask <command>`. What continuous integration runs is `cargo
//! xtask ci`, so that what passes here passes there.
//!
//! A command is a `clap` argument struct with `run`; its file is the only place that knows how it is done, and the list
//! below the only place that knows which there are.
//!
//! # Adding a command
//!
//! 1. Add a module with a `clap::Args` struct and `run(self) -> anyhow::Result<()>`. Keep logic in pure functions with unit
//!    tests.
//! 2. Add a variant to `Command` and an arm to `Command::run`. The variant's comment is the help text.
//! 3. Start programs with `command::run` (output shown) or `command::read` (output returned), whose errors name the command line.
//! 4. Call `setup::ensure` if it needs tools. To run it in CI, add it to `SMALL` in `xtask/src/ci.rs`.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "xtask prints to the terminal")]

mod bench;
mod bpffs;
mod build_ebpf;
mod ci;
mod command;
mod conformance;
mod demo;
mod dist;
mod drill;
mod folder;
mod fuzz;
mod host;
mod kernel;
mod programs;
mod reference;
mod setup;
mod steps;
mod test;
mod tidy;
mod twin;
mod workspace;

use clap::Parser;
use std::process::ExitCode;

/// Development commands for mesh.
#[derive(Parser)]
#[command(name = "cargo xtask", max_term_width = 100)]
enum Command {
    /// Install missing build and test dependencies.
    Setup(setup::Setup),
    /// Build the eBPF programs alone and check that no panic is reachable in them.
    BuildEbpf(build_ebpf::BuildEbpf),
    /// Run a demo cluster: three nodes, a client, a service.
    Demo(demo::Demo),
    /// Inject random faults and operations into a swarm under load, and check that it recovers.
    Drill(drill::Drill),
    /// Fuzz the parsers with libFuzzer.
    Fuzz(fuzz::Fuzz),
    /// Build packages, tarballs and their checksums.
    Dist(dist::Dist),
    /// Run the tests: all layers, or the ones named.
    Test(test::Test),
    /// Run a command under another kernel.
    Kernel(kernel::Kernel),
    /// Compare the docker CLI's output on real nodes with its output on Docker Swarm.
    Conformance(conformance::Conformance),
    /// Compare what generated services see on a real node with what they see on Docker Swarm.
    Twin(twin::Twin),
    /// Run the benchmarks and write docs/bench.
    Bench(bench::Bench),
    /// Run the static checks, then `test`, as CI does.
    Ci(ci::Ci),
    /// Check the project rules that rustc and clippy do not cover.
    Tidy(tidy::Tidy),
    /// Write docs/reference from the code, or check that it is up to date.
    Gen(reference::Gen),
}

impl Command {
    fn run(self) -> anyhow::Result<()> {
        match self {
            Self::Setup(command) => command.run(),
            Self::BuildEbpf(command) => command.run(),
            Self::Demo(command) => command.run(),
            Self::Drill(command) => command.run(),
            Self::Fuzz(command) => command.run(),
            Self::Dist(command) => command.run(),
            Self::Test(command) => command.run(),
            Self::Kernel(command) => command.run(),
            Self::Conformance(command) => command.run(),
            Self::Twin(command) => command.run(),
            Self::Bench(command) => command.run(),
            Self::Ci(command) => command.run(),
            Self::Tidy(command) => command.run(),
            Self::Gen(command) => command.run(),
        }
    }
}

fn main() -> ExitCode {
    match Command::parse().run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
