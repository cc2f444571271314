//! The processor time of one change, on a swarm with 50 services and on one with 500. The two get each change in the same interval.

use std::fmt::Write as _;
use std::time::Duration;

use anyhow::Result;
use harness::nodes::Nodes;
use harness::{Plan, Wire, image};
use serde_json::{Value, json};

use crate::Effort;
use crate::cluster::{ask, until};
use crate::goal::{self, Goal};

const IMAGE: &str = "localhost/shell:1";
const SERVICES: [usize; 2] = [50, 500];
/// One of so many services has a task, on the second node. The third has none.
const SERVICES_PER_TASK: usize = 10;
const LEADER: usize = 0;
const BYSTANDER: usize = 2;
/// Long enough for a task to start or to stop.
const INTERVAL: Duration = Duration::from_millis(500);
const GOAL: Goal = Goal::AtMost(1.3);

/// Changes the spec of a service for a round.
type Change = fn(&mut Value, usize);

const CHANGES: [(&str, Change); 3] = [
    ("a changed label", |spec, round| spec["Labels"] = json!({ "round": round.to_string() })),
    ("a changed port", |spec, round| spec["EndpointSpec"]["Ports"][0]["PublishedPort"] = json!(20_000 + round)),
    ("a task more or less", |spec, round| spec["Mode"]["Replicated"]["Replicas"] = json!((round + 1) % 2)),
];

/// Milliseconds of the leader and of the node without tasks, for each swarm.
type Costs = [[f64; 2]; 2];

/// The table, in Markdown.
pub(crate) fn run(effort: Effort) -> Result<String> {
    let (swarms, rounds) = ([start(SERVICES[0])?, start(SERVICES[1])?], effort.of(40, 10));
    let [few, many] = SERVICES;
    let mut table =
        format!("| {few} -> {many} services | leader, ms | ratio | node without tasks, ms | ratio | goal | |\n");
    table += "|---|---|---|---|---|---|---|\n";
    let idle = measure(&swarms, rounds, None)?;
    row(&mut table, "nothing, for half a second", idle)?;
    for (name, change) in CHANGES {
        let whole = measure(&swarms, rounds, Some(change))?;
        row(&mut table, name, [0, 1].map(|swarm| [0, 1].map(|node| whole[swarm][node] - idle[swarm][node])))?;
    }
    Ok(table)
}

fn row(table: &mut String, name: &str, [few, many]: Costs) -> Result<()> {
    let ratios = [0, 1].map(|node| many[node] / few[node]);
    let [leader, node] = [0, 1].map(|node| format!("{:.1} -> {:.1} | {:.2}", few[node], many[node], ratios[node]));
    let verdicts = goal::cells(&[GOAL.judge("leader", ratios[0]), GOAL.judge("node", ratios[1])]);
    Ok(writeln!(table, "| {name} | {leader} | {node} | {verdicts} |")?)
}

fn start(services: usize) -> Result<Nodes> {
    let nodes =
        Nodes::start(&Plan { nodes: 3, clients: 0, wire: Wire::Bulk, ..Plan::default() }, &image::shell(IMAGE)?)?;
    nodes.form(1)?;
    for number in 0..services {
        let container =
            json!({ "Image": IMAGE, "Command": ["sh", "-c", "exec nc -ll -p 80 -e true"], "StopSignal": "SIGKILL" });
        let spec = json!({
            "Name": format!("s{number}"),
            "Mode": { "Replicated": { "Replicas": u8::from(number.is_multiple_of(SERVICES_PER_TASK)) } },
            "TaskTemplate": { "ContainerSpec": container, "Placement": { "Constraints": ["node.hostname==node2"] } },
            "EndpointSpec": { "Ports": [{ "PublishedPort": 10_000 + number, "TargetPort": 80 }] },
        });
        ask(&nodes.nodes[LEADER].socket(), "POST", "/services/create", Some(&spec))?;
    }
    until("all tasks run", || {
        let tasks = nodes.ask(LEADER, "/tasks")?;
        let running = tasks.as_array().into_iter().flatten().filter(|task| task["Status"]["State"] == "running");
        Ok(running.count() == services / SERVICES_PER_TASK)
    })?;
    Ok(nodes)
}

/// The mean cost of an interval with this change. The swarms come to rest first.
fn measure(swarms: &[Nodes; 2], rounds: usize, change: Option<Change>) -> Result<Costs> {
    std::thread::sleep(10 * INTERVAL);
    let read = || anyhow::Ok([processor_ms(&swarms[0])?, processor_ms(&swarms[1])?]);
    let before = read()?;
    for round in 0..rounds {
        for (nodes, change) in swarms.iter().filter_map(|nodes| Some((nodes, change?))) {
            let mut service = nodes.ask(LEADER, "/services/s1")?;
            change(&mut service["Spec"], round);
            let path = format!("/services/s1/update?version={}", service["Version"]["Index"]);
            ask(&nodes.nodes[LEADER].socket(), "POST", &path, Some(&service["Spec"]))?;
        }
        std::thread::sleep(INTERVAL);
    }
    let after = read()?;
    Ok([0, 1].map(|swarm| [0, 1].map(|node| (after[swarm][node] - before[swarm][node]) / rounds as f64)))
}

fn processor_ms(nodes: &Nodes) -> Result<[f64; 2]> {
    let of = |at: usize| nodes.nodes[at].processor_time().map(|time| 1e3 * time.as_secs_f64());
    Ok([of(LEADER)?, of(BYSTANDER)?])
}
