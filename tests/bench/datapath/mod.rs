//! Time per packet of the eBPF programs, as a ratio to a reference balancer: see docs/bench/README.md.
//!
//! # Method
//!
//! - The reference (`tests/bench-ebpf`) has Katran's steps and map types: a VIP hash map, an LRU map as large as mesh's
//!   conntrack, a Maglev ring, a flood limit, per-CPU statistics and IP in IP.
//! - `BPF_PROG_TEST_RUN` repeats a driver, which writes the 128-byte packet of the next flow and tail-calls the program. The time
//!   of an empty program is subtracted. mesh and the reference alternate within a round.
//! - Encapsulation and decapsulation at TC cannot be undone, so those two rows take one system call per packet.
//! - A flow that is *seen seldom* has one packet after its SYN, in a system call of its own. Those rows are means.
//! - Every packet must be counted as its row says, and return codes are checked: a drop is not a fast packet.
//! - Katran gets the reference's LRU map as its connection table. The benchmark sets the flood counters of both programs before
//!   each slice.
//! - New flows meet full tables. A change adds or removes a task of the first service, through the daemon's own code.
//! - Code and packet are in the CPU's caches, which flatters both programs.

mod cases;
pub(crate) mod driver;
pub(crate) mod fixtures;
mod katran;
mod reference;

use std::fmt::Write as _;

use anyhow::{Context as _, Result, ensure};
use aya::programs::ProgramFd;
use harness::{Plan, Testbed};
use mesh_common::counter::Counter;
use mesh_common::limits::NEW_FLOWS_PER_SECOND;

use self::cases::{Case, ENDLESS, Mode, ONE_SERVICE};
use self::driver::{Driver, Drivers, Hook, Run, Script};
use self::fixtures::{Fixture, Links, Size};
use self::katran::Katran;
use crate::Effort;
use crate::stats::{median, spread};

/// Packets per system call: fewer new flows than a CPU records in a second.
const SLICE: u32 = 100_000;
/// Packets of [`Mode::Single`] and [`Mode::Seldom`] in a round.
const SINGLE_PACKETS: u32 = 5_000;
/// New flows that fill the tables.
const FILL: u32 = 7 * SLICE;

/// The variable that names Katran's object.
pub(crate) const KATRAN: &str = "MESH_KATRAN";

/// The table beside the reference balancer, in Markdown.
pub(crate) fn run(effort: Effort) -> Result<String> {
    in_namespace(effort, cases::all(), None)
}

/// The rows that Katran can be compared with.
pub(crate) fn run_against_katran(effort: Effort) -> Result<String> {
    let object =
        std::env::var_os(KATRAN).with_context(|| format!("set {KATRAN} to Katran's compiled balancer.bpf.o"))?;
    let mut cases = cases::all();
    cases.retain(Case::is_katrans_job);
    in_namespace(effort, cases, Some(Katran::load(object.as_ref())?))
}

fn in_namespace(effort: Effort, cases: Vec<Case>, katran: Option<Katran>) -> Result<String> {
    let testbed = Testbed::new(&Plan { nodes: 1, clients: 0, public: false, ..Plan::default() })?;
    // In a namespace of its own the loopback is interface 1, and nothing else of the machine is there.
    testbed.nodes[0].ns.enter(|| table(&testbed, effort, cases, katran))?
}

fn table(testbed: &Testbed, effort: Effort, cases: Vec<Case>, mut katran: Option<Katran>) -> Result<String> {
    let rounds = effort.of(9, 3);
    let is_wanted = |case: &Case| {
        crate::is_wanted(case.name) && (effort == Effort::Full || Size { rules: 0, ..case.size } == ONE_SERVICE)
    };
    let other = if katran.is_some() { "Katran" } else { "reference" };
    let mut text = format!("| packet | ratio | mesh, ns | {other}, ns | cache misses |\n|---|---|---|---|---|\n");
    for (number, case) in cases.into_iter().filter(is_wanted).enumerate() {
        let fixture = Fixture::new(testbed.pin_dir(&format!("case{number}"))?, case.size, Links::NOWHERE)?;
        let mut drivers = [Driver::load()?, Driver::load()?];
        match &mut katran {
            Some(katran) => katran.take_connections(drivers[0].object())?,
            None => reference::configure(drivers[0].object())?,
        }
        let mut bench = Bench { drivers, fixture, katran: katran.as_mut(), fresh: 0, seen: 0 };
        let _ = writeln!(text, "{}", bench.row(&case, rounds).context(case.name)?);
    }
    let _ = write!(text, "\nMedians of {rounds} rounds; ± is half the distance between the quartiles.\n");
    Ok(text)
}

/// The programs of one row, with tables that start empty.
struct Bench<'a> {
    drivers: Drivers,
    fixture: Fixture,
    /// Takes the place of the reference balancer.
    katran: Option<&'a mut Katran>,
    /// The first flow that has not been used.
    fresh: u32,
    /// The flows that [`Mode::Seldom`] has used.
    seen: u32,
}

/// What runs the packets of a case.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Subject {
    Mesh,
    Reference,
    Empty,
}

impl Bench<'_> {
    fn row(&mut self, case: &Case, rounds: usize) -> Result<String> {
        let other = case.for_reference(if self.katran.is_some() { Hook::LinearXdp } else { Hook::Xdp });
        for (subject, case) in [(Subject::Reference, &other), (Subject::Mesh, case)] {
            if let Some(script) = case.opening.clone() {
                let flows = if script.flows == ENDLESS { FILL } else { script.flows };
                let hook = if case.hook == Hook::Tc { Hook::Xdp } else { case.hook };
                let opening = Case { program: "underlay", hook, mode: Mode::Driven, script, ..case.clone() };
                self.drive(subject, &opening, flows.div_ceil(SLICE))?;
            }
        }
        let (mut mesh, mut reference, mut misses) = (Vec::new(), Vec::new(), 0);
        for _ in 0..rounds {
            self.warm_up(Subject::Mesh, case)?;
            let before = self.counts(case)?;
            mesh.push(self.round(Subject::Mesh, case)? - self.round(Subject::Empty, case)?);
            let after = self.counts(case)?;
            let is_complete = case.counter.is_none() || after.0 - before.0 == u64::from(packets(case));
            ensure!(is_complete, "not all packets were counted; drops: {}", self.fixture.drops()?);
            misses += after.1 - before.1;
            self.warm_up(Subject::Reference, &other)?;
            reference.push(self.round(Subject::Reference, &other)? - self.round(Subject::Empty, &other)?);
        }
        let ratios: Vec<_> = mesh.iter().zip(&reference).map(|(mesh, reference)| mesh / reference).collect();
        let misses = 100.0 * misses as f64 / f64::from(packets(case)) / rounds as f64;
        let misses = if case.script.flows == ENDLESS { "-".to_owned() } else { format!("{misses:.0} %") };
        let (ratio, spread, mesh, reference) =
            (median(&ratios), spread(&ratios) * 100.0, median(&mesh), median(&reference));
        Ok(format!("| {} | {ratio:.2} ± {spread:.0} % | {mesh:.0} | {reference:.0} | {misses} |", case.name))
    }

    /// The case's counter, and the misses of the flow cache.
    fn counts(&self, case: &Case) -> Result<(u64, u64)> {
        let misses = self.fixture.count(Counter::CacheMiss)? + self.fixture.count(Counter::CacheFull)?;
        Ok((case.counter.map_or(Ok(0), |counter| self.fixture.count(counter))?, misses))
    }

    /// Sends one packet of each known flow: the subject has been idle while the other ran.
    fn warm_up(&mut self, subject: Subject, case: &Case) -> Result<()> {
        if case.mode != Mode::Seldom && (SLICE..=2 * SLICE).contains(&case.script.flows) {
            self.drive(subject, case, case.script.flows / SLICE)?;
        }
        Ok(())
    }

    /// Nanoseconds per packet, the driver's included.
    fn round(&mut self, subject: Subject, case: &Case) -> Result<f64> {
        let run = match case.mode {
            Mode::Single => driver::single(self.program(subject, case)?, &case.script, SINGLE_PACKETS)?,
            Mode::Seldom => self.seldom(subject, case)?,
            _ => self.drive(subject, case, if subject == Subject::Empty { 3 } else { slices(case) })?,
        };
        ensure!(
            subject == Subject::Empty || run.action == case.action,
            "return code {}, not {}",
            run.action,
            case.action
        );
        Ok(run.ns)
    }

    /// The mean time for the next flows, which have had no packet since their first.
    fn seldom(&mut self, subject: Subject, case: &Case) -> Result<Run> {
        let program = driver::fd_of(self.program(subject, case)?)?;
        // Each subject has its own tables, so both may take the same flows.
        self.seen += if subject == Subject::Mesh { SINGLE_PACKETS } else { 0 };
        let flows = self.seen - SINGLE_PACKETS..self.seen;
        let runs =
            flows.map(|first| self.drivers[0].drive(case.hook, &program, &Script { first, ..case.script.clone() }, 1));
        let runs = runs.collect::<Result<Vec<_>>>()?;
        let ns = runs.iter().map(|run| run.ns).sum::<f64>() / f64::from(SINGLE_PACKETS);
        Ok(Run { ns, ..*runs.last().context("no packets")? })
    }

    fn program(&self, subject: Subject, case: &Case) -> Result<&aya::programs::Program> {
        match subject {
            Subject::Mesh => self.fixture.program(case.program),
            Subject::Reference => {
                self.katran.as_deref().map_or_else(|| self.drivers[0].loaded(reference::PROGRAM), Katran::program)
            }
            Subject::Empty => self.drivers[0].loaded(driver::empty(case.hook)),
        }
    }

    fn drive(&mut self, subject: Subject, case: &Case, slices: u32) -> Result<Run> {
        let program: ProgramFd = driver::fd_of(self.program(subject, case)?)?;
        let mut mean = Run { ns: 0.0, action: 0 };
        for slice in 0..slices {
            if case.mode == Mode::Churn && subject == Subject::Mesh {
                self.fixture.churn()?;
            }
            let new_flows = if case.mode == Mode::Flood { NEW_FLOWS_PER_SECOND.into() } else { 0 };
            self.fixture.set_new_flows(new_flows)?;
            match &mut self.katran {
                Some(katran) => katran.set_new_flows(new_flows)?,
                None => reference::set_new_flows(self.drivers[0].object(), new_flows)?,
            }
            self.fresh += SLICE;
            let first = if case.script.flows == ENDLESS { self.fresh } else { slice * SLICE % case.script.flows };
            let script = Script { first, ..case.script.clone() };
            let run = if case.mode == Mode::Parallel {
                driver::at_once(&mut self.drivers, case.hook, &program, &script, SLICE)?
            } else {
                self.drivers[0].drive(case.hook, &program, &script, SLICE)?
            };
            mean = Run { ns: mean.ns + run.ns / f64::from(slices), ..run };
        }
        Ok(mean)
    }
}

/// Slices of one subject in a round: enough for ticks and changes to occur at their natural rate.
fn slices(case: &Case) -> u32 {
    match case.script.flows {
        ENDLESS => 2,
        1 if case.mode != Mode::Churn => 4,
        ..=SLICE => 30,
        _ => 10,
    }
}

/// Packets of a round.
fn packets(case: &Case) -> u32 {
    match case.mode {
        Mode::Single | Mode::Seldom => SINGLE_PACKETS,
        Mode::Parallel => 2 * slices(case) * SLICE,
        Mode::Driven | Mode::Churn | Mode::Flood => slices(case) * SLICE,
    }
}
