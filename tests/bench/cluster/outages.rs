//! Short and partial failures on mesh and on a real Swarm: which tasks are replaced, and how many requests fail.

use std::time::Duration;

use anyhow::{Context as _, Result};
use harness::image;
use harness::requests::{Requests, Server};
use harness::weather::Fault;

use super::client::{list, write};
use super::side::{Side, until};
use crate::Effort;

const IMAGE: &str = "localhost/bench-whoami:1";
const MANAGERS: usize = 3;
const WORKER: usize = 3;
const CLIENT: usize = 4;
/// The time after a fault in which its consequences count.
const AFTERMATH: Duration = Duration::from_secs(20);
/// The services, and how many tasks each has.
const SERVICES: [(&str, usize); 3] = [("db", 1), ("job", 1), ("web", 3)];

/// A fault, for so many seconds.
#[derive(Clone, Copy)]
enum Case {
    Worker(Fault, u64),
    Leader(Fault, u64),
    All(Fault, u64),
    OldDisk,
}

const CASES: [(&str, Case); 10] = [
    ("a worker pauses for 8 s", Case::Worker(Fault::Pause, 8)),
    ("the leader pauses for 12 s", Case::Leader(Fault::Pause, 12)),
    ("a worker's port blinks for 12 s", Case::Worker(Fault::Blink, 12)),
    ("the whole switch blinks for 12 s", Case::All(Fault::Blink, 12)),
    ("a worker cannot send for 12 s", Case::Worker(Fault::Mute, 12)),
    ("a worker cannot receive for 12 s", Case::Worker(Fault::Deaf, 12)),
    ("a worker is 300 ms away for 12 s", Case::Worker(Fault::Delay(Duration::from_millis(300)), 12)),
    ("a worker loses 10 % for 12 s", Case::Worker(Fault::Loss(10), 12)),
    ("a worker pauses for 30 s", Case::Worker(Fault::Pause, 30)),
    ("a follower returns with an old disk", Case::OldDisk),
];

/// The table, in Markdown.
pub(crate) fn run(effort: Effort) -> Result<String> {
    let image = image::whoami(IMAGE)?;
    let mut table =
        "| mesh / Swarm | databases replaced | jobs run again | replicas replaced | failed requests to the database | \
                     to the replicas | nodes that stay away |\n|---|---|---|---|---|---|---|\n"
            .to_owned();
    for (name, case) in CASES.iter().filter(|(name, _)| crate::is_wanted(name)).take(effort.of(CASES.len(), 2)) {
        // Each has new swarms: after a fault, new services of Swarm may not answer for minutes.
        let [mesh, swarm] = Side::both((5, MANAGERS), &image, |side| measure(side, *case)).context(*name)?;
        eprintln!("{name}: {mesh:?} / {swarm:?}");
        let cells = mesh.iter().zip(swarm).map(|(mesh, swarm)| format!(" {mesh} / {swarm} |"));
        table += &format!("| {name} |{}\n", String::from_iter(cells));
    }
    Ok(table)
}

fn measure(side: &mut Side, case: Case) -> Result<Vec<usize>> {
    until("all nodes are ready", || Ok(absent(side)? == 0))?;
    let client = &side.client(CLIENT, IMAGE)?;
    let leads = |at: &usize| {
        let line = format!("node inspect -f {{{{.ManagerStatus.Leader}}}} node{}", at + 1);
        side.docker(0, &line).is_ok_and(|answer| answer == "true")
    };
    let leader = (0..MANAGERS).find(leads).context("nobody leads")?;
    let (victim, follower) = (if let Case::Leader(..) = case { leader } else { WORKER }, leader % 2 + 1);
    deploy(side, victim, follower)?;
    let [db, web] = ["db", "web"].map(|name| Requests::new(client, Server::Named(name, 7000), 10));
    until("both services answer", || Ok(db.are_answered()? && web.are_answered()?))?;
    let fail = || {
        let bed = side.bed();
        match case {
            Case::Worker(fault, seconds) | Case::Leader(fault, seconds) => {
                fault.during(&bed.wire, &bed.nodes[victim..=victim], || wait(Duration::from_secs(seconds)))?;
            }
            Case::All(fault, seconds) => fault.during(&bed.wire, &bed.nodes, || wait(Duration::from_secs(seconds)))?,
            Case::OldDisk => revert(side, follower)?,
        }
        wait(AFTERMATH)
    };
    let (db, (web, ())) = db.during(|| web.during(fail))?;
    until("the managers answer", || absent(side).map(|_| true))?;
    let replaced = SERVICES.iter().map(|(name, count)| Ok(side.tasks(name)?.len() - count));
    replaced.chain([Ok(db.failed as usize), Ok(web.failed as usize), absent(side)]).collect()
}

/// The victim gets the database, the job and one replica, and no constraint holds them there. `spare` and the client's node get none.
fn deploy(side: &Side, victim: usize, spare: usize) -> Result<()> {
    let allow = |is_open: &dyn Fn(usize) -> bool| {
        (0..=CLIENT).try_for_each(|at| {
            let line =
                format!("node update --availability {} node{}", if is_open(at) { "active" } else { "pause" }, at + 1);
            until("a node is updated", || side.docker(0, &line).map(|_| true))
        })
    };
    allow(&|at| at == victim)?;
    side.create("db", 1, &format!("--mount source=data,target=/data {IMAGE}"))?;
    side.create("job", 1, &format!("--mode replicated-job {IMAGE}"))?;
    allow(&|at| at != spare && at != CLIENT)?;
    side.create("web", 3, IMAGE)?;
    allow(&|_| true)
}

/// The follower misses writes that it has acknowledged.
fn revert(side: &mut Side, follower: usize) -> Result<()> {
    side.restart(follower, "tar cf ../old.tar raft*")?;
    until("the follower is back", || {
        write(&side.socket(follower), &format!("c{}", rand::random::<u32>())).map(|()| true)
    })?;
    (0..20).try_for_each(|number| write(&side.socket(0), &format!("later{number}")))?;
    wait(Duration::from_secs(3))?;
    // A daemon that does not start counts as a node that stays away.
    if let Err(error) = side.restart(follower, "rm -r raft* && tar xf ../old.tar") {
        eprintln!(
            "{}",
            format!("{error:#}").lines().find(|line| line.contains("panic")).unwrap_or("a daemon does not start")
        );
    }
    Ok(())
}

/// The nodes that are not ready, or are unreachable managers.
fn absent(side: &Side) -> Result<usize> {
    let nodes = list(&side.socket(0), "/nodes")?;
    Ok(nodes
        .iter()
        .filter(|it| it["Status"]["State"] != "ready" || it["ManagerStatus"]["Reachability"] == "unreachable")
        .count())
}

fn wait(time: Duration) -> Result<()> {
    std::thread::sleep(time);
    Ok(())
}
