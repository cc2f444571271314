//! Three real managers with 100 and with 1,000 simulated agents: what the leader spends on each kind of event.

mod agent;

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use harness::nodes::Nodes;
use harness::{Plan, Wire, image};
use serde_json::json;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use self::agent::{Agent, Board, lock};
use crate::Effort;
use crate::cluster::{ask, until};
use crate::goal::{self, Goal};

const IMAGE: &str = "localhost/bench-shell:1";
const MANAGERS: usize = 3;
const TASKS_PER_NODE: usize = 10;
/// Of each service. All are published, so every node learns of every task.
const REPLICAS: usize = 40;
/// The agents' addresses, behind the client's.
const SUBNET: &str = "100.64.0.0/16";
/// Each with its goals for the larger fleet: the place of a figure in [`Cost`], and its limit.
const EVENTS: [(&str, &[(usize, f64)]); 4] = [
    ("nothing, for 10 s", &[(1, 2.0)]),
    ("an update of 40 tasks, one by one", &[(0, 15.0), (1, 5.0)]),
    ("a change of leader", &[(0, 8.0), (1, 7.0)]),
    ("half of the nodes lost", &[(2, 200.0)]),
];
/// The names of the figures in [`Cost`].
const FIGURES: [&str; 5] = ["s", "processor", "sent", "sessions", "resident"];

/// Seconds, processor seconds, megabytes sent, sessions opened, and resident MiB afterwards.
type Cost = [f64; 5];

struct Fleet {
    agents: Vec<JoinHandle<()>>,
    _runtime: Runtime,
    board: Arc<Mutex<Board>>,
    nodes: Nodes,
}

/// The table, in Markdown.
pub(crate) fn run(effort: Effort) -> Result<String> {
    let (few, many) = (effort.of(100, 20), effort.of(1000, 200));
    let mut table =
        format!("| {few} -> {many} nodes | s | processor, s | sent, MB | new sessions | resident, MiB | goal | |\n");
    table += "|---|---|---|---|---|---|---|---|\n";
    for (((event, limits), few), many) in EVENTS.into_iter().zip(measure(few)?).zip(measure(many)?) {
        let cell = |(at, digits): (usize, usize)| format!(" {:.digits$} -> {:.digits$} |", few[at], many[at]);
        let figures = String::from_iter([1, 2, 1, 0, 0].into_iter().enumerate().map(cell));
        let verdicts = limits.iter().map(|&(at, limit)| Goal::AtMost(limit).judge(FIGURES[at], many[at]));
        table += &format!("| {event} |{figures} {} |\n", goal::cells(&Vec::from_iter(verdicts)));
    }
    Ok(table)
}

fn measure(count: usize) -> Result<[Cost; 4]> {
    let mut fleet = Fleet::start(count)?;
    fleet.deploy(count * TASKS_PER_NODE)?;
    let idle = fleet.cost(|_| {
        std::thread::sleep(Duration::from_secs(10));
        Ok(())
    })?;
    let update = fleet.cost(|fleet| {
        let before = lock(&fleet.board).starts;
        fleet.nodes.docker(0, &["service", "update", "-d", "--no-resolve-image", "--force", "s0"])?;
        until("the tasks are replaced", || Ok(lock(&fleet.board).starts >= before + REPLICAS))
    })?;
    let former = fleet.leader()?;
    let election = fleet.cost(|fleet| {
        fleet.nodes.nodes[former].kill()?;
        until("all follow the new leader", || Ok(lock(&fleet.board).agents.values().all(|(at, _)| *at != former)))
    })?;
    fleet.nodes.nodes[former].start()?;
    let loss = fleet.cost(|fleet| {
        fleet.agents.drain(count / 2..).for_each(|agent| agent.abort());
        fleet.until_running(count * TASKS_PER_NODE)
    })?;
    Ok([idle, update, election, loss])
}

fn address(number: usize) -> IpAddr {
    [100, 64, (number / 250) as u8, (number % 250 + 1) as u8].into()
}

impl Fleet {
    fn start(count: usize) -> Result<Self> {
        let nodes = Nodes::start(&Plan { nodes: 3, wire: Wire::Bulk, ..Plan::default() }, &image::shell(IMAGE)?)?;
        nodes.form(MANAGERS)?;
        let client = &nodes.bed.clients[0];
        client.ns.ip(&[format!("route add local {SUBNET} dev lo")])?;
        for host in &nodes.bed.nodes {
            host.ns.ip(&[format!("route add {SUBNET} via {}", client.ip4)])?;
            let drain = || nodes.docker(0, &["node", "update", "--availability", "drain", &host.name]).map(|_| true);
            until("a manager is drained", drain)?;
        }
        let managers = Vec::from_iter(nodes.bed.nodes.iter().map(|host| format!("{}:2377", host.ip4)));
        let (token, board) = (nodes.docker(0, &["swarm", "join-token", "-q", "worker"])?, Arc::default());
        // The runtime's thread inherits the namespace.
        let (runtime, agents) = client.ns.enter(|| {
            let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
            let start = |number| {
                let agent = runtime.block_on(Agent::join(address(number), &managers, &token, Arc::clone(&board)))?;
                Ok(runtime.spawn(agent.run(managers.clone())))
            };
            let agents = (0..count).map(start).collect::<Result<_>>()?;
            anyhow::Ok((runtime, agents))
        })??;
        until("all have a session", || Ok(lock(&board).agents.len() == count))?;
        Ok(Self { agents, _runtime: runtime, board, nodes })
    }

    fn deploy(&self, tasks: usize) -> Result<()> {
        for number in 0..tasks / REPLICAS {
            let spec = json!({
                "Name": format!("s{number}"),
                "Mode": { "Replicated": { "Replicas": REPLICAS } },
                "TaskTemplate": { "ContainerSpec": { "Image": IMAGE } },
                "EndpointSpec": { "Ports": [{ "PublishedPort": 10_000 + number, "TargetPort": 80 }] },
            });
            ask(&self.nodes.nodes[0].socket(), "POST", "/services/create", Some(&spec))?;
            // The agents share one thread, and would fall silent behind 6 GB of assignments.
            if number % 5 == 4 {
                self.until_running((number + 1) * REPLICAS)?;
            }
        }
        self.until_running(tasks)
    }

    fn until_running(&self, tasks: usize) -> Result<()> {
        until("all tasks run", || {
            let board = lock(&self.board);
            let living = (0..self.agents.len()).filter_map(|number| board.agents.get(&address(number)));
            Ok(living.map(|(_, running)| running).sum::<usize>() == tasks)
        })
    }

    fn leader(&self) -> Result<usize> {
        Ok(lock(&self.board).agents.get(&address(0)).context("an agent has no session")?.0)
    }

    /// What `event` costs the manager that leads after it. The swarm comes to rest first.
    fn cost(&mut self, event: impl FnOnce(&mut Self) -> Result<()>) -> Result<Cost> {
        std::thread::sleep(Duration::from_secs(8));
        let (before, begun) = ((0..MANAGERS).map(|at| self.counters(at)).collect::<Result<Vec<_>>>()?, Instant::now());
        event(self)?;
        let leader = self.leader()?;
        let (after, resident) = (self.counters(leader)?, self.nodes.nodes[leader].resident()? as f64 / 1024.0);
        let [processor, sent, sessions] = [0, 1, 2].map(|at| after[at] - before[leader][at]);
        let cost = [begun.elapsed().as_secs_f64(), processor, sent, sessions, resident];
        eprintln!("{cost:.2?}");
        Ok(cost)
    }

    fn counters(&self, at: usize) -> Result<[f64; 3]> {
        let pid = self.nodes.nodes[at].pid().context("a manager does not run")?;
        let processor = nix::time::clock_getcpuclockid(nix::unistd::Pid::from_raw(pid.cast_signed()))?.now()?;
        let devices = std::fs::read_to_string(format!("/proc/{pid}/net/dev"))?;
        let sent =
            devices.split_once("eth0:").and_then(|(_, rest)| rest.split_whitespace().nth(8)).context("no eth0")?;
        Ok([Duration::from(processor).as_secs_f64(), sent.parse::<f64>()? / 1e6, lock(&self.board).sessions as f64])
    }
}
