//! The drill, a chaos test: real daemons under load go through a year's faults and operations in minutes.
//!
//! `drill SEED SECONDS [KIND[=SECONDS]..]` plays the named steps, such as `quorum=7200`, on the database's node, and then draws one step after the other
//! from the seed. After each step the swarm must be healthy: every node ready, each task once, no acknowledged write or
//! row lost, the data paths of all nodes as the managers say. No request may fail but for a reason that the step names.
//! With `MESH_RELEASED`, the swarm is made by that daemon and upgraded first.
//!
//! `move=N` moves the database, with one fault in one phase; moves.rs has the cases.
//!
//! Each node stores everything on an ext4 of its own, which a step may fill. PostgreSQL runs with a volume and
//! no label, and psql inserts ten rows a second. A second service has a volume and `mesh.volumes=move`. After each step the
//! drill checks:
//!
//! | Check | Evidence |
//! |---|---|
//! | No acknowledged row is missing | the rows that psql printed, against a `select` |
//! | No directory has two writers | a file lock that each task takes; a task needs 2 to 15 seconds to stop |
//! | No ended container holds a volume or secrets | the kernel's table of mounts |
//! | A full disk stops no healthy task | both services have health checks, and keep their task ids |
//! | A task leaves its data only if it must, and says so | `service ps`, the events and `doctor` |

#![expect(clippy::print_stdout, reason = "the drill prints to the terminal")]

mod checks;
mod cluster;
mod data;
mod data_checks;
mod inputs;
mod moves;
mod quorum;
mod requests;
mod steps;
mod weather;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use checks::CHECKS;
use cluster::{Cluster, NODES};
use harness::nodes::Node;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use steps::{Kind, STEPS, Step};

fn main() -> Result<()> {
    harness::require_root()?;
    let mut words = std::env::args().skip(1);
    let mut number = |what: &str| -> Result<u64> {
        let word = words.next().with_context(|| format!("drill SEED SECONDS [KIND..]: no {what}"))?;
        word.parse().with_context(|| format!("{what} {word:?}"))
    };
    let (seed, seconds) = (number("seed")?, number("seconds")?);
    let named = |word: String| {
        let (kind, much) = word.split_once('=').unwrap_or((&word, "0"));
        Ok((Kind::named(kind)?, much.parse().with_context(|| format!("the seconds of {word:?}"))?))
    };
    let mut first: VecDeque<(Kind, u64)> = words.map(named).collect::<Result<_>>()?;
    let (mut chance, home) = (StdRng::seed_from_u64(seed), usize::try_from(seed)? % NODES);
    println!("seed {seed}: five nodes, three of them managers, the database on node{}, for {seconds} s", home + 1);
    let released = std::env::var_os("MESH_RELEASED").map(PathBuf::from);
    let mut cluster = Cluster::new(released.as_ref(), home)?;
    if released.is_some() {
        first.push_front((Kind::Upgrade, 0));
    }
    let has_fixed_clocks = cluster.nodes.nodes.iter().any(Node::has_fixed_clock);
    if has_fixed_clocks {
        println!("seed {seed}: no clock jumps, because meshd is linked statically");
    }
    let (begun, mut played, mut kinds, mut outcome) = (Instant::now(), 0, Vec::new(), Ok(()));
    while outcome.is_ok() && (begun.elapsed().as_secs() < seconds || !first.is_empty()) {
        let step = match first.pop_front() {
            Some((kind, much)) => Step { kind, node: home, much }.aimed(&cluster)?,
            None => match steps::draw(&mut chance, &cluster)? {
                Step { kind: Kind::Clock, .. } if has_fixed_clocks => continue,
                step => step,
            },
        };
        played += 1;
        if !kinds.contains(&step.kind) {
            kinds.push(step.kind);
        }
        // Logs of daemons have the time of day.
        let now = jiff::Timestamp::now().strftime("%T");
        println!("seed {seed} {played:>4}  {now}  {:>6.1} s  {step}", begun.elapsed().as_secs_f64());
        outcome = cluster
            .play(&step)
            .and_then(|()| CHECKS.iter().try_for_each(|(what, check)| check(&mut cluster, &step).context(*what)));
    }
    let (logs, asked) = (cluster.keep_logs(seed)?, cluster.requests.end());
    println!("seed {seed}: {played} steps in {} s, {} of {STEPS} kinds", begun.elapsed().as_secs(), kinds.len());
    println!("  writes acknowledged: {}\n  requests: {}", cluster.written.len(), asked.asked);
    println!("  rows acknowledged: {}", cluster.data.acknowledged()?.len());
    println!("  requests failed at a node or in a task that was killed or cut off: {}", asked.expected);
    println!("  requests failed otherwise: {}", asked.failed.len());
    asked.failed.iter().for_each(|failed| println!("    {failed}"));
    for (what, _) in CHECKS {
        let is_found = outcome.as_ref().is_err_and(|error| error.to_string() == what);
        println!("  {what}: {}", if is_found { "found, see below" } else { "none" });
    }
    if cluster::has_tunnel_tso() {
        let rows = cluster.nodes.nodes.iter().flat_map(|node| node.dump("COUNTERS").unwrap_or_default());
        let plain: u64 = rows.filter(|row| row["name"] == "TsoReceived").filter_map(|row| row["count"].as_u64()).sum();
        println!("  plain frames received since the nodes last booted: {plain}");
    }
    println!("  logs: {}", logs.display());
    outcome.with_context(|| format!("seed {seed}, step {played}"))?;
    ensure!(asked.failed.is_empty(), "seed {seed}: requests failed that no injected fault explains");
    Ok(())
}
