//! Cluster benchmarks: detection and recovery times and resource use on five real nodes; separately, a leader of a
//! thousand nodes in one process.

mod autoscale;
mod backends;
mod client;
mod failures;
mod floating;
mod large;
pub(crate) mod outages;
mod row;
mod scale;
pub(crate) mod sick;
mod side;
pub(crate) mod sites;
mod tasks;
pub(crate) mod updates;
mod writes;

use std::time::Duration;

use anyhow::{Context as _, Result};
use harness::dockerd::Dockerd;
use harness::nodes::Nodes;
use harness::{Plan, image};
use serde_json::json;

pub(crate) use self::client::ask;
use self::failures::{MANAGERS, WORKER};
use self::row::{Peer, Row, table};
pub(crate) use self::side::until;
use self::tasks::{IMAGE, NETWORK, Times};
use crate::Effort;
use crate::goal::Goal;

/// A node that was told everything rests after this time.
const IDLE_DELAY: Duration = Duration::from_secs(5);

/// The table, in Markdown.
pub(crate) fn run(effort: Effort) -> Result<String> {
    let mut rows = of_five(effort)?;
    rows.extend(of_one(effort)?);
    rows.extend(floating::rows(effort).context("floating addresses")?);
    rows.extend(autoscale::rows(effort).context("autoscaling")?);
    Ok(table(&rows))
}

/// Two tables: of real daemons, and of the simulated leader.
pub(crate) fn run_scale(effort: Effort) -> Result<String> {
    Ok(format!("{}\n{}", large::run(effort)?, table(&scale::run(effort)?)))
}

fn plan(nodes: u8) -> Plan {
    Plan { nodes, clients: 0, ..Plan::default() }
}

fn network(socket: &std::path::Path) -> Result<()> {
    ask(socket, "POST", "/networks/create", Some(&json!({ "Name": NETWORK, "Driver": "overlay" }))).map(drop)
}

/// Three managers and two workers.
fn of_five(effort: Effort) -> Result<Vec<Row>> {
    let mut nodes = Nodes::start(&plan(5), &image::shell(IMAGE)?)?;
    nodes.form(MANAGERS)?;
    failures::until_whole(&nodes, "formed")?;
    std::thread::sleep(IDLE_DELAY);
    let memory = |what: &str, node: usize, goal| -> Result<Row> {
        #[expect(clippy::cast_precision_loss, reason = "kibibytes of one process")]
        let mebibytes = nodes.nodes[node].resident()? as f64 / 1024.0;
        let what = format!("idle {what}, resident, MiB");
        Ok(Row { what, seen: vec![mebibytes], goal: Goal::Below(goal), swarm: Peer::Then("82, and containerd 37") })
    };
    let memory = [memory("manager that leads", 0, 50.0)?, memory("manager", 1, 50.0)?, memory("worker", WORKER, 30.0)?];
    network(&nodes.nodes[0].socket())?;
    let mut times = Times::default();
    for round in 0..effort.of(5, 1) {
        times.take(&nodes.nodes[0].socket(), round, false)?;
    }
    let mut rows = vec![failures::of_leaders(&mut nodes, effort.of(20, 2)).context("leaders")?];
    rows.extend(failures::of_workers(&mut nodes, effort.of(5, 1)).context("workers")?);
    rows.push(failures::of_quorums(&mut nodes, effort.of(3, 1)).context("quorums")?);
    rows.extend(times.rows(" (5 nodes)", None));
    rows.extend(memory);
    Ok(rows)
}

/// One manager that runs everything, beside Debian's dockerd as the same.
fn of_one(effort: Effort) -> Result<Vec<Row>> {
    let image = image::shell(IMAGE)?;
    let folder = tempfile::tempdir()?;
    let archive = folder.path().join("image.tar");
    image.write_tar(std::fs::File::create(&archive)?)?;
    let nodes = Nodes::start(&plan(1), &image)?;
    nodes.form(1)?;
    let dockerd = Dockerd::start()?;
    dockerd.load(&archive)?;
    let init = json!({ "ListenAddr": "0.0.0.0:2377", "AdvertiseAddr": dockerd.host.ip4.to_string() });
    ask(&dockerd.socket(), "POST", "/swarm/init", Some(&init))?;
    let (ours, theirs) = (nodes.nodes[0].socket(), dockerd.socket());
    let (mut own, mut beside) = (Times::default(), Times::default());
    for socket in [&ours, &theirs] {
        network(socket)?;
    }
    for round in 0..effort.of(3, 1) {
        own.take(&ours, round, true).context("mesh")?;
        beside.take(&theirs, round, true).context("dockerd")?;
    }
    let mut rows = own.rows(" (1 node)", Some(beside));
    let (mut seen, mut swarm) = (Vec::new(), Vec::new());
    for round in 0..effort.of(3, 1) {
        seen.push(writes::a_second(nodes.nodes[0].pid().context("mesh runs")?, &ours, round)?);
        swarm.push(writes::a_second(dockerd.pid().context("dockerd runs")?, &theirs, round)?);
    }
    let what = "writes a second on one core, each synced (1 manager)".to_owned();
    rows.push(Row { what, seen, goal: Goal::Above(1000.0), swarm: Peer::Now(swarm) });
    Ok(rows)
}
