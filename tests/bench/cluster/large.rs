//! Workloads of ten times the usual size, on real daemons. Each case runs at a tenth of its size and whole, on a swarm
//! of its own: the ratio of the two says whether cost follows the change.
//!
//! Container starts scale slightly worse than linearly: runc reads the node's whole table of mounts several times per start, and
//! each task adds two or three mounts. Each daemon has its own table, as on a machine.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use harness::nodes::{Node, NodeOptions, Nodes};
use harness::{Testbed, image};
use serde_json::{Value, json};

use super::client::{ask, list};
use super::plan;
use super::tasks::IMAGE;
use crate::Effort;
use crate::goal::{self, Goal};

/// A case takes no longer, or has failed.
const TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const MANAGERS: usize = 3;

struct Case {
    what: &'static str,
    size: usize,
    /// How many nodes a size has.
    nodes: fn(usize) -> usize,
    /// Returns when what is measured began.
    run: fn(&mut Nodes, usize) -> Result<Instant>,
    /// The goal for the time of the whole, to that of a tenth.
    max_ratio: f64,
}

const CASES: [Case; 7] = [
    Case { what: "configs of 1 MB, on all managers", size: 300, nodes: |_| 3, run: configs, max_ratio: 15.0 },
    Case { what: "published ports, in the maps of all nodes", size: 10_001, nodes: |_| 3, run: ports, max_ratio: 3.0 },
    Case {
        what: "replicas with a config of 100 KB each, running",
        size: 1000,
        nodes: |_| 3,
        run: replicas,
        max_ratio: 18.0,
    },
    Case {
        what: "services without tasks in one network, in the maps of all nodes",
        size: 5000,
        nodes: |_| 3,
        run: services,
        max_ratio: 14.0,
    },
    Case {
        what: "tasks behind published ports, ten a daemon, running",
        size: 300,
        nodes: |tasks| tasks / 10,
        run: daemons,
        max_ratio: 18.0,
    },
    Case {
        what: "tasks in a crash loop, until as many have failed twice",
        size: 1000,
        nodes: |_| 3,
        run: crash_loop,
        max_ratio: 15.0,
    },
    Case {
        what: "changes that a manager missed (three a second for an hour), caught up",
        size: 10_800,
        nodes: |_| 3,
        run: absence,
        max_ratio: 2.0,
    },
];

/// What one run cost.
struct Cost {
    seconds: f64,
    /// What the daemon that grew most has more than before, MiB.
    memory: u64,
    /// Until a new service runs beside it.
    next: f64,
    elections: usize,
}

/// The table, in Markdown. `MESH_CASE` names a part of the cases to run.
pub(super) fn run(effort: Effort) -> Result<String> {
    let mut table =
        "| what | a tenth, s | whole, s | ratio | a tenth, MiB | whole, MiB | next service, s | elections | goal | |\n"
            .to_owned();
    table += "|---|---|---|---|---|---|---|---|---|---|\n";
    let wanted = std::env::var("MESH_CASE").unwrap_or_default();
    for case in CASES.iter().filter(|case| case.what.contains(&wanted)) {
        let (what, size) = (case.what, effort.of(case.size, case.size / 5));
        let tenth = measure(case, size / 10).with_context(|| format!("{} {what}", size / 10))?;
        let Cost { seconds, memory, next, elections } =
            measure(case, size).with_context(|| format!("{size} {what}"))?;
        let ratio = seconds / tenth.seconds;
        let times = format!("{:.1} | {seconds:.1} | {ratio:.1}", tenth.seconds);
        let verdict = goal::cells(&[
            Goal::AtMost(case.max_ratio).judge("ratio", ratio),
            Goal::AtMost(0.0).judge("elections", elections as f64),
        ]);
        writeln!(
            table,
            "| {size} {what} | {times} | {} | {memory} | {next:.1} | {elections} | {verdict} |",
            tenth.memory
        )?;
        eprintln!("{}", table.lines().last().unwrap_or_default());
    }
    Ok(table)
}

fn measure(case: &Case, size: usize) -> Result<Cost> {
    let count = (case.nodes)(size).max(MANAGERS);
    // Each daemon gets a table of mounts of its own, as on a machine: runc reads the whole table several times per start.
    let options = NodeOptions { resolv_conf: Some("/etc/resolv.conf".into()), ..NodeOptions::default() };
    let bed = Testbed::new(&plan(u8::try_from(count)?))?;
    let mut nodes = Nodes::start_on(bed, &image::shell(IMAGE)?, |_| options.clone())?;
    nodes.form(MANAGERS)?;
    nodes.docker(0, &["network", "create", "-d", "overlay", "--subnet", "10.8.0.0/16", "net"])?;
    // So that every node is told of everything in the network.
    let mut everywhere = spec("everywhere", 0);
    everywhere["Mode"] = json!({ "Global": {} });
    deploy(&nodes, &everywhere, count)?;
    let resident = |nodes: &Nodes| nodes.nodes.iter().map(Node::resident).collect::<Result<Vec<_>>>();
    let leaders = |nodes: &Nodes| -> Result<usize> {
        nodes.nodes.iter().map(|node| Ok(node.log()?.matches("this manager is now the leader").count())).sum()
    };
    let (before, led) = (resident(&nodes)?, leaders(&nodes)?);
    let seconds = (case.run)(&mut nodes, size)?.elapsed().as_secs_f64();
    let grown = resident(&nodes)?.into_iter().zip(before).map(|(now, before)| now.saturating_sub(before));
    let (memory, begun) = (grown.max().unwrap_or(0) / 1024, Instant::now());
    deploy(&nodes, &spec("next", 1), 1)?;
    Ok(Cost { seconds, memory, next: begun.elapsed().as_secs_f64(), elections: leaders(&nodes)? - led })
}

fn spec(name: &str, replicas: usize) -> Value {
    json!({
        "Name": name,
        "Mode": { "Replicated": { "Replicas": replicas } },
        "TaskTemplate": {
            "ContainerSpec": { "Image": IMAGE, "Command": ["sleep", "100000"], "StopSignal": "SIGKILL" },
            "Networks": [{ "Target": "net" }],
        },
    })
}

/// Makes an object; its id.
fn create(nodes: &Nodes, kind: &str, spec: &Value) -> Result<String> {
    let made = ask(&nodes.nodes[0].socket(), "POST", &format!("/{kind}/create"), Some(spec))?;
    Ok(made["ID"].as_str().context("no id")?.to_owned())
}

fn config(nodes: &Nodes, name: &str, bytes: usize) -> Result<String> {
    create(nodes, "configs", &json!({ "Name": name, "Data": "eHh4".repeat(bytes / 3) }))
}

/// Looks so seldom that looking takes a tenth of the time at most.
fn until(what: &str, mut so: impl FnMut() -> Result<bool>) -> Result<()> {
    let begun = Instant::now();
    loop {
        let (look, found) = (Instant::now(), so());
        if matches!(found, Ok(true)) {
            return Ok(());
        }
        ensure!(begun.elapsed() < TIMEOUT, "not within {TIMEOUT:?}: {what}: {found:?}");
        std::thread::sleep((9 * look.elapsed()).clamp(POLL_INTERVAL, POLL_INTERVAL.max(begun.elapsed() / 10)));
    }
}

fn until_tasks(nodes: &Nodes, service: &str, state: &str, count: usize) -> Result<()> {
    let path = format!("/tasks?{}", harness::api::filters(&[("service", service)]));
    until(&format!("{count} tasks are {state}"), || {
        Ok(list(&nodes.nodes[0].socket(), &path)?.iter().filter(|task| task["Status"]["State"] == state).count()
            >= count)
    })
}

fn deploy(nodes: &Nodes, spec: &Value, tasks: usize) -> Result<()> {
    let path = format!("/services?status=true&{}", harness::api::filters(&[("id", &create(nodes, "services", spec)?)]));
    // Listing the tasks would itself take time in proportion to their number.
    let running = || {
        Ok::<_, anyhow::Error>(
            list(&nodes.nodes[0].socket(), &path)?.first().and_then(|it| it["ServiceStatus"]["RunningTasks"].as_u64()),
        )
    };
    until(&format!("{tasks} tasks run"), || Ok(running()? >= Some(tasks as u64)))
}

/// Waits until every node has so many entries for services in its data path.
fn until_in_maps(nodes: &Nodes, count: usize) -> Result<()> {
    nodes.nodes.iter().try_for_each(|node| {
        until("the maps have all services", || {
            let (_, metrics) = super::client::call(&node.socket(), "GET", "/metrics", None)?;
            let entries = metrics.lines().find_map(|line| line.strip_prefix("mesh_map_entries{map=\"SERVICES\"} "));
            Ok(entries.context("no such metric")?.parse::<usize>()? >= count)
        })
    })
}

fn until_replicated(nodes: &Nodes) -> Result<()> {
    let last = format!("/configs/{}", config(nodes, "last", 3)?);
    (0..MANAGERS).try_for_each(|at| until("a manager has everything", || nodes.ask(at, &last).map(|_| true)))
}

fn configs(nodes: &mut Nodes, size: usize) -> Result<Instant> {
    let begun = Instant::now();
    (0..size).try_for_each(|number| config(nodes, &format!("c{number}"), 1_000_000).map(drop))?;
    until_replicated(nodes).map(|()| begun)
}

fn published(mut spec: Value, ports: std::ops::Range<usize>) -> Value {
    let ports = ports.map(|port| json!({ "Protocol": "udp", "PublishedPort": port, "TargetPort": port }));
    spec["EndpointSpec"] = json!({ "Ports": ports.collect::<Vec<_>>() });
    spec
}

fn ports(nodes: &mut Nodes, size: usize) -> Result<Instant> {
    let begun = Instant::now();
    deploy(nodes, &published(spec("ports", 3), 10_000..10_000 + size), 3)?;
    until_in_maps(nodes, size).map(|()| begun)
}

fn replicas(nodes: &mut Nodes, size: usize) -> Result<Instant> {
    let (begun, mut spec) = (Instant::now(), spec("many", size));
    let file = json!({ "Name": "/config", "UID": "0", "GID": "0", "Mode": 0o444 });
    let config = json!({ "ConfigID": config(nodes, "config", 100_000)?, "ConfigName": "config", "File": file });
    spec["TaskTemplate"]["ContainerSpec"]["Configs"] = json!([config]);
    deploy(nodes, &spec, size).map(|()| begun)
}

fn services(nodes: &mut Nodes, size: usize) -> Result<Instant> {
    let begun = Instant::now();
    (0..size).try_for_each(|number| create(nodes, "services", &spec(&format!("s{number}"), 0)).map(drop))?;
    until_in_maps(nodes, size).map(|()| begun)
}

fn daemons(nodes: &mut Nodes, size: usize) -> Result<Instant> {
    let (begun, each) = (Instant::now(), size.div_ceil(10));
    let specs = (9000..9010).map(|port| published(spec(&format!("s{port}"), each), port..port + 1));
    let made = specs.map(|spec| create(nodes, "services", &spec)).collect::<Result<Vec<_>>>()?;
    made.iter().try_for_each(|service| until_tasks(nodes, service, "running", each)).map(|()| begun)
}

fn crash_loop(nodes: &mut Nodes, size: usize) -> Result<Instant> {
    let (begun, mut spec) = (Instant::now(), spec("crashes", size));
    spec["TaskTemplate"]["ContainerSpec"]["Command"] = json!(["sh", "-c", "exit 1"]);
    until_tasks(nodes, &create(nodes, "services", &spec)?, "failed", 2 * size).map(|()| begun)
}

/// Services come and go, and every tenth stays.
fn absence(nodes: &mut Nodes, size: usize) -> Result<Instant> {
    nodes.nodes[2].kill_all()?;
    for number in 0..size * 10 / 19 {
        let id = create(nodes, "services", &spec(&format!("s{number}"), 0))?;
        if number % 10 != 0 {
            ask(&nodes.nodes[0].socket(), "DELETE", &format!("/services/{id}"), None)?;
        }
    }
    let begun = Instant::now();
    nodes.nodes[2].start()?;
    until_replicated(nodes)?;
    until_in_maps(nodes, size / 19).map(|()| begun)
}
