//! A move of the database with one fault. Case N has the fault N % 4 of [`Fault`] in the phase N / 4 of [`Phase`]; case 20 has none.

use std::fs::File;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use harness::disk::while_full;
use harness::workstation::noise;
use serde_json::Value;

use crate::cluster::{Cluster, NODE_FAILURE_GRACE, NODES};
use crate::steps::Step;

/// The cases with a fault.
pub(crate) const CASES: u64 = 20;
const LATE_FILE: &str = "late";
const LATE_BYTES: u64 = 40 << 20;
const FAULT_TIME: Duration = Duration::from_secs(4);
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Copying,
    Stopping,
    Syncing,
    Installing,
    Retiring,
}

/// Everything on a machine is killed, or the disks of source and target are full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Source,
    Target,
    Leader,
    Disks,
}

fn case(number: u64) -> Option<(Phase, Fault)> {
    let phases = [Phase::Copying, Phase::Stopping, Phase::Syncing, Phase::Installing, Phase::Retiring];
    let mut all = phases
        .into_iter()
        .flat_map(|phase| [Fault::Source, Fault::Target, Fault::Leader, Fault::Disks].map(|it| (phase, it)));
    all.nth(usize::try_from(number).ok()?)
}

/// The leader and the target.
fn parties(cluster: &Cluster) -> Result<(usize, usize)> {
    let leader = cluster.nodes.leader(cluster.at(NODES))?;
    Ok((leader, (0..NODES).rfind(|at| ![leader, cluster.data.home].contains(at)).context("no target")?))
}

/// The node that the fault of a case strikes.
pub(crate) fn victim(cluster: &Cluster, number: u64) -> Result<usize> {
    let (leader, target) = parties(cluster)?;
    Ok(match case(number) {
        Some((_, Fault::Source)) => cluster.data.home,
        Some((_, Fault::Leader)) => leader,
        Some((_, Fault::Target | Fault::Disks)) | None => target,
    })
}

pub(crate) fn play(cluster: &mut Cluster, step: &Step) -> Result<()> {
    let (source, (_, target), case) = (cluster.data.home, parties(cluster)?, case(step.much));
    let at = *cluster.managers.iter().find(|it| ![step.node, target].contains(it)).context("no manager")?;
    let known = cluster.nodes.ask(at, "/mesh/volume-moves")?;
    let is_new = |it: &&Value| !known.as_array().into_iter().flatten().any(|old| old["ID"] == it["ID"]);
    let until = |cluster: &Cluster, field: &str, values: &[Value]| {
        let begun = Instant::now();
        loop {
            let all = cluster.nodes.ask(at, "/mesh/volume-moves").unwrap_or_default();
            match all.as_array().into_iter().flatten().find(is_new) {
                Some(it) if values.contains(&it[field]) => return Ok(it.clone()),
                last => ensure!(
                    begun.elapsed() < TIMEOUT && last.is_none_or(|it| it["IsTidy"] == false),
                    "not {values:?}: {last:?}"
                ),
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    };
    let until_state = |cluster: &Cluster, state: &str| until(cluster, "State", &[state.into()]);
    // A node takes the lock of a volume's directory before it renames the files.
    let mut lock = case.filter(|it| it.0 == Phase::Retiring).map(|_| locked(cluster, source, "db")).transpose()?;
    let client =
        cluster.nodes.nodes[at].meshctl_command(&["volume", "move", "db", "--to", &cluster.name(target)])?.spawn()?;
    if let Some((phase, fault)) = case {
        until_state(cluster, if phase == Phase::Copying { "copying" } else { "stopping" })?;
        match phase {
            Phase::Copying | Phase::Stopping => {}
            Phase::Syncing => {
                // So that the last pass lasts.
                std::fs::write(data(cluster, source, "db")?.join(LATE_FILE), noise(LATE_BYTES)?)?;
                until_state(cluster, "syncing")?;
            }
            Phase::Installing => lock = Some(locked(cluster, target, "db.incoming-")?),
            Phase::Retiring => drop(until_state(cluster, "moved")?),
        }
        inject(cluster, fault, [step.node, source, target], lock.take())?;
    }
    let (it, said) = (until(cluster, "IsTidy", &[true.into()])?, client.wait(TIMEOUT)?);
    println!("    {case:?}: {} {}", it["State"], it["Error"]);
    ensure!(it["State"] == "moved" || case.is_some() && !said.status.success(), "{it}\n{said}");
    ensure!(case.is_some() || said.status.success(), "{said}");
    if it["State"] == "moved" {
        cluster.data.home = target;
        let old = it["OldCopies"][0].as_str().context("no old copy")?;
        cluster
            .nodes
            .until("the old copy is removed", |nodes| nodes.docker(source, &["volume", "rm", old]).map(|_| true))?;
    }
    let _absent = std::fs::remove_file(data(cluster, cluster.data.home, "db")?.join(LATE_FILE));
    let home = cluster.name(cluster.data.home);
    let is_home = |nodes: &harness::nodes::Nodes| Ok(nodes.running(at, "db")?.iter().any(|(_, node)| *node == home));
    cluster.nodes.until("the database runs where its volume is", is_home).map(drop)
}

/// Lets the move go on once the fault is there.
fn inject(cluster: &mut Cluster, fault: Fault, [victim, source, target]: [usize; 3], lock: Option<File>) -> Result<()> {
    if fault == Fault::Disks {
        let [from, to] = [source, target].map(|at| cluster.nodes.nodes[at].root());
        let go_on = || {
            drop(lock);
            std::thread::sleep(FAULT_TIME);
            Ok(())
        };
        return while_full(&from, || while_full(&to, go_on));
    }
    cluster.requests.allow_failures(NODE_FAILURE_GRACE);
    cluster.requests.allow_failures_at(victim);
    cluster.nodes.nodes[victim].kill_all()?;
    drop(lock);
    std::thread::sleep(FAULT_TIME);
    cluster.nodes.nodes[victim].start()
}

/// The directory of the first volume whose name begins so.
fn data(cluster: &Cluster, node: usize, prefix: &str) -> Result<PathBuf> {
    let names = cluster.nodes.docker(node, &["volume", "ls", "-q"])?;
    let name = names.lines().find(|it| it.starts_with(prefix)).with_context(|| format!("no {prefix} in {names}"))?;
    cluster.nodes.docker(node, &["volume", "inspect", "-f", "{{.Mountpoint}}", name]).map(PathBuf::from)
}

/// Waits for the lock of that volume.
fn locked(cluster: &Cluster, node: usize, prefix: &str) -> Result<File> {
    let folder = File::open(data(cluster, node, prefix)?.parent().context("no folder")?)?;
    folder.lock()?;
    Ok(folder)
}
