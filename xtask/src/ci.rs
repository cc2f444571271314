//! What continuous integration runs. Every static check runs even if another one fails, so that one run shows all failures.

use crate::build_ebpf::{self, cargo_for_bpf};
use crate::reference::Gen;
use crate::steps::Step;
use crate::tidy::Tidy;
use crate::{command, host, setup, test};
use anyhow::{Result, anyhow, bail};
use clap::Args;

use std::thread;
use std::time::Instant;

/// Arguments of `cargo xtask ci`.
#[derive(Args)]
pub(crate) struct Ci {
    /// Run only the static checks: format, lints, tidy, licences, documentation, eBPF build.
    #[arg(long = "static")]
    static_only: bool,
}

/// A check and its name in the summary.
type Check = (&'static str, fn() -> Result<()>);

/// Each keeps one core busy at most, so they run beside [`BUILD`].
const SMALL: &[Check] = &[
    ("format", format),
    ("tidy", || Tidy {}.run()),
    ("kernel programs", || build_ebpf::build().map(drop)),
    ("clippy (bpf)", clippy_bpf),
    ("reference pages", || Gen { check: true }.run()),
    ("dependencies", dependencies),
];

const BUILD: Check = ("compiler, clippy, rustdoc", || host::build_without_warnings(&["--bins", "--tests"]));

/// Lints that the style guide requires for the eBPF programs and that are not errors by default.
const DENIED: [&str; 4] = ["-D", "warnings", "-D", "clippy::too_many_lines"];

impl Ci {
    pub(crate) fn run(self) -> Result<()> {
        setup::ensure_while_building(setup::Purpose::All, command::cargo())?;
        let (build, small) = thread::scope(|scope| {
            let small = scope.spawn(|| Vec::from_iter(SMALL.iter().map(run)));
            (run(&BUILD), small.join())
        });
        let mut results = small.map_err(|_| anyhow!("the thread of the small checks panicked"))?;
        results.push(build);
        let failed = Vec::from_iter(results.iter().filter(|(_, passed)| !passed).map(|(step, _)| step.name.clone()));
        let steps = results.into_iter().map(|(step, _)| step).collect();
        // The tests run all the same: their summary is the last thing a reader wants to see.
        let tested = if self.static_only { Ok(()) } else { test::all(steps) };
        if !failed.is_empty() {
            bail!("failed: {}", failed.join(", "));
        }
        tested
    }
}

/// Returns the duration of a check, and whether it passed.
fn run((name, check): &Check) -> (Step, bool) {
    let start = Instant::now();
    let result = check();
    let step = Step::since(start, format!("check {name}"));
    let seconds = step.took.as_secs_f64();
    match &result {
        Ok(()) => println!("check {name}: ok, {seconds:.1} s"),
        Err(error) => println!("check {name}: FAILED, {seconds:.1} s: {error:#}"),
    }
    (step, result.is_ok())
}

fn format() -> Result<()> {
    command::run(command::cargo().args(["fmt", "--all", "--check"]))
}

/// Compiles them once more, by clippy and without an object: `cargo clippy` would check `core` first, which takes longer than all the rest.
fn clippy_bpf() -> Result<()> {
    let mut cargo = cargo_for_bpf("rustc", &["--bins", "--quiet"]);
    cargo.args(["--", "-Zno-codegen"]);
    cargo.env("CLIPPY_ARGS", DENIED.map(|lint| format!("{lint}__CLIPPY_HACKERY__")).concat());
    command::run(cargo.env("RUSTC_WORKSPACE_WRAPPER", "clippy-driver"))
}

/// Runs cargo-deny. Licences, bans and sources need only Cargo.lock. Advisories need an online database, and are reported as not
/// checked if it is unreachable.
fn dependencies() -> Result<()> {
    let deny = |args: &[&str]| {
        let mut deny = command::program(setup::program("cargo-deny"));
        deny.arg("--workspace").args(args);
        deny
    };
    command::run(
        deny(&["--log-level", "error", "check", "licenses", "bans", "sources"]).arg("--hide-inclusion-graph"),
    )?;
    if deny(&["--log-level", "off", "fetch", "db"]).output().is_ok_and(|output| output.status.success()) {
        return command::run(&mut deny(&["check", "advisories"]));
    }
    println!(
        "NOT CHECKED: advisories. Their database cannot be fetched here; run `cargo deny check advisories` where it can."
    );
    Ok(())
}
