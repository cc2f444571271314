//! What the clients of one address notice when its holder fails, reboots or is upgraded, beside keepalived with its defaults.
//!
//! There are two nodes with a replica each. *Loses power* takes the link down first, so nothing answers. A client connects every
//! 30 ms, and the outage ends with the first of 20 answers in a row. keepalived is Debian's, with its defaults.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use harness::clients::{connect, seen};
use harness::floating::FLOATING;
use harness::nodes::Nodes;
use harness::{Netns, Plan, Testbed, image};

use super::client::until;
use super::row::{Peer, Row, seconds};
use crate::Effort;
use crate::goal::Goal;

const IMAGE: &str = "whoami:bench";
const PORT: u16 = 7000;
/// The server's default would close the open connections during a slow reboot.
const IDLE: &str = "--idle-ms 600000";
/// A probe for an outage gives up after this time, which is also the resolution of the result.
const PROBE_TIMEOUT: Duration = Duration::from_millis(30);
/// Any other request has failed if its SYN had to be repeated.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(900);
/// So many answers in a row end an outage: with two replicas, half of the requests may still go to a dead one.
const STREAK: usize = 20;

pub(super) fn rows(effort: Effort) -> Result<Vec<Row>> {
    let (plan, times) = (Plan { nodes: 2, clients: 1, public: true, ..Plan::default() }, effort.of(10, 1));
    let mut nodes = Nodes::start(&plan, &image::whoami(IMAGE)?)?;
    nodes.form(1)?;
    let create = format!(
        "service create -d --name web --mode global --hostname {{{{.Node.Hostname}}}} -p {PORT}:{PORT} {IMAGE} {IDLE}"
    );
    nodes.docker(0, &create.split(' ').collect::<Vec<_>>())?;
    let (mut outages, mut reboots, mut upgrades) = (Vec::new(), Vec::new(), Vec::new());
    let client = nodes.bed.clients[0].ns.clone();
    for _ in 0..times {
        prepare(&nodes)?;
        outages.push(outage(&client, || nodes.nodes[0].unplug(&nodes.bed))?);
        boot(&mut nodes)?;
        prepare(&nodes)?;
        upgrades.push(failures(&client, || nodes.nodes[0].install(None).and_then(|()| nodes.until_standby(0)))?);
        let reboot = || nodes.nodes[0].meshctl(&["node", "drain"]).and_then(|_| boot(&mut nodes));
        reboots.push(failures(&client, reboot)?);
    }
    drop(nodes);
    let beside = (0..times).map(|_| keepalived(&plan)).collect::<Result<Vec<_>>>()?;
    let row = |what: &str, seen, goal| Row { what: what.to_owned(), seen, goal, swarm: Peer::None };
    Ok(vec![
        row(
            "floating address: its holder, the only manager, loses power -> answers again, s",
            seconds(&outages),
            Goal::Below(1.0),
        ),
        row("the same with keepalived, s", seconds(&beside), Goal::Below(5.0)),
        row("floating address: planned reboot of its holder, failed requests and resets", reboots, Goal::Below(1.0)),
        row(
            "floating address: its holder's daemon is replaced, failed requests and resets",
            upgrades,
            Goal::Below(1.0),
        ),
    ])
}

/// Makes the manager the holder, with a replica on each node.
fn prepare(nodes: &Nodes) -> Result<()> {
    nodes.until_running(0, "web", 2)?;
    nodes.agree(0, Duration::from_mins(1))?;
    nodes.move_address(FLOATING, 0)
}

/// Cuts the manager's power, and starts it again.
fn boot(nodes: &mut Nodes) -> Result<()> {
    nodes.nodes[0].power_off(&nodes.bed)?;
    nodes.nodes[0].plug(&nodes.bed)?;
    nodes.nodes[0].start()?;
    nodes.until_standby(0)
}

/// The name of the task that answers.
fn talk(mut stream: &TcpStream, limit: Duration) -> Result<String> {
    stream.set_read_timeout(Some(limit))?;
    stream.write_all(b"hello\n")?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    Ok(seen(&line)?.name)
}

fn request(limit: Duration) -> Result<(String, TcpStream)> {
    let stream = connect((FLOATING, PORT).into(), limit)?;
    Ok((talk(&stream, limit)?, stream))
}

/// The time from a fault until all requests are answered again.
fn outage(client: &Netns, fault: impl FnOnce() -> Result<()>) -> Result<Duration> {
    let until_whole = |since: Instant| {
        let mut began = Duration::ZERO;
        let is_whole = || {
            began = since.elapsed();
            (0..STREAK).try_for_each(|_| request(PROBE_TIMEOUT).map(drop)).map(|()| true)
        };
        until(since, "the address answers", is_whole).map(|_| began)
    };
    client.enter(|| until_whole(Instant::now()))??;
    let begun = Instant::now();
    fault()?;
    client.enter(|| until_whole(begun))?
}

/// The requests that fail during an action, and the connections to the worker's task that do not outlast it.
fn failures(client: &Netns, act: impl FnOnce() -> Result<()>) -> Result<f64> {
    let mut open = client.enter(|| (0..40).map(|_| request(REQUEST_TIMEOUT)).collect::<Result<Vec<_>>>())??;
    open.retain(|(task, _)| task == "node2");
    let is_over = AtomicBool::new(false);
    let count = || {
        let mut failed = 0;
        while !is_over.load(Ordering::Relaxed) {
            failed += u32::from(has_failed("a request", request(REQUEST_TIMEOUT)));
            std::thread::sleep(Duration::from_millis(5));
        }
        failed
    };
    let failed = std::thread::scope(|scope| {
        let asking = scope.spawn(|| client.enter(count));
        let acted = act();
        is_over.store(true, Ordering::Relaxed);
        acted.and(asking.join().ok().context("the client panicked")?)
    })?;
    let reset =
        open.iter().map(|(_, stream)| u32::from(has_failed("an open connection", talk(stream, REQUEST_TIMEOUT))));
    Ok((failed + reset.sum::<u32>()).into())
}

fn has_failed<T>(what: &str, result: Result<T>) -> bool {
    result.inspect_err(|error| eprintln!("{:.3} {what} has failed: {error:#}", jiff::Timestamp::now())).is_err()
}

/// Two hosts with the server and keepalived; the first is the master, and loses its link.
fn keepalived(plan: &Plan) -> Result<Duration> {
    let bed = Testbed::new(plan)?;
    let (folder, mut running) = (bed.folder("keepalived")?, Vec::new());
    for (host, priority) in bed.nodes.iter().zip([150, 100]) {
        let file = |kind: &str| folder.join(format!("{}.{kind}", host.name)).display().to_string();
        let instance =
            format!("interface eth0\nvirtual_router_id 1\npriority {priority}\nvirtual_ipaddress {{\n{FLOATING}\n}}");
        std::fs::write(file("conf"), format!("vrrp_instance web {{\n{instance}\n}}\n"))?;
        running.push(host.ns.spawn([image::static_whoami()?])?);
        running.push(host.ns.spawn([
            "keepalived",
            "-nlP",
            "-f",
            &file("conf"),
            "-p",
            &file("pid"),
            "-r",
            &file("vrrp"),
        ])?);
    }
    let has_it =
        |at: usize| bed.nodes[at].ns.run(["ip", "address"]).map(|it| it.stdout.contains(&FLOATING.to_string()));
    until(Instant::now(), "the first is the master", || Ok(has_it(0)? && !has_it(1)?))?;
    // At a random time between two advertisements.
    std::thread::sleep(Duration::from_millis(rand::random_range(0..1000)));
    outage(&bed.clients[0].ns, || bed.wire.ip(&[format!("link set {} down", bed.nodes[0].port)]))
}
