//! Short and partial failures on mesh and on a real Swarm: which tasks are replaced, and how many requests fail.

use std::time::Duration;

use anyhow::{Context as _, Result};
use harness::image;
use harness::requests::{Requests, Server};
use harness::weather::Fault;

use super::client::{list, write};
use super::side::{Side, until};
use crate::Effort;
use crate::goal::{self, Goal};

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

/// Each with mesh's goals: the jobs and replicas that are replaced, and the requests that fail.
const CASES: [(&str, Case, u16, u16); 10] = [
    ("a worker pauses for 8 s", Case::Worker(Fault::Pause, 8), 1, 100),
    ("the leader pauses for 12 s", Case::Leader(Fault::Pause, 12), 1, 140),
    ("a worker's port blinks for 12 s", Case::Worker(Fault::Blink, 12), 1, 140),
    ("the whole switch blinks for 12 s", Case::All(Fault::Blink, 12), 0, 280),
    ("a worker cannot send for 12 s", Case::Worker(Fault::Mute, 12), 1, 140),
    ("a worker cannot receive for 12 s", Case::Worker(Fault::Deaf, 12), 1, 140),
    ("a worker is 300 ms away for 12 s", Case::Worker(Fault::Delay(Duration::from_millis(300)), 12), 0, 5),
    ("a worker loses 10 % for 12 s", Case::Worker(Fault::Loss(10), 12), 0, 25),
    ("a worker pauses for 30 s", Case::Worker(Fault::Pause, 30), 2, 400),
    ("a follower returns with an old disk", Case::OldDisk, 0, 5),
];

/// The table, in Markdown.
pub(crate) fn run(effort: Effort) -> Result<String> {
    let image = image::whoami(IMAGE)?;
    let mut table =
        "| mesh / Swarm | databases replaced | jobs run again | replicas replaced | failed requests to the database | \
                     to the replicas | nodes that stay away | goal | |\n|---|---|---|---|---|---|---|---|---|\n"
            .to_owned();
    for (name, case, max_replaced, max_failed) in
        CASES.iter().filter(|(name, ..)| crate::is_wanted(name)).take(effort.of(CASES.len(), 2))
    {
        // Each has new swarms: after a fault, new services of Swarm may not answer for minutes.
        let [mesh, swarm] = Side::both((5, MANAGERS), &image, |side| measure(side, *case)).context(*name)?;
        eprintln!("{name}: {mesh:?} / {swarm:?}");
        let cells = mesh.iter().zip(swarm).map(|(mesh, swarm)| format!(" {mesh} / {swarm} |"));
        let [databases, jobs, replicas, to_database, to_replicas, nodes] = mesh.map(|count| count as f64);
        let verdict = goal::cells(&[
            Goal::AtMost(0.0).judge("databases", databases),
            Goal::AtMost(f64::from(*max_replaced)).judge("other tasks", jobs + replicas),
            Goal::AtMost(f64::from(*max_failed)).judge("requests", to_database + to_replicas),
            Goal::AtMost(0.0).judge("nodes", nodes),
        ]);
        table += &format!("| {name} |{} {verdict} |\n", String::from_iter(cells));
    }
    Ok(table)
}

fn measure(side: &mut Side, case: Case) -> Result<[usize; 6]> {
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
    let [databases, jobs, replicas] = SERVICES.map(|(name, count)| side.tasks(name).map(|tasks| tasks.len() - count));
    Ok([databases?, jobs?, replicas?, db.failed as usize, web.failed as usize, absent(side)?])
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
    // A replica with an empty volume is free to move.
    let database = side.docker(victim, "ps -q -f name=^db")?;
    side.docker(victim, &format!("cp /etc/passwd {database}:/data/rows"))?;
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
