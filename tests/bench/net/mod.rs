//! End-to-end benchmark with real sockets between namespaces: mesh beside a real Docker Swarm and bare hosts, each as its users
//! have it.
//!
//! All worlds of a wire exist at once, and take turns in each row of each round.
//!
//! - The loads are iperf3, a request and response of 64 bytes, and wrk against nginx with a connection per request. Small packets
//!   are UDP in frames of 64 bytes, as fast as one CPU sends them. The flood has 20,000 SYNs a second from forged sources.
//! - Many clients take turns from 140 addresses, one connection at a time. None is busy enough to spare the firewall a verdict.
//! - At a local published port mesh has an MSS of 1,410 and Swarm's mode host one of 1,460. The smaller lets a connection move to
//!   another ingress node.
//! - Clients run on one CPU and servers on another. The proxy is a server.

mod applications;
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
const REDIS: Load = ("Redis, requests/s", applications::redis);
const POSTGRES: Load = ("pgbench, transactions/s", applications::postgres);
const PROXY: Load = ("nginx proxy, requests/s", applications::proxy);

type Row = (Path, Load);

/// The rows. A flood leaves state behind, so its rounds come after all others.
const ROWS: [&[Row]; 2] = [
    &[
        (Path::Host, TCP),
        (Path::Loopback, TCP),
        (Path::Loopback, ("small messages/s", load::messages)),
        (Path::Outside, TCP),
        (Path::Outside, ROUND_TRIP),
        (Path::Outside, CONNECTIONS),
        (Path::SameNode, REDIS),
        (Path::SameNode, POSTGRES),
        (Path::SameNode, PROXY),
        (Path::Task, TCP),
        (Path::Task, ROUND_TRIP),
        (Path::Task, CONNECTIONS),
        (Path::Task, REDIS),
        (Path::Task, POSTGRES),
        (Path::Task, PROXY),
        (Path::Vip, TCP),
        (Path::Vip, ROUND_TRIP),
        (Path::Vip, CONNECTIONS),
        (Path::LocalPort, TCP),
        (Path::LocalPort, ROUND_TRIP),
        (Path::LocalPort, CONNECTIONS),
        (Path::RemotePort, TCP),
        (Path::RemotePort, ROUND_TRIP),
        (Path::RemotePort, CONNECTIONS),
        (Path::RemotePort, ("connections/s of many clients", load::connections_of_many)),
        (Path::RemotePort, ("small packets/s", flood::small_packets)),
    ],
    &[(Path::RemotePort, ("connections/s in a SYN flood", flood::connections))],
];

/// The figures of each round, by row and world.
type Figures = BTreeMap<(String, &'static str), Vec<f64>>;

/// The tables, in Markdown.
pub(crate) fn run(effort: Effort) -> Result<String> {
    let allowed = sched_getaffinity(THIS_THREAD).context("read the CPU affinity")?;
    let cpus: Vec<_> = (0..CpuSet::count()).filter(|cpu| allowed.is_set(*cpu) == Ok(true)).collect();
    let [client_cpu, .., server_cpu] = cpus[..] else { bail!("clients and servers need a CPU each") };
    let rounds = effort.of(7, 3);
    let mut text = String::new();
    for link in [Link::Vm, Link::Virtio, Link::Frames] {
        let is_wanted =
            |row: &&Row| row.0.is_measured_on(link) && crate::is_wanted(&format!("{}: {}", link.name(), title(row)));
        let rows = ROWS.map(|rows| Vec::from_iter(rows.iter().filter(is_wanted).copied()));
        if rows.iter().all(Vec::is_empty) {
            continue;
        }
        // Whether the scheduler puts client and server on one CPU would matter more than the path, so each side keeps to its own.
        let figures = start(link, server_cpu).and_then(|worlds| {
            keep_to(client_cpu)?;
            measure(&worlds, &rows, rounds)
        });
        sched_setaffinity(THIS_THREAD, &allowed).context("restore the CPU affinity")?;
        text += &markdown(link, &rows.concat(), &figures.with_context(|| format!("wire {}", link.name()))?);
    }
    text += &format!("Medians of {rounds} rounds; ± is half the distance between the quartiles.\n");
    Ok(if crate::is_wanted("memory") { format!("{text}\n{}", swarms::memory().context("memory")?) } else { text })
}

/// The worlds of a wire, by their columns. The kernel's parts stand in for Swarm's routing mesh.
fn start(link: Link, server_cpu: usize) -> Result<Vec<(&'static str, World)>> {
    let mut worlds = vec![
        ("Swarm", swarms::docker(link).context("Swarm")?),
        ("Swarm", kernel_parts::start(link).context("the kernel's parts")?),
        ("mesh", swarms::mesh(link, &[], &[], None).context("mesh")?),
        ("hosts", World::bare(link).context("the bare hosts")?),
    ];
    // With XDP, a virtio card gets no large frames of any kind, as on the wire `vm`.
    if link == Link::Virtio {
        worlds.push((
            "VXLAN",
            swarms::mesh(link, &[], &["--tunnel-tso=false"], None).context("mesh without tunnel TSO")?,
        ));
    } else {
        worlds.push(("XDP", swarms::mesh(link, &["--xdp=on"], &[], None).context("mesh with XDP")?));
    }
    if link == Link::Vm {
        worlds.push(("ufw", swarms::mesh_under_ufw(link).context("mesh under ufw")?));
    }
    if let Some(released) = std::env::var_os(RELEASED) {
        worlds.push((
            "released",
            swarms::mesh(link, &["--disable-feature=xdp"], &[], Some(released.into())).context(RELEASED)?,
        ));
    }
    keep_to(server_cpu)?;
    worlds.iter_mut().try_for_each(|(name, world)| world.serve().context(*name))?;
    Ok(worlds)
}

fn title((path, (unit, _)): &Row) -> String {
    format!("{}: {unit}", path.name())
}

fn measure(worlds: &[(&'static str, World)], rows: &[Vec<Row>], rounds: usize) -> Result<Figures> {
    let mut figures = Figures::new();
    for (rows, round) in rows.iter().flat_map(|rows| (0..rounds).map(move |round| (rows, round))) {
        for row @ (path, (_, load)) in rows {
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

/// Swarm's own figures, and ratios within each round.
fn markdown(link: Link, rows: &[Row], figures: &Figures) -> String {
    let ratios = [("mesh", "Swarm"), ("XDP", "Swarm"), ("released", "Swarm"), ("mesh", "hosts")];
    let ratios = [&ratios[..], &[("mesh", "VXLAN"), ("ufw", "mesh")]].concat();
    let is_measured = |name: &str| figures.keys().any(|(_, world)| *world == name);
    let ratios = Vec::from_iter(ratios.into_iter().filter(|(above, below)| is_measured(above) && is_measured(below)));
    let titles = String::from_iter(ratios.iter().map(|(above, below)| format!(" {above} / {below} |")));
    let mut text = format!("| wire `{}` | Swarm |{titles}\n|---|---|{}\n", link.name(), "---|".repeat(ratios.len()));
    for row in rows.iter().map(title) {
        let of = |name| figures.get(&(row.clone(), name));
        let cells = ratios.iter().map(|(above, below)| {
            let (Some(above), Some(below)) = (of(above), of(below)) else { return " - |".to_owned() };
            let ratios = Vec::from_iter(above.iter().zip(below).map(|(above, below)| above / below));
            format!(" {:.2} ± {:.0} % |", median(&ratios), spread(&ratios) * 100.0)
        });
        let swarm = of("Swarm").map_or("-".to_owned(), |own| short(median(own)));
        text += &format!("| {row} | {swarm} |{}\n", String::from_iter(cells));
    }
    text + "\n"
}

/// Three significant digits.
fn short(value: f64) -> String {
    if value >= 100.0 { format!("{value:.0}") } else { format!("{value:.3}").chars().take(4).collect() }
}
