//! End-to-end benchmark with real sockets between namespaces: mesh beside a real Docker Swarm and bare hosts, each as its users
//! have it.
//!
//! All worlds of a wire exist at once, and take turns in each row of each round.
//!
//! - The loads are iperf3, a request and response of 64 bytes, and wrk against nginx with a connection per request. Small packets
//!   are UDP in frames of 64 bytes, as fast as one CPU sends them. The flood has 20,000 SYNs a second from forged sources.
//! - At a local published port mesh has an MSS of 1,410 and Swarm's mode host one of 1,460. The smaller lets a connection move to
//!   another ingress node.
//! - Clients run on one CPU and servers on another.

mod flood;
mod kernel_parts;
mod load;
mod swarms;
mod world;

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail};
use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

use self::world::{Link, Path, Route, World};
use crate::Effort;
use crate::datapath::driver::keep_to;
use crate::stats::{median, spread};

const THIS_THREAD: Pid = Pid::from_raw(0);
/// The variable that names the daemon of an earlier version, which then runs too, without XDP.
const RELEASED: &str = "MESH_RELEASED";

/// A unit, and how to measure it.
type Load = (&'static str, fn(&Route) -> Result<f64>);

const TCP: Load = ("TCP, Gbit/s", load::bulk);
const ROUND_TRIP: Load = ("round trip, µs", load::round_trip);
const CONNECTIONS: Load = ("connections/s", load::connections);

/// The rows. A flood leaves state behind, so its rounds come after all others.
const ROWS: [&[(Path, Load)]; 2] = [
    &[
        (Path::Host, TCP),
        (Path::Task, TCP),
        (Path::Task, ROUND_TRIP),
        (Path::Task, CONNECTIONS),
        (Path::Vip, TCP),
        (Path::Vip, ROUND_TRIP),
        (Path::Vip, CONNECTIONS),
        (Path::LocalPort, TCP),
        (Path::LocalPort, ROUND_TRIP),
        (Path::LocalPort, CONNECTIONS),
        (Path::RemotePort, TCP),
        (Path::RemotePort, ROUND_TRIP),
        (Path::RemotePort, CONNECTIONS),
        (Path::RemotePort, ("small packets/s", flood::small_packets)),
    ],
    &[(Path::RemotePort, ("connections/s in a SYN flood", flood::connections))],
];

/// The figures of each round, by row and world.
type Figures = BTreeMap<(String, &'static str), Vec<f64>>;

/// The table, in Markdown.
pub(crate) fn run(effort: Effort) -> Result<String> {
    let allowed = sched_getaffinity(THIS_THREAD).context("read the CPU affinity")?;
    let cpus: Vec<_> = (0..CpuSet::count()).filter(|cpu| allowed.is_set(*cpu) == Ok(true)).collect();
    let [client_cpu, .., server_cpu] = cpus[..] else { bail!("clients and servers need a CPU each") };
    let rounds = effort.of(9, 3);
    let mut wires = Vec::new();
    for link in [Link::Vm, Link::Frames] {
        // Whether the scheduler puts client and server on one CPU would matter more than the path, so each side keeps to its own.
        let figures = start(link, server_cpu).and_then(|worlds| {
            keep_to(client_cpu)?;
            measure(&worlds, rounds)
        });
        sched_setaffinity(THIS_THREAD, &allowed).context("restore the CPU affinity")?;
        wires.push((link, figures.with_context(|| format!("wire {}", link.name()))?));
    }
    Ok(markdown(&wires, rounds))
}

/// The worlds of a wire, by their columns. The kernel's parts stand in for Swarm's routing mesh.
fn start(link: Link, server_cpu: usize) -> Result<Vec<(&'static str, World)>> {
    let mut worlds = vec![
        ("Swarm", swarms::docker(link).context("Swarm")?),
        ("Swarm", kernel_parts::start(link).context("the kernel's parts")?),
        ("mesh", swarms::mesh(link, &[], None).context("mesh")?),
        ("XDP", swarms::mesh(link, &["--xdp=on"], None).context("mesh with XDP")?),
        ("hosts", World::bare(link).context("the bare hosts")?),
    ];
    if let Some(released) = std::env::var_os(RELEASED) {
        worlds.push((
            "released",
            swarms::mesh(link, &["--disable-feature=xdp"], Some(released.into())).context(RELEASED)?,
        ));
    }
    keep_to(server_cpu)?;
    worlds.iter_mut().try_for_each(|(name, world)| world.serve().context(*name))?;
    Ok(worlds)
}

fn title((path, (unit, _)): &(Path, Load)) -> String {
    format!("{}: {unit}", path.name())
}

fn measure(worlds: &[(&'static str, World)], rounds: usize) -> Result<Figures> {
    let mut figures = Figures::new();
    for (rows, round) in ROWS.iter().flat_map(|rows| (0..rounds).map(move |round| (rows, round))) {
        for row @ (path, (_, load)) in rows.iter().filter(|row| crate::is_wanted(&title(row))) {
            // No world always follows the same other.
            for (name, world) in worlds.iter().cycle().skip(round).take(worlds.len()) {
                let Some(route) = world.route(*path) else { continue };
                let figure = load(route).with_context(|| format!("{name}, {}", title(row)))?;
                figures.entry((title(row), name)).or_default().push(figure);
            }
        }
    }
    Ok(figures)
}

/// Swarm's own figures, and the others as ratios to those of the same round.
fn markdown(wires: &[(Link, Figures)], rounds: usize) -> String {
    let has = |figures: &Figures, name: &str| figures.keys().any(|(_, world)| *world == name);
    let columns = wires.iter().flat_map(|(link, figures)| {
        let names = ["Swarm", "mesh", "XDP", "hosts", "released"].into_iter();
        names.filter(move |name| has(figures, name)).map(move |name| (name, link.name(), figures))
    });
    let columns: Vec<_> = columns.collect();
    let titles: String = columns.iter().map(|(name, wire, _)| format!(" {name}, {wire} |")).collect();
    let mut text = format!("| row |{titles}\n|---|{}\n", "---|".repeat(columns.len()));
    for row in ROWS.into_iter().flatten().map(title).filter(|row| crate::is_wanted(row)) {
        let cells = columns.iter().map(|(name, _, figures)| {
            match [*name, "Swarm"].map(|name| figures.get(&(row.clone(), name))) {
                [Some(own), _] if *name == "Swarm" => format!(" {} |", short(median(own))),
                [Some(own), Some(swarm)] => {
                    let ratios: Vec<_> = own.iter().zip(swarm).map(|(own, swarm)| own / swarm).collect();
                    format!(" {:.2} ± {:.0} % |", median(&ratios), spread(&ratios) * 100.0)
                }
                _ => " - |".to_owned(),
            }
        });
        text += &format!("| {row} |{}\n", cells.collect::<String>());
    }
    text + &format!("\nMedians of {rounds} rounds; ± is half the distance between the quartiles.\n")
}

/// Three significant digits.
fn short(value: f64) -> String {
    if value >= 100.0 { format!("{value:.0}") } else { format!("{value:.3}").chars().take(4).collect() }
}
