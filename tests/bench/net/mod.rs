//! End-to-end benchmark with real sockets between namespaces: throughput, latency, connection rate and CPU time. Compares mesh with
//! host networking, a Swarm-like routing mesh of kernel devices, and HAProxy.
//!
//! All candidates exist at once and alternate within a round.

mod load;
mod topologies;

use anyhow::{Context as _, Result, bail};
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

use self::load::Figures;
use self::topologies::{Bare, Candidate, Kernel, Mesh, Relay};
use crate::Effort;
use crate::datapath::driver::keep_to;
use crate::stats::{median, spread};

const ROUNDS: usize = 9;
const THIS_THREAD: Pid = Pid::from_raw(0);

/// The results of a candidate, one per round.
struct Measured {
    candidate: Candidate,
    rounds: Vec<Figures>,
}

/// A column: its title, which figure, and whether the ratio says "more is better".
struct Column {
    title: &'static str,
    figure: fn(&Figures) -> f64,
}

const COLUMNS: &[Column] = &[
    Column { title: "TCP, 1 flow, Gbit/s", figure: |of| of.one_flow },
    Column { title: "TCP, 8 flows, Gbit/s", figure: |of| of.eight_flows },
    Column { title: "CPU ns/KiB", figure: |of| of.cpu_per_kib },
    Column { title: "RR p50, µs", figure: |of| of.rr_p50 },
    Column { title: "RR p99, µs", figure: |of| of.rr_p99 },
    Column { title: "HTTP connections/s", figure: |of| of.connections },
    Column { title: "CPU µs/connection", figure: |of| of.cpu_per_connection },
];

/// The tables, in Markdown.
pub(crate) fn run(effort: Effort) -> Result<String> {
    let allowed = sched_getaffinity(THIS_THREAD).context("read the CPU affinity")?;
    let cpus: Vec<_> = (0..CpuSet::count()).filter(|cpu| allowed.is_set(*cpu) == Ok(true)).collect();
    let [client_cpu, .., server_cpu] = cpus[..] else { bail!("clients and servers need a CPU each") };
    let tables = measure(effort, client_cpu, server_cpu);
    sched_setaffinity(THIS_THREAD, &allowed).context("restore the CPU affinity")?;
    tables
}

/// Whether the scheduler puts client and server on one CPU would matter more than the path, so each side keeps to its own.
fn measure(effort: Effort, client_cpu: usize, server_cpu: usize) -> Result<String> {
    keep_to(server_cpu)?;
    let mesh = Mesh::start().context("the bed of mesh")?;
    let kernel = Kernel::start().context("the bed of the kernel's parts")?;
    let bare = Bare::start().context("the bare hosts")?;
    let relay = Relay::start().context("the bed of the relay")?;
    let candidates = [mesh.candidates()?, kernel.candidates()?, vec![relay.candidate(), bare.candidate()]];
    let candidates = candidates.into_iter().flatten().filter(|candidate| crate::is_wanted(candidate.name));
    let mut measured: Vec<_> = candidates.map(|candidate| Measured { candidate, rounds: Vec::new() }).collect();
    keep_to(client_cpu)?;
    for _ in 0..effort.of(ROUNDS, 3) {
        for row in &mut measured {
            let figures = load::measure(&row.candidate, effort).context(row.candidate.name)?;
            row.rounds.push(figures);
        }
    }
    Ok(markdown(&measured))
}

fn markdown(measured: &[Measured]) -> String {
    let titles: Vec<_> = COLUMNS.iter().map(|column| column.title).collect();
    let mut text = format!("| path | {} |\n|---|{}\n", titles.join(" | "), "---|".repeat(titles.len()));
    for row in measured {
        let cells = COLUMNS.iter().map(|column| {
            let values: Vec<_> = row.rounds.iter().map(column.figure).collect();
            format!("{} ± {:.0} %", short(median(&values)), spread(&values) * 100.0)
        });
        text += &format!("| {} | {} |\n", row.candidate.name, cells.collect::<Vec<_>>().join(" | "));
    }
    text += "\nThe same as ratios, round by round, to the row that each is compared with:\n\n";
    text += &format!("| path | to | {} |\n|---|---|{}\n", titles.join(" | "), "---|".repeat(titles.len()));
    for row in measured {
        for base in row.candidate.beside {
            let Some(base) = measured.iter().find(|other| other.candidate.name == *base) else { continue };
            let cells = COLUMNS.iter().map(|column| {
                let rounds = row.rounds.iter().zip(&base.rounds);
                let ratios: Vec<_> = rounds.map(|(own, other)| (column.figure)(own) / (column.figure)(other)).collect();
                format!("{:.2} ± {:.0} %", median(&ratios), spread(&ratios) * 100.0)
            });
            let cells = cells.collect::<Vec<_>>().join(" | ");
            text += &format!("| {} | {} | {cells} |\n", row.candidate.name, base.candidate.name);
        }
    }
    let rounds = measured.first().map_or(0, |row| row.rounds.len());
    text + &format!("\nMedians of {rounds} rounds; ± is half the distance between the quartiles.\n")
}

/// Three significant digits.
fn short(value: f64) -> String {
    if value >= 100.0 { format!("{value:.0}") } else { format!("{value:.3}").chars().take(4).collect() }
}
