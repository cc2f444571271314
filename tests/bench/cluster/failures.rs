//! Failure detection and recovery times after the loss of a leader, a worker or the quorum.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use harness::nodes::{Node, Nodes};
use serde_json::Value;

use super::backends::Choices;
use super::client::{ask, call, list, until, write};
use super::row::{Peer, Row, seconds};
use super::tasks::{self, Service};
use crate::goal::Goal;

/// The first so many nodes are managers.
pub(super) const MANAGERS: usize = 3;
/// The worker that is killed: the last node.
pub(super) const WORKER: usize = 4;

/// The nodes as one of them lists them.
fn listed(node: &Node) -> Result<Vec<Value>> {
    list(&node.socket(), "/nodes")
}

fn state(at: &Node, of: &Node) -> Result<String> {
    let name = of.host.name.as_str();
    let nodes = listed(at)?;
    let found = nodes.iter().find(|node| node["Description"]["Hostname"] == name);
    Ok(found.with_context(|| format!("{name} is not listed"))?["Status"]["State"]
        .as_str()
        .unwrap_or_default()
        .to_owned())
}

fn leader(nodes: &Nodes, at: usize) -> Result<usize> {
    let all = listed(&nodes.nodes[at])?;
    let found = all.iter().find(|node| node["ManagerStatus"]["Leader"] == true).context("nobody leads")?;
    let is = |node: &Node| found["Description"]["Hostname"] == node.host.name.as_str();
    nodes.nodes.iter().position(is).context("a leader from elsewhere")
}

/// Waits until all are there, every manager takes writes, and all agree who leads.
pub(super) fn until_whole(nodes: &Nodes, mark: &str) -> Result<()> {
    let begun = Instant::now();
    until(begun, "all nodes are ready", || {
        let ready = listed(&nodes.nodes[0])?.iter().filter(|node| node["Status"]["State"] == "ready").count();
        Ok(ready == nodes.nodes.len())
    })?;
    for (number, manager) in nodes.nodes.iter().take(MANAGERS).enumerate() {
        until(begun, "a manager takes writes", || {
            write(&manager.socket(), &format!("{mark}-{number}-{}", begun.elapsed().as_nanos())).map(|()| true)
        })?;
    }
    let agreed = |nodes: &Nodes| -> Result<bool> {
        let seen = (0..MANAGERS).map(|at| leader(nodes, at)).collect::<Result<Vec<_>>>()?;
        Ok(seen.windows(2).all(|pair| pair[0] == pair[1]))
    };
    until(begun, "managers agree who leads", || agreed(nodes)).map(drop)
}

/// From the death of the leader until another manager has taken a write.
pub(super) fn of_leaders(nodes: &mut Nodes, times: usize) -> Result<Row> {
    let mut took = Vec::new();
    for round in 0..times {
        let dead = leader(nodes, 0)?;
        let other = nodes.nodes[(dead + 1) % MANAGERS].socket();
        let begun = Instant::now();
        nodes.nodes[dead].kill_all()?;
        let mut tries = 0;
        took.push(until(begun, "a write is taken", || {
            tries += 1;
            write(&other, &format!("leader-{round}-{tries}")).map(|()| true)
        })?);
        nodes.nodes[dead].start()?;
        until_whole(nodes, &format!("whole-{round}"))?;
    }
    let what = "leader killed -> a write is accepted by another manager, s".to_owned();
    Ok(Row { what, seen: seconds(&took), goal: Goal::Below(2.0), swarm: Peer::Then("11.6-23") })
}

/// From the death of a worker: until no node sends to it, until it is down, until its tasks run elsewhere.
pub(super) fn of_workers(nodes: &mut Nodes, times: usize) -> Result<Vec<Row>> {
    let (mut unsent, mut down, mut elsewhere) = (Vec::new(), Vec::new(), Vec::new());
    for round in 0..times {
        let service = Service::create(&nodes.nodes[0].socket(), &format!("lost{round}"), 10)?;
        service.until_running(Instant::now(), 10)?;
        let address = nodes.nodes[WORKER].host.ip4;
        let others: Vec<_> = nodes.nodes.iter().take(WORKER).map(Choices::of).collect::<Result<_>>()?;
        let sent = || others.iter().map(|node| node.lead_to(address)).collect::<Result<Vec<_>>>();
        until(Instant::now(), "all nodes send to the worker", || Ok(sent()?.iter().all(|sends| *sends)))?;
        let lost = tasks::on(&nodes.nodes[0], &nodes.nodes[WORKER].host.name)?;
        ensure!(!lost.is_empty(), "the worker has no tasks");
        let begun = Instant::now();
        nodes.nodes[WORKER].kill_all()?;
        let (manager, dead) = (&nodes.nodes[0], &nodes.nodes[WORKER]);
        // Each is looked for on its own: none waits for another.
        let [first, second, third] = std::thread::scope(|scope| {
            let tables =
                scope.spawn(|| until(begun, "no node sends there", || Ok(sent()?.iter().all(|sends| !*sends))));
            let states = scope.spawn(|| until(begun, "the worker is down", || Ok(state(manager, dead)? == "down")));
            let tasks = scope.spawn(|| service.until_replaced(begun, 10, &lost));
            [tables.join(), states.join(), tasks.join()]
                .map(|joined| joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        });
        unsent.push(first?);
        down.push(second?);
        elsewhere.push(third?);
        nodes.nodes[WORKER].start()?;
        until_whole(nodes, &format!("worker-{round}"))?;
        // Tasks of a node that is down stay on record until it is back.
        service.remove()?;
    }
    let row = |what: &str, seen: &[Duration], goal, swarm| {
        let what = format!("worker killed -> {what}, s");
        Row { what, seen: seconds(seen), goal, swarm }
    };
    Ok(vec![
        row("out of the tables of all nodes", &unsent, Goal::Below(1.0), Peer::None),
        row("shown as down", &down, Goal::Below(5.0), Peer::Then("11-16")),
        row("all its tasks run elsewhere", &elsewhere, Goal::Below(5.0), Peer::Then("17-22")),
    ])
}

/// From a write that cannot be agreed on until its error, which names the managers that are missing.
pub(super) fn of_quorums(nodes: &mut Nodes, times: usize) -> Result<Row> {
    let mut took = Vec::new();
    for round in 0..times {
        let (left, dead) = (round % MANAGERS, [(round + 1) % MANAGERS, (round + 2) % MANAGERS]);
        for manager in dead {
            nodes.nodes[manager].kill_all()?;
        }
        let config = serde_json::json!({ "Name": format!("lost-{round}"), "Data": "eA==" });
        let begun = Instant::now();
        let (status, said) = call(&nodes.nodes[left].socket(), "POST", "/configs/create", Some(&config))?;
        took.push(begun.elapsed());
        ensure!(status >= 500, "a write without a quorum: {status} {said}");
        for manager in dead {
            let address = nodes.nodes[manager].host.ip4.to_string();
            ensure!(said.contains(&address), "{address} is missing, and not named: {said}");
        }
        ask(&nodes.nodes[left].socket(), "GET", "/services", None).context("what is known is told")?;
        for manager in dead {
            nodes.nodes[manager].start()?;
        }
        until_whole(nodes, &format!("quorum-{round}"))?;
    }
    let what = "quorum lost -> a write's error, which names the missing managers, s".to_owned();
    Ok(Row { what, seen: seconds(&took), goal: Goal::Below(2.0), swarm: Peer::Then("12-20, names nobody") })
}
